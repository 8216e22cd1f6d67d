package programs

import (
	"context"
	"errors"
	"time"

	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("local_activities.outlasts_the_workflow_task", func(e *Env) {
		e.Work(Lookup)
		options := e.Options()
		options.WorkflowTaskTimeout = 5 * time.Second
		Returns(e, e.StartWith(options, Lookup), 2)
	})
}

func SlowLookup(ctx context.Context) (int32, error) {
	attempt := activity.GetInfo(ctx).Attempt
	if attempt == 1 {
		return 0, errors.New("not ready")
	}
	time.Sleep(4500 * time.Millisecond)
	return attempt, nil
}

func Lookup(ctx workflow.Context) (attempt int32, err error) {
	ctx = workflow.WithLocalActivityOptions(ctx, workflow.LocalActivityOptions{StartToCloseTimeout: time.Minute})
	err = workflow.ExecuteLocalActivity(ctx, SlowLookup).Get(ctx, &attempt)
	return attempt, err
}
