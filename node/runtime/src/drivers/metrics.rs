//! Metrics of workflows and task queues, under Temporal's names.
//!
//! Only the leader of a shard and the owner of a task queue count, so the sum over all nodes counts
//! everything once.

mod runs;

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
    delivery::Reason,
    queue::{BacklogStats, Match, QueueKey, QueueKind},
    shard::ShardMemory,
    workflow::nexus::Outcome,
};
use everlog_proto::api::enums::v1::EventType;
use everlog_state::{
    entity::entry::{Entry, Part},
    schedule::record::{ScheduleChange, ScheduleRecord},
    semaphore::{SemaphoreChange, SemaphoreRecord},
    workflow::{
        execution::Execution,
        record::{Change, Record},
    },
};
use everlog_types::{budget::interleave, id::NamespaceId, time::Time};
use prometheus_client::metrics::{
    counter::Counter,
    family::Family,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};

use self::runs::RunMetrics;
pub use self::runs::ends_activity;
use super::state_machine::ClusterView;

type Label = [(&'static str, &'static str); 1];

const PERSISTENCE: Label = [("operation", "UpdateWorkflowExecution")];

/// The constant labels of Temporal's metrics.
const HISTORY: Label = [("service_name", "history")];
const SHARD_CONTROLLER: [(&str, &str); 2] = [HISTORY[0], ("operation", "ShardController")];
const BACKLOG: [(&str, &str); 4] = [
    ("service_name", "matching"),
    ("operation", "TaskQueuePartitionManager"),
    ("namespace_state", "active"),
    ("partition", "0"),
];
const PRIORITIES: [&str; 5] = ["1", "2", "3", "4", "5"];
const INTERNAL: Label = [("operation", "NodeMessage")];
const SCHEDULE_COUNTERS: [(&str, &str); 5] = [
    ("schedule_action_success", "Workflows that schedules started"),
    ("schedule_action_errors", "Workflows that schedules failed to start"),
    ("schedule_missed_catchup_window", "Actions that were skipped because they were too late"),
    ("schedule_overlap_skipped", "Actions that an overlap policy skipped"),
    ("schedule_buffer_overruns", "Actions that were dropped because a schedule's buffer was full"),
];

