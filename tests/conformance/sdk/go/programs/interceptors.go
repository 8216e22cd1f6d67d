package programs

import (
	"context"
	"fmt"

	"go.temporal.io/api/common/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("interceptors.context_reaches_the_activity", func(e *Env) {
		e.Connect(client.Options{ContextPropagators: []workflow.ContextPropagator{tenant{}}})
		e.Work(ForTenant, CurrentTenant)
		ctx := context.WithValue(e.Ctx, tenant{}, "acme")
		Returns(e, Must(e.Client.ExecuteWorkflow(ctx, e.Options(), ForTenant)), "acme")
	})
}

// tenant is a context key, and the propagator of its value.
type tenant struct{}

func (t tenant) Inject(ctx context.Context, header workflow.HeaderWriter) error {
	header.Set("tenant", &common.Payload{Data: fmt.Append(nil, ctx.Value(t))})
	return nil
}

func (t tenant) InjectFromWorkflow(ctx workflow.Context, header workflow.HeaderWriter) error {
	header.Set("tenant", &common.Payload{Data: fmt.Append(nil, ctx.Value(t))})
	return nil
}

func (t tenant) Extract(ctx context.Context, header workflow.HeaderReader) (context.Context, error) {
	payload, _ := header.Get("tenant")
	return context.WithValue(ctx, t, string(payload.GetData())), nil
}

func (t tenant) ExtractToWorkflow(ctx workflow.Context, header workflow.HeaderReader) (workflow.Context, error) {
	payload, _ := header.Get("tenant")
	return workflow.WithValue(ctx, t, string(payload.GetData())), nil
}

func CurrentTenant(ctx context.Context) (any, error) {
	return ctx.Value(tenant{}), nil
}

func ForTenant(ctx workflow.Context) (name string, err error) {
	err = workflow.ExecuteActivity(withActivities(ctx), CurrentTenant).Get(ctx, &name)
	return name, err
}
