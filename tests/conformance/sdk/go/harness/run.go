// Package harness is the API for Go SDK programs. A case fails by panicking. If it passes, every run on its task
// queue is replayed from the server's history.
package harness

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/worker"
)

const (
	casesAtATime   = 8
	caseSecondsMax = 90
	withoutCache   = " without cache"
)

var cases = map[string]func(*Env){}

// Case registers a case as TOPIC.NAME.
func Case(name string, body func(*Env)) {
	cases[name], cases[name+withoutCache] = body, body
}

// List prints the title of each case.
func List(label string) {
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		fmt.Println(label + "/" + name)
	}
}

// Run prints a line of JSON for each case. The workflow cache is global, so either all of them use it or none.
func Run(label string, addresses []string, nonce string, titles []string) {
	if strings.HasSuffix(titles[0], withoutCache) {
		worker.SetStickyWorkflowCacheSize(0)
	}
	var running sync.WaitGroup
	permits := make(chan struct{}, casesAtATime)
	for _, title := range titles {
		permits <- struct{}{}
		running.Go(func() {
			defer func() { <-permits }()
			start := time.Now()
			id := strings.NewReplacer("/", "-", ".", "-", "_", "-", " ", "-").Replace(title) + "-" + nonce
			complaint := runCase(cases[strings.TrimPrefix(title, label+"/")], &Env{ID: id, addresses: addresses})
			result := map[string]any{"case": title, "seconds": time.Since(start).Seconds(), "complaint": complaint}
			fmt.Println(string(Must(json.Marshal(result))))
		})
	}
	running.Wait()
}

func runCase(body func(*Env), env *Env) (complaint string) {
	scale := Must(strconv.ParseFloat(os.Getenv("CONFORMANCE_TIMEOUT_SCALE"), 64))
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(scale*caseSecondsMax)*time.Second)
	defer cancel()
	defer func() {
		if failure := recover(); failure != nil {
			complaint = fmt.Sprintln(failure)
			for line := range strings.Lines(string(debug.Stack())) {
				if strings.Contains(line, "/programs/") {
					complaint += line
				}
			}
		}
		for _, cleanup := range slices.Backward(env.cleanups) {
			cleanup()
		}
	}()
	env.Ctx, env.replayer = ctx, worker.NewWorkflowReplayer()
	env.Connect(client.Options{})
	body(env)
	env.replay()
	return ""
}
