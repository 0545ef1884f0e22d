package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Each history has a line for each operation. Those that overlap in time may have any order.
var histories = []struct {
	name  string
	right bool
	lines string
}{
	{"a read sees the write before it", true, `
		number x write [5] [0] 1 2
		number x read [] [5] 3 4`},
	{"a read misses the write before it", false, `
		number x write [5] [0] 1 2
		number x read [] [0] 3 4`},
	{"a read beside a write sees either", true, `
		number x write [5] [0] 1 5
		number x read [] [0] 2 3
		number x read [] [5] 4 5`},
	{"two reads beside a write go back", false, `
		number x write [5] [0] 1 9
		number x read [] [5] 2 3
		number x read [] [0] 4 5`},
	{"a write without a response takes effect late", true, `
		number x write [5] null 1 null
		number x read [] [0] 2 3
		number x read [] [5] 4 5`},
	{"additions and swaps have one order", true, `
		number x add [1] [2] 1 5
		number x add [1] [1] 1 5
		number x swap [2,7] [1] 6 7
		number x swap [2,9] [0] 8 9`},
	{"an addition is lost", false, `
		number x add [1] [1] 1 2
		number x add [1] [1] 3 4`},
	{"a stream grows", true, `
		stream s append [1] [] 1 2
		stream s append [2] [] 3 4
		stream s read [0] [0,1] 5 6
		stream s read [1] [1,2] 5 6`},
	{"an acknowledged message is missing", false, `
		stream s append [1] [] 1 2
		stream s append [2] [] 3 4
		stream s read [0] [1,1] 5 6`},
	{"messages are in another order", false, `
		stream s append [1] [] 1 2
		stream s append [2] [] 3 4
		stream s read [0] [1,2,1] 5 6`},
	{"an invocation ends between two reads", true, `
		invocation i send [] [] 1 2
		invocation i end [] null 1 null
		invocation i read [] [1] 3 4
		invocation i read [] [2] 5 6`},
	{"an invocation that has ended is running again", false, `
		invocation i send [] [] 1 2
		invocation i end [] null 1 null
		invocation i read [] [2] 3 4
		invocation i read [] [1] 5 6`},
	{"an accepted invocation is unknown", false, `
		invocation i send [] [] 1 2
		invocation i end [] null 1 null
		invocation i read [] [0] 3 4`},
}

func TestModels(t *testing.T) {
	for _, history := range histories {
		t.Run(history.name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "history")
			var text strings.Builder
			for _, line := range strings.Split(strings.TrimSpace(history.lines), "\n") {
				part := strings.Fields(line)
				text.WriteString(`{"model":"` + part[0] + `","object":"` + part[1] + `","name":"` + part[2] +
					`","input":` + part[3] + `,"output":` + part[4] + `,"started":` + part[5] +
					`,"finished":` + part[6] + "}\n")
			}
			if err := os.WriteFile(path, []byte(text.String()), 0o600); err != nil {
				t.Fatal(err)
			}
			wrong, err := check(path)
			if err != nil {
				t.Fatal(err)
			}
			if (len(wrong) == 0) != history.right {
				t.Fatalf("right: %v, found: %v", history.right, wrong)
			}
		})
	}
}
