package programs

import (
	"context"

	"github.com/nexus-rpc/sdk-go/nexus"
	"go.temporal.io/api/enums/v1"
	nexuspb "go.temporal.io/api/nexus/v1"
	"go.temporal.io/api/operatorservice/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/temporalnexus"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("nexus.synchronous_and_failed", func(e *Env) {
		endpoint := serveDesk(e)
		Returns(e, e.Start(Caller, endpoint, "echo", "Ada"), "Ada")
		err := e.Start(Caller, endpoint, "unknown", "Ada").Get(e.Ctx, nil)
		Equal(Cause[*temporal.NexusOperationError](err).Operation, "unknown")
	})
	Case("nexus.backed_by_a_workflow", func(e *Env) {
		Returns(e, e.Start(Caller, serveDesk(e), "hello", "Ada"), "Hello, Ada")
	})
	Case("nexus.cancelled", func(e *Env) {
		run := e.Start(Caller, serveDesk(e), "hold", "Ada")
		e.UntilEvent(enums.EVENT_TYPE_NEXUS_OPERATION_STARTED)
		Check(e.Client.CancelWorkflow(e.Ctx, e.ID, ""))
		Cause[*temporal.CanceledError](run.Get(e.Ctx, nil))
		Cause[*temporal.CanceledError](e.Client.GetWorkflow(e.Ctx, e.ID+"-handler", "").Get(e.Ctx, nil))
	})
}

// serveDesk starts a worker with the service "desk", and returns the name of its endpoint.
func serveDesk(e *Env) string {
	target := &nexuspb.EndpointTarget_Worker{Namespace: client.DefaultNamespace, TaskQueue: e.ID}
	Must(e.Client.OperatorService().CreateNexusEndpoint(e.Ctx, &operatorservice.CreateNexusEndpointRequest{
		Spec: &nexuspb.EndpointSpec{
			Name:   e.ID,
			Target: &nexuspb.EndpointTarget{Variant: &nexuspb.EndpointTarget_Worker_{Worker: target}},
		},
	}))
	echo := func(_ context.Context, text string, _ nexus.StartOperationOptions) (string, error) { return text, nil }
	options := func(context.Context, string, nexus.StartOperationOptions) (client.StartWorkflowOptions, error) {
		return client.StartWorkflowOptions{ID: e.ID + "-handler"}, nil
	}
	desk := nexus.NewService("desk")
	Check(desk.Register(
		nexus.NewSyncOperation("echo", echo),
		temporalnexus.NewWorkflowRunOperation("hello", Hello, options),
		temporalnexus.NewWorkflowRunOperation("hold", Hold, options),
	))
	e.Work(Caller, Hello, Hold, Greet, func(w worker.Worker) { w.RegisterNexusService(desk) })
	return e.ID
}

func Hold(ctx workflow.Context, _ string) (string, error) {
	return Waiter(ctx)
}

func Caller(ctx workflow.Context, endpoint, operation, input string) (result string, err error) {
	desk := workflow.NewNexusClient(endpoint, "desk")
	err = desk.ExecuteOperation(ctx, operation, input, workflow.NexusOperationOptions{}).Get(ctx, &result)
	return result, err
}
