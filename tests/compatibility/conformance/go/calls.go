package main

import (
	"fmt"
	"strconv"

	restate "github.com/restatedev/sdk-go"
)

// calls returns services whose handlers call, attach to and cancel other invocations.
func calls(prefix string, entries ledger) []restate.ServiceDefinition {
	c, x := callHandlers{prefix}, cancellationHandlers{prefix, entries}
	return []restate.ServiceDefinition{
		restate.NewService(prefix+"Calls", quickRetries).
			Handler("call_service", restate.NewServiceHandler(c.callService)).
			Handler("call_object", restate.NewServiceHandler(c.callObject)).
			Handler("call_failing", restate.NewServiceHandler(c.callFailing)).
			Handler("call_twice", restate.NewServiceHandler(c.callTwice)).
			Handler("call_with_headers", restate.NewServiceHandler(c.callWithHeaders)).
			Handler("call_workflow", restate.NewServiceHandler(c.callWorkflow)).
			Handler("fan_out", restate.NewServiceHandler(c.fanOut)).
			Handler("send", restate.NewServiceHandler(c.send)).
			Handler("send_in_order", restate.NewServiceHandler(c.sendInOrder)).
			Handler("attach", restate.NewServiceHandler(c.attach)).
			Handler("cancel", restate.NewServiceHandler(c.cancel)),
		restate.NewService(prefix+"Cancellation", suspendQuickly, quickRetries).
			Handler("callee", restate.NewServiceHandler(x.callee)).
			Handler("caller", restate.NewServiceHandler(x.caller)).
			Handler("catch_cancellation", restate.NewServiceHandler(x.catchCancellation)),
	}
}

type callHandlers struct{ prefix string }

func (c callHandlers) callService(ctx restate.Context, name string) (string, error) {
	return restate.Service[string](ctx, c.prefix+"Basics", "greet").Request(name)
}

func (c callHandlers) callObject(ctx restate.Context, arg argument) (int, error) {
	return restate.Object[int](ctx, c.prefix+"Store", arg.Key, "add").Request(arg.Amount)
}

func (c callHandlers) callFailing(ctx restate.Context, arg argument) (result, error) {
	callee := restate.Service[restate.Void](ctx, c.prefix+"Failing", "terminal_error")
	if _, err := callee.Request(arg); err != nil {
		return result{"code": err.Code(), "message": err.Message()}, nil
	}
	return result{}, nil
}

// callTwice makes two calls with the same idempotency key and different bodies.
func (c callHandlers) callTwice(ctx restate.Context, arg argument) ([]string, error) {
	results := []string{}
	for _, value := range []string{"first", "second"} {
		found, err := restate.Service[string](ctx, c.prefix+"Steps", "once").Request(
			argument{Key: arg.Key, Value: value}, restate.WithIdempotencyKey(arg.IdempotencyKey),
		)
		if err != nil {
			return nil, err
		}
		results = append(results, found)
	}
	return results, nil
}

func (c callHandlers) callWithHeaders(
	ctx restate.Context, headers map[string]string,
) (map[string]string, error) {
	callee := restate.Service[map[string]string](ctx, c.prefix+"Basics", "headers")
	return callee.Request(restate.Void{}, restate.WithHeaders(headers))
}

// callWorkflow calls a workflow's run handler, which fails if the workflow has already started.
func (c callHandlers) callWorkflow(ctx restate.Context, arg argument) (result, error) {
	callee := restate.Workflow[string](ctx, c.prefix+"Workflow", arg.Key, "run")
	value, err := callee.Request(arg.Value)
	if err != nil {
		return result{"code": err.Code()}, nil
	}
	return result{"value": value}, nil
}

func (c callHandlers) fanOut(ctx restate.Context, arg argument) (int, error) {
	pending := make([]restate.Future, arg.Count)
	for index := range pending {
		key := fmt.Sprint(arg.Key, "-", index)
		pending[index] = restate.Object[int](ctx, c.prefix+"Store", key, "add").RequestFuture(1)
	}
	sum := 0
	for completed, err := range restate.Wait(ctx, pending...) {
		if err != nil {
			return 0, err
		}
		total, err := completed.(restate.ResponseFuture[int]).Response()
		if err != nil {
			return 0, err
		}
		sum += total
	}
	return sum, nil
}

func (c callHandlers) send(ctx restate.Context, arg argument) (string, error) {
	callee := restate.ObjectSend(ctx, c.prefix+"Store", arg.Key, "add")
	sent := callee.Send(arg.Amount, restate.WithDelay(milliseconds(arg.DelayMs)))
	return sent.GetInvocationId(), nil
}

func (c callHandlers) sendInOrder(ctx restate.Context, arg argument) (restate.Void, error) {
	for index := range arg.Count {
		restate.ObjectSend(ctx, c.prefix+"Queue", arg.Key, "process").Send(fmt.Sprintf("%03d", index))
	}
	return restate.Void{}, nil
}

func (callHandlers) attach(ctx restate.Context, id string) (result, error) {
	value, err := restate.AttachInvocation[any](ctx, id).Response()
	if err != nil {
		return result{"code": err.Code()}, nil
	}
	return result{"value": value}, nil
}

func (callHandlers) cancel(ctx restate.Context, id string) (restate.Void, error) {
	restate.CancelInvocation(ctx, id)
	return restate.Void{}, nil
}

type cancellationHandlers struct {
	prefix  string
	entries ledger
}

func (c cancellationHandlers) callee(ctx restate.Context, key string) (string, error) {
	promise := restate.Awakeable[string](ctx)
	c.entries.add(key+" callee", ctx.Request().ID+" "+promise.Id())
	value, err := promise.Result()
	if err != nil {
		c.entries.add(key+" callee failed", strconv.Itoa(int(err.Code())))
	}
	return value, err
}

func (c cancellationHandlers) caller(ctx restate.Context, key string) (string, error) {
	value, err := restate.Service[string](ctx, c.prefix+"Cancellation", "callee").Request(key)
	if err != nil {
		c.entries.add(key+" caller failed", strconv.Itoa(int(err.Code())))
	}
	return value, err
}

// catchCancellation catches a cancellation and continues with a second awakeable.
func (c cancellationHandlers) catchCancellation(ctx restate.Context, key string) (string, error) {
	first := restate.Awakeable[string](ctx)
	c.entries.add(key, first.Id())
	value, err := first.Result()
	if err == nil {
		return value, nil
	}
	second := restate.Awakeable[string](ctx)
	c.entries.add(key, second.Id())
	value, secondErr := second.Result()
	return fmt.Sprint(err.Code(), " ", value), secondErr
}
