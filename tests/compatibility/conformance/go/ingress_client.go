package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	restate "github.com/restatedev/sdk-go"
	"github.com/restatedev/sdk-go/ingress"
)

// useIngressClient calls services with the SDK's ingress client and prints the results as JSON. Its
// environment variables and its results are those of typescript/ingress_client.ts.
func useIngressClient() {
	ctx, key, prefix := context.Background(), os.Getenv("KEY"), os.Getenv("PREFIX")
	client := ingress.NewClient(os.Getenv("INGRESS"))
	store := ingress.Object[int, int](client, prefix+"Store", key, "add")
	workflow := ingress.Workflow[string, string](client, prefix+"Workflow", key, "run")
	approve := ingress.Workflow[string, restate.Void](client, prefix+"Workflow", key, "approve")
	run := ingress.WorkflowHandle[string](client, prefix+"Workflow", key)

	greeting := must(ingress.Service[string, string](client, prefix+"Basics", "greet").Request(ctx, "you"))
	total := must(store.Request(ctx, 2))
	idempotencyKey, delay := restate.WithIdempotencyKey(key), restate.WithDelay(50*time.Millisecond)
	firstSend := must(store.Send(ctx, 3, idempotencyKey, delay))
	repeatedSend := must(store.Send(ctx, 3, idempotencyKey, delay))
	totalAfterSend := must(firstSend.Attach(ctx))
	submitted := must(workflow.Send(ctx, "order"))
	_, errBeforeEnd := run.Output(ctx)
	must(approve.Request(ctx, "yes"))
	attachedResult := must(run.Attach(ctx))
	outputAfterEnd := must(run.Output(ctx))
	terminalError := ingress.Service[argument, restate.Void](client, prefix+"Failing", "terminal_error")
	_, errTerminal := terminalError.Request(ctx, argument{Code: 418, Message: "teapot"})

	var notReady *ingress.InvocationNotReadyError
	var failure ingress.Error
	if !errors.As(errTerminal, &failure) {
		log.Fatalf("not an ingress error: %v", errTerminal)
	}
	report := must(json.Marshal(result{
		"greeting":         greeting,
		"total":            total,
		"firstSend":        firstSend.Status(),
		"repeatedSend":     repeatedSend.Status(),
		"totalAfterSend":   totalAfterSend,
		"submitted":        submitted.Status(),
		"isReadyBeforeEnd": !errors.As(errBeforeEnd, &notReady),
		"attachedResult":   attachedResult,
		"outputAfterEnd":   outputAfterEnd,
		"errorStatus":      failure.Code(),
	}))
	fmt.Println(string(report))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
