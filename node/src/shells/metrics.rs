//! Figures of workflows and task queues, under the real server's names.
//!
//! The leader of a shard counts, and the home of a queue. So the sum over all nodes has everything once.

use std::{sync::Arc, time::Duration};

use everlog_engine::{
    cluster::Cluster,
    queue::{BacklogStats, QueueKind},
    runs::fact::Fact,
    subject::entry::Entry,
};
use everlog_proto::api::enums::v1::EventType;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

use crate::{
    base::metrics::{Durations, Metrics, durations},
    shells::machine::ClusterView,
};

type Label = [(&'static str, &'static str); 1];
type Named<const N: usize> = [(&'static str, String); N];

/// Users name queues as they like, so a node reports only those whose tasks have waited longest.
const QUEUES_MAX: usize = 500;
const PERSISTENCE: Label = [("operation", "UpdateWorkflowExecution")];

const ENDS: [(EventType, &str); 6] = [
    (EventType::WorkflowExecutionCompleted, "workflow_success"),
    (EventType::WorkflowExecutionFailed, "workflow_failed"),
    (EventType::WorkflowExecutionTimedOut, "workflow_timeout"),
    (EventType::WorkflowExecutionTerminated, "workflow_terminate"),
    (EventType::WorkflowExecutionCanceled, "workflow_cancel"),
    (EventType::WorkflowExecutionContinuedAsNew, "workflow_continued_as_new"),
];

pub struct WorkMetrics {
    cluster: ClusterView,
    ends: [Family<Named<2>, Counter>; ENDS.len()],
    commits: Family<Label, Counter>,
    commits_failed: Family<Label, Counter>,
    commit_latency: Durations<Label>,
    waited: Durations<Label>,
    unpolled: Family<Label, Counter>,
    backlog: Family<Named<3>, Gauge>,
    backlog_age: Family<Named<3>, Gauge>,
    backlog_unpolled: Family<Named<3>, Gauge>,
}

/// The runs that an entry closes: the place of each end in `ENDS`, and the id of its namespace.
pub struct Ends(Vec<(usize, Arc<str>)>);

impl Ends {
    pub fn of(entry: &Entry) -> Ends {
        let end = |fact: &Fact| match fact {
            Fact::Event(event) => ENDS.iter().position(|(kind, _)| *kind as i32 == event.event.event_type),
            Fact::Record(_) | Fact::Flushed(_) => None,
        };
        let ends = entry
            .of_runs()
            .filter_map(|it| Some((it.facts.iter().find_map(end)?, it.run.workflow.namespace_id.clone())));
        Ends(ends.collect())
    }
}

impl WorkMetrics {
    pub fn new(metrics: &Metrics, cluster: ClusterView) -> WorkMetrics {
        let counter = |name, help| metrics.add(name, help, Family::<Label, Counter>::default());
        let gauge = |name, help| metrics.add(name, help, Family::<Named<3>, Gauge>::default());
        WorkMetrics {
            cluster,
            ends: ENDS.map(|(_, name)| metrics.add(name, "Runs that ended in this way", Family::default())),
            commits: counter("persistence_requests", "Entries that shards proposed"),
            commits_failed: counter("persistence_errors", "Entries whose commit their leader did not see"),
            commit_latency: metrics.add(
                "persistence_latency",
                "Seconds until an entry was applied",
                durations(),
            ),
            waited: metrics.add("task_schedule_to_start_latency", "Seconds that tasks waited", durations()),
            unpolled: counter(
                "no_poller_tasks",
                "Offers of tasks to queues that no worker has polled lately",
            ),
            backlog: gauge("approximate_backlog_count", "Tasks that wait in a queue"),
            backlog_age: gauge("approximate_backlog_age_seconds", "How long the oldest one has waited"),
            backlog_unpolled: gauge("everlog_backlog_without_workers", "Those that no worker polls for"),
        }
    }

    /// A proposal has ended. It has no ends if it was lost.
    pub fn proposed(&self, took: Duration, ends: Option<Ends>) {
        self.commits.get_or_create(&PERSISTENCE).inc();
        self.commit_latency.get_or_create(&PERSISTENCE).observe(took.as_secs_f64());
        let Some(Ends(ends)) = ends else {
            self.commits_failed.get_or_create(&PERSISTENCE).inc();
            return;
        };
        for (end, namespace_id) in ends {
            let labels =
                [namespace(&self.cluster.borrow(), &namespace_id), ("operation", "CompletionStats".into())];
            self.ends[end].get_or_create(&labels).inc();
        }
    }

    pub fn task_started(&self, kind: QueueKind, waited: Duration) {
        self.waited.get_or_create(&[("task_type", task_type(kind))]).observe(waited.as_secs_f64());
    }

    pub fn task_unpolled(&self, kind: QueueKind) {
        self.unpolled.get_or_create(&[("task_type", task_type(kind))]).inc();
    }

    /// Replaces all backlogs. The versions of a queue count together.
    pub fn set_backlogs(&self, mut backlogs: Vec<BacklogStats>) {
        backlogs.sort_unstable_by_key(|backlog| std::cmp::Reverse(backlog.age));
        [&self.backlog, &self.backlog_age, &self.backlog_unpolled].into_iter().for_each(Family::clear);
        for BacklogStats { queue, tasks, age, is_polled } in backlogs.into_iter().take(QUEUES_MAX).rev() {
            let namespace = namespace(&self.cluster.borrow(), &queue.namespace_id);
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

fn namespace(cluster: &Cluster, id: &str) -> (&'static str, String) {
    ("namespace", cluster.namespace_by_id(id).map(|namespace| sanitized(&namespace.name)).unwrap_or_default())
}

/// A name as the real server's labels have it.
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
