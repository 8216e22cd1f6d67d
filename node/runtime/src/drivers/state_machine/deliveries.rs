//! This node's knowledge of [deliveries](everlog_api::delivery): the tasks that have recently
//! started for each, and the ones that were abandoned.
//!
//! Any node may be the last that knows of a start. So it is noted by the owner of its queue, by the
//! leader of its shard and, if it is in the log, by every replica. The node that abandons a delivery
//! tells all the others, and each returns what it knows of. Returning a task twice has no effect.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use everlog_engine::queue::{QueueKey, Task};
use everlog_state::base::token::{DeliveryId, TaskToken};
use everlog_types::mutant::{self, Mutant};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Time for which the deliveries of other nodes, and the abandoned ones, are remembered. It covers
/// the detection of a dead connection, and an election.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// Maximum number of those, and of the items in [`Undelivered`]. A task that is forgotten has to
/// time out.
const REMEMBERED_MAX: usize = 32_768;

/// A task that has started for a delivery.
#[derive(Debug)]
pub struct Started {
    /// `None` for a Nexus task, which has no shard.
    pub token: Option<TaskToken>,
    /// The task as it was in a queue of this node.
    pub queued: Option<Box<(QueueKey, Task)>>,
}

impl From<TaskToken> for Started {
    fn from(token: TaskToken) -> Started {
        Started { token: Some(token), queued: None }
    }
}

/// The work that abandoned deliveries have caused.
#[derive(Debug, Default)]
pub struct Undelivered {
    pub tasks: Vec<Started>,
    /// The deliveries that the other nodes must be told of.
    pub abandoned: Vec<DeliveryId>,
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct Deliveries {
    state: Arc<Mutex<State>>,
    has_undelivered: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// The deliveries that this node has begun, and has neither finished nor abandoned.
    open: HashMap<DeliveryId, Vec<Started>>,
    /// The others. An abandoned one has `None`.
    remembered: HashMap<DeliveryId, Option<Vec<Started>>>,
    /// The keys of `remembered`, oldest first.
    order: VecDeque<(Instant, DeliveryId)>,
    undelivered: Undelivered,
}

impl Deliveries {
    pub fn begin(&self, id: DeliveryId) {
        self.state.lock().open.insert(id, Vec::new());
    }

    pub fn finish(&self, id: DeliveryId) {
        self.state.lock().open.remove(&id);
    }

    /// Notes a start, for a delivery of any node.
    pub fn add(&self, id: DeliveryId, task: Started) {
        let state = &mut *self.state.lock();
        if let Some(started) = state.open.get_mut(&id) {
            return started.push(task);
        }

        match state.remember(id) {
            Some(started) => {
                // Most deliveries have one task, and many are remembered.
                started.reserve_exact(usize::from(started.is_empty()));
                started.push(task);
            }
            None => self.give_back(state, [task]),
        }
    }

    /// Notes the activities that an applied entry has started.
    pub(super) fn add_applied(&self, tokens: Vec<TaskToken>) {
        for token in tokens {
            if let Some(id) = token.request_id().and_then(DeliveryId::of) {
                self.add(id, token.into());
            }
        }
    }

    /// Returns the tasks of a shard's reply whose caller has gone.
    pub fn add_unsent(&self, tokens: Vec<TaskToken>) {
        self.give_back(&mut self.state.lock(), tokens.into_iter().map(Started::from));
    }

    /// Abandons a delivery on all nodes. No worker may have received its response, or ever will.
    pub fn abandon(&self, id: DeliveryId) {
        self.abandon_here(id);
        let abandoned = &mut self.state.lock().undelivered.abandoned;
        if abandoned.len() < REMEMBERED_MAX {
            abandoned.push(id);
            self.has_undelivered.notify_one();
        }
    }

    /// Like [`Self::abandon`], without telling the other nodes.
    pub fn abandon_here(&self, id: DeliveryId) {
        let state = &mut *self.state.lock();
        let started = state.open.remove(&id).into_iter().chain(state.remember(id).take());
        self.give_back(state, started.flatten());
    }

