// Checks recorded histories with Porcupine, a checker for linearizability.
//
// Reads a file with one operation a line, as tests/system/chaos/history.py writes them. Prints a line for each
// object whose operations fit into no order, and writes a picture of them beside the file. The exit
// code is 1 then.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// How long the checker may search for an order of one object's operations.
const searchLimit = 2 * time.Minute

// operation is one call of a client. Output and Finished are nil if there was no response: the call may
// have taken effect at any time after its start, or never. Times are in nanoseconds.
type operation struct {
	Model    string `json:"model"`
	Object   string `json:"object"`
	Client   int    `json:"client"`
	Name     string `json:"name"`
	Input    []int  `json:"input"`
	Output   []int  `json:"output"`
	Started  int64  `json:"started"`
	Finished *int64 `json:"finished"`
}

type call struct {
	name  string
	input []int
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: checker HISTORY")
		os.Exit(2)
	}
	wrong, err := check(os.Args[1])
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	for _, line := range wrong {
		fmt.Println(line)
	}
	if len(wrong) > 0 {
		os.Exit(1)
	}
}

func check(path string) ([]string, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	histories, err := read(file)
	if err != nil {
		return nil, err
	}
	objects := make([]string, 0, len(histories))
	for object := range histories {
		objects = append(objects, object)
	}
	sort.Strings(objects)
	var wrong []string
	for _, object := range objects {
		history := histories[object]
		model, known := models[history[0].Model]
		if !known {
			return nil, fmt.Errorf("there is no model %q", history[0].Model)
		}
		result, order := porcupine.CheckOperationsVerbose(model, convert(history), searchLimit)
		switch result {
		case porcupine.Unknown:
			wrong = append(wrong, fmt.Sprintf("%s: no decision after %s", object, searchLimit))
		case porcupine.Illegal:
			picture := filepath.Join(filepath.Dir(path), strings.ReplaceAll(object, "/", "-")+".html")
			if err := porcupine.VisualizePath(model, order, picture); err != nil {
				return nil, err
			}
			wrong = append(wrong, fmt.Sprintf("%s isn't linearizable: see %s", object, picture))
		}
	}
	return wrong, nil
}

func read(source io.Reader) (map[string][]operation, error) {
	histories := map[string][]operation{}
	lines := json.NewDecoder(source)
	for {
		var found operation
		if err := lines.Decode(&found); errors.Is(err, io.EOF) {
			return histories, nil
		} else if err != nil {
			return nil, err
		}
		histories[found.Object] = append(histories[found.Object], found)
	}
}

func convert(history []operation) []porcupine.Operation {
	converted := make([]porcupine.Operation, len(history))
	for index, each := range history {
		finished := int64(math.MaxInt64)
		if each.Finished != nil {
			finished = *each.Finished
		}
		converted[index] = porcupine.Operation{
			ClientId: each.Client,
			Input:    call{each.Name, each.Input},
			Call:     each.Started,
			Output:   each.Output,
			Return:   finished,
		}
	}
	return converted
}
