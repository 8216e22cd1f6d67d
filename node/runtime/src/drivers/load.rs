//! The recent load on the shard leaders and task queues of this node, by namespace, workflow type,
//! workflow and queue.
//!
//! Counts stay on the node that did the work, so the sum over all nodes is correct across a leader
//! change.

mod sketch;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use everlog_engine::{
    entity::EntityRequest, queue::Match, schedule::request::ScheduleRequest, shard::Shard,
    standalone::request::StandaloneRequest, workflow::request::Request,
};
use everlog_proto::api::enums::v1::EventType;
use everlog_state::{entity::entry::Entry, workflow::record::Record};
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::{WorkflowKey, slot},
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::sketch::{Sketch, window_seconds};

/// Amounts that add up: counts in a sketch, and rates per second in a [`Row`].
pub trait Amounts: Default {
    /// Adds `factor` times `other`.
    fn add(&mut self, other: &Self, factor: f64);
    /// The number by which rows are ranked.
    fn weight(&self) -> f64;
}

/// The work on workflows. `LoadRates` in the API describes the fields.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Work {
    pub reads: f64,
    pub writes: f64,
    pub events: f64,
    pub history_bytes: f64,
    pub started: f64,
    pub failed: f64,
}

impl Amounts for Work {
    fn add(&mut self, other: &Work, factor: f64) {
        self.reads += other.reads * factor;
        self.writes += other.writes * factor;
        self.events += other.events * factor;
        self.history_bytes += other.history_bytes * factor;
        self.started += other.started * factor;
        self.failed += other.failed * factor;
    }

    fn weight(&self) -> f64 {
        self.reads + self.writes + self.events
    }
}

/// The started tasks of a task queue and of its sticky queues, indexed by their `QueueKind`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Starts {
    pub tasks: [f64; 4],
    pub seconds_waited: [f64; 4],
}

impl Amounts for Starts {
    fn add(&mut self, other: &Starts, factor: f64) {
        let sums = self.tasks.iter_mut().chain(&mut self.seconds_waited);
        for (sum, more) in sums.zip(other.tasks.iter().chain(&other.seconds_waited)) {
            *sum += more * factor;
        }
    }

    fn weight(&self) -> f64 {
        self.tasks.iter().sum()
    }
}

/// The rates of one namespace, workflow type, workflow or task queue.
#[derive(Debug, Serialize, Deserialize)]
pub struct Row<A> {
    pub namespace_id: NamespaceId,
    /// Empty for a namespace.
    pub name: String,
    /// Set only for a workflow.
    pub workflow_type: Option<String>,
    pub rates: A,
}

/// The busiest items of each kind on one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Busiest {
    pub namespaces: Vec<Row<Work>>,
    pub types: Vec<Row<Work>>,
    pub workflows: Vec<Row<Work>>,
    pub starts: Vec<Row<Starts>>,
}

/// A request that waits to be counted until its shard has decided it, and so knows the workflow's
/// type.
pub struct Requested {
    key: WorkflowKey,
    is_workflow: bool,
    is_read: bool,
}

impl Requested {
    /// Returns `None` for the server's own bookkeeping, and for the later steps of a request that
    /// is counted already.
    pub fn of(request: &EntityRequest) -> Option<Requested> {
        let (key, is_read) = match request {
            EntityRequest::Workflow(key, request) => match request {
                Request::StartWorkflowTask(_)
                | Request::StartActivityTask(_)
                | Request::StartQueryTask(_)
                | Request::AnswerQuery { .. }
                | Request::EndLease(..)
                | Request::NoPoller { .. }
                | Request::Delivered { .. } => return None,
                Request::Query { .. }
                | Request::Replay { .. }
                | Request::Read { .. }
                | Request::Watch { .. }
                | Request::PollUpdate { .. } => (key, true),
                _ => (key, false),
            },
            EntityRequest::Schedule(key, request) => (
                key.routing_key(),
                matches!(
                    request,
                    ScheduleRequest::Describe | ScheduleRequest::MatchingTimes { .. }
                ),
            ),
            EntityRequest::Standalone(
                _,
                StandaloneRequest::StartActivityTask(_) | StandaloneRequest::EndLease(_),
            ) => return None,
            EntityRequest::Standalone(key, request) => (
                &key.named,
                matches!(request, StandaloneRequest::Read { .. } | StandaloneRequest::Watch { .. }),
            ),
            EntityRequest::Deployment(..) | EntityRequest::Semaphore(..) => return None,
        };
        Some(Requested {
            key: key.clone(),
            is_workflow: matches!(request, EntityRequest::Workflow(..)),
            is_read,
        })
    }
}

/// The value of an item in a sketch.
#[derive(Default)]
struct Counted<A> {
    amounts: A,
    workflow_type: Option<Arc<str>>,
}

#[derive(Default)]
struct Sketches {
    namespaces: Sketch<Counted<Work>>,
    types: Sketch<Counted<Work>>,
    workflows: Sketch<Counted<Work>>,
    starts: Sketch<Counted<Starts>>,
}

impl Sketches {
    fn add_to_namespace(&mut self, now: Duration, namespace_id: &NamespaceId, work: &Work) {
        self.namespaces
            .add(now, namespace_id, "", work.weight() as u64)
            .value
            .amounts
            .add(work, 1.0);
    }

