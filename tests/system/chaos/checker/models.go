package main

import (
	"fmt"
	"strings"

	"github.com/anishathalye/porcupine"
)

// The objects that clients use, as if they did one operation at a time. An operation without output fits
// anywhere.
var models = map[string]porcupine.Model{
	"number":     model(0, stepNumber),
	"stream":     model("", stepStream),
	"invocation": model(unknown, stepInvocation),
}

// Stages of an invocation, as reads return them.
const (
	unknown = iota
	running
	ended
)

type step func(state any, request call, output []int) (bool, any)

func model(initial any, next step) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return initial },
		Step: func(state, input, output any) (bool, any) {
			return next(state, input.(call), output.([]int))
		},
		DescribeOperation: func(input, output any) string {
			request := input.(call)
			return fmt.Sprintf("%s%v → %v", request.name, request.input, output)
		},
		DescribeState: func(state any) string { return fmt.Sprint(state) },
	}
}

// stepNumber is a number that is both a register and a counter.
func stepNumber(state any, request call, output []int) (bool, any) {
	value := state.(int)
	next, response := value, value
	switch request.name {
	case "write":
		next = request.input[0]
	case "swap":
		response = 0
		if value == request.input[0] {
			next, response = request.input[1], 1
		}
	case "add":
		next = value + request.input[0]
		response = next
	}
	return output == nil || output[0] == response, next
}

// stepStream is a stream of numbers. Its state is their text, each with a comma behind it.
//
// read[n] returns what follows the first n numbers. The first number of the output is 1 if that was said
// to be all, and 0 if there may be more.
func stepStream(state any, request call, output []int) (bool, any) {
	text := state.(string)
	if request.name == "append" {
		return true, text + encode(request.input)
	}
	rest := text
	for range request.input[0] {
		_, after, found := strings.Cut(rest, ",")
		if !found {
			return false, state
		}
		rest = after
	}
	if got := encode(output[1:]); output[0] == 1 {
		return got == rest, state
	} else {
		return strings.HasPrefix(rest, got), state
	}
}

func encode(numbers []int) string {
	var text strings.Builder
	for _, number := range numbers {
		fmt.Fprintf(&text, "%d,", number)
	}
	return text.String()
}

// stepInvocation is an invocation that is sent once, and ends at some time.
func stepInvocation(state any, request call, output []int) (bool, any) {
	switch request.name {
	case "send":
		return true, max(state.(int), running)
	case "end":
		if state == unknown {
			return true, unknown
		}
		return true, ended
	default:
		return output[0] == state, state
	}
}
