//! Waits in words: what a workflow waits for, since when, and what would help.

use everlog_proto::{
    api::enums::v1::{TaskQueueType, WorkflowExecutionStatus},
    inspect::v1::{
        Cause, ConcurrencyLimit, Explanation, QueueState, SlotHolder, SlotRequest, Wait,
    },
};
use everlog_state::semaphore::{QUEUE_LIMIT_KEY, queue_of_limit};
use everlog_types::time::Time;

use super::{
    CHILDREN_MAX, HEARTBEATING, HISTORY_LIMIT, WAITS_PER_CAUSE_MAX, schedule::SCHEDULE,
    worker::REPOLL_MAX,
};
use crate::{
    base::text::{count, duration, shell_word},
    workflow::failures::TIMEOUT,
};

/// Writes the sentences about one workflow or schedule.
#[derive(Clone, Copy)]
pub struct Narrator<'a> {
    pub namespace: &'a str,
    pub workflow_id: &'a str,
    /// The workflows through whose children this one was reached.
    pub ancestors: &'a [String],
    pub now: Time,
}

impl Narrator<'_> {
    /// Sorts and describes the waits of a run, and takes its summary from the first. Its children
    /// must be summarized.
    pub fn summarize(&self, run: &mut Explanation) {
        run.waits.sort_by_key(super::order);
        let mut children = 0;
        let mut has_unexamined = false;
        run.waits.retain(|wait| {
            let is_child = wait.cause() == Cause::Child;
            children += usize::from(is_child);
            has_unexamined |= is_child && (wait.child.is_none() || children == CHILDREN_MAX);
            !is_child || children <= WAITS_PER_CAUSE_MAX
        });
        run.omitted_waits += children.saturating_sub(WAITS_PER_CAUSE_MAX) as u32;

        for wait in &mut run.waits {
            self.describe(wait);
        }

        let Some(first) = run.waits.first() else {
            self.describe_close(run);
            return;
        };
        if let Some(child) = first.child.as_ref().filter(|child| !child.waits.is_empty()) {
            let last = last_descendant(child);
            run.cause = child.cause;
            run.summary = format!("{} In {:?}: {}", first.summary, last.workflow_id, last.summary);
            run.advice = child.advice.clone();
        } else {
            run.cause = first.cause;
            run.summary = first.summary.clone();
            run.advice = first.advice.clone();
        }

        let is_request = |wait: &&Wait| {
            matches!(wait.cause(), Cause::CancellationPending | Cause::UpdateUnfinished)
        };
        if is_request(&first)
            && let Some(awaited) = run.waits.iter().find(|wait| !is_request(wait))
        {
            run.summary = format!("{} {}", run.summary, awaited.summary);
            if awaited.is_cancel_requested {
                run.advice = awaited.advice.clone();
            }
        }

        let is_backing_off = run
            .waits
            .iter()
            .any(|it| matches!(it.cause(), Cause::WorkflowFailing | Cause::StartDelay));
        let is_earlier_error = !run.error.is_empty() && run.close_time.is_none();
        if is_earlier_error && !is_backing_off && first.name != SCHEDULE {
            let which = match run.attempt {
                ..=1 => "The previous run failed".to_owned(),
                attempt => {
                    format!("This is attempt {attempt} of the workflow; the previous one failed")
                }
            };
            run.summary = format!("{} {which}: {}", run.summary, run.error);
        }

        if has_unexamined && run.cause() > Cause::Backlog && children > 1 {
            let namespace = shell_word(self.namespace);
            run.advice = format!(
                "Not all children were examined. `everlog problems -n {namespace}` lists those that are stuck."
            );
        }
    }

    fn describe_close(&self, run: &mut Explanation) {
        let ended = match run.status() {
            WorkflowExecutionStatus::Completed => "completed",
            WorkflowExecutionStatus::Failed => "failed",
            WorkflowExecutionStatus::Canceled => "was canceled",
            WorkflowExecutionStatus::Terminated => "was terminated",
            WorkflowExecutionStatus::ContinuedAsNew => "continued as new",
            WorkflowExecutionStatus::TimedOut => "reached its run timeout or execution timeout",
            status => {
                run.summary = format!(
                    "The cause is unknown: the run's status is {status:?}, and nothing is pending."
                );
                return;
            }
        };

        let age = self.age(run.close_time);
        let label =
            if run.status() == WorkflowExecutionStatus::Failed { "Error" } else { "Reason" };
        run.summary = format!(
            "It waits for nothing: it {ended} {age} ago{}.{}",
            by(&run.identity),
            labeled(label, &run.error)
        );
        if !run.next_run_id.is_empty() {
            let workflow =
                format!("-n {} {}", shell_word(self.namespace), shell_word(self.workflow_id));
            run.advice = format!(
                "Run {} follows it. `everlog why {workflow}` explains the latest run.",
                run.next_run_id
            );
        }
    }

    /// Sets the summary and the advice of a wait.
    pub fn describe(&self, wait: &mut Wait) {
        wait.summary = self.summary(wait);
        wait.advice = self.advice(wait);
    }

    fn age(&self, time: Option<prost_types::Timestamp>) -> String {
        duration(self.now.since(time.as_ref().map_or(self.now, Time::from_proto)))
    }

    fn summary(&self, wait: &Wait) -> String {
        let Wait { name, id, attempt, identity, .. } = wait;
        let age = self.age(wait.since);
        let until = |verb: &str| match wait.until.as_ref().map(Time::from_proto) {
            Some(until) => format!("{verb} in {}", duration(until.since(self.now))),
            None => String::new(),
        };
        let error = |label: &str| labeled(label, &wait.error);
        let by = by(identity);
        let last_error = error("Last error");
        let timeout = until(", and times out");
        let retry = format!(
            "has been failing for {age} and is in attempt {attempt}{}.{last_error}",
            until(", which starts")
        );

        match wait.cause() {
            Cause::Unspecified => String::new(),
            Cause::Quarantined => {
                format!("The {name} {id:?} has been quarantined for {age}.{}", error("Reason"))
            }
            Cause::Paused if name == SCHEDULE => {
                format!("The schedule {id:?} is paused.{}", error("Notes"))
            }
            Cause::Paused => format!("The workflow was paused {age} ago{by}.{}", error("Reason")),
            Cause::ActivityPaused => {
                format!("Activity {name:?} was paused {age} ago{by}.{}", error("Reason"))
            }
            Cause::CallRejected if wait.queue.is_some() => format!(
                "A task has waited {age} in task queue {:?}, because the server rejects its workers' polls.{}",
                wait.queue.as_ref().map_or("", |queue| &queue.name),
                error("Reason")
            ),
            Cause::CallRejected => {
                let of = match wait.signals.first() {
                    Some(signal) => format!(" for signal {:?}", signal.name),
                    None if id.is_empty() => String::new(),
                    None => format!(" for activity {id:?}"),
                };
                format!("The server rejected {name}{of}, first {age} ago.{}", error("Reason"))
            }
            Cause::WorkflowTaskFailing => format!("The workflow task {retry}"),
            Cause::LocalActivityFailing if name.is_empty() => {
                format!("A local activity {retry} Its worker has not reported the error.")
            }
            Cause::LocalActivityFailing => format!("Local activity {name:?} {retry}"),
            Cause::WorkflowFailing => {
                format!(
                    "The workflow keeps failing, and is in attempt {attempt}{}.{last_error}",
                    until(", which starts")
                )
            }
            Cause::WorkflowFailed => format!("The workflow failed {age} ago.{}", error("Error")),
            Cause::ScheduleFailing => format!(
                "The schedule's last workflows have all failed; the latest is {id:?}.{}",
                error("Error")
            ),
            Cause::CancellationPending => {
                format!(
                    "Cancellation was requested {age} ago{by}, and the workflow is still open.{}",
                    error("Reason")
                )
            }
            Cause::UpdateUnfinished => {
                let name = if name.is_empty() { String::new() } else { format!(" ({name})") };
                format!("Update {id:?}{name} was accepted {age} ago, and has not completed.")
            }
            Cause::ScheduleBlocked => format!(
                "The schedule has skipped {} and buffered {} actions, because its workflow {id:?} is still open after {age}.{}",
                count(wait.skipped_actions),
                count(wait.buffered_actions),
                error("It could not be read")
            ),
            Cause::ScheduleStarting => {
                format!("The schedule is starting the workflow {id:?}, which was due {age} ago.")
            }
            Cause::ScheduleIdle => {
                let next = if wait.until.is_some() {
                    until("takes its next action")
                } else {
                    "has no further action".into()
                };
                let open = if id.is_empty() {
                    String::new()
                } else {
                    format!(" Its workflow {id:?} is still open.")
                };
                format!("The schedule {next}.{open}")
            }
            Cause::ActivityFailing => format!("Activity {name:?} {retry}"),
            Cause::NexusOperationFailing => {
                format!("The start of Nexus operation {name:?} {retry}")
            }
            Cause::NoPollers | Cause::VersionWithoutWorkers | Cause::RateLimit | Cause::Backlog => {
                let queue = wait
                    .queue
                    .as_ref()
                    .map_or(" for a worker".into(), |queue| self.in_queue(wait, queue));
                let holders: String = wait
                    .queue
                    .iter()
                    .flat_map(|it| &it.holders)
                    .map(|it| self.holder(it))
                    .collect();
                format!(
                    "{} has waited {age}{queue}.{holders}{}",
                    task(wait),
                    error("Its queue could not be read")
                )
            }
            Cause::ConcurrencyLimit => {
                let waiter = if name.is_empty() { "The workflow".to_owned() } else { task(wait) };
                let limit =
                    wait.limit.as_ref().map(|limit| at_limit(wait, limit)).unwrap_or_default();
                format!(
                    "{waiter} has waited {age} for {limit}.{}",
                    error("The limit could not be read")
                )
            }
            Cause::WorkerGone | Cause::WorkerSilent => {
                let last_seen = wait.worker.as_ref().and_then(|worker| worker.last_seen_time);
                let silence = if last_seen.is_some() {
                    format!("for {}", self.age(last_seen))
                } else {
                    "lately".into()
                };
                let verdict = match wait.cause() {
                    Cause::WorkerGone => "has probably stopped, or is shutting down",
                    _ => "may have stopped, or have no free slot",
                };
                format!(
                    "Activity {name:?} started on worker {identity:?} {age} ago{timeout}. That worker has not been heard \
                     from {silence}, and {verdict}."
                )
            }
            Cause::WorkflowTaskRunning if name == HEARTBEATING => {
                format!(
                    "Worker {identity:?} has kept the workflow task open for {age}, usually for a local activity."
                )
            }
            Cause::WorkflowTaskRunning | Cause::ActivityRunning => {
                let cancel =
                    if wait.is_cancel_requested { " Its cancellation was requested." } else { "" };
                let unknown = error("Whether the worker is alive is unknown");
                format!(
                    "{} has been running on worker {identity:?} for {age}{timeout}.{cancel}{}{unknown}",
                    task(wait),
                    self.last_heartbeat(wait)
                )
            }
            Cause::ActivityDelayed if wait.until.is_some() => {
                format!(
                    "Activity {name:?} has been pending for {age}; attempt {attempt} {}.",
                    until("starts")
                )
            }
            Cause::ActivityDelayed => {
                format!(
                    "Activity {name:?} has waited {age} for the workflow to move to another worker version."
                )
            }
            Cause::Child => {
                format!(
                    "The workflow has waited {age} for its child {id:?} ({name}).{}",
                    error("It could not be read")
                )
            }
            Cause::NexusOperation => {
                let handler = match &wait.handler_namespace {
                    _ if id.is_empty() => String::new(),
                    namespace => {
                        format!(" Its handler is the workflow {id:?} in namespace {namespace:?}.")
                    }
                };
                format!(
                    "Nexus operation {name:?} has been running for {age}{timeout}.{handler}{}",
                    error("Its handler could not be read")
                )
            }
            Cause::DeletionPending => {
                "The run was deleted, and stays until it is removed from the archive.".into()
            }
            Cause::Message => {
                format!("A message to the workflow {id:?} has been in flight for {age}.")
            }
            Cause::StartDelay if *attempt > 1 => {
                format!(
                    "The workflow failed {age} ago; attempt {attempt} {}.{last_error}",
                    until("starts")
                )
            }
            Cause::StartDelay => {
                format!(
                    "The workflow has waited {age} for its start delay or cron schedule, and {}.{}",
                    until("starts"),
                    error("The previous run failed")
                )
            }
            Cause::Timer => {
                format!(
                    "The workflow has waited {age} for timer {id:?}, which {}.{}{}",
                    until("fires"),
                    self.caught_failure(wait),
                    self.last_signals(wait)
                )
            }
            Cause::Signal => {
                format!(
                    "The workflow has waited {age} for a signal or an update; nothing else is pending.{}{}",
                    self.caught_failure(wait),
                    self.last_signals(wait)
                )
            }
        }
    }

    fn last_heartbeat(&self, wait: &Wait) -> String {
        if wait.heartbeat_time.is_none() {
            return String::new();
        }
        let age = self.age(wait.heartbeat_time);
        format!(" Its last heartbeat was {age} ago.{}", labeled("Details", &wait.heartbeat_details))
    }

    fn caught_failure(&self, wait: &Wait) -> String {
        let Some(failure) = &wait.caught_failure else { return String::new() };
        let activity = match failure.activity_type.as_str() {
            "" => "Its last activity".to_owned(),
            name => format!("Its last activity, {name:?},"),
        };
        let earlier = match failure.count {
            ..=1 => String::new(),
            all => format!(", as did at least {} before it", all - 1),
        };
        format!(
            " {activity} failed {} ago{earlier}.{}",
            self.age(failure.time),
            labeled("Error", &failure.error)
        )
    }

    fn last_signals(&self, wait: &Wait) -> String {
        let signals = wait
            .signals
            .iter()
            .map(|signal| format!("{:?} {} ago", signal.name, self.age(signal.time)));
        let signals = signals.collect::<Vec<_>>().join(", ");
        if signals.is_empty() { signals } else { format!(" Last signals: {signals}.") }
    }

    fn holder(&self, holder: &SlotHolder) -> String {
        let worker = holder.worker.clone().unwrap_or_default();
        format!(
            " Worker {:?} holds long-running activities of {} workflows; the oldest is {:?} of {:?}, for {}.",
            worker.identity,
            count(holder.count),
            holder.activity_type,
            holder.workflow_id,
            self.age(holder.since)
        )
    }

    fn in_queue(&self, wait: &Wait, queue: &QueueState) -> String {
        let polls = match queue.last_poll_time {
            Some(_) => format!("has polled for {}", self.age(queue.last_poll_time)),
            None => "polls".to_owned(),
        };
        let place = position(wait, queue.backlog);

        let reason = match (wait.cause(), queue.rate_limit, queue.fairness_key_rate_limit) {
            (Cause::NoPollers, ..) if queue.other_polled_versions.is_empty() => {
                format!(", which no worker {polls}")
            }
            (Cause::NoPollers, ..) => format!(", which no unversioned worker {polls}"),
            (Cause::VersionWithoutWorkers, ..) => {
                format!(", which no worker of version {:?} {polls}", queue.version)
            }
            (Cause::RateLimit, of_queue, of_key) => {
                let of_queue = of_queue.map(|rate| format!("{}/s", rate as f32));
                let of_key = of_key.map(|rate| format!("{}/s per fairness key", rate as f32));
                let rates: Vec<_> = of_queue.into_iter().chain(of_key).collect();
                format!("{place}, behind its rate limit of {}", rates.join(" and "))
            }
            _ if queue.holders.is_empty()
                && queue
                    .last_poll_time
                    .is_some_and(|at| self.now.since(Time::from_proto(&at)) > REPOLL_MAX) =>
            {
                format!(
                    "{place}; its workers are busy or have stopped: they last polled {} ago",
                    self.age(queue.last_poll_time)
                )
            }
            _ if queue.last_poll_time.is_none() => format!("{place}; its workers are busy"),
            _ => format!(
                "{place}; its workers are busy: they take {:.1} tasks/s, and last polled {} ago",
                queue.dispatched_per_second,
                self.age(queue.last_poll_time)
            ),
        };
        format!(" in task queue {:?}{reason}", queue.name)
    }

    fn advice(&self, wait: &Wait) -> String {
        let namespace = shell_word(self.namespace);
        let id = shell_word(&wait.id);
        let workflow = format!("-n {namespace} -w {}", shell_word(self.workflow_id));

        match wait.cause() {
            Cause::Paused if wait.name == HISTORY_LIMIT => "Raise the limit, and the workflow continues automatically. Then make its code continue as new.".into(),
            Cause::Paused if wait.name == SCHEDULE => format!(
                "Once the reason is resolved, run `temporal schedule toggle -n {namespace} --schedule-id {id} --unpause`."
            ),
            Cause::CallRejected if wait.queue.is_some() => "Remove the cause of the rejection. The workers keep polling.".into(),
            Cause::CallRejected if wait.name.starts_with("Respond") || !wait.id.is_empty() => {
                "Remove the cause of the rejection. The task is retried if it times out.".into()
            }
            Cause::CallRejected => "Remove the cause of the rejection. Its client must then repeat the call.".into(),
            Cause::WorkflowTaskFailing if wait.name == TIMEOUT => {
                "The cause is unknown. Check the worker's log: it may crash, be overloaded, or block in workflow code.".into()
            }
            Cause::LocalActivityFailing => "Check the worker's log, and fix the cause of the error. The worker retries it.".into(),
            Cause::WorkflowFailing => "Fix the cause of the error. The retry policy starts the workflow again.".into(),
            Cause::WorkerGone | Cause::WorkerSilent => format!(
                "Check the worker. If it has stopped, and no other process is to complete the activity, \
                 `temporal activity update-options {workflow} --activity-id {id} --start-to-close-timeout 1s` \
                 times this attempt out, so that its retry policy applies. Then undo that with \
                 `--restore-original-options`. With `everlog config set matching.retryActivitiesOfDeadWorkers true \
                 --namespace {namespace} --task-queue {}`, the attempts that start afterwards are retried within \
                 seconds of their worker's death, unless they are the last that the retry policy allows.",
                shell_word(wait.worker.as_ref().map_or("", |worker| &worker.task_queue))
            ),
            Cause::ActivityFailing if wait.until.is_none() => "Fix the cause of the error.".into(),
            Cause::ActivityRunning if wait.is_cancel_requested => {
                "An activity learns of its cancellation through its heartbeats. Check that it sends them.".into()
            }
            Cause::ActivityRunning if wait.heartbeat_time.is_some() => format!(
                "None is needed while its details change. If they do not, it makes no progress: \
                 `temporal activity reset {workflow} --activity-id {id}` starts it again."
            ),
            Cause::ActivityRunning => format!(
                "None is needed while its code runs. If it has returned, and its asynchronous completion does not come, \
                 run `temporal activity complete {workflow} --activity-id {id} --result JSON` \
                 or `temporal activity fail`."
            ),
            Cause::NexusOperation if !wait.id.is_empty() => {
                format!("If this lasts, run `everlog why -n {} {id}`.", shell_word(&wait.handler_namespace))
            }
            Cause::WorkflowFailed => format!(
                "Fix the cause of the error. Unless a workflow has run again since, \
                 `temporal workflow reset -n {namespace} -w ID --type FirstWorkflowTask --reason retry` \
                 repeats it, with all its activities."
            ),
            Cause::ScheduleFailing => format!("Fix the cause of the error. `everlog why -n {namespace} {id}` shows the run."),
            Cause::Timer | Cause::Signal if wait.caught_failure.is_some() => {
                "The code has caught the error, and may be retrying the activity. If so, fix the cause of the error.".into()
            }
            Cause::CancellationPending => format!(
                "The code decides when the workflow closes. `temporal workflow stack {workflow}` may show where it waits."
            ),
            Cause::UpdateUnfinished => format!("`temporal workflow stack {workflow}` may show where its handler waits."),
            Cause::DeletionPending => {
                "If this lasts, repair the archive: `everlog cluster status` or the nodes' logs name the fault.".into()
            }
            Cause::ScheduleStarting => "If this lasts, check the namespace's quotas with `everlog usage`.".into(),
            Cause::Quarantined if wait.name == "workflow" => format!(
                "Remove the cause, then run `everlog cluster quarantine release -n {namespace} --workflow {id}`."
            ),
            Cause::Quarantined => "Remove the cause, then release it with `everlog cluster quarantine`.".into(),
            Cause::Paused => format!("Once the reason is resolved, run `temporal workflow unpause {workflow}`."),
            Cause::ActivityPaused => format!("Run `temporal activity unpause {workflow} --activity-id {id}`."),
            Cause::WorkflowTaskFailing => {
                "Fix or roll back the workflow code, and check the worker's log. The task is retried automatically.".into()
            }
            Cause::ActivityFailing => format!(
                "Fix the cause of the error. To retry at once, run `temporal activity reset {workflow} --activity-id {id}`."
            ),
            Cause::NexusOperationFailing => "Check the endpoint and its workers. The call is retried automatically.".into(),
            Cause::NoPollers | Cause::VersionWithoutWorkers | Cause::RateLimit | Cause::Backlog => {
                wait.queue.as_ref().map(|queue| self.queue_advice(wait.cause(), queue)).unwrap_or_default()
            }
            Cause::ConcurrencyLimit => wait.limit.as_ref().map(|limit| self.limit_advice(limit)).unwrap_or_default(),
            Cause::Child | Cause::Message | Cause::ScheduleBlocked if wait.child.is_none() => {
                format!("If this lasts, run `everlog why -n {namespace} {id}`.")
            }
            Cause::Timer if !wait.signals.is_empty() => {
                "None is needed, unless the code expects a signal of another name.".into()
            }
            Cause::Timer => "None is needed. The code may also accept a signal or an update before then.".into(),
            Cause::Signal => format!("Only the code knows which one. `temporal workflow stack {workflow}` may show where it waits."),
            _ => String::new(),
        }
    }

    fn queue_advice(&self, cause: Cause, queue: &QueueState) -> String {
        let QueueState { name, version, .. } = queue;
        let others = queue
            .other_polled_versions
            .iter()
            .map(|it| if it.is_empty() { "unversioned" } else { it });
        let others = others.collect::<Vec<_>>().join(", ");
        let configure = self.configure_queue(name, queue.r#type());

        match cause {
            _ if !queue.holders.is_empty() && others.is_empty() => format!(
                "Check whether these activities hang, or their worker has stopped. Otherwise add workers or slots for {name:?}."
            ),
            Cause::NoPollers if others.is_empty() => format!(
                "Start a worker for {} tasks of {name:?} in namespace {:?}, or check the queue's name.",
                type_name(queue.r#type()),
                self.namespace
            ),
            Cause::NoPollers => format!(
                "Only versioned workers poll ({others}). Run `temporal worker deployment set-current-version` for one of them."
            ),
            Cause::VersionWithoutWorkers => format!(
                "Start a worker of {version:?}, or route the work to a version that has workers ({}): with `temporal \
                 workflow update-options` if it is pinned, else with `temporal worker deployment set-current-version`.",
                if others.is_empty() { "now none" } else { &others }
            ),
            Cause::RateLimit if queue.rate_limit.is_none() => {
                format!("Raise the limit with `{configure} --fairness-key-rps-limit-default RATE`.")
            }
            Cause::RateLimit if queue.rate_limit_is_from_worker => {
                format!(
                    "Raise the limit in the worker's options, or override it with `{configure} --queue-rps-limit RATE`."
                )
            }
            Cause::RateLimit => {
                format!("Raise the limit with `{configure} --queue-rps-limit RATE`.")
            }
            _ => format!(
                "Check that the workers of {name:?} are alive, and add workers or task slots."
            ),
        }
    }

    fn limit_advice(&self, limit: &ConcurrencyLimit) -> String {
        let namespace = shell_word(self.namespace);
        let holders = format!("`everlog limits -n {namespace} {}`", shell_word(&limit.name));
        let is_ancestor = |holder: &SlotRequest| self.ancestors.contains(&holder.workflow_id);

        match (queue_of_limit(&limit.name), limit.holders.first()) {
            (Some(queue), _) => format!(
                "See the holders with {holders}, or raise the limit with `{} --fairness-key-weight {QUEUE_LIMIT_KEY}=SLOTS`.",
                self.configure_queue(queue, TaskQueueType::Activity)
            ),
            (None, Some(_)) if limit.holders.iter().all(is_ancestor) => {
                "The holder is an ancestor: if it awaits this workflow, they are deadlocked. Terminate one of them, and \
                 give children another key."
                    .into()
            }
            (None, Some(holder)) => format!(
                "A holder must close first. See what it waits for with `everlog why -n {namespace} {}`.",
                shell_word(&holder.workflow_id)
            ),
            (None, None) => format!("See the holders with {holders}."),
        }
    }

    fn configure_queue(&self, queue: &str, kind: TaskQueueType) -> String {
        let namespace = shell_word(self.namespace);
        let queue = shell_word(queue);
        let kind = type_name(kind);
        format!("temporal task-queue config set -n {namespace} -t {queue} --task-queue-type {kind}")
    }
}

/// The open run at the end of the chain of first waits.
fn last_descendant(run: &Explanation) -> &Explanation {
    let child = run.waits.first().and_then(|wait| wait.child.as_ref());
    child.filter(|child| !child.waits.is_empty()).map_or(run, last_descendant)
}

fn by(identity: &str) -> String {
    if identity.is_empty() { String::new() } else { format!(" by {identity:?}") }
}

fn labeled(label: &str, text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(" {label}: {text}") }
}