const NAMESPACE: (&str, Value<'static>) = ("namespace", Value::Namespace);
/// An addition to the metrics that alerts use, so that these can name the namespace as commands
/// expect it.
const NAMESPACE_NAME: (&str, Value<'static>) = ("namespace_name", Value::ExactNamespace);

pub struct WorkMetrics {
    pub api: Arc<ApiMetrics>,
    runs: RunMetrics,
    /// For workflow tasks and for activity tasks.
    offered: [Counter; 2],
    started: [Counter; 2],
    given_up: Family<Label, Counter>,
    shards_gained: Counter,
    shards_lost: [Counter; 2],
    rpcs: Counter,
    rpcs_failed: Counter,
    rpc_latency: Histogram,
    cluster: ClusterView,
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
        let counter = |name, help| {
            metrics.add_labeled(name, help, &HISTORY, Family::<Label, Counter>::default())
        };
        let gauge = |name, help, labels: &[_]| {
            metrics.add_labeled(name, help, labels, LimitedFamily::<Gauge>::default())
        };
        let named = |name, help| metrics.add(name, help, LimitedFamily::<Counter>::default());
        let histogram = |name, help| metrics.add(name, help, LimitedFamily::new(waits_histogram));
        let single =
            |name, help| metrics.add_labeled(name, help, &SHARD_CONTROLLER, <Counter>::default());
        let api = Arc::new(ApiMetrics::new(metrics));
        let of_schedules = [("service_name", "worker"), ("schedule_action", "start_workflow")];

        let changes = single("membership_changed_count", "Nodes that have joined or left");
        let view = cluster.clone();
        metrics.on_scrape(move || {
            let cluster = view.borrow();
            let all = 2 * cluster.members.len() - cluster.active_members().count();
            changes.inc_by((all as u64).saturating_sub(changes.get()));
        });

        let given_up = metrics.add(
            "everlog_tasks_given_up",
            "Started tasks that are left to their timeouts and may have reached no worker, by reason",
            Family::<Label, Counter>::default(),
        );
        // Prometheus sees no increase in a series that starts at one.
        for reason in Reason::ALL {
            given_up.get_or_create(&[("reason", reason.name())]).inc_by(0);
        }

        WorkMetrics {
            cluster,
            given_up,
            runs: RunMetrics::new(metrics),
            offered: ["AddWorkflowTask", "AddActivityTask"]
                .map(|it| api.inner_requests("matching", it)),
            started: ["RecordWorkflowTaskStarted", "RecordActivityTaskStarted"]
                .map(|it| api.inner_requests("history", it)),
            api,
            shards_gained: single(
                "sharditem_created_count",
                "Times this node became the leader of a shard",
            ),
            shards_lost: ["sharditem_removed_count", "shard_closed_count"]
                .map(|it| single(it, "Times this node stopped being the leader of a shard")),
            rpcs: counter("client_requests", "RPCs to other nodes").get_or_create_owned(&INTERNAL),
            rpcs_failed: counter("client_errors", "RPCs to other nodes that got no reply")
                .get_or_create_owned(&INTERNAL),
            rpc_latency: metrics
                .add_labeled(
                    "client_latency",
                    "Latency of RPCs to other nodes, in seconds",
                    &HISTORY,
                    durations(),
                )
                .get_or_create_owned(&INTERNAL),
            commits: counter("persistence_requests", "Entries that shards proposed"),
            commits_failed: counter(
                "persistence_errors",
                "Proposals that failed or whose outcome is unknown",
            ),
            commit_latency: metrics.add_labeled(
                "persistence_latency",
                "Latency from proposing an entry to applying it, in seconds",
                &HISTORY,
                durations(),
            ),
            waited: metrics.add_labeled(
                "task_schedule_to_start_latency",
                "Time that tasks waited for a worker, in seconds",
                &HISTORY,
                LimitedFamily::new(waits_histogram),
            ),
            unpolled: named("no_poller_tasks", "Tasks offered to queues without a recent poller"),
            backlog: gauge("approximate_backlog_count", "Tasks waiting in a queue", &BACKLOG),
            backlog_age: gauge(
                "approximate_backlog_age_seconds",
                "Age of the oldest task in a queue, in seconds",
                &BACKLOG,
            ),
            backlog_unpolled: gauge(
                "everlog_backlog_without_workers",
                "Tasks waiting in a queue without pollers",
                &[],
            ),
            schedules: SCHEDULE_COUNTERS.map(|(name, help)| {
                metrics.add_labeled(name, help, &of_schedules, LimitedFamily::default())
            }),
            schedule_delay: histogram(
                "schedule_action_delay",
                "Delay of schedule actions, in seconds",
            ),
            callbacks: named(
                "callback_invocation_events",
                "Attempts to deliver a completion callback",
            ),
            callback_latency: metrics.add(
                "callback_outbound_latency",
                "Latency of callbacks over HTTP, in seconds",
                LimitedFamily::new(seconds_histogram),
            ),
            slot_waited: histogram(
                "everlog_concurrency_limit_wait_seconds",
                "Time until a slot was granted",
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

    /// Counts a finished proposal.
    pub fn proposed(&self, took: Duration, is_committed: bool) {
        self.commits.get_or_create(&PERSISTENCE).inc();
        self.commit_latency.get_or_create(&PERSISTENCE).observe(took.as_secs_f64());
        if !is_committed {
            self.commits_failed.get_or_create(&PERSISTENCE).inc();
        }
    }

    /// Counts the records of an entry that this node has proposed. `before` has the previous state
    /// of each run for whose change [`ends_activity`] holds.
    pub fn committed(&self, entry: &Entry, before: &[Arc<Execution>]) {
        let cluster = self.cluster.borrow().clone();
        for part in &entry.parts {
            match part {
                Part::Workflow(changes) => {
                    for change in changes {
                        self.run_changed(&cluster, change, before);
                    }
                }
                Part::Schedule(change) => self.schedule_changed(&cluster, entry.at, change),
                Part::Semaphore(change) => self.semaphore_changed(&cluster, entry.at, change),
                Part::Deployment(_) | Part::Standalone(_) => {}
            }
        }
    }

    fn run_changed(&self, cluster: &Cluster, change: &Change, before: &[Arc<Execution>]) {
        if let Some(run) = &change.prepared {
            let namespace = namespace_name(cluster, &change.run.workflow.namespace_id);
            let before = before.iter().find(|it| *it.key() == change.run);
            self.runs.count(&self.api, namespace, change, run, before.map(Arc::as_ref));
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
            counters.with(namespace, &[NAMESPACE, NAMESPACE_NAME], |it| {
                it.inc_by(count.unsigned_abs())
            });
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
            self.callback_latency
                .with(namespace, &[NAMESPACE], |it| it.observe(took.as_secs_f64()));
        }
    }

    /// Returns the sample of the interval that ends now, and begins the next.
    pub fn take_sample(&self) -> Sample {
        let mut sample = self.api.sample();
        let next = Sample {
            backlog: sample.backlog,
            backlog_age: sample.backlog_age,
            ..Sample::default()
        };
        std::mem::replace(&mut *sample, next)
    }

    pub fn leadership_changed(&self, is_leader: bool) {
        let counters =
            if is_leader { std::slice::from_ref(&self.shards_gained) } else { &self.shards_lost };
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

        let operation = if kind == QueueKind::Activity {
            "RecordActivityTaskStarted"
        } else {
            "RecordWorkflowTaskStarted"
        };
        let partition =
            Value::Fixed(if kind == QueueKind::Sticky { "__sticky__" } else { "__normal__" });
        let labels = [
            NAMESPACE,
            ("taskqueue", Value::Name(matched.task_queue())),
            task_type(kind),
            ("partition", partition),
            ("operation", Value::Fixed(operation)),
        ];
        let namespace = namespace_name(&cluster, &matched.queue.namespace_id);
        self.waited.with(namespace, &labels, |it| it.observe(waited.as_secs_f64()));
    }

    pub fn task_given_up(&self, reason: Reason) {
        self.given_up.get_or_create(&[("reason", reason.name())]).inc();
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

    /// Replaces all backlogs.
    pub fn set_backlogs(&self, mut backlogs: Vec<BacklogStats>) {
        backlogs.sort_unstable_by_key(|backlog| std::cmp::Reverse(backlog.age));
        let backlogs = interleave(backlogs, |backlog| backlog.queue.namespace_id.clone());
        let cluster = self.cluster.borrow().clone();

        let report = |gauges: &LimitedFamily<Gauge>, set: &dyn Fn(&Series<'_>, &BacklogStats)| {
            gauges.replace(|gauges| {
                for backlog in &backlogs {
                    let namespace = namespace_name(&cluster, &backlog.queue.namespace_id);
                    set(&Series { gauges, namespace, queue: &backlog.queue }, backlog);
                }
            });
        };
        report(&self.backlog, &|series, backlog| {
            for (priority, tasks) in
                PRIORITIES.into_iter().zip(backlog.by_priority).filter(|it| it.1 > 0)
            {
                series.update(Some(priority), |gauge| gauge.inc_by(tasks as i64));
            }
        });
        report(&self.backlog_age, &|series, backlog| {
            series.update(None, |gauge| gauge.set(gauge.get().max(backlog.age.as_secs() as i64)));
        });
        report(&self.backlog_unpolled, &|series, backlog| {
            series.update(None, |gauge| {
                gauge.inc_by(if backlog.is_polled { 0 } else { backlog.tasks as i64 })
            });
        });

        let tasks = backlogs.iter().map(|it| it.tasks as u64).sum();
        let mut sample = self.api.sample();
        sample.backlog = tasks;
        sample.backlog_age = backlogs.first().map_or(Duration::ZERO, |oldest| oldest.age);
    }
}

/// The place of a versioned queue in a gauge of backlogs.
struct Series<'a> {
    gauges: &'a LimitedFamily<Gauge>,
    namespace: &'a str,
    queue: &'a QueueKey,
}

impl Series<'_> {
    fn update(&self, priority: Option<&'static str>, update: impl FnOnce(&Gauge) -> i64) {
        let version = self.queue.version.as_deref();
        let version_name =
            version.map_or_else(|| "__unversioned__".to_owned(), |version| version.colon());
        let mut labels = vec![
            NAMESPACE,
            ("taskqueue", Value::Name(&self.queue.name)),
            task_type(self.queue.kind),
            ("worker_version", Value::Name(&version_name)),
            ("worker_deployment_name", Value::Name(version.map_or("", |it| &it.deployment))),
            ("worker_build_id", Value::Name(version.map_or("", |it| &it.build_id))),
            NAMESPACE_NAME,
            ("taskqueue_name", Value::ExactName(&self.queue.name)),
        ];
        labels.extend(priority.map(|priority| ("task_priority", Value::Fixed(priority))));
        self.gauges.with(self.namespace, &labels, update);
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

/// The `limit` label of a semaphore. Concurrency keys are often the ids of customers, so they count
/// together.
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
