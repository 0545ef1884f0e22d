package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	restate "github.com/restatedev/sdk-go"
)

const retryInterval = 10 * time.Millisecond

var (
	errFirstAttempt = errors.New("the first attempt fails")
	suspendQuickly  = restate.WithInactivityTimeout(50 * time.Millisecond)
)

// steps returns services with durable steps: retries, errors, long journals, changed code.
func steps(prefix string, entries ledger, version string) []restate.ServiceDefinition {
	s := stepHandlers{entries, version}
	return []restate.ServiceDefinition{
		restate.NewService(prefix+"Steps", quickRetries).
			Handler("once", restate.NewServiceHandler(s.once)).
			Handler("retried", restate.NewServiceHandler(s.retried)).
			Handler("terminal_error", restate.NewServiceHandler(s.terminalError)).
			Handler("exhausted_retries", restate.NewServiceHandler(s.exhaustedRetries)).
			Handler("many", restate.NewServiceHandler(s.many)).
			Handler("parallel", restate.NewServiceHandler(s.parallel)).
			Handler("changed_code", restate.NewServiceHandler(s.changedCode)).
			Handler("random_values", restate.NewServiceHandler(s.randomValues, suspendQuickly)).
			Handler("random_step", restate.NewServiceHandler(s.randomStep)),
		restate.NewService(prefix+"Versioned", suspendQuickly, quickRetries).
			Handler("pinned", restate.NewServiceHandler(s.pinned)),
	}
}

type stepHandlers struct {
	entries ledger
	version string
}

func (s stepHandlers) once(ctx restate.Context, arg argument) (any, error) {
	return restate.Run(ctx, func(restate.RunContext) (any, error) {
		s.entries.add(arg.Key, "")
		return arg.Value, nil
	})
}

func (s stepHandlers) retried(ctx restate.Context, arg argument) (int, error) {
	return restate.Run(ctx, func(restate.RunContext) (int, error) {
		return s.entries.failFirst(arg.Key, arg.Times)
	}, restate.WithInitialRetryInterval(retryInterval))
}

func (s stepHandlers) terminalError(ctx restate.Context, arg argument) (result, error) {
	value, err := restate.Run(ctx, func(restate.RunContext) (string, error) {
		s.entries.add(arg.Key, "")
		code := restate.WithErrorCode(restate.Code(arg.Code))
		return "", restate.ToTerminalError(errors.New(arg.Message), code)
	})
	if err != nil {
		return result{"code": err.Code(), "message": err.Message()}, nil
	}
	return result{"value": value}, nil
}

func (s stepHandlers) exhaustedRetries(ctx restate.Context, arg argument) (result, error) {
	value, err := restate.Run(ctx, func(restate.RunContext) (int, error) {
		return 0, fmt.Errorf("attempt %d fails", s.entries.add(arg.Key, ""))
	},
		restate.WithInitialRetryInterval(retryInterval),
		restate.WithRetryIntervalFactor(1),
		restate.WithMaxRetryAttempts(arg.MaxAttempts),
	)
	if err != nil {
		return result{"code": err.Code(), "attempts": s.entries.count(arg.Key)}, nil
	}
	return result{"value": value}, nil
}

// many runs Count steps of Size characters, fails once, and returns the total size.
func (s stepHandlers) many(ctx restate.Context, arg argument) (int, error) {
	total := 0
	for index := range arg.Count {
		text, err := restate.Run(ctx, func(restate.RunContext) (string, error) {
			s.entries.add(arg.Key+" step", strconv.Itoa(index))
			return strings.Repeat("x", arg.Size), nil
		})
		if err != nil {
			return 0, err
		}
		total += len(text)
	}
	if s.entries.add(arg.Key+" attempt", "") == 1 {
		return 0, errFirstAttempt
	}
	return total, nil
}

func (s stepHandlers) parallel(ctx restate.Context, arg argument) ([]int, error) {
	pending := make([]restate.RunAsyncFuture[int], arg.Count)
	for index := range pending {
		pending[index] = restate.RunAsync(ctx, func(restate.RunContext) (int, error) {
			s.entries.add(arg.Key, strconv.Itoa(index))
			return index * index, nil
		})
	}
	squares := make([]int, arg.Count)
	for index, step := range pending {
		square, err := step.Result()
		if err != nil {
			return nil, err
		}
		squares[index] = square
	}
	return squares, nil
}

// changedCode sleeps in its second attempt only, so that the journal doesn't match the code.
func (s stepHandlers) changedCode(ctx restate.Context, key string) (string, error) {
	attempt := s.entries.add(key, "")
	if attempt == 2 {
		if err := restate.Sleep(ctx, retryInterval); err != nil {
			return "", err
		}
	}
	value, err := restate.Run(ctx, func(restate.RunContext) (string, error) {
		return fmt.Sprintf("attempt %d", attempt), nil
	})
	if err != nil {
		return "", err
	}
	if attempt == 1 {
		return "", errFirstAttempt
	}
	return value, nil
}

func (s stepHandlers) randomValues(ctx restate.Context, key string) (string, error) {
	now, err := restate.Run(ctx, func(restate.RunContext) (int64, error) {
		return time.Now().UnixNano(), nil
	})
	if err != nil {
		return "", err
	}
	values := fmt.Sprint(restate.UUID(ctx), " ", restate.Rand(ctx).Float64(), " ", now)
	if s.entries.add(key, values) == 1 {
		return "", errFirstAttempt
	}
	return values, restate.Sleep(ctx, 300*time.Millisecond)
}

func (s stepHandlers) randomStep(ctx restate.Context, key string) (float64, error) {
	value, err := restate.Run(ctx, func(restate.RunContext) (float64, error) {
		return rand.Float64(), nil
	})
	if err != nil {
		return 0, err
	}
	s.entries.add(key, strconv.FormatFloat(value, 'g', -1, 64))
	err = restate.RunVoid(ctx, func(restate.RunContext) error {
		s.entries.add(key+" next step", "")
		return nil
	})
	if err != nil {
		return 0, err
	}
	if s.entries.count(key) == 1 {
		return 0, errFirstAttempt
	}
	return value, nil
}

// pinned returns the code's version in the first and in the last attempt.
func (s stepHandlers) pinned(ctx restate.Context, key string) ([]string, error) {
	firstVersion, err := restate.Run(ctx, func(restate.RunContext) (string, error) {
		return s.version, nil
	})
	if err != nil {
		return nil, err
	}
	promise := restate.Awakeable[string](ctx)
	s.entries.add(key, promise.Id())
	if _, err := promise.Result(); err != nil {
		return nil, err
	}
	return []string{firstVersion, s.version}, nil
}
