//! Metrics of workflows and task queues, under Temporal's names.
//!
//! Only the leader of a shard and the owner of a task queue count, so the sum over all nodes counts everything once.

use std::{sync::Arc, time::Duration};

use everlog_api::grpc::metrics::ApiMetrics;
use everlog_common::metrics::{
    Durations, Metrics, durations,
    limited::{LimitedFamily, UNKNOWN, Value, sanitized},
    sample::Sample,
    seconds_histogram,
};
use everlog_engine::{
    cluster::Cluster,
    queue::{BacklogStats, Match, QueueKey, QueueKind},
    shard::ShardMemory,
    workflow::nexus::Outcome,
};
use everlog_proto::api::{
    enums::v1::{EventType, TimeoutType},
    history::v1::history_event::Attributes,
};
use everlog_state::{
    entity::entry::{Entry, Part},
    schedule::record::{ScheduleChange, ScheduleRecord},
    semaphore::{SemaphoreChange, SemaphoreRecord},
    workflow::record::{Change, Event, Record},
};
use everlog_types::{budget::interleave, id::NamespaceId, time::Time};
use prometheus_client::metrics::{
    counter::Counter,
    family::Family,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};

use super::state_machine::ClusterView;

type Label = [(&'static str, &'static str); 1];

const PERSISTENCE: Label = [("operation", "UpdateWorkflowExecution")];

const CLOSE_EVENTS: [(EventType, &str); 6] = [
    (EventType::WorkflowExecutionCompleted, "workflow_success"),
    (EventType::WorkflowExecutionFailed, "workflow_failed"),
    (EventType::WorkflowExecutionTimedOut, "workflow_timeout"),
    (EventType::WorkflowExecutionTerminated, "workflow_terminate"),
    (EventType::WorkflowExecutionCanceled, "workflow_cancel"),
    (EventType::WorkflowExecutionContinuedAsNew, "workflow_continued_as_new"),
];

/// The events of commands that count as an `action`.
const COMMANDS: [(EventType, &str); 8] = [
    (EventType::ActivityTaskScheduled, "schedule_activity_command"),
    (EventType::TimerStarted, "start_timer_command"),
    (EventType::SignalExternalWorkflowExecutionInitiated, "signal_external_workflow_command"),
    (EventType::MarkerRecorded, "record_marker_command"),
    (EventType::WorkflowExecutionContinuedAsNew, "continue_as_new_command"),
    (EventType::StartChildWorkflowExecutionInitiated, "child_workflow_command"),
    (EventType::UpsertWorkflowSearchAttributes, "upsert_workflow_search_attributes_command"),
    (EventType::WorkflowPropertiesModified, "modify_workflow_properties_command"),
];
const TIMEOUTS: [(TimeoutType, &str); 2] = [
    (TimeoutType::ScheduleToStart, "schedule_to_start_timeout"),
    (TimeoutType::StartToClose, "start_to_close_timeout"),
];
const INTERNAL: Label = [("operation", "NodeMessage")];
const SCHEDULE_COUNTERS: [(&str, &str); 5] = [
    ("schedule_action_success", "Workflows that schedules started"),
    ("schedule_action_errors", "Workflows that schedules failed to start"),
    ("schedule_missed_catchup_window", "Actions that were skipped because they were too late"),
    ("schedule_overlap_skipped", "Actions that an overlap policy skipped"),
    ("schedule_buffer_overruns", "Actions that were dropped because a schedule's buffer was full"),
];

