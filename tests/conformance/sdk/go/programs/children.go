package programs

import (
	"errors"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	// The deferred cancel adds a cancel request to the parent's last workflow task. It must not reach the child.
	for _, end := range []string{"completes", "fails", "continues", "is_cancelled"} {
		Case("children.abandoned_when_the_parent_"+end, func(e *Env) {
			e.Work(Launcher, Waiter, Race)
			parent := e.Start(Launcher, enums.PARENT_CLOSE_POLICY_ABANDON, end)
			if end == "is_cancelled" {
				e.UntilEvent(enums.EVENT_TYPE_TIMER_STARTED)
				Check(e.Client.CancelWorkflow(e.Ctx, e.ID, ""))
			}
			Equal(parent.Get(e.Ctx, nil) == nil, end == "completes" || end == "continues")
			// Time for a wrong request to arrive.
			time.Sleep(500 * time.Millisecond)
			Check(e.Client.SignalWorkflow(e.Ctx, e.ID+"-child", "", "finish", "survived"))
			Returns(e, e.Client.GetWorkflow(e.Ctx, e.ID+"-child", ""), "survived")
		})
	}
	Case("children.closed_with_the_parent", func(e *Env) {
		e.Work(Launcher, Waiter)
		childError := func(policy enums.ParentClosePolicy) error {
			Check(e.Start(Launcher, policy, "completes").Get(e.Ctx, nil))
			return e.Client.GetWorkflow(e.Ctx, e.ID+"-child", "").Get(e.Ctx, nil)
		}
		Cause[*temporal.TerminatedError](childError(enums.PARENT_CLOSE_POLICY_TERMINATE))
		Cause[*temporal.CanceledError](childError(enums.PARENT_CLOSE_POLICY_REQUEST_CANCEL))
	})
	Case("children.signalled_by_the_parent", func(e *Env) {
		e.Work(Supervisor, Waiter)
		Returns(e, e.Start(Supervisor), "from the parent")
	})
}

func Launcher(ctx workflow.Context, policy enums.ParentClosePolicy, end string) error {
	ctx, cancel := workflow.WithCancel(ctx)
	defer cancel()
	childCtx := workflow.WithChildOptions(ctx, workflow.ChildWorkflowOptions{
		WorkflowID:        workflow.GetInfo(ctx).WorkflowExecution.ID + "-child",
		ParentClosePolicy: policy,
	})
	if err := workflow.ExecuteChildWorkflow(childCtx, Waiter).GetChildWorkflowExecution().Get(ctx, nil); err != nil {
		return err
	}
	switch end {
	case "fails":
		return errors.New("failed")
	case "continues":
		return workflow.NewContinueAsNewError(ctx, Race)
	case "is_cancelled":
		return workflow.Sleep(ctx, time.Hour)
	}
	return nil
}

func Supervisor(ctx workflow.Context) (result string, err error) {
	child := workflow.ExecuteChildWorkflow(ctx, Waiter)
	if err = child.SignalChildWorkflow(ctx, "finish", "from the parent").Get(ctx, nil); err == nil {
		err = child.Get(ctx, &result)
	}
	return result, err
}
