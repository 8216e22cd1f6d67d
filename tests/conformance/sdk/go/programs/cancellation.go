package programs

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("cancellation.activity_and_cleanup", func(e *Env) {
		encoder := &Encoder{}
		e.WorkWith(worker.Options{MaxHeartbeatThrottleInterval: 100 * time.Millisecond}, Encoding, encoder)
		run := e.Start(Encoding)
		e.Until("the activity", encoder.started.Load)
		Check(e.Client.CancelWorkflow(e.Ctx, e.ID, ""))
		Cause[*temporal.CanceledError](run.Get(e.Ctx, nil))
		Equal(encoder.cleaned.Load(), true)
	})
}

type Encoder struct{ started, cleaned atomic.Bool }

func (e *Encoder) Encode(ctx context.Context) error {
	e.started.Store(true)
	for ctx.Err() == nil {
		activity.RecordHeartbeat(ctx)
		time.Sleep(50 * time.Millisecond)
	}
	return ctx.Err()
}

func (e *Encoder) Clean() error {
	e.cleaned.Store(true)
	return nil
}

func Encoding(ctx workflow.Context) error {
	var encoder *Encoder
	ctx = workflow.WithWaitForCancellation(withActivities(ctx), true)
	err := workflow.ExecuteActivity(ctx, encoder.Encode).Get(ctx, nil)
	ctx, cancel := workflow.NewDisconnectedContext(ctx)
	defer cancel()
	return cmp.Or(workflow.ExecuteActivity(ctx, encoder.Clean).Get(ctx, nil), err)
}
