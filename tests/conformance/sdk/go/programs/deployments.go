//go:build !old

package programs

import (
	"go.temporal.io/api/enums/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("deployments.pinned_across_a_rollout", func(e *Env) {
		rollOut(e, "one")
		run := e.Start(BuildAtTheEnd)
		e.UntilEvent(enums.EVENT_TYPE_WORKFLOW_TASK_COMPLETED)
		rollOut(e, "two")
		e.Signal("finish", "")
		Returns(e, run, "one")
		// In Temporal, a change reaches the task queue a moment later.
		e.Until("a run on the new version", func() bool {
			var build string
			run := Must(e.Client.SignalWithStartWorkflow(e.Ctx, e.ID, "finish", "", e.Options(), BuildAtTheEnd))
			Check(run.Get(e.Ctx, &build))
			return build == "two"
		})
	})
}

func rollOut(e *Env, build string) {
	e.WorkWith(worker.Options{DeploymentOptions: worker.DeploymentOptions{
		UseVersioning:             true,
		Version:                   worker.WorkerDeploymentVersion{DeploymentName: e.ID, BuildID: build},
		DefaultVersioningBehavior: workflow.VersioningBehaviorPinned,
	}}, BuildAtTheEnd)
	deployment := e.Client.WorkerDeploymentClient().GetHandle(e.ID)
	e.Until("the version "+build, func() bool {
		_, err := deployment.SetCurrentVersion(e.Ctx, client.WorkerDeploymentSetCurrentVersionOptions{BuildID: build})
		return err == nil
	})
}

func BuildAtTheEnd(ctx workflow.Context) (string, error) {
	_, err := Waiter(ctx)
	return workflow.GetInfo(ctx).GetCurrentBuildID(), err
}
