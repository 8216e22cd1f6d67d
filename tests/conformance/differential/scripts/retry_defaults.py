"""The configured defaults of retry policies."""

from .. import standalone
from ..case import script
from ..commands import continue_as_new, schedule_activity, seconds, start_child


@script(opted_in=True)
def of_activities(t):
    """Unset fields get the defaults, also without a policy and for a standalone activity."""
    t.start()
    own = {"maximum_attempts": 9, "initial_interval": seconds(2)}
    t.step(schedule_activity(t, "a"), schedule_activity(t, "b", retry_policy=own))
    standalone.start(t)
    standalone.describe(t)


@script(opted_in=True)
def of_workflows(t):
    """Unset fields get the defaults in a start, a signal-with-start, a child and a successor."""
    policy = {"retry_policy": {"initial_interval": seconds(2)}}
    t.signal_with_start(workflow_id=t.other("signaled"), task_queue={"name": t.queue_of("signaled")}, **policy)
    t.start(**policy)
    t.step(start_child(t, parent_close_policy="PARENT_CLOSE_POLICY_ABANDON", **policy))
    t.step(continue_as_new(t, backoff_start_interval=seconds(600), **policy))
    t.until_event("WORKFLOW_TASK_SCHEDULED", workflow_id=t.other("child"))