    fn give_back(&self, state: &mut State, tasks: impl IntoIterator<Item = Started>) {
        let room = REMEMBERED_MAX - state.undelivered.tasks.len();
        let room = if mutant::is(Mutant::UndeliveredTaskDropped) { 0 } else { room };

        let mut tasks = tasks.into_iter();
        for task in tasks.by_ref().take(room) {
            state.undelivered.tasks.push(task);
            self.has_undelivered.notify_one();
        }

        let dropped = tasks.count();
        if dropped > 0 {
            tracing::warn!(dropped, "too many tasks wait for their return; some will time out");
        }
    }

    /// Waits until deliveries have been abandoned, or tasks have started for such.
    pub async fn undelivered(&self) -> Undelivered {
        self.has_undelivered.notified().await;
        std::mem::take(&mut self.state.lock().undelivered)
    }
}

impl State {
    fn remember(&mut self, id: DeliveryId) -> &mut Option<Vec<Started>> {
        let now = Instant::now();
        while let Some((at, oldest)) = self.order.front()
            && (now - *at > REMEMBERED_FOR || self.order.len() >= REMEMBERED_MAX)
        {
            self.remembered.remove(oldest);
            self.order.pop_front();
        }

        self.remembered.entry(id).or_insert_with(|| {
            self.order.push_back((now, id));
            Some(Vec::new())
        })
    }
}

#[cfg(test)]
mod tests {
    use everlog_common::random;
    use everlog_state::base::token::TokenTask;
    use everlog_types::{
        key::{RunKey, WorkflowKey},
        time::Time,
    };

    use super::*;

    fn new_id() -> DeliveryId {
        DeliveryId::of(&random::uuid().to_string()).unwrap()
    }

    fn token(id: DeliveryId) -> TaskToken {
        let run = RunKey {
            workflow: WorkflowKey::new(&"namespace".into(), "activity"),
            run_id: "run".into(),
        };
        let task = TokenTask::StandaloneActivity {
            attempt: 1,
            started: Time(1),
            request_id: id.request_id(7),
            generation: 0,
        };
        TaskToken { run, task }
    }

    fn returned(deliveries: &Deliveries) -> Vec<TaskToken> {
        let tasks = std::mem::take(&mut deliveries.state.lock().undelivered.tasks);
        tasks.into_iter().filter_map(|task| task.token).collect()
    }

    #[tokio::test]
    async fn only_the_tasks_of_abandoned_deliveries_are_returned() {
        let deliveries = Deliveries::default();
        let [early, late, sent, foreign] = std::array::from_fn(|_| new_id());
        [early, late, sent].into_iter().for_each(|id| deliveries.begin(id));
        deliveries.add_applied([early, sent, foreign].map(token).into());
        assert_eq!(returned(&deliveries), []);

        deliveries.finish(sent);
        deliveries.abandon(early);
        deliveries.abandon(late);
        assert_eq!(returned(&deliveries), [token(early)]);

        deliveries.add_applied([late, sent].map(token).into());
        deliveries.abandon_here(foreign);
        assert_eq!(returned(&deliveries), [token(late), token(foreign)]);
        assert_eq!(deliveries.undelivered().await.abandoned, [early, late]);
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_bounded_but_an_open_delivery_is_never_forgotten() {
        let deliveries = Deliveries::default();
        let open = new_id();
        deliveries.begin(open);
        deliveries.add_applied(vec![token(open)]);

        deliveries.add_applied((0..REMEMBERED_MAX + 10).map(|_| token(new_id())).collect());
        assert_eq!(deliveries.state.lock().remembered.len(), REMEMBERED_MAX);

        tokio::time::advance(REMEMBERED_FOR * 2).await;
        deliveries.abandon(open);
        assert_eq!(deliveries.state.lock().remembered.len(), 1);
        assert_eq!(returned(&deliveries), [token(open)]);
    }
}
