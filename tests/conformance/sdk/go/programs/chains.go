package programs

import (
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("chains.signals_across_continue_as_new", func(e *Env) {
		e.Work(Tally)
		run := e.Start(Tally, 0)
		for range 4 {
			e.Signal("count", nil)
		}
		Returns(e, run, 4)
	})
	Case("chains.cron_is_left_by_continue_as_new", func(e *Env) {
		e.Work(Periodic, Hello, Greet)
		options := e.Options()
		options.CronSchedule = "@every 1s"
		Returns(e, e.StartWith(options, Periodic), "Hello, first run")
	})
}

func Tally(ctx workflow.Context, count int) (int, error) {
	signals := workflow.GetSignalChannel(ctx, "count")
	for more := signals.Receive(ctx, nil); more; more = signals.ReceiveAsync(nil) {
		count++
	}
	if count < 4 {
		return 0, workflow.NewContinueAsNewError(ctx, Tally, count)
	}
	return count, nil
}

func Periodic(ctx workflow.Context) (last string, err error) {
	if !workflow.HasLastCompletionResult(ctx) {
		return "first run", nil
	}
	Check(workflow.GetLastCompletionResult(ctx, &last))
	return "", workflow.NewContinueAsNewError(ctx, Hello, last)
}
