package programs

import (
	"context"
	"time"

	"go.temporal.io/sdk/activity"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("workers.query_across_a_restart", func(e *Env) {
		stop := e.Work(Cart)
		e.Start(Cart)
		e.Signal("add", "tea")
		Equal(Query[[]string](e, "items"), []string{"tea"})
		stop()
		// The query arrives at a queue that has had no poller for a while, and waits for the next one.
		time.Sleep(6 * time.Second)
		var items []string
		answered := make(chan error, 1)
		go func() {
			answer, err := e.Client.QueryWorkflow(e.Ctx, e.ID, "", "items")
			if err == nil {
				err = answer.Get(&items)
			}
			answered <- err
		}()
		time.Sleep(3 * time.Second)
		e.Work(Cart)
		Check(<-answered)
		Equal(items, []string{"tea"})
	})
	Case("workers.session_and_shutdown", func(e *Env) {
		options := worker.Options{EnableSessionWorker: true, WorkerStopTimeout: time.Minute}
		stop := e.WorkWith(options, InSession, QueueName)
		var queues [2]string
		Check(e.Start(InSession).Get(e.Ctx, &queues))
		Equal(queues[0] == queues[1] && queues[0] != e.ID, true)
		start := time.Now()
		stop()
		// A worker that waits for its long polls takes a minute.
		Equal(time.Since(start) < 30*time.Second, true)
	})
}

func QueueName(ctx context.Context) (string, error) {
	return activity.GetInfo(ctx).TaskQueue, nil
}

func InSession(ctx workflow.Context) (queues [2]string, err error) {
	options := &workflow.SessionOptions{CreationTimeout: time.Minute, ExecutionTimeout: time.Minute}
	session, err := workflow.CreateSession(withActivities(ctx), options)
	if err != nil {
		return queues, err
	}
	defer workflow.CompleteSession(session)
	for i := 0; i < len(queues) && err == nil; i++ {
		err = workflow.ExecuteActivity(session, QueueName).Get(session, &queues[i])
	}
	return queues, err
}
