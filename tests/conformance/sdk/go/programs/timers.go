package programs

import (
	"context"
	"errors"
	"time"

	"go.temporal.io/api/serviceerror"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("timers.race", func(e *Env) {
		e.Work(Race)
		Returns(e, e.Start(Race), 100*time.Millisecond)
	})
	Case("timers.short_deadlines_for_a_result", func(e *Env) {
		e.Work(Waiter)
		run := e.Start(Waiter)
		for _, millis := range []time.Duration{5, 50, 1200} {
			ctx, cancel := context.WithTimeout(e.Ctx, millis*time.Millisecond)
			// The error depends on whose timer fires first: the server's may reset the stream.
			err := run.Get(ctx, nil)
			cancel()
			_, isUnavailable := errors.AsType[*serviceerror.Unavailable](err)
			Equal(err != nil && !isUnavailable, true)
		}
		e.Signal("finish", "late")
		Returns(e, run, "late")
	})
}

func Race(ctx workflow.Context) (winner time.Duration, err error) {
	ctx, cancel := workflow.WithCancel(ctx)
	defer cancel()
	selector := workflow.NewSelector(ctx)
	for _, duration := range []time.Duration{time.Hour, 100 * time.Millisecond} {
		selector.AddFuture(workflow.NewTimer(ctx, duration), func(workflow.Future) { winner = duration })
	}
	selector.Select(ctx)
	return winner, nil
}
