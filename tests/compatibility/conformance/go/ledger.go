package main

import (
	"bytes"
	"fmt"
	"os"
)

// ledger is an append-only file in which services record what they execute. Its format is that of
// ledger.py.
type ledger struct{ path string }

// add appends an entry and returns the number of entries that the key then has.
func (l ledger) add(key, text string) int {
	file, err := os.OpenFile(l.path, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		panic(err)
	}
	defer file.Close()
	if _, err := file.WriteString(key + "\t" + text + "\n"); err != nil {
		panic(err)
	}
	return l.count(key)
}

func (l ledger) count(key string) int {
	content, err := os.ReadFile(l.path)
	if err != nil {
		panic(err)
	}
	count := 0
	for line := range bytes.Lines(content) {
		if bytes.HasPrefix(line, []byte(key+"\t")) {
			count++
		}
	}
	return count
}

// failFirst adds an entry and fails if the key then has at most this many.
func (l ledger) failFirst(key string, times int) (int, error) {
	attempt := l.add(key, "")
	if attempt <= times {
		return 0, fmt.Errorf("attempt %d fails", attempt)
	}
	return attempt, nil
}
