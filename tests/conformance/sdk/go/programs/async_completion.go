package programs

import (
	"context"
	"errors"

	"go.temporal.io/api/serviceerror"
	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("async_completion.failed_by_id_and_completed_by_token", func(e *Env) {
		inbox := &Inbox{requests: make(chan activity.Info, 2)}
		next := func() activity.Info {
			e.Until("an attempt", func() bool { return len(inbox.requests) > 0 })
			return <-inbox.requests
		}
		e.Work(Approval, inbox)
		run, first := e.Start(Approval), next()
		absent := errors.New("absent")
		Check(e.Client.CompleteActivityByID(e.Ctx, client.DefaultNamespace, e.ID, "", first.ActivityID, nil, absent))
		second := next()
		Cause[*serviceerror.NotFound](e.Client.CompleteActivity(e.Ctx, first.TaskToken, "stale", nil))
		Check(e.Client.CompleteActivity(e.Ctx, second.TaskToken, "approved", nil))
		Returns(e, run, "approved")
	})
}

type Inbox struct{ requests chan activity.Info }

func (i *Inbox) Request(ctx context.Context) (string, error) {
	i.requests <- activity.GetInfo(ctx)
	return "", activity.ErrResultPending
}

func Approval(ctx workflow.Context) (decision string, err error) {
	var inbox *Inbox
	err = workflow.ExecuteActivity(withActivities(ctx), inbox.Request).Get(ctx, &decision)
	return decision, err
}
