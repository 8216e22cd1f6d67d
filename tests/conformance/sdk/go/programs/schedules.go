package programs

import (
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/temporal"

	. "conformance/harness"
)

func init() {
	Case("schedules.updated_and_triggered", func(e *Env) {
		e.Work(Hello, Greet)
		options := client.ScheduleOptions{
			ID:     e.ID,
			Spec:   client.ScheduleSpec{CronExpressions: []string{"0 9 * * MON"}, TimeZoneName: "Europe/Paris"},
			Action: &client.ScheduleWorkflowAction{ID: e.ID, Workflow: Hello, Args: []any{"Ada"}, TaskQueue: e.ID},
			Memo:   map[string]any{"team": "billing"},
			Paused: true,
		}
		schedule := Must(e.Client.ScheduleClient().Create(e.Ctx, options))
		_, err := e.Client.ScheduleClient().Create(e.Ctx, options)
		Equal(err, temporal.ErrScheduleAlreadyRunning)
		update := func(input client.ScheduleUpdateInput) (*client.ScheduleUpdate, error) {
			// The SDK sends no conflict token, so a concurrent change does not fail the update.
			Check(schedule.Pause(e.Ctx, client.SchedulePauseOptions{Note: "concurrent"}))
			changed := input.Description.Schedule
			changed.Action.(*client.ScheduleWorkflowAction).Args = []any{"Grace"}
			changed.State.Note = "updated"
			return &client.ScheduleUpdate{Schedule: &changed}, nil
		}
		describe := func() *client.ScheduleDescription { return Must(schedule.Describe(e.Ctx)) }
		Check(schedule.Update(e.Ctx, client.ScheduleUpdateOptions{DoUpdate: update}))
		e.Until("the update", func() bool { return describe().Schedule.State.Note == "updated" })
		Equal(string(describe().Memo.Fields["team"].Data), `"billing"`)

		Check(schedule.Trigger(e.Ctx, client.ScheduleTriggerOptions{}))
		e.Until("the action", func() bool { return len(describe().Info.RecentActions) == 1 })
		started := describe().Info.RecentActions[0].StartWorkflowResult
		Returns(e, e.Client.GetWorkflow(e.Ctx, started.WorkflowID, started.FirstExecutionRunID), "Hello, Grace")
		Check(schedule.Delete(e.Ctx))
	})
}
