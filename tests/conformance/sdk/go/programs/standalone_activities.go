//go:build !old

package programs

import (
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/temporal"

	. "conformance/harness"
)

func init() {
	Case("standalone_activities.cancelled_and_retried", func(e *Env) {
		options := client.StartActivityOptions{ID: e.ID, TaskQueue: e.ID, StartToCloseTimeout: time.Minute}
		options.RetryPolicy = &temporal.RetryPolicy{InitialInterval: 10 * time.Millisecond}
		waiting := Must(e.Client.ExecuteActivity(e.Ctx, options, UploadParts))
		Check(waiting.Cancel(e.Ctx, client.CancelActivityOptions{}))
		Cause[*temporal.CanceledError](waiting.Get(e.Ctx, nil))
		e.Work(UploadParts)
		Returns(e, Must(e.Client.ExecuteActivity(e.Ctx, options, UploadParts)), []int32{1, 2, 3})
	})
}
