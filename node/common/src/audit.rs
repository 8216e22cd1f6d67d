//! The call that the present task works for, on its way from the port to the shard that records it.

use everlog_engine::base::audit::Attempt;
use futures::FutureExt as _;

tokio::task_local! {
    static ATTEMPT: Box<Attempt>;
}

/// All changes that `work` asks of shards and of the cluster are recorded as this attempt.
pub fn on_behalf<T>(attempt: Option<Box<Attempt>>, work: impl Future<Output = T>) -> impl Future<Output = T> {
    match attempt {
        Some(attempt) => ATTEMPT.scope(attempt, work).left_future(),
        None => work.right_future(),
    }
}

pub fn attempt() -> Option<Box<Attempt>> {
    ATTEMPT.try_with(Box::clone).ok()
}
