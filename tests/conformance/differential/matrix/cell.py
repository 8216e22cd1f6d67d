"""One cell of the matrix: a workflow, a worker for it, and a transcript that is independent of timing.

The transcript has the outcomes of the calls that resolve something, and the final histories. Those lack workflow tasks
and event ids, which depend on how many events each task happened to get.
"""

import contextlib
import re

from harness import wire

from ..case import LONG_TASK_TIMEOUT, WAIT_SECONDS_MAX, successors
from ..commands import accept, at, complete_workflow, payload, payloads, respond, seconds
from ..nexus import endpoint_name, nexus_queue
from ..scripts import deployments
from ..scripts.namespaces import DAY, until_usable
from ..scripts.queries import answered

# The name of the signal that only causes a workflow task.
NUDGE = "nudge"
OMITTED_EVENTS = "WORKFLOW_TASK_.*|WORKFLOW_EXECUTION_(UN)?PAUSED"
OMITTED_FIELDS = r"\w*event_id|first_workflow_task_completed_id|first_workflow_task_backoff"
RUNNING, PAUSED = 1, 8
WORKFLOW_POLL, ACTIVITY_POLL, NEXUS_POLL = "PollWorkflowTaskQueue", "PollActivityTaskQueue", "PollNexusTaskQueue"


