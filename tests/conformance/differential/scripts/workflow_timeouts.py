"""Run timeouts and execution timeouts."""

from ..case import AMPLE, script
from ..commands import complete_workflow, continue_as_new, schedule_activity, seconds, start_timer

FAST = {"initial_interval": seconds(0.2), "backoff_coefficient": 1}


@script(seconds=4)
def run(t):
    """The run timeout closes the run, and no task remains pending."""
    t.start(workflow_run_timeout=seconds(AMPLE))
    t.step(start_timer(), schedule_activity(t))
    activity = t.poll_activity()
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")
    t.complete_activity(activity)
    t.signal()
    t.cancel()
    t.describe()


@script(seconds=4)
def run_during_a_started_task(t):
    """The started workflow task is failed and buffered events are flushed first."""
    t.start(workflow_run_timeout=seconds(AMPLE))
    task = t.poll()
    t.signal("kept")
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")
    t.complete(task, complete_workflow())


@script(seconds=2)
def run_that_never_started(t):
    """No worker ever took the first task."""
    t.start(workflow_run_timeout=seconds(1))
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")
    t.poll(timeout=3)


@script(seconds=5)
def run_retried(t):
    """A run's timeout is retried under the workflow's policy."""
    # The timeout also applies to the second run, which must get its task even on a busy server.
    t.start(workflow_run_timeout=seconds(AMPLE), retry_policy={**FAST, "maximum_attempts": 2})
    first = next(iter(t.runs))[2]
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT", run_id=first)
    t.step(complete_workflow())


@script(seconds=7)
def run_retries_run_out(t):
    """The last attempt's timeout has the retry state."""
    t.start(workflow_run_timeout=seconds(AMPLE), retry_policy={**FAST, "maximum_attempts": 2})
    first = next(iter(t.runs))[2]
    last = t.until_event("WORKFLOW_EXECUTION_TIMED_OUT", run_id=first)
    successor = last.workflow_execution_timed_out_event_attributes.new_execution_run_id
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT", run_id=successor)


@script(seconds=3)
def run_not_retried(t):
    """The policy may exclude timeouts."""
    policy = {**FAST, "non_retryable_error_types": ["TemporalTimeout:StartToClose"]}
    t.start(workflow_run_timeout=seconds(1), retry_policy=policy)
    first = next(iter(t.runs))[2]
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT", run_id=first)


@script(seconds=5)
def execution(t):
    """The execution timeout closes the run regardless of its retry policy."""
    t.start(workflow_execution_timeout=seconds(AMPLE), retry_policy=FAST)
    first = next(iter(t.runs))[2]
    t.step()
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT", run_id=first)
    t.describe()


@script(seconds=4)
def execution_over_a_chain(t):
    """Successor runs inherit the execution expiration time of the first run."""
    t.start(workflow_execution_timeout=seconds(AMPLE + 1))
    t.step(continue_as_new(t))
    t.step(start_timer())
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")


@script(seconds=5)
def run_with_a_start_delay(t):
    """The start delay does not count towards the run timeout."""
    t.start(workflow_run_timeout=seconds(AMPLE), workflow_start_delay=seconds(AMPLE))
    t.describe()
    t.step(start_timer())
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")
