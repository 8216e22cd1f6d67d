//go:build !old

package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	"conformance/harness"
)

// The worker of `replay/candidates.py`.
func init() {
	work = func(queue string) {
		options := worker.Options{DeadlockDetectionTimeout: time.Minute}
		if build := os.Getenv("BUILD_ID"); build != "" {
			options.DeploymentOptions = worker.DeploymentOptions{
				UseVersioning:             true,
				Version:                   worker.WorkerDeploymentVersion{DeploymentName: queue, BuildID: build},
				DefaultVersioningBehavior: workflow.VersioningBehaviorAutoUpgrade,
			}
		}
		connection := harness.Must(client.Dial(client.Options{HostPort: os.Getenv("TEMPORAL_ADDRESS")}))
		candidate := worker.New(connection, queue, options)
		candidate.RegisterWorkflowWithOptions(interpret, workflow.RegisterOptions{Name: "program"})
		candidate.RegisterActivityWithOptions(addOne, activity.RegisterOptions{Name: "add_one"})
		harness.Check(candidate.Run(nil))
	}
}

func addOne(_ context.Context, value int) (int, error) {
	return value + 1, nil
}

func hold(context.Context) error {
	fmt.Println("holding")
	select {}
}

type program struct {
	Steps []string
	Value int
}

func interpret(ctx workflow.Context, at program) (value int, err error) {
	ctx = workflow.WithStartToCloseTimeout(ctx, 20*time.Second)
	ctx = workflow.WithLocalActivityOptions(ctx, workflow.LocalActivityOptions{StartToCloseTimeout: time.Hour})
	value = at.Value
	for _, step := range at.Steps {
		name, changed, differs := strings.Cut(step, "|")
		if differs && os.Getenv("CHANGED") != "" {
			name = changed
		}
		switch name {
		case "sleep":
			err = workflow.Sleep(ctx, 100*time.Millisecond)
		case "call":
			err = workflow.ExecuteActivity(ctx, "add_one", value).Get(ctx, &value)
		case "call_failing":
			err = workflow.ExecuteActivity(ctx, "reject", value).Get(ctx, &value)
		case "local":
			err = workflow.ExecuteLocalActivity(ctx, addOne, value).Get(ctx, &value)
		case "local_held":
			err = workflow.ExecuteLocalActivity(ctx, hold).Get(ctx, nil)
		case "signal":
			var more int
			workflow.GetSignalChannel(ctx, "inbox").Receive(ctx, &more)
			value += more
		}
		if err != nil {
			break
		}
	}
	return value, err
}
