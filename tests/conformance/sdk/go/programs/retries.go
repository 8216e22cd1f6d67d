package programs

import (
	"context"
	"errors"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("retries.resumes_from_a_heartbeat", func(e *Env) {
		e.Work(Upload, UploadParts)
		Returns(e, e.Start(Upload), []int32{1, 2, 3})
	})
	Case("retries.queue_without_workers", func(e *Env) {
		e.Work(Misrouted)
		timeout := Cause[*temporal.TimeoutError](e.Start(Misrouted).Get(e.Ctx, nil))
		Equal(timeout.TimeoutType(), enums.TIMEOUT_TYPE_SCHEDULE_TO_START)
	})
}

func UploadParts(ctx context.Context) (parts []int32, err error) {
	if activity.HasHeartbeatDetails(ctx) {
		Check(activity.GetHeartbeatDetails(ctx, &parts))
	}
	if parts = append(parts, activity.GetInfo(ctx).Attempt); len(parts) < 3 {
		activity.RecordHeartbeat(ctx, parts)
		return nil, errors.New("connection lost")
	}
	return parts, nil
}

func Upload(ctx workflow.Context) (parts []int32, err error) {
	err = workflow.ExecuteActivity(withActivities(ctx), UploadParts).Get(ctx, &parts)
	return parts, err
}

func Misrouted(ctx workflow.Context) error {
	ctx = workflow.WithScheduleToStartTimeout(workflow.WithTaskQueue(withActivities(ctx), "unpolled"), time.Second)
	return workflow.ExecuteActivity(ctx, Greet, "Ada").Get(ctx, nil)
}
