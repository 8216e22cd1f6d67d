package harness

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"time"

	"go.temporal.io/api/enums/v1"
	"go.temporal.io/api/history/v1"
	"go.temporal.io/api/workflowservice/v1"
	"go.temporal.io/sdk/client"
	"go.temporal.io/sdk/log"
	"go.temporal.io/sdk/worker"
	"go.temporal.io/sdk/workflow"
)

// Workflows and activities fail on purpose.
var silent = log.NewStructuredLogger(slog.New(slog.DiscardHandler))

// Env is the environment of one case.
type Env struct {
	Ctx                  context.Context
	Client, WorkerClient client.Client
	// The name of the case's task queue, and the default id of its workflow.
	ID string

	addresses []string
	replayer  worker.WorkflowReplayer
	cleanups  []func()
}

// Connect replaces the clients. Workers use the second node if there is one.
func (e *Env) Connect(options client.Options) {
	dial := func(node int) client.Client {
		options.HostPort, options.Logger = e.addresses[node%len(e.addresses)], silent
		dialed := Must(client.DialContext(e.Ctx, options))
		e.cleanups = append(e.cleanups, dialed.Close)
		return dialed
	}
	e.Client, e.WorkerClient = dial(0), dial(1)
}

// Work starts a worker for workflows and activities. It runs until the case ends or calls stop.
func (e *Env) Work(definitions ...any) (stop func()) {
	return e.WorkWith(worker.Options{}, definitions...)
}

// WorkWith is Work with options. A definition may also be a function that registers something.
func (e *Env) WorkWith(options worker.Options, definitions ...any) (stop func()) {
	// A busy machine must not look like a deadlock.
	options.DeadlockDetectionTimeout = time.Minute
	w := worker.New(e.WorkerClient, e.ID, options)
	for _, definition := range definitions {
		kind := reflect.TypeOf(definition)
		if register, ok := definition.(func(worker.Worker)); ok {
			register(w)
		} else if kind.Kind() == reflect.Func && kind.In(0) == reflect.TypeFor[workflow.Context]() {
			w.RegisterWorkflow(definition)
			repeatedly := workflow.RegisterOptions{DisableAlreadyRegisteredCheck: true}
			e.replayer.RegisterWorkflowWithOptions(definition, repeatedly)
		} else {
			w.RegisterActivity(definition)
		}
	}
	Check(w.Start())
	stop = sync.OnceFunc(w.Stop)
	e.cleanups = append(e.cleanups, stop)
	return stop
}

// Options returns the default options of the case's workflow.
func (e *Env) Options() client.StartWorkflowOptions {
	return client.StartWorkflowOptions{ID: e.ID, TaskQueue: e.ID}
}

// Start starts the case's workflow.
func (e *Env) Start(definition any, args ...any) client.WorkflowRun {
	return e.StartWith(e.Options(), definition, args...)
}

// StartWith starts a workflow with options.
func (e *Env) StartWith(options client.StartWorkflowOptions, definition any, args ...any) client.WorkflowRun {
	return Must(e.Client.ExecuteWorkflow(e.Ctx, options, definition, args...))
}

// Signal signals the case's workflow.
func (e *Env) Signal(name string, value any) {
	Check(e.Client.SignalWorkflow(e.Ctx, e.ID, "", name, value))
}

// Until waits for a condition.
func (e *Env) Until(what string, condition func() bool) {
	for !condition() {
		if e.Ctx.Err() != nil {
			panic("timed out waiting for " + what)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// UntilEvent waits for an event in the case's workflow.
func (e *Env) UntilEvent(kind enums.EventType) {
	e.Until(kind.String(), func() bool { return hasEvent(e.events(e.ID, ""), kind) })
}

func hasEvent(events []*history.HistoryEvent, kind enums.EventType) bool {
	return slices.ContainsFunc(events, func(event *history.HistoryEvent) bool { return event.EventType == kind })
}

func (e *Env) events(id, run string) (events []*history.HistoryEvent) {
	iterator := e.Client.GetWorkflowHistory(e.Ctx, id, run, false, enums.HISTORY_EVENT_FILTER_TYPE_ALL_EVENT)
	for iterator.HasNext() {
		events = append(events, Must(iterator.Next()))
	}
	return events
}

func (e *Env) replay() {
	request := &workflowservice.ListWorkflowExecutionsRequest{Query: "TaskQueue = '" + e.ID + "'"}
	for _, listed := range Must(e.Client.ListWorkflow(e.Ctx, request)).Executions {
		run := workflow.Execution{ID: listed.Execution.WorkflowId, RunID: listed.Execution.RunId}
		if events := e.events(run.ID, run.RunID); hasEvent(events, enums.EVENT_TYPE_WORKFLOW_TASK_COMPLETED) {
			options := worker.ReplayWorkflowHistoryOptions{OriginalExecution: run}
			err := e.replayer.ReplayWorkflowHistoryWithOptions(silent, &history.History{Events: events}, options)
			if err != nil {
				panic(fmt.Sprintf("the history of %s does not replay: %v", run.ID, err))
			}
		}
	}
}

// Handle is a workflow, an update, an activity or an operation.
type Handle interface {
	Get(ctx context.Context, result any) error
}

// Returns waits for a result, and checks it.
func Returns[T any](e *Env, handle Handle, expected T) {
	var result T
	Check(handle.Get(e.Ctx, &result))
	Equal(result, expected)
}

// Query queries the case's workflow.
func Query[T any](e *Env, name string) (result T) {
	Check(Must(e.Client.QueryWorkflow(e.Ctx, e.ID, "", name)).Get(&result))
	return result
}

// Check fails the case if there is an error.
func Check(err error) {
	if err != nil {
		panic(err)
	}
}

// Must returns the value of a call that must succeed.
func Must[T any](value T, err error) T {
	Check(err)
	return value
}

// Equal fails the case if the values differ.
func Equal[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("%v instead of %v", actual, expected))
	}
}

// Cause returns the error of type E that err must wrap.
func Cause[E error](err error) (cause E) {
	if !errors.As(err, &cause) {
		panic(fmt.Sprintf("%v instead of %T", err, cause))
	}
	return cause
}