class Cell:
    def __init__(self, t, column, has_activities):
        self.t, self.column, self.has_activities = t, column, has_activities
        self.id = t.id
        self.runs = []  # The ids of the first run, and of those that resets have made.
        self.others = []  # The ids of related workflows.
        self.start_fields = {"workflow_task_timeout": LONG_TASK_TIMEOUT}
        self.last_command = complete_workflow()
        self.build = None  # The worker's version, if it has one.
        self.behavior = None
        self.task_options = {}  # The version of the worker that took the latest workflow task.
        self.held = None  # A started workflow task.
        self.polls = {}  # In flight, by method.
        self.awaited = []  # Further conditions for the end of the work.
        self.import_error = ""  # Part of the error with which an import must reject the run.
        self.omitted_events, self.omitted_fields = [OMITTED_EVENTS], [OMITTED_FIELDS]
        self.awaits_deletion = True  # Whether a deleted run is gone before the item is resolved.
        self.enter(f"matrix-{column}")

    def enter(self, namespace):
        """Continues in a namespace that the cells of a column share."""
        self.t.namespace = namespace
        with contextlib.suppress(wire.Failure):
            self.t.quiet("RegisterNamespace", workflow_execution_retention_period=seconds(DAY))
        until_usable(self.t, namespace)
        self.t.renderer.uuids[self.t.quiet("DescribeNamespace").namespace_info.id] = "<namespace id>"

    @property
    def is_everlog(self):
        """Whether to assert an outcome for which Temporal waits forever, and which is therefore not recorded."""
        return bool(self.t.connection.import_command)

    # Calling

    @property
    def execution(self):
        return {"workflow_id": self.id}

    def send(self, method, **fields):
        return self.t.send(method, self.t.request(method, fields), 2 * WAIT_SECONDS_MAX, None)

    def outcome(self, label, future, *shown):
        """Records the error of a call, or the named fields of its response. Returns the response, if any."""
        try:
            response = wire.finish(future)
        except wire.Failure as failure:
            return self.t.note(label, self.t.renderer.failure(failure)[0])
        self.show(label, response, *shown)
        return response

    def call(self, method, *shown, **fields):
        return self.outcome(method, self.send(method, **fields), *shown)

    def show(self, label, message, *names):
        fields = [(field, value) for field, value in message.ListFields() if field.name in names]
        self.t.record(label, [line for it in fields for line in self.t.renderer.field(*it, 0)])

    def start(self, **fields):
        self.runs.append(self.start_workflow(self.id, self.t.queue, **self.start_fields, **fields))

    def start_other(self, name, **fields):
        self.start_workflow(self.t.other(name), self.t.queue_of(name), **fields)

    def start_workflow(self, workflow_id, queue, **fields):
        fields |= {"workflow_type": {"name": "probe"}, "task_queue": {"name": queue}}
        return self.t.quiet("StartWorkflowExecution", workflow_id=workflow_id, **fields).run_id

    def signal(self, name):
        fields = {"workflow_execution": self.execution, "signal_name": name}
        self.t.quiet("SignalWorkflowExecution", **fields)

    # Reading

    def described(self, workflow_id=None):
        """The description of the current run, or None if it was deleted."""
        try:
            return self.t.quiet("DescribeWorkflowExecution", execution={"workflow_id": workflow_id or self.id})
        except wire.Failure as failure:
            if failure.code != "NotFound":
                raise

    def open(self, workflow_id=None):
        """The description of the current run, if it is open."""
        found = self.described(workflow_id)
        return found if found and found.workflow_execution_info.status in (RUNNING, PAUSED) else None

    def events(self, pattern, workflow_id=None):
        return [it for it in self.t.events(workflow_id or self.id) if re.fullmatch(pattern, kind_of(it))]

    def until_event(self, pattern, workflow_id=None):
        return self.t.until(lambda: self.events(pattern, workflow_id), pattern)[0]

    def awaits(self, cause, effect):
        """Keeps the worker going until the current run has the second event, if it has the first."""
        self.awaited.append(lambda: not self.events(cause) or self.events(effect))

    # The worker

    def versioned(self):
        return {"deployment_options": deployments.options(self.t, self.build)} if self.build else {}

    def poll(self, method):
        """The poll in flight. It is not cancelled before the end, because that could lose a task."""
        if method not in self.polls:
            queue, fields = (nexus_queue(self.t), {}) if method == NEXUS_POLL else (self.t.queue, self.versioned())
            self.polls[method] = self.send(method, task_queue={"name": queue}, **fields)
        return self.polls[method]

    def take(self, method=WORKFLOW_POLL):
        self.poll(method)
        if method == WORKFLOW_POLL:
            self.task_options = self.versioned()
        return wire.finish(self.polls.pop(method))

    def next_task(self):
        """The held workflow task, or else a new one."""
        task, self.held = self.held, None
        if not task and self.events("WORKFLOW_TASK_SCHEDULED"):
            self.signal(NUDGE)
        return task or self.take()

    def complete(self, task, *commands, **fields):
        fields |= {"versioning_behavior": self.behavior, **self.task_options}
        return self.send("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=commands, **fields)

    def step(self, *commands, **fields):
        return wire.finish(self.complete(self.next_task(), *commands, **fields))

    def step_other(self, name, *commands):
        task = self.t.quiet(WORKFLOW_POLL, task_queue={"name": self.t.queue_of(name)})
        self.t.quiet("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=commands)

    def work(self):
        """Serves all tasks until nothing is pending."""

        def is_idle():
            run = self.open()
            is_settled = all(condition() for condition in self.awaited) if run else True
            run = self.open()
            handlers = {WORKFLOW_POLL: self.serve_workflow}
            if run and run.pending_activities:
                handlers[ACTIVITY_POLL] = self.serve_activity
            if run and run.pending_nexus_operations:
                handlers[NEXUS_POLL] = self.serve_nexus
            is_busy = run and (len(handlers) > 1 or run.pending_children or run.HasField("pending_workflow_task"))
            if is_settled and not is_busy:
                return True
            self.serve(handlers)

        self.t.until(is_idle, "the pending work")

    def serve(self, handlers):
        for method, handler in handlers.items():
            if self.poll(method).done() and (task := self.take(method)).task_token:
                handler(task)

    def serve_workflow(self, task):
        if task.HasField("query"):
            return wire.finish(self.answer(task))
        messages = [accept(), respond()] if task.messages else []
        results = {key: answered("answer") for key in task.queries}
        wire.finish(self.complete(task, *map(at, messages), messages=messages, query_results=results))

    def answer(self, task):
        fields = {"completed_type": "QUERY_RESULT_TYPE_ANSWERED", "query_result": payloads("answer")}
        return self.send("RespondQueryTaskCompleted", task_token=task.task_token, **fields)

    def serve_activity(self, task):
        self.show("the activity is dispatched", task, "attempt", "heartbeat_details", "input")
        self.call("RecordActivityTaskHeartbeat", "cancel_requested", task_token=task.task_token)
        self.t.quiet("RespondActivityTaskCompleted", task_token=task.task_token, result=payloads("later attempt"))

    def serve_nexus(self, task):
        done = {"start_operation": {"sync_success": {"payload": payload("later call")}}}
        self.respond_nexus(task, **({"cancel_operation": {}} if task.request.HasField("cancel_operation") else done))

    def respond_nexus(self, task, **response):
        self.t.quiet("RespondNexusTaskCompleted", task_token=task.task_token, response=response)

    # The transcript

    def record_histories(self):
        for run_id in self.runs:
            while run_id:
                run_id = self.record_history(self.id, run_id)
        for workflow_id in self.others:
            self.record_history(workflow_id)

    def record_history(self, workflow_id, run_id=""):
        """Records the history of a run, and returns the id of its successor."""
        heading = self.t.renderer.text(f"history of {workflow_id} {run_id}".strip())
        try:
            events = self.t.events(workflow_id, run_id)
        except wire.Failure as failure:
            return self.t.note(heading, failure.code)
        lines = []
        for event in events:
            is_nudge = event.workflow_execution_signaled_event_attributes.signal_name == NUDGE
            if not (is_nudge or re.fullmatch("|".join(self.omitted_events), kind_of(event))):
                lines += [kind_of(event), *self.t.renderer.event(event, 0)[1:]]
        self.t.record(heading, lines)
        return "".join(successors(events[-1]))

    def close(self):
        """Stops the worker, and normalises the transcript, so that cells share the blocks of their recording."""
        for poll in self.polls.values():
            poll.cancel()
        names = re.compile(f"{endpoint_name(self.t)}|{deployments.name_of(self.t)}|matrix-{self.column}(-target)?")
        omitted = re.compile(f" *({'|'.join(self.omitted_fields)}):")
        self.t.lines[:] = [names.sub("<name>", line) for line in self.t.lines if not omitted.match(line)]


def kind_of(event) -> str:
    kinds = event.DESCRIPTOR.fields_by_name["event_type"].enum_type.values_by_number
    return kinds[event.event_type].name.removeprefix("EVENT_TYPE_")
