package main

import (
	"errors"
	"fmt"
	"time"

	restate "github.com/restatedev/sdk-go"
)

// waiting returns services that wait for sleeps, awakeables and signals. Invocations of Suspending
// suspend while they wait, because of its short inactivity timeout.
func waiting(prefix string, entries ledger) []restate.ServiceDefinition {
	w := waitingHandlers{entries}
	return []restate.ServiceDefinition{
		w.service(prefix + "Waiting"),
		w.service(prefix+"Suspending", suspendQuickly),
	}
}

type waitingHandlers struct{ entries ledger }

func (w waitingHandlers) service(
	name string, options ...restate.ServiceDefinitionOption,
) restate.ServiceDefinition {
	return restate.NewService(name, append(options, quickRetries)...).
		Handler("sleep", restate.NewServiceHandler(w.sleep)).
		Handler("race", restate.NewServiceHandler(w.race)).
		Handler("two_awakeables", restate.NewServiceHandler(w.twoAwakeables)).
		Handler("awakeable", restate.NewServiceHandler(w.awakeable)).
		Handler("resolve", restate.NewServiceHandler(w.resolve)).
		Handler("reject", restate.NewServiceHandler(w.reject)).
		Handler("signal", restate.NewServiceHandler(w.signal)).
		Handler("resolve_signal", restate.NewServiceHandler(w.resolveSignal)).
		Handler("reject_signal", restate.NewServiceHandler(w.rejectSignal))
}

func milliseconds(count int) time.Duration { return time.Duration(count) * time.Millisecond }

func (w waitingHandlers) sleep(ctx restate.Context, arg argument) (string, error) {
	w.entries.add(arg.Key, "")
	return "slept", restate.Sleep(ctx, milliseconds(arg.Ms))
}

func (w waitingHandlers) race(ctx restate.Context, arg argument) (string, error) {
	promise := restate.Awakeable[string](ctx)
	w.entries.add(arg.Key, promise.Id())
	timeout := restate.After(ctx, milliseconds(arg.Ms))
	first, err := restate.WaitFirst(ctx, promise, timeout)
	if err != nil {
		return "", err
	}
	if first == timeout {
		return "timeout", timeout.Done()
	}
	return promise.Result()
}

func (w waitingHandlers) twoAwakeables(ctx restate.Context, key string) ([]string, error) {
	first, second := restate.Awakeable[string](ctx), restate.Awakeable[string](ctx)
	w.entries.add(key, first.Id()+" "+second.Id())
	for _, err := range restate.Wait(ctx, first, second) {
		if err != nil {
			return nil, err
		}
	}
	firstValue, firstErr := first.Result()
	secondValue, secondErr := second.Result()
	return []string{firstValue, secondValue}, errors.Join(firstErr, secondErr)
}

func (w waitingHandlers) awakeable(ctx restate.Context, key string) (result, error) {
	promise := restate.Awakeable[any](ctx)
	w.entries.add(key, promise.Id())
	value, err := promise.Result()
	if err != nil {
		return result{"code": err.Code(), "message": err.Message()}, nil
	}
	return result{"value": value}, nil
}

func (waitingHandlers) resolve(ctx restate.Context, arg argument) (restate.Void, error) {
	restate.ResolveAwakeable(ctx, arg.ID, arg.Value)
	return restate.Void{}, nil
}

func (waitingHandlers) reject(ctx restate.Context, arg argument) (restate.Void, error) {
	restate.RejectAwakeable(ctx, arg.ID, errors.New(arg.Reason))
	return restate.Void{}, nil
}

// signal waits for several signals of the same name.
func (w waitingHandlers) signal(ctx restate.Context, arg argument) ([]any, error) {
	w.entries.add(arg.Key, ctx.Request().ID)
	results := []any{}
	for range arg.Times {
		value, err := restate.Signal[any](ctx, arg.Name).Result()
		if err != nil {
			value = fmt.Sprint(err.Code(), " ", err.Message())
		}
		results = append(results, value)
	}
	return results, nil
}

func (waitingHandlers) resolveSignal(ctx restate.Context, arg argument) (restate.Void, error) {
	restate.ResolveSignal(ctx, arg.ID, arg.Name, arg.Value)
	return restate.Void{}, nil
}

func (waitingHandlers) rejectSignal(ctx restate.Context, arg argument) (restate.Void, error) {
	restate.RejectSignal(ctx, arg.ID, arg.Name, errors.New(arg.Reason))
	return restate.Void{}, nil
}
