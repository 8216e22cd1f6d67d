//go:build !old

package programs

import (
	"time"

	"go.temporal.io/sdk/client"

	. "conformance/harness"
)

func init() {
	Case("standalone_nexus.backed_by_a_workflow", func(e *Env) {
		desk := Must(e.Client.NewNexusClient(client.NexusClientOptions{Endpoint: serveDesk(e), Service: "desk"}))
		options := client.StartNexusOperationOptions{ID: e.ID, ScheduleToCloseTimeout: time.Minute}
		var operation client.NexusOperationHandle
		e.Until("the endpoint", func() bool {
			var err error
			operation, err = desk.ExecuteOperation(e.Ctx, "hello", "Ada", options)
			return err == nil
		})
		Returns(e, operation, "Hello, Ada")
	})
}
