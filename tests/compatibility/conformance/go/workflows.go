package main

import (
	"errors"
	"fmt"

	restate "github.com/restatedev/sdk-go"
)

// workflows returns a workflow whose run handler waits for a promise that other handlers complete.
func workflows(prefix string) []restate.ServiceDefinition {
	return []restate.ServiceDefinition{
		restate.NewWorkflow(prefix+"Workflow", suspendQuickly, quickRetries).
			Handler("run", restate.NewWorkflowHandler(run)).
			Handler("approve", restate.NewWorkflowSharedHandler(approve)).
			Handler("reject", restate.NewWorkflowSharedHandler(reject)).
			Handler("peek", restate.NewWorkflowSharedHandler(peek)).
			Handler("wait", restate.NewWorkflowSharedHandler(wait)).
			Handler("status", restate.NewWorkflowSharedHandler(status)),
	}
}

func run(ctx restate.WorkflowContext, value string) (string, error) {
	restate.Set(ctx, "status", "waiting")
	decision, err := restate.Promise[string](ctx, "decision").Result()
	if err != nil {
		decision = fmt.Sprint(err.Code(), " ", err.Message())
	}
	restate.Set(ctx, "status", "done")
	return value + " " + decision, nil
}

func approve(ctx restate.WorkflowSharedContext, decision string) (restate.Void, error) {
	return restate.Void{}, restate.Promise[string](ctx, "decision").Resolve(decision)
}

func reject(ctx restate.WorkflowSharedContext, reason string) (restate.Void, error) {
	return restate.Void{}, restate.Promise[string](ctx, "decision").Reject(errors.New(reason))
}

func peek(ctx restate.WorkflowSharedContext, _ restate.Void) (*string, error) {
	return restate.Promise[*string](ctx, "decision").Peek()
}

func wait(ctx restate.WorkflowSharedContext, _ restate.Void) (string, error) {
	return restate.Promise[string](ctx, "decision").Result()
}

func status(ctx restate.WorkflowSharedContext, _ restate.Void) (*string, error) {
	return restate.Get[*string](ctx, "status")
}
