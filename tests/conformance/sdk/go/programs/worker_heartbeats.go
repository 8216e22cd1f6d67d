//go:build !old

package programs

import (
	"time"

	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/client"

	. "conformance/harness"
)

func init() {
	Case("worker_heartbeats.listed", func(e *Env) {
		e.Connect(client.Options{WorkerHeartbeatInterval: time.Second})
		e.Work(Hello, Greet)
		Returns(e, e.Start(Hello, "Ada"), "Hello, Ada")
		filter := "TaskQueue = '" + e.ID + "' AND SdkName = 'temporal-go'"
		request := &workflowservice.ListWorkersRequest{Namespace: client.DefaultNamespace, Query: filter}
		e.Until("a heartbeat", func() bool {
			return len(Must(e.Client.WorkflowService().ListWorkers(e.Ctx, request)).Workers) == 1
		})
	})
}
