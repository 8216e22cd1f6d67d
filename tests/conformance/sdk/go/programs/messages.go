package programs

import (
	"go.temporal.io/api/serviceerror"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("messages.signals_and_queries", func(e *Env) {
		e.Work(Cart)
		run := Must(e.Client.SignalWithStartWorkflow(e.Ctx, e.ID, "add", "tea", e.Options(), Cart))
		Must(e.Client.SignalWithStartWorkflow(e.Ctx, e.ID, "add", "milk", e.Options(), Cart))
		Equal(Query[[]string](e, "items"), []string{"tea", "milk"})
		_, err := e.Client.QueryWorkflow(e.Ctx, e.ID, "", "unknown")
		Cause[*serviceerror.QueryFailed](err)
		e.Signal("add", "rice")
		Check(run.Get(e.Ctx, nil))
		Equal(Query[[]string](e, "items"), []string{"tea", "milk", "rice"})
		Cause[*serviceerror.NotFound](e.Client.SignalWorkflow(e.Ctx, e.ID, "", "add", "salt"))
	})
}

// Cart completes with its third item.
func Cart(ctx workflow.Context) error {
	var items []string
	Check(workflow.SetQueryHandler(ctx, "items", func() ([]string, error) { return items, nil }))
	for len(items) < 3 {
		var item string
		workflow.GetSignalChannel(ctx, "add").Receive(ctx, &item)
		items = append(items, item)
	}
	return nil
}

// Waiter returns the value of the signal "finish", unless it is cancelled.
func Waiter(ctx workflow.Context) (value string, err error) {
	finish := workflow.GetSignalChannel(ctx, "finish")
	err = workflow.Await(ctx, func() bool { return finish.Len() > 0 })
	finish.ReceiveAsync(&value)
	return value, err
}
