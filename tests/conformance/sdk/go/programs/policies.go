package programs

import (
	"go.temporal.io/api/enums/v1"
	"go.temporal.io/api/serviceerror"
	"go.temporal.io/sdk/temporal"

	. "conformance/harness"
)

func init() {
	Case("policies.conflict_and_reuse", func(e *Env) {
		first := e.Start(Waiter)
		// By default, the SDK takes the existing run from the error's details.
		Equal(e.Start(Waiter).GetRunID(), first.GetRunID())
		options := e.Options()
		options.WorkflowIDConflictPolicy = enums.WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING
		second := e.StartWith(options, Waiter)
		Cause[*temporal.TerminatedError](first.Get(e.Ctx, nil))
		Check(e.Client.TerminateWorkflow(e.Ctx, e.ID, "", "obsolete"))

		options = e.Options()
		options.WorkflowIDReusePolicy = enums.WORKFLOW_ID_REUSE_POLICY_REJECT_DUPLICATE
		options.WorkflowExecutionErrorWhenAlreadyStarted = true
		_, err := e.Client.ExecuteWorkflow(e.Ctx, options, Waiter)
		Equal(Cause[*serviceerror.WorkflowExecutionAlreadyStarted](err).RunId, second.GetRunID())
	})
}
