package programs

import (
	"go.temporal.io/api/enums/v1"
	"go.temporal.io/api/operatorservice/v1"
	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("visibility.typed_and_untyped_attributes", func(e *Env) {
		e.Work(Labelled)
		options := e.Options()
		options.SearchAttributes = map[string]any{"GoStage": "new order"}
		// Concurrent registrations may conflict, and Temporal accepts a new attribute only after a while.
		e.Until("the attribute", func() bool {
			_, _ = e.Client.OperatorService().AddSearchAttributes(e.Ctx, &operatorservice.AddSearchAttributesRequest{
				Namespace:        client.DefaultNamespace,
				SearchAttributes: map[string]enums.IndexedValueType{"GoStage": enums.INDEXED_VALUE_TYPE_KEYWORD},
			})
			_, err := e.Client.ExecuteWorkflow(e.Ctx, options, Labelled)
			return err == nil
		})
		untilCounted(e, "GoStage = 'new order'")
		e.Signal("finish", "shipped")
		untilCounted(e, "GoStage = 'shipped' AND ExecutionStatus = 'Completed'")
		memo := Must(e.Client.DescribeWorkflowExecution(e.Ctx, e.ID, "")).WorkflowExecutionInfo.Memo
		Equal(string(memo.Fields["previous"].Data), `"new order"`)
	})
}

// untilCounted waits until one run of the case matches the filter.
func untilCounted(e *Env, filter string) {
	request := &workflowservice.CountWorkflowExecutionsRequest{Query: filter + " AND TaskQueue = '" + e.ID + "'"}
	e.Until(filter, func() bool { return Must(e.Client.CountWorkflow(e.Ctx, request)).Count == 1 })
}

func Labelled(ctx workflow.Context) error {
	key := temporal.NewSearchAttributeKeyKeyword("GoStage")
	previous, _ := workflow.GetTypedSearchAttributes(ctx).GetKeyword(key)
	Check(workflow.UpsertMemo(ctx, map[string]any{"previous": previous}))
	return workflow.UpsertTypedSearchAttributes(ctx, key.ValueSet(Must(Waiter(ctx))))
}
