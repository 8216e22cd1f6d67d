package programs

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("updates.validated_and_deduplicated", func(e *Env) {
		e.Work(Account)
		e.Start(Account)
		Returns(e, Must(e.Client.UpdateWorkflow(e.Ctx, deposit(e, "first", 5))), 5)
		Returns(e, Must(e.Client.UpdateWorkflow(e.Ctx, deposit(e, "first", 5))), 5)
		rejected := Must(e.Client.UpdateWorkflow(e.Ctx, deposit(e, "second", -1)))
		Equal(Cause[*temporal.ApplicationError](rejected.Get(e.Ctx, nil)).Message(), "negative amount")
		Returns(e, Must(e.Client.UpdateWorkflow(e.Ctx, deposit(e, "third", 2))), 7)
	})
	Case("updates.with_start", func(e *Env) {
		e.Work(Account)
		options := e.Options()
		options.WorkflowIDConflictPolicy = enums.WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING
		for _, balance := range []int{5, 10} {
			Returns(e, Must(e.Client.UpdateWithStartWorkflow(e.Ctx, client.UpdateWithStartWorkflowOptions{
				StartWorkflowOperation: e.Client.NewWithStartWorkflowOperation(options, Account),
				UpdateOptions:          deposit(e, fmt.Sprint(balance), 5),
			})), balance)
		}
	})
	Case("updates.behind_failing_tasks", func(e *Env) {
		e.Work(Account)
		options := e.Options()
		// The SDK reports only the first failure, and lets later attempts time out.
		options.WorkflowTaskTimeout = 2 * time.Second
		e.StartWith(options, Account)
		Returns(e, Must(e.Client.UpdateWorkflow(e.Ctx, deposit(e, "first", unluckyAmount))), unluckyAmount)
	})
}

// The handler panics the first two times that it gets this amount.
const unluckyAmount = 13

var unluckyAttempts atomic.Int32

func deposit(e *Env, id string, amount int) client.UpdateWorkflowOptions {
	return client.UpdateWorkflowOptions{
		WorkflowID:   e.ID,
		UpdateID:     id,
		UpdateName:   "deposit",
		Args:         []any{amount},
		WaitForStage: client.WorkflowUpdateStageAccepted,
	}
}

func Account(ctx workflow.Context) (string, error) {
	balance := 0
	validator := func(_ workflow.Context, amount int) error {
		if amount < 0 {
			return errors.New("negative amount")
		}
		return nil
	}
	handler := func(ctx workflow.Context, amount int) (int, error) {
		if amount == unluckyAmount && unluckyAttempts.Add(1) <= 2 {
			panic("a bug")
		}
		balance += amount
		return balance, workflow.Sleep(ctx, time.Millisecond)
	}
	options := workflow.UpdateHandlerOptions{Validator: validator}
	Check(workflow.SetUpdateHandlerWithOptions(ctx, "deposit", handler, options))
	return Waiter(ctx)
}
