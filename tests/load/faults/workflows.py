"""The workflows of the benchmark, and the measurements that their histories give."""

import dataclasses
import itertools
import json
import time

from deployment import Deployment
from temporalio.api.enums.v1 import EventType, PendingActivityState
from temporalio.api.history.v1 import HistoryEvent

# A workflow task without commands is no progress. A history has the start of an activity's last attempt only.
PROGRESS = (
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED,
    EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED,
    EventType.EVENT_TYPE_ACTIVITY_TASK_STARTED,
    EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED,
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED,
)
CONTEXT_SECONDS = 5

# A time since the epoch, and what happened then.
type Timeline = list[tuple[float, str]]


def time_of(event: HistoryEvent) -> float:
    return event.event_time.ToMilliseconds() / 1000


def payloads(*values: object) -> dict[str, object]:
    return {"payloads": [{"metadata": {"encoding": b"json/plain"}, "data": json.dumps(it).encode()} for it in values]}


@dataclasses.dataclass
class Workflow:
    deployment: Deployment
    id: str
    queue: str
    events: list[HistoryEvent] = dataclasses.field(default_factory=list)
    # The time at which `events` was up to date.
    read_at: float = 0

    @property
    def execution(self) -> dict[str, str]:
        return {"workflow_id": self.id}

    def start(self, step_millis: int, activity_queue: str) -> None:
        fields = {"workflow_type": {"name": "squares"}, "task_queue": {"name": self.queue}, "request_id": self.id}
        arguments = payloads(step_millis, activity_queue)
        self.deployment.call("StartWorkflowExecution", workflow_id=self.id, input=arguments, **fields)

    def stop(self) -> None:
        fields = {"signal_name": "stop", "input": payloads("the round is over"), "request_id": f"stop-{self.id}"}
        self.deployment.call("SignalWorkflowExecution", workflow_execution=self.execution, **fields)

    def read(self) -> None:
        """Updates the events, if the cluster responds."""
        now = time.time()
        events: list[HistoryEvent] = []
        request: dict[str, object] = {"execution": self.execution}
        while page := self.deployment.try_call("GetWorkflowExecutionHistory", **request):
            events += page.history.events
            if not page.next_page_token:
                self.events, self.read_at = events, now
                return
            request["next_page_token"] = page.next_page_token

    def progress(self) -> list[float]:
        return sorted(time_of(it) for it in self.events if it.event_type in PROGRESS)

    def has_progressed(self, since: float) -> bool:
        return any(it >= since for it in self.progress())

    def is_completed(self) -> bool:
        return any(it.event_type == EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED for it in self.events)

    def longest_stall(self) -> tuple[float, float]:
        """The beginning and the end of the longest time without progress."""
        times = self.progress() + ([] if self.is_completed() else [self.read_at])
        return max(itertools.pairwise(times), key=lambda it: it[1] - it[0])

    def stall_seconds(self) -> float:
        began, ended = self.longest_stall()
        return ended - began

    def wrong_result(self) -> str | None:
        if not self.is_completed():
            return "did not complete"
        steps = sum(it.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED for it in self.events)
        result = json.loads(self.events[-1].workflow_execution_completed_event_attributes.result.payloads[0].data)
        return None if result == [it * it for it in range(steps)] else f"returned {result} after {steps} steps"

    def timeline(self) -> Timeline:
        """The events, pending activities and workers' records around the longest stall."""
        lines = []
        for event in self.events:
            attributes = getattr(event, event.WhichOneof("attributes") or "")
            details = [f"{key} {it}" for key in ("attempt", "identity") if (it := getattr(attributes, key, None))]
            name = EventType.Name(event.event_type).removeprefix("EVENT_TYPE_")
            lines.append((time_of(event), ", ".join([f"event {event.event_id} {name}", *details])))

        for it in self.deployment.call("DescribeWorkflowExecution", execution=self.execution).pending_activities:
            state = f"{PendingActivityState.Name(it.state)}, attempt {it.attempt}, identity {it.last_worker_identity}"
            lines.append((max(it.scheduled_time.ToMilliseconds(), it.last_started_time.ToMilliseconds()) / 1000, state))

        for worker in self.deployment.workers:
            for line in (self.deployment.directory / f"{worker.name}.log").read_text(errors="replace").splitlines():
                at, _, record = line.partition(f" {self.id} begins ")
                if record:
                    lines.append((float(at), f"{worker.name} begins {record}"))

        began, ended = self.longest_stall()
        return [it for it in lines if began - CONTEXT_SECONDS <= it[0] <= ended + CONTEXT_SECONDS]
