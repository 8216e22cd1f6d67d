package programs

import (
	"os"

	"go.temporal.io/sdk/testsuite"
	"go.temporal.io/sdk/worker"

	. "conformance/harness"
)

func init() {
	// The binary of the server under test, unless that was already running or is Temporal.
	binary := os.Getenv("EVERLOG")
	if binary == "" {
		return
	}
	Case("testing.dev_server", func(e *Env) {
		server := Must(testsuite.StartDevServer(e.Ctx, testsuite.DevServerOptions{ExistingPath: binary}))
		defer server.Stop()
		w := worker.New(server.Client(), e.ID, worker.Options{})
		w.RegisterWorkflow(Hello)
		w.RegisterActivity(Greet)
		Check(w.Start())
		defer w.Stop()
		Returns(e, Must(server.Client().ExecuteWorkflow(e.Ctx, e.Options(), Hello, "Ada")), "Hello, Ada")
	})
}
