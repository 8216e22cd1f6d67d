//! Metrics of workflows and task queues, under Temporal's names.
//!
//! Only the leader of a shard and the owner of a task queue count, so the sum over all nodes counts everything once.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::{
    base::budget::interleave,
    cluster::Cluster,
    entity::entry::Entry,
    queue::{BacklogStats, QueueKind},
    shard::ShardMemory,
    workflow::record::{Event, Record},
};
use everlog_proto::api::{
    enums::v1::{EventType, TimeoutType},
    history::v1::history_event::Attributes,
};
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram};

use super::state_machine::ClusterView;
use everlog_api::grpc::metrics::ApiMetrics;
use everlog_common::metrics::{Durations, Metrics, durations};

type Label = [(&'static str, &'static str); 1];
type Named<const N: usize> = [(&'static str, String); N];

/// Limits label cardinality: a node reports only the task queues with the oldest backlogs of each namespace.
const QUEUES_MAX: usize = 500;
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

pub struct WorkMetrics {
    pub api: Arc<ApiMetrics>,
    commands: [Counter; COMMANDS.len()],
    command_actions: Counter,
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
    /// The backlogs that no worker polls for: namespace, queue and tasks.
    without_workers: Mutex<Vec<(String, String, u64)>>,
    cluster: ClusterView,
    closed: [Family<Named<3>, Counter>; CLOSE_EVENTS.len()],
    commits: Family<Label, Counter>,
    commits_failed: Family<Label, Counter>,
    commit_latency: Durations<Label>,
    waited: Durations<Label>,
    unpolled: Family<Label, Counter>,
    backlog: Family<Named<3>, Gauge>,
    backlog_age: Family<Named<3>, Gauge>,
    backlog_unpolled: Family<Named<3>, Gauge>,
    offered_bytes: Gauge,
    cached_bytes: Gauge,
}

/// The increments that an entry causes once it is committed.
#[derive(Default)]
pub struct Tally {
    /// The runs that it closes: the index of the event in `CLOSE_EVENTS`, and the id of its namespace.
    closed: Vec<(usize, Arc<str>)>,
    commands: [u64; COMMANDS.len()],
    timeouts: [u64; TIMEOUTS.len()],
    transitions: u64,
}

impl Tally {
    pub fn of(entry: &Entry) -> Tally {
        let mut tally = Tally::default();
        for change in entry.of_runs() {
            tally.transitions += 1;
            for record in &change.records {
                let Record::Event(Event { event, .. }) = record else { continue };
                let index_in = |table: &[(EventType, _)]| {
                    table.iter().position(|(it, _)| *it as i32 == event.event_type)
                };
                tally.closed.extend(
                    index_in(&CLOSE_EVENTS).map(|end| (end, change.run.workflow.namespace_id.clone())),
                );
                if let Some(command) = index_in(&COMMANDS) {
                    tally.commands[command] += 1;
                } else if let Some(Attributes::WorkflowTaskTimedOutEventAttributes(it)) = &event.attributes
                    && let Some(timeout) = TIMEOUTS.iter().position(|(kind, _)| *kind == it.timeout_type())
                {
                    tally.timeouts[timeout] += 1;
                }
            }
        }
        tally
    }
}

impl WorkMetrics {
    pub fn new(metrics: &Metrics, cluster: ClusterView) -> WorkMetrics {
        let counter = |name, help| metrics.add(name, help, Family::<Label, Counter>::default());
        let gauge = |name, help| metrics.add(name, help, Family::<Named<3>, Gauge>::default());
        let single = |name, help| metrics.add(name, help, <Counter>::default());
        let (api, history) = (Arc::new(ApiMetrics::new(metrics)), [("service_name", "history")]);
        let timer = [("operation", "TimerActiveTaskWorkflowTimeout")];
        let (changes, view) =
            (single("membership_changed_count", "Nodes that have joined or left"), cluster.clone());
        metrics.on_scrape(move || {
            let cluster = view.borrow();
            let all = 2 * cluster.members.len() - cluster.active_members().count();
            changes.inc_by((all as u64).saturating_sub(changes.get()));
        });
        WorkMetrics {
            cluster,
            commands: COMMANDS
                .map(|(_, name)| counter(name, "Commands of this kind").get_or_create_owned(&history)),
            command_actions: api.actions("RespondWorkflowTaskCompleted"),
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
            without_workers: Mutex::default(),
            closed: CLOSE_EVENTS
                .map(|(_, name)| metrics.add(name, "Runs that closed with this status", Family::default())),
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
            waited: metrics.add(
                "task_schedule_to_start_latency",
                "Time that tasks waited for a worker, in seconds",
                durations(),
            ),
            unpolled: counter("no_poller_tasks", "Tasks offered to queues without a recent poller"),
            backlog: gauge("approximate_backlog_count", "Tasks waiting in a queue"),
            backlog_age: gauge(
                "approximate_backlog_age_seconds",
                "Age of the oldest task in a queue, in seconds",
            ),
            backlog_unpolled: gauge(
                "everlog_backlog_without_workers",
                "Tasks waiting in a queue without pollers",
            ),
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

    /// Counts a finished proposal. `tally` is `None` if it was lost.
    pub fn proposed(&self, took: Duration, tally: Option<Tally>) {
        self.commits.get_or_create(&PERSISTENCE).inc();
        self.commit_latency.get_or_create(&PERSISTENCE).observe(took.as_secs_f64());
        let Some(tally) = tally else {
            self.commits_failed.get_or_create(&PERSISTENCE).inc();
            return;
        };
        self.transitions.inc_by(tally.transitions);
        self.command_actions.inc_by(tally.commands.iter().sum());
        let counted =
            self.commands.iter().zip(tally.commands).chain(self.timeouts.iter().zip(tally.timeouts));
        for (counter, count) in counted.filter(|(_, count)| *count > 0) {
            counter.inc_by(count);
        }
        for (end, namespace_id) in tally.closed {
            let namespace = namespace_label(&self.cluster.borrow(), &namespace_id);
            // Temporal exports the first label, and its dashboard queries the last one.
            let labels = [
                namespace.clone(),
                ("operation", "CompletionStats".into()),
                ("temporal_namespace", namespace.1),
            ];
            self.closed[end].get_or_create(&labels).inc();
        }
    }

    pub fn leadership_changed(&self, is_leader: bool) {
        for counter in if is_leader { std::slice::from_ref(&self.shards_gained) } else { &self.shards_lost } {
            counter.inc();
        }
    }

    pub fn rpc_sent(&self, took: Duration, has_failed: bool) {
        self.rpcs.inc();
        self.rpcs_failed.inc_by(has_failed.into());
        self.rpc_latency.observe(took.as_secs_f64());
    }

    pub fn without_workers(&self) -> MutexGuard<'_, Vec<(String, String, u64)>> {
        self.without_workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn task_offered(&self, kind: QueueKind) {
        self.offered[usize::from(kind == QueueKind::Activity)].inc_by((kind != QueueKind::Nexus).into());
    }

    pub fn task_started(&self, kind: QueueKind, waited: Duration) {
        self.started[usize::from(kind == QueueKind::Activity)].inc_by((kind != QueueKind::Nexus).into());
        self.waited.get_or_create(&[("task_type", task_type(kind))]).observe(waited.as_secs_f64());
    }

    pub fn task_unpolled(&self, kind: QueueKind) {
        self.unpolled.get_or_create(&[("task_type", task_type(kind))]).inc();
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
        [&self.backlog, &self.backlog_age, &self.backlog_unpolled].into_iter().for_each(Family::clear);
        let mut without_workers = self.without_workers();
        without_workers.clear();
        for BacklogStats { queue, tasks, age, is_polled } in backlogs.into_iter().take(QUEUES_MAX).rev() {
            if !is_polled
                && tasks > 0
                && let Ok(namespace) = self.cluster.borrow().namespace_by_id(&queue.namespace_id)
            {
                without_workers.push((namespace.name.clone(), queue.name.to_string(), tasks as u64));
            }
            let namespace = namespace_label(&self.cluster.borrow(), &queue.namespace_id);
            let labels = [
                namespace,
                ("taskqueue", sanitized(&queue.name)),
                ("task_type", task_type(queue.kind).into()),
            ];
            self.backlog.get_or_create(&labels).inc_by(tasks as i64);
            self.backlog_age.get_or_create(&labels).set(age.as_secs() as i64);
            self.backlog_unpolled.get_or_create(&labels).inc_by(if is_polled { 0 } else { tasks as i64 });
        }
    }
}

/// The `namespace` label.
pub fn namespace_label(cluster: &Cluster, id: &str) -> (&'static str, String) {
    ("namespace", cluster.namespace_by_id(id).map(|namespace| sanitized(&namespace.name)).unwrap_or_default())
}

/// Sanitizes a label value as Temporal does.
fn sanitized(name: &str) -> String {
    name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_")
}

fn task_type(kind: QueueKind) -> &'static str {
    match kind {
        QueueKind::Workflow | QueueKind::Sticky => "Workflow",
        QueueKind::Activity => "Activity",
        QueueKind::Nexus => "Nexus",
    }
}
