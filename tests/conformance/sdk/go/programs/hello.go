// Package programs has the cases, with their workflows and activities: one file for each topic.
package programs

import (
	"context"
	"time"

	"go.temporal.io/sdk/temporal"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("hello.activity", func(e *Env) {
		e.Work(Hello, Greet)
		Must(e.Client.CheckHealth(e.Ctx, nil))
		Returns(e, e.Start(Hello, "Ada"), "Hello, Ada")
	})
	Case("hello.eager_start", func(e *Env) {
		e.Work(Hello, Greet)
		options := e.Options()
		options.EnableEagerStart = true
		Returns(e, Must(e.WorkerClient.ExecuteWorkflow(e.Ctx, options, Hello, "Ada")), "Hello, Ada")
	})
}

func Greet(_ context.Context, name string) (string, error) {
	return "Hello, " + name, nil
}

func Hello(ctx workflow.Context, name string) (greeting string, err error) {
	err = workflow.ExecuteActivity(withActivities(ctx), Greet, name).Get(ctx, &greeting)
	return greeting, err
}

func withActivities(ctx workflow.Context) workflow.Context {
	return workflow.WithActivityOptions(ctx, workflow.ActivityOptions{
		StartToCloseTimeout: time.Minute,
		RetryPolicy:         &temporal.RetryPolicy{InitialInterval: 10 * time.Millisecond},
	})
}
