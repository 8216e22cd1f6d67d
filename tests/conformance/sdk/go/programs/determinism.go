package programs

import (
	"fmt"
	"math/rand/v2"
	"time"

	"go.temporal.io/sdk/workflow"

	. "conformance/harness"
)

func init() {
	Case("determinism.version_side_effect_and_time", func(e *Env) {
		e.Work(Lottery)
		var ticket string
		Check(e.Start(Lottery).Get(e.Ctx, &ticket))
		// A query of a closed workflow replays it.
		Equal(Query[string](e, "ticket"), ticket)
		untilCounted(e, "TemporalChangeVersion = 'draw-2'")
	})
}

func Lottery(ctx workflow.Context) (ticket string, err error) {
	Check(workflow.SetQueryHandler(ctx, "ticket", func() (string, error) { return ticket, nil }))
	version, start := workflow.GetVersion(ctx, "draw", workflow.DefaultVersion, 2), workflow.Now(ctx)
	var number int
	Check(workflow.SideEffect(ctx, func(workflow.Context) any { return rand.Int() }).Get(&number))
	err = workflow.Sleep(ctx, time.Millisecond)
	return fmt.Sprint(version, number, start.UnixNano(), workflow.Now(ctx).UnixNano()), err
}