fn type_name(kind: TaskQueueType) -> &'static str {
    match kind {
        TaskQueueType::Activity => "activity",
        TaskQueueType::Nexus => "nexus",
        _ => "workflow",
    }
}

fn task(wait: &Wait) -> String {
    match wait.queue.as_ref().map(QueueState::r#type) {
        _ if !wait.name.is_empty() => format!("Activity {:?}", wait.name),
        Some(TaskQueueType::Activity) => "An activity".to_owned(),
        Some(TaskQueueType::Nexus) => "A Nexus request".to_owned(),
        _ => "The workflow task".to_owned(),
    }
}

fn position(wait: &Wait, of: u64) -> String {
    match wait.position {
        0 => String::new(),
        position if wait.position_is_partial => {
            format!(", at position {} or later", count(position))
        }
        position => format!(", at position {} of {}", count(position), count(of.max(position))),
    }
}

fn at_limit(wait: &Wait, limit: &ConcurrencyLimit) -> String {
    let mut text =
        format!("the concurrency limit {:?}{}", limit.name, position(wait, limit.waiter_count));
    let holders: Vec<_> = limit.holders.iter().map(|it| format!("{:?}", it.workflow_id)).collect();
    if !holders.is_empty() {
        let slots = if limit.slots == 1 {
            "one slot is".to_owned()
        } else {
            format!("{} slots are", limit.slots)
        };
        text += &format!("; its {slots} held by {}", holders.join(", "));
    }

    match limit.holder_count.saturating_sub(holders.len() as u64) {
        0 => text,
        more => format!("{text} and {} more", count(more)),
    }
}