    fn add(&mut self, now: Duration, key: &WorkflowKey, workflow_type: Option<&str>, work: &Work) {
        self.add_to_namespace(now, &key.namespace_id, work);

        let weight = work.weight() as u64;
        let workflow =
            &mut self.workflows.add(now, &key.namespace_id, key.workflow_id.clone(), weight).value;
        workflow.amounts.add(work, 1.0);
        if let Some(name) = workflow_type {
            let of_type = self.types.add(now, &key.namespace_id, name, weight);
            of_type.value.amounts.add(work, 1.0);
            workflow.workflow_type = Some(of_type.name.clone());
        }
    }
}

/// The sketches of a node.
pub struct Load {
    origin: Instant,
    /// By shard, so that drivers do not contend.
    shards: Vec<Mutex<Sketches>>,
}

impl Load {
    pub fn new(shards: usize) -> Load {
        Load { origin: Instant::now(), shards: (0..shards).map(|_| Mutex::default()).collect() }
    }

    fn lock(&self, shard: usize) -> MutexGuard<'_, Sketches> {
        self.shards[shard % self.shards.len()].lock()
    }

    /// Counts the requests of a tick that began `at`.
    pub fn requested(&self, at: Instant, id: ShardId, shard: &Shard, requests: &[Requested]) {
        // A follower rejects requests, and their senders repeat them at the leader.
        if requests.is_empty() || !shard.is_leader() {
            return;
        }

        let now = at - self.origin;
        let mut sketches = self.lock(id.index());
        for Requested { key, is_workflow, is_read } in requests {
            let work = Work {
                reads: f64::from(*is_read),
                writes: f64::from(!*is_read),
                ..Work::default()
            };
            // A workflow without a type does not exist.
            if *is_workflow && let Some(workflow_type) = shard.workflow_type(key) {
                sketches.add(now, key, Some(workflow_type), &work);
            } else {
                sketches.add_to_namespace(now, &key.namespace_id, &work);
            }
        }
    }

    /// Counts the events of an entry that was committed `at`.
    pub fn committed(&self, at: Instant, shard: ShardId, entry: &Entry) {
        let now = at - self.origin;
        let mut sketches = self.lock(shard.index());
        for change in entry.of_runs() {
            let mut work = Work::default();
            for event in change.records.iter().flat_map(Record::counted_events) {
                work.events += 1.0;
                work.history_bytes += event.bytes.len() as f64;
                match event.event_type() {
                    EventType::WorkflowExecutionStarted => work.started += 1.0,
                    EventType::WorkflowExecutionFailed | EventType::WorkflowExecutionTimedOut => {
                        work.failed += 1.0
                    }
                    _ => {}
                }
            }

            if work.events > 0.0 {
                sketches.add(
                    now,
                    &change.run.workflow,
                    change.prepared.as_ref().map(|it| it.workflow_type()),
                    &work,
                );
            }
        }
    }

    pub fn task_started(&self, matched: &Match, waited: Duration) {
        let namespace_id = &matched.queue.namespace_id;
        let name = matched.task_queue();
        let mut sketches = self.lock(slot(namespace_id, name).index());
        let starts =
            &mut sketches.starts.add(self.origin.elapsed(), namespace_id, name, 1).value.amounts;
        let kind = matched.queue.kind;
        starts.tasks[kind as usize] += 1.0;
        starts.seconds_waited[kind as usize] += waited.as_secs_f64();
    }

    /// The first `limit` items of each kind in these namespaces. With `task_queue`, only the starts
    /// of such queues.
    pub fn busiest(
        &self,
        namespace_ids: &BTreeSet<NamespaceId>,
        task_queue: Option<&str>,
        limit: usize,
    ) -> Busiest {
        let starts = self.rows(|it| &mut it.starts, namespace_ids, task_queue, limit);
        if task_queue.is_some() {
            return Busiest { starts, ..Busiest::default() };
        }
        Busiest {
            namespaces: self.rows(|it| &mut it.namespaces, namespace_ids, None, limit),
            types: self.rows(|it| &mut it.types, namespace_ids, None, limit),
            workflows: self.rows(|it| &mut it.workflows, namespace_ids, None, limit),
            starts,
        }
    }

    fn rows<A: Amounts>(
        &self,
        sketch: fn(&mut Sketches) -> &mut Sketch<Counted<A>>,
        namespace_ids: &BTreeSet<NamespaceId>,
        name: Option<&str>,
        limit: usize,
    ) -> Vec<Row<A>> {
        let mut sums = HashMap::<(NamespaceId, Arc<str>), Counted<A>>::new();
        for shard in 0..self.shards.len() {
            let mut sketches = self.lock(shard);
            let now = self.origin.elapsed();
            for item in sketch(&mut sketches).items(now) {
                if namespace_ids.contains(&item.namespace_id)
                    && name.is_none_or(|name| *name == *item.name)
                {
                    let sum =
                        sums.entry((item.namespace_id.clone(), item.name.clone())).or_default();
                    sum.amounts.add(&item.value.amounts, window_seconds(now).recip());
                    sum.workflow_type =
                        item.value.workflow_type.clone().or(sum.workflow_type.take());
                }
            }
        }

        let mut sums = Vec::from_iter(sums);
        sums.sort_unstable_by(|(_, a), (_, b)| b.amounts.weight().total_cmp(&a.amounts.weight()));
        let rows = sums.into_iter().take(limit).map(|((namespace_id, name), sum)| Row {
            namespace_id: namespace_id.clone(),
            name: name.to_string(),
            workflow_type: sum.workflow_type.map(|it| it.to_string()),
            rates: sum.amounts,
        });
        rows.collect()
    }
}
