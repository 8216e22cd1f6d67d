package programs

import (
	"cmp"
	"fmt"
	"time"

	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("failures.result_of_a_retried_workflow", func(e *Env) {
		e.Work(Flaky)
		options := e.Options()
		options.RetryPolicy = &temporal.RetryPolicy{InitialInterval: 10 * time.Millisecond}
		Returns(e, e.StartWith(options, Flaky), "after attempt 2")
		options.RetryPolicy.MaximumAttempts = 2
		Equal(Cause[*temporal.ApplicationError](e.StartWith(options, Flaky).Get(e.Ctx, nil)).Message(), "attempt 2")
	})
	Case("failures.terminated_and_timed_out", func(e *Env) {
		run := e.Start(Waiter)
		Check(e.Client.TerminateWorkflow(e.Ctx, e.ID, "", "obsolete"))
		Cause[*temporal.TerminatedError](run.Get(e.Ctx, nil))
		options := e.Options()
		options.WorkflowRunTimeout = time.Second
		Cause[*temporal.TimeoutError](e.StartWith(options, Waiter).Get(e.Ctx, nil))
	})
	Case("failures.saga", func(e *Env) {
		agency := &Agency{Calls: make(chan string, 8)}
		e.Work(Trip, agency)
		Equal(Cause[*temporal.ApplicationError](e.Start(Trip).Get(e.Ctx, nil)).Type(), "SoldOut")
		close(agency.Calls)
		for _, call := range []string{"book car", "book hotel", "refund hotel", "refund car", ""} {
			Equal(<-agency.Calls, call)
		}
	})
}

func Flaky(ctx workflow.Context) (string, error) {
	if attempt := workflow.GetInfo(ctx).Attempt; attempt < 3 {
		return "", fmt.Errorf("attempt %d", attempt)
	}
	return fmt.Sprint("after ", workflow.GetLastError(ctx)), nil
}

type Agency struct{ Calls chan string }

func (a *Agency) Book(item string) error {
	if item == "flight" {
		return temporal.NewNonRetryableApplicationError("no seats", "SoldOut", nil)
	}
	a.Calls <- "book " + item
	return nil
}

func (a *Agency) Refund(item string) error {
	a.Calls <- "refund " + item
	return nil
}

func Trip(ctx workflow.Context) (err error) {
	var agency *Agency
	ctx = withActivities(ctx)
	for _, item := range []string{"car", "hotel", "flight"} {
		if err = workflow.ExecuteActivity(ctx, agency.Book, item).Get(ctx, nil); err != nil {
			return err
		}
		defer func() {
			if err != nil {
				err = cmp.Or(workflow.ExecuteActivity(ctx, agency.Refund, item).Get(ctx, nil), err)
			}
		}()
	}
	return nil
}
