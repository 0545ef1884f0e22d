package main

import (
	"errors"
	"maps"
	"slices"

	restate "github.com/restatedev/sdk-go"
	"github.com/restatedev/sdk-go/encoding"
)

// virtualObjects returns objects that use eager and lazy state, and exclusive handlers.
func virtualObjects(prefix string, entries ledger) []restate.ServiceDefinition {
	o := objectHandlers{entries}
	return []restate.ServiceDefinition{
		o.store(prefix + "Store"),
		o.store(prefix+"LazyStore", restate.WithEnableLazyState(true)),
		restate.NewObject(prefix+"Queue", quickRetries).
			Handler("process", restate.NewObjectHandler(o.process)).
			Handler("hold", restate.NewObjectHandler(o.hold)).
			Handler("processed", restate.NewObjectSharedHandler(o.processed)),
	}
}

type objectHandlers struct{ entries ledger }

func (o objectHandlers) store(
	name string, options ...restate.ServiceDefinitionOption,
) restate.ServiceDefinition {
	return restate.NewObject(name, append(options, quickRetries)...).
		Handler("add", restate.NewObjectHandler(o.add)).
		Handler("total", restate.NewObjectSharedHandler(o.total)).
		Handler("write", restate.NewObjectHandler(o.write)).
		Handler("read", restate.NewObjectSharedHandler(o.read)).
		Handler("names", restate.NewObjectSharedHandler(o.names)).
		Handler("clear", restate.NewObjectHandler(o.clear)).
		Handler("clear_all", restate.NewObjectHandler(o.clearAll)).
		Handler("all_operations", restate.NewObjectHandler(o.allOperations)).
		Handler("write_empty", restate.NewObjectHandler(o.writeEmpty)).
		Handler("read_length", restate.NewObjectSharedHandler(o.readLength)).
		Handler("write_then_fail", restate.NewObjectHandler(o.writeThenFail))
}

func (objectHandlers) add(ctx restate.ObjectContext, amount int) (int, error) {
	total, err := restate.Get[int](ctx, "total")
	if err != nil {
		return 0, err
	}
	restate.Set(ctx, "total", total+amount)
	return total + amount, nil
}

func (objectHandlers) total(ctx restate.ObjectSharedContext, _ restate.Void) (int, error) {
	return restate.Get[int](ctx, "total")
}

func (objectHandlers) write(ctx restate.ObjectContext, values result) (restate.Void, error) {
	// A map has no order, but a replay needs the same one.
	for _, name := range slices.Sorted(maps.Keys(values)) {
		restate.Set(ctx, name, values[name])
	}
	return restate.Void{}, nil
}

func (objectHandlers) read(ctx restate.ObjectSharedContext, name string) (any, error) {
	return restate.Get[any](ctx, name)
}

func (objectHandlers) names(ctx restate.ObjectSharedContext, _ restate.Void) ([]string, error) {
	names, err := restate.Keys(ctx)
	// Without names, the slice may be nil, which is null in JSON.
	return append([]string{}, names...), err
}

func (objectHandlers) clear(ctx restate.ObjectContext, name string) (restate.Void, error) {
	restate.Clear(ctx, name)
	return restate.Void{}, nil
}

func (objectHandlers) clearAll(ctx restate.ObjectContext, _ restate.Void) (restate.Void, error) {
	restate.ClearAll(ctx)
	return restate.Void{}, nil
}

// allOperations uses all state operations in one invocation. The second attempt replays them.
func (o objectHandlers) allOperations(ctx restate.ObjectContext, key string) ([]any, error) {
	results, errs := []any{}, []error{}
	get := func(name string) {
		value, err := restate.Get[any](ctx, name)
		results, errs = append(results, value), append(errs, err)
	}
	names := func() {
		names, err := o.names(ctx, restate.Void{})
		slices.Sort(names)
		results, errs = append(results, names), append(errs, err)
	}
	get("a")
	names()
	restate.Set(ctx, "a", 1)
	restate.Set(ctx, "b", "two")
	get("a")
	names()
	restate.Clear(ctx, "a")
	get("a")
	get("b")
	restate.ClearAll(ctx)
	get("b")
	names()
	restate.Set(ctx, "c", []int{3})
	if o.entries.add(key, "") == 1 {
		return nil, errFirstAttempt
	}
	return results, errors.Join(errs...)
}

func (objectHandlers) writeEmpty(ctx restate.ObjectContext, _ restate.Void) (restate.Void, error) {
	restate.Set(ctx, "empty", []byte{}, restate.WithBinary)
	return restate.Void{}, nil
}

// length is the number of bytes of a state entry. Reading a missing entry leaves it unchanged.
type length struct{ bytes *int }

func (l *length) RestateUnmarshal(_ encoding.Codec, data []byte) error {
	size := len(data)
	l.bytes = &size
	return nil
}

func (*length) InputPayload(encoding.Codec) *encoding.InputPayload {
	return &encoding.InputPayload{}
}

func (objectHandlers) readLength(ctx restate.ObjectSharedContext, name string) (int, error) {
	found, err := restate.Get[length](ctx, name)
	if err != nil || found.bytes == nil {
		return -1, err
	}
	return *found.bytes, nil
}

func (objectHandlers) writeThenFail(ctx restate.ObjectContext, amount int) (restate.Void, error) {
	restate.Set(ctx, "total", amount)
	teapot := restate.WithErrorCode(418)
	return restate.Void{}, restate.ToTerminalError(errors.New("after the write"), teapot)
}

// process adds its start and its end to the ledger, so that tests can detect overlaps.
func (o objectHandlers) process(ctx restate.ObjectContext, label string) (int, error) {
	key := "queue " + restate.Key(ctx)
	o.entries.add(key, "start "+label)
	processed, err := restate.Get[int](ctx, "processed")
	if err != nil {
		return 0, err
	}
	restate.Set(ctx, "processed", processed+1)
	return processed + 1, restate.RunVoid(ctx, func(restate.RunContext) error {
		o.entries.add(key, "end "+label)
		return nil
	})
}

// hold keeps the key locked until its awakeable is resolved.
func (o objectHandlers) hold(ctx restate.ObjectContext, key string) (string, error) {
	promise := restate.Awakeable[string](ctx)
	o.entries.add(key, promise.Id())
	return promise.Result()
}

func (objectHandlers) processed(ctx restate.ObjectSharedContext, _ restate.Void) (int, error) {
	return restate.Get[int](ctx, "processed")
}
