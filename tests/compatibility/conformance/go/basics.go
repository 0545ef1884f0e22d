package main

import (
	"errors"
	"fmt"
	"time"

	restate "github.com/restatedev/sdk-go"
)

var (
	quickRetries = restate.WithInvocationRetryPolicy(
		restate.WithInitialRetryInterval(20*time.Millisecond),
		restate.WithRetryIntervalFactor(1),
		restate.WithMaxRetryAttempts(10_000),
	)
	pauseAfterThree = threeAttempts(restate.PauseOnMaxAttempts())
	killAfterThree  = threeAttempts(restate.KillOnMaxAttempts())
)

func threeAttempts(onMaxAttempts restate.InvocationRetryPolicyOption) restate.HandlerOption {
	return restate.WithInvocationRetryPolicy(
		restate.WithInitialRetryInterval(10*time.Millisecond),
		restate.WithRetryIntervalFactor(1),
		restate.WithMaxRetryAttempts(3),
		onMaxAttempts,
	)
}

// basics returns services with simple handlers: payloads, headers, errors, retries, visibility.
func basics(prefix string, entries ledger) []restate.ServiceDefinition {
	b, f := basicHandlers{prefix, entries}, failingHandlers{entries}
	isPrivate := restate.WithIngressPrivate(true)
	return []restate.ServiceDefinition{
		restate.NewService(prefix+"Basics", quickRetries).
			Handler("echo", restate.NewServiceHandler(b.echo, restate.WithBinary)).
			Handler("greet", restate.NewServiceHandler(b.greet)).
			Handler("headers", restate.NewServiceHandler(b.headers)).
			Handler("no_output", restate.NewServiceHandler(b.noOutput)).
			Handler("private", restate.NewServiceHandler(b.private, isPrivate)).
			Handler("call_private", restate.NewServiceHandler(b.callPrivate)),
		restate.NewService(prefix+"Failing", quickRetries).
			Handler("terminal_error", restate.NewServiceHandler(f.terminalError)).
			Handler("first_attempts", restate.NewServiceHandler(f.firstAttempts)).
			Handler("pause_after_retries", restate.NewServiceHandler(f.failUntilFixed, pauseAfterThree)).
			Handler("kill_after_retries", restate.NewServiceHandler(f.failUntilFixed, killAfterThree)),
		restate.NewService(prefix+"Hidden", isPrivate).
			Handler("greet", restate.NewServiceHandler(b.hidden)),
	}
}

type basicHandlers struct {
	prefix  string
	entries ledger
}

func (basicHandlers) echo(_ restate.Context, payload []byte) ([]byte, error) {
	return payload, nil
}

func (basicHandlers) greet(_ restate.Context, name string) (string, error) {
	return "hello " + name, nil
}

func (basicHandlers) headers(ctx restate.Context, _ restate.Void) (map[string]string, error) {
	return ctx.Request().Headers.ToMap(), nil
}

func (b basicHandlers) noOutput(ctx restate.Context, _ restate.Void) (restate.Void, error) {
	b.entries.add("no_output", ctx.Request().ID)
	return restate.Void{}, nil
}

func (basicHandlers) private(_ restate.Context, name string) (string, error) {
	return "private " + name, nil
}

func (b basicHandlers) callPrivate(ctx restate.Context, name string) (string, error) {
	return restate.Service[string](ctx, b.prefix+"Basics", "private").Request(name)
}

func (basicHandlers) hidden(_ restate.Context, name string) (string, error) {
	return "hidden " + name, nil
}

type failingHandlers struct{ entries ledger }

func (failingHandlers) terminalError(_ restate.Context, arg argument) (restate.Void, error) {
	return restate.Void{}, restate.ToTerminalError(
		errors.New(arg.Message),
		restate.WithErrorCode(restate.Code(arg.Code)),
		restate.WithMetadataMap(arg.Metadata),
	)
}

func (f failingHandlers) firstAttempts(_ restate.Context, arg argument) (int, error) {
	return f.entries.failFirst(arg.Key, arg.Times)
}

func (f failingHandlers) failUntilFixed(_ restate.Context, key string) (int, error) {
	attempt := f.entries.add(key, "")
	if f.entries.count(key+" fixed") == 0 {
		return 0, fmt.Errorf("not fixed yet")
	}
	return attempt, nil
}