const NAMESPACE: (&str, Value<'static>) = ("namespace", Value::Namespace);
/// An addition to the metrics that alerts use, so that these can name the namespace as commands expect it.
const NAMESPACE_NAME: (&str, Value<'static>) = ("namespace_name", Value::ExactNamespace);

pub struct WorkMetrics {
    pub api: Arc<ApiMetrics>,
    commands: [Counter; COMMANDS.len()],
    timeouts: [Counter; TIMEOUTS.len()],
    transitions: Counter,
    /// For workflow tasks and for activity tasks.
    offered: [Counter; 2],
    started: [Counter; 2],
    shards_gained: Counter,
    shards_lost: [Counter; 2],
    rpcs: Counter,
    rpcs_failed: Counter,
    rpc_latency: Histogram,
    cluster: ClusterView,
    closed: [LimitedFamily<Counter>; CLOSE_EVENTS.len()],
    commits: Family<Label, Counter>,
    commits_failed: Family<Label, Counter>,
    commit_latency: Durations<Label>,
    waited: LimitedFamily<Histogram>,
    unpolled: LimitedFamily<Counter>,
    backlog: LimitedFamily<Gauge>,
    backlog_age: LimitedFamily<Gauge>,
    backlog_unpolled: LimitedFamily<Gauge>,
    schedules: [LimitedFamily<Counter>; SCHEDULE_COUNTERS.len()],
    schedule_delay: LimitedFamily<Histogram>,
    callbacks: LimitedFamily<Counter>,
    callback_latency: LimitedFamily<Histogram>,
    slot_waited: LimitedFamily<Histogram>,
    offered_bytes: Gauge,
    cached_bytes: Gauge,
}

impl WorkMetrics {
    pub fn new(metrics: &Metrics, cluster: ClusterView) -> WorkMetrics {
        let counter = |name, help| metrics.add(name, help, Family::<Label, Counter>::default());
        let gauge = |name, help| metrics.add(name, help, LimitedFamily::<Gauge>::default());
        let named = |name, help| metrics.add(name, help, LimitedFamily::<Counter>::default());
        let histogram = |name, help| metrics.add(name, help, LimitedFamily::new(waits_histogram));
        let single = |name, help| metrics.add(name, help, <Counter>::default());
        let api = Arc::new(ApiMetrics::new(metrics));
        let history = [("service_name", "history")];
        let timer = [("operation", "TimerActiveTaskWorkflowTimeout")];

        let changes = single("membership_changed_count", "Nodes that have joined or left");
        let view = cluster.clone();
        metrics.on_scrape(move || {
            let cluster = view.borrow();
            let all = 2 * cluster.members.len() - cluster.active_members().count();
            changes.inc_by((all as u64).saturating_sub(changes.get()));
        });

        WorkMetrics {
            cluster,
            commands: COMMANDS
                .map(|(_, name)| counter(name, "Commands of this kind").get_or_create_owned(&history)),
            timeouts: TIMEOUTS
                .map(|(_, name)| counter(name, "Workflow tasks that timed out").get_or_create_owned(&timer)),
            transitions: single("state_transition_count_count", "State transitions of workflows"),
            offered: ["AddWorkflowTask", "AddActivityTask"].map(|it| api.inner_requests("matching", it)),
            started: ["RecordWorkflowTaskStarted", "RecordActivityTaskStarted"]
                .map(|it| api.inner_requests("history", it)),
            api,
            shards_gained: single("sharditem_created_count", "Times this node became the leader of a shard"),
            shards_lost: ["sharditem_removed_count", "shard_closed_count"]
                .map(|it| single(it, "Times this node stopped being the leader of a shard")),
            rpcs: counter("client_requests", "RPCs to other nodes").get_or_create_owned(&INTERNAL),
            rpcs_failed: counter("client_errors", "RPCs to other nodes that got no reply")
                .get_or_create_owned(&INTERNAL),
            rpc_latency: metrics
                .add("client_latency", "Latency of RPCs to other nodes, in seconds", durations())
                .get_or_create_owned(&INTERNAL),
            closed: CLOSE_EVENTS.map(|(_, name)| named(name, "Runs that closed with this status")),
            commits: counter("persistence_requests", "Entries that shards proposed"),
            commits_failed: counter(
                "persistence_errors",
                "Proposals that failed or whose outcome is unknown",
            ),
            commit_latency: metrics.add(
                "persistence_latency",
                "Latency from proposing an entry to applying it, in seconds",
                durations(),
            ),
            waited: histogram(
                "task_schedule_to_start_latency",
                "Time that tasks waited for a worker, in seconds",
            ),
            unpolled: named("no_poller_tasks", "Tasks offered to queues without a recent poller"),
            backlog: gauge("approximate_backlog_count", "Tasks waiting in a queue"),
            backlog_age: gauge(
                "approximate_backlog_age_seconds",
                "Age of the oldest task in a queue, in seconds",
            ),
            backlog_unpolled: gauge(
                "everlog_backlog_without_workers",
                "Tasks waiting in a queue without pollers",
            ),
            schedules: SCHEDULE_COUNTERS.map(|(name, help)| named(name, help)),
            schedule_delay: histogram("schedule_action_delay", "Delay of schedule actions, in seconds"),
            callbacks: named("callback_invocation_events", "Attempts to deliver a completion callback"),
            callback_latency: metrics.add(
                "callback_outbound_latency",
                "Latency of callbacks over HTTP, in seconds",
                LimitedFamily::new(seconds_histogram),
            ),
            slot_waited: histogram("everlog_concurrency_limit_wait_seconds", "Time until a slot was granted"),
            offered_bytes: metrics.add(
                "everlog_offered_tasks_bytes",
                "Memory of the stored tasks that are offered to their queues",
                Gauge::default(),
            ),
            cached_bytes: metrics.add(
                "everlog_workflow_cache_bytes",
                "Memory of the idle workflows that leaders cache",
                Gauge::default(),
            ),
        }
    }

    /// Counts a finished proposal.
    pub fn proposed(&self, took: Duration, is_committed: bool) {
        self.commits.get_or_create(&PERSISTENCE).inc();
        self.commit_latency.get_or_create(&PERSISTENCE).observe(took.as_secs_f64());
        if !is_committed {
            self.commits_failed.get_or_create(&PERSISTENCE).inc();
        }
    }

    /// Counts the records of an entry that this node has proposed.
    pub fn committed(&self, entry: &Entry) {
        let cluster = self.cluster.borrow().clone();
        for part in &entry.parts {
            match part {
                Part::Workflow(changes) => {
                    for change in changes {
                        self.run_changed(&cluster, change);
                    }
                }
                Part::Schedule(change) => self.schedule_changed(&cluster, entry.at, change),
                Part::Semaphore(change) => self.semaphore_changed(&cluster, entry.at, change),
                Part::Deployment(_) | Part::Standalone(_) => {}
            }
        }
    }

    fn run_changed(&self, cluster: &Cluster, change: &Change) {
        let namespace = || namespace_name(cluster, &change.run.workflow.namespace_id);
        let mut actions = 0;
        self.transitions.inc();

        for record in &change.records {
            let Record::Event(Event { event, .. }) = record else { continue };
            let index_in =
                |table: &[(EventType, &str)]| table.iter().position(|(it, _)| *it as i32 == event.event_type);
            if let Some(end) = index_in(&CLOSE_EVENTS) {
                let run = change.prepared.as_deref();
                let labels = [
                    NAMESPACE,
                    ("operation", Value::Fixed("CompletionStats")),
                    ("taskqueue", Value::Name(run.map_or(UNKNOWN, |run| run.task_queue()))),
                    ("workflowType", Value::Name(run.map_or(UNKNOWN, |run| run.workflow_type()))),
                    // Temporal's dashboard queries this label, although Temporal exports only the first.
                    ("temporal_namespace", Value::Namespace),
                ];
                self.closed[end].with(namespace(), &labels, Counter::inc);
            }

            if let Some(command) = index_in(&COMMANDS) {
                self.commands[command].inc();
                actions += 1;
            } else if let Some(Attributes::WorkflowTaskTimedOutEventAttributes(it)) = &event.attributes
                && let Some(timeout) = TIMEOUTS.iter().position(|(kind, _)| *kind == it.timeout_type())
            {
                self.timeouts[timeout].inc();
            }
        }

        for event in change.records.iter().flat_map(Record::counted_events) {
            match event.event_type() {
                EventType::WorkflowExecutionStarted => self.api.sample().workflows_started += 1,
                EventType::WorkflowExecutionCompleted => self.api.sample().workflows_completed += 1,
                EventType::WorkflowExecutionFailed | EventType::WorkflowExecutionTimedOut => {
                    self.api.sample().workflows_failed += 1;
                }
                _ => {}
            }
        }

        if actions > 0 {
            self.api.count_actions(namespace(), "RespondWorkflowTaskCompleted", actions);
        }
    }

    fn schedule_changed(&self, cluster: &Cluster, now: Time, change: &ScheduleChange) {
        let namespace = namespace_name(cluster, &change.key.routing_key().namespace_id);
        let mut counts = [0_i64; SCHEDULE_COUNTERS.len()];
        let [started, failed, missed, skipped, dropped] = &mut counts;
        for record in &change.records {
            match record {
                ScheduleRecord::Launched { .. } => *started += 1,
                ScheduleRecord::LaunchFailed { .. } => *failed += 1,
                ScheduleRecord::Missed(count) => *missed += count,
                ScheduleRecord::Skipped(numbers) => *skipped += numbers.len() as i64,
                ScheduleRecord::Dropped(count) => *dropped += count,
                ScheduleRecord::Launching(launch) if !launch.start.manual => {
                    let delay = now.since(launch.start.at).as_secs_f64();
                    self.schedule_delay.with(namespace, &[NAMESPACE], |it| it.observe(delay));
                }
                _ => {}
            }
        }

        // Also zeros, because Prometheus sees no increase in a series that starts at one.
        for (counters, count) in self.schedules.iter().zip(counts) {
            counters.with(namespace, &[NAMESPACE, NAMESPACE_NAME], |it| it.inc_by(count.unsigned_abs()));
        }
    }

    fn semaphore_changed(
        &self,
        cluster: &Cluster,
        now: Time,
        SemaphoreChange { key, records, .. }: &SemaphoreChange,
    ) {
        for record in records {
            if let SemaphoreRecord::Holds(slot) = record
                && !slot.is_confirmed
            {
                let labels = [NAMESPACE, limit_label(key.name())];
                let waited = now.since(slot.ticket.since);
                let namespace = namespace_name(cluster, &key.0.namespace_id);
                self.slot_waited.with(namespace, &labels, |it| it.observe(waited.as_secs_f64()));
            }
        }
    }

    /// Counts an attempt to deliver a callback. `took` is set if it went to another server.
    pub fn callback_attempted(&self, namespace: &str, outcome: &Outcome, took: Option<Duration>) {
        let outcome = match outcome {
            Outcome::Error { retryable: true, .. } => "retryable_error",
            Outcome::Error { retryable: false, .. } => "nonretryable_error",
            _ => "success",
        };
        let labels = [NAMESPACE, NAMESPACE_NAME, ("outcome", Value::Fixed(outcome))];
        self.callbacks.with(namespace, &labels, Counter::inc);
        if let Some(took) = took {
            self.callback_latency.with(namespace, &[NAMESPACE], |it| it.observe(took.as_secs_f64()));
        }
    }

    /// Returns the sample of the interval that ends now, and begins the next.
    pub fn take_sample(&self) -> Sample {
        let mut sample = self.api.sample();
        let next = Sample { backlog: sample.backlog, backlog_age: sample.backlog_age, ..Sample::default() };
        std::mem::replace(&mut *sample, next)
    }

    pub fn leadership_changed(&self, is_leader: bool) {
        let counters = if is_leader { std::slice::from_ref(&self.shards_gained) } else { &self.shards_lost };
        for counter in counters {
            counter.inc();
        }
    }

    pub fn rpc_sent(&self, took: Duration, has_failed: bool) {
        self.rpcs.inc();
        self.rpcs_failed.inc_by(has_failed.into());
        self.rpc_latency.observe(took.as_secs_f64());
    }

    pub fn task_offered(&self, kind: QueueKind) {
        if kind != QueueKind::Nexus {
            self.offered[usize::from(kind == QueueKind::Activity)].inc();
        }
    }

    pub fn task_started(&self, matched: &Match, waited: Duration) {
        let kind = matched.queue.kind;
        let cluster = self.cluster.borrow().clone();
        if kind != QueueKind::Nexus {
            self.started[usize::from(kind == QueueKind::Activity)].inc();
        }
        self.api.sample().tasks_started += 1;

        let partition = Value::Fixed(if kind == QueueKind::Sticky { "__sticky__" } else { "__normal__" });
        let labels = [
            NAMESPACE,
            ("taskqueue", Value::Name(matched.task_queue())),
            task_type(kind),
            ("partition", partition),
        ];
        let namespace = namespace_name(&cluster, &matched.queue.namespace_id);
        self.waited.with(namespace, &labels, |it| it.observe(waited.as_secs_f64()));
    }

    pub fn task_unpolled(&self, queue: &QueueKey) {
        let labels = [NAMESPACE, ("taskqueue", Value::Name(&queue.name)), task_type(queue.kind)];
        self.unpolled.with(
            namespace_name(&self.cluster.borrow(), &queue.namespace_id),
            &labels,
            Counter::inc,
        );
    }

    /// Updates one shard's part of the memory metrics.
    pub fn memory_changed(&self, from: ShardMemory, to: ShardMemory) {
        if from != to {
            self.offered_bytes.inc_by(to.offered_bytes as i64 - from.offered_bytes as i64);
            self.cached_bytes.inc_by(to.cached_bytes as i64 - from.cached_bytes as i64);
        }
    }

    /// Replaces all backlogs. The versions of a queue count together.
    pub fn set_backlogs(&self, mut backlogs: Vec<BacklogStats>) {
        backlogs.sort_unstable_by_key(|backlog| std::cmp::Reverse(backlog.age));
        let backlogs = interleave(backlogs, |backlog| backlog.queue.namespace_id.clone());
        let cluster = self.cluster.borrow().clone();

        let report = |gauges: &LimitedFamily<Gauge>, update: fn(&Gauge, &BacklogStats) -> i64| {
            gauges.replace(|gauges| {
                for backlog @ BacklogStats { queue, .. } in &backlogs {
                    let labels = [
                        NAMESPACE,
                        ("taskqueue", Value::Name(&queue.name)),
                        task_type(queue.kind),
                        NAMESPACE_NAME,
                        ("taskqueue_name", Value::ExactName(&queue.name)),
                    ];
                    gauges.with(namespace_name(&cluster, &queue.namespace_id), &labels, |it| {
                        update(it, backlog)
                    });
                }
            });
        };
        report(&self.backlog, |gauge, it| gauge.inc_by(it.tasks as i64));
        report(&self.backlog_age, |gauge, it| gauge.set(gauge.get().max(it.age.as_secs() as i64)));
        report(&self.backlog_unpolled, |gauge, it| {
            gauge.inc_by(if it.is_polled { 0 } else { it.tasks as i64 })
        });

        let tasks = backlogs.iter().map(|it| it.tasks as u64).sum();
        let mut sample = self.api.sample();
        sample.backlog = tasks;
        sample.backlog_age = backlogs.first().map_or(Duration::ZERO, |oldest| oldest.age);
    }
}

/// A histogram of waits from half a millisecond to about 30 hours, in seconds.
fn waits_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_5, 2.5, 22))
}

/// The `namespace` label.
pub fn namespace_label(cluster: &Cluster, id: &NamespaceId) -> (&'static str, String) {
    ("namespace", sanitized(namespace_name(cluster, id)))
}

/// The name under which a namespace is counted.
pub fn namespace_name<'a>(cluster: &'a Cluster, id: &NamespaceId) -> &'a str {
    cluster.namespaces.get(id).map_or(UNKNOWN, |namespace| &namespace.name)
}

/// The `limit` label of a semaphore. Concurrency keys are often the ids of customers, so they count together.
pub fn limit_label(name: &str) -> (&'static str, Value<'_>) {
    ("limit", if name.starts_with("key:") { Value::Fixed("key:*") } else { Value::ExactName(name) })
}

fn task_type(kind: QueueKind) -> (&'static str, Value<'static>) {
    let name = match kind {
        QueueKind::Workflow | QueueKind::Sticky => "Workflow",
        QueueKind::Activity => "Activity",
        QueueKind::Nexus => "Nexus",
    };
    ("task_type", Value::Fixed(name))
}
