//! Activities that were started for a poll whose answer never came back.
//!
//! A queue's home may die while the start of an attempt is being written. Only the node that forwarded the poll knows
//! that no worker has the task. So it names each try itself, looks for that name in the entries that it applies, and
//! returns what was started for a try that failed. Without that the attempt, and its slot, wait for their timeout.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::base::{reject::Reject, token::TaskToken};
use tokio::{sync::Notify, time::Instant};

use crate::runtime::{
    context::NodeContext,
    rpc::{self, NodeMessage},
};

/// A start that is applied later than this after its poll has failed is left to its timeout.
const FAILED_KEPT: Duration = Duration::from_secs(10);
/// Polls that have failed, and tasks that wait to be returned. The oldest poll is forgotten, the latest task.
const REMEMBERED_MAX: usize = 100_000;
/// A task waits so long for its shard to have a leader, who is looked for after such pauses.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_PAUSE: Duration = Duration::from_millis(50);

/// A cheap handle to the polls for activities that this node has sent to others.
#[derive(Clone, Default)]
pub struct ForwardedPolls {
    polls: Arc<Mutex<Polls>>,
    has_lost: Arc<Notify>,
}

#[derive(Default)]
struct Polls {
    /// By request id.
    known: HashMap<String, Outcome>,
    /// The ids of those that have failed, the oldest first.
    failed: VecDeque<(Instant, String)>,
    lost: Vec<TaskToken>,
}

enum Outcome {
    /// With what was started for it so far.
    Open(Vec<TaskToken>),
    Failed,
}

/// One try of a poll. It has failed if it is dropped without an answer.
pub struct ForwardedPoll {
    polls: ForwardedPolls,
    request_id: String,
}

impl ForwardedPolls {
    /// No other try may ever have this request id.
    pub fn begin(&self, request_id: String) -> ForwardedPoll {
        self.polls().known.insert(request_id.clone(), Outcome::Open(Vec::new()));
        ForwardedPoll { polls: self.clone(), request_id }
    }

    /// An entry has started these attempts, for any polls of any node.
    pub fn started(&self, tasks: Vec<TaskToken>) {
        for task in tasks {
            let mut polls = self.polls();
            match task.request_id().and_then(|id| polls.known.get_mut(id)) {
                Some(Outcome::Open(started)) => started.push(task),
                Some(Outcome::Failed) => self.lose(&mut polls, task),
                None => {}
            }
        }
    }

    fn lose(&self, polls: &mut Polls, task: TaskToken) {
        if polls.lost.len() < REMEMBERED_MAX {
            polls.lost.push(task);
            self.has_lost.notify_one();
        }
    }

    fn take_lost(&self) -> Vec<TaskToken> {
        std::mem::take(&mut self.polls().lost)
    }

    fn polls(&self) -> MutexGuard<'_, Polls> {
        self.polls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ForwardedPoll {
    /// From here on a worker may have its task.
    pub fn answered(self) {
        self.polls.polls().known.remove(&self.request_id);
    }
}

impl Drop for ForwardedPoll {
    fn drop(&mut self) {
        let polls = &mut *self.polls.polls();
        let Some(outcome) = polls.known.get_mut(&self.request_id) else { return };
        if let Outcome::Open(started) = std::mem::replace(outcome, Outcome::Failed) {
            started.into_iter().for_each(|task| self.polls.lose(polls, task));
        }
        polls.failed.push_back((Instant::now(), std::mem::take(&mut self.request_id)));
        while let Some((at, id)) = polls.failed.front()
            && (at.elapsed() > FAILED_KEPT || polls.failed.len() > REMEMBERED_MAX)
        {
            polls.known.remove(id);
            polls.failed.pop_front();
        }
    }
}

/// Brings the tasks of failed polls back to their shards, for ever.
pub async fn return_lost_tasks(context: NodeContext) {
    let polls = &context.forwarded_polls;
    loop {
        polls.has_lost.notified().await;
        let returns = polls.take_lost().into_iter().map(|task| return_task(&context, task));
        // What is not returned by then times out.
        let _ = tokio::time::timeout(LEADER_TIMEOUT, futures::future::join_all(returns)).await;
    }
}

/// The token names one start, so a repetition returns no later one.
async fn return_task(context: &NodeContext, task: TaskToken) {
    let shard = context.router.shard_of_slot(task.workflow().slot());
    let send = || rpc::send(context, shard, NodeMessage::ReturnTask(task.clone()));
    while let Err(Reject::Unavailable(_)) = send().await {
        tokio::time::sleep(LEADER_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use everlog_engine::base::{
        key::{RunKey, WorkflowKey},
        time::Time,
        token::TokenTask,
    };

    use super::*;

    fn task(request_id: &str) -> Vec<TaskToken> {
        let run = RunKey { workflow: WorkflowKey::new("namespace", "activity"), run_id: "run".into() };
        let request_id = request_id.to_owned();
        let task = TokenTask::StandaloneActivity { attempt: 1, started: Time(1), request_id, generation: 0 };
        vec![TaskToken { run, task }]
    }

    #[tokio::test(start_paused = true)]
    async fn only_tasks_of_polls_that_failed_are_returned() {
        let polls = ForwardedPolls::default();
        let [early, late, answered] = ["early", "late", "answered"].map(|id| polls.begin(id.to_owned()));
        polls.started([task("early"), task("answered"), task("of another node")].concat());
        assert_eq!(polls.take_lost(), []);

        answered.answered();
        drop((early, late));
        assert_eq!(polls.take_lost(), task("early"));
        polls.started([task("late"), task("answered")].concat());
        assert_eq!(polls.take_lost(), task("late"));

        tokio::time::advance(FAILED_KEPT * 2).await;
        drop(polls.begin("last".to_owned()));
        assert_eq!(polls.polls().known.keys().collect::<Vec<_>>(), ["last"]);
    }
}
