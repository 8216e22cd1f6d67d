//! Selects the requests of one replication stream that are sent, and the replies that count.
//!
//! openraft treats a reply as the reply to all requests that end with the same entry. But a request without entries,
//! which only carries the commit index, may be created after that reply was sent. It would count as acknowledged before
//! it was sent, and a read would rely on a leadership that may have been lost by then. So among the requests that end
//! with the same entry, only the reply to the last one is passed on.
//!
//! If everything that the follower was sent is committed, no caller waits for a reply. The commit index is then briefly
//! held back to piggyback on the next entries, which saves most of these requests under load.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use openraft::raft::AppendEntriesRequest;

use super::C;

/// Maximum number of consecutive requests that are saved. Each one discards a reply, so the leader would never learn
/// the progress of a follower that always replies after the commit.
const SAVED_MAX: u32 = 32;

/// Set on a request when a later one ends with the same entry.
#[derive(Clone, Default)]
pub(super) struct Outdated(Arc<AtomicBool>);

impl Outdated {
    pub(super) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

struct Pipeline<S> {
    input: S,
    before: Outdated,
    has_entries: bool,
    /// Number of requests without entries that were skipped since the last one that was sent.
    saved: u32,
}

/// Returns the requests to send. A commit index waits for entries for at most `timeout`.
pub(super) fn requests<S>(
    input: S,
    timeout: Duration,
) -> impl Stream<Item = (AppendEntriesRequest<C>, Outdated)> + Send
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin,
{
    let pipeline =
        Pipeline { input: input.fuse(), before: Outdated::default(), has_entries: false, saved: 0 };
    stream::unfold(pipeline, move |mut pipeline| async move {
        let mut request = pipeline.input.next().await?;
        while request.entries.is_empty() {
            pipeline.before.0.store(true, Ordering::Relaxed);
            if !pipeline.has_entries
                || request.leader_commit < request.prev_log_id
                || pipeline.saved >= SAVED_MAX
            {
                break;
            }
            match tokio::time::timeout(timeout, pipeline.input.next()).await {
                Ok(Some(next)) => request = next,
                Ok(None) | Err(_) => break,
            }
            pipeline.saved += 1;
        }
        if request.entries.is_empty() {
            pipeline.saved = 0;
        }
        pipeline.has_entries |= !request.entries.is_empty();
        pipeline.before = Outdated::default();
        let outdated = pipeline.before.clone();
        Some(((request, outdated), pipeline))
    })
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;

    use super::*;

    type Request = AppendEntriesRequest<C>;

    fn log_id(index: u64) -> openraft::type_config::alias::LogIdOf<C> {
        openraft::LogId::new(openraft::type_config::alias::CommittedLeaderIdOf::<C>::new(1, 1), index)
    }

    /// Returns a request with `entries` entries after index `previous`, and the commit index `committed`.
    fn request(previous: u64, entries: u64, committed: u64) -> Request {
        use openraft::entry::RaftEntry as _;
        let entries = (previous + 1..=previous + entries)
            .map(|index| openraft::type_config::alias::EntryOf::<C>::new_blank(log_id(index)));
        Request {
            vote: openraft::Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(previous)),
            entries: entries.collect(),
            leader_commit: Some(log_id(committed)),
        }
    }

    fn summary(request: &Request) -> (usize, Option<u64>) {
        (request.entries.len(), request.leader_commit.map(|log_id| log_id.index))
    }

    const TIMEOUT: Duration = Duration::from_millis(20);

    #[tokio::test(start_paused = true)]
    async fn the_commit_index_piggybacks_on_the_next_entries() {
        let (input, queued) = futures::channel::mpsc::unbounded();
        let mut sent = Box::pin(requests(queued, TIMEOUT));
        input.unbounded_send(request(0, 2, 0)).expect("open");
        input.unbounded_send(request(2, 0, 2)).expect("open");
        input.unbounded_send(request(2, 1, 2)).expect("open");
        let (first, outdated) = sent.next().await.expect("a request");
        assert_eq!((summary(&first), outdated.get()), ((2, Some(0)), false));
        let (second, _) = sent.next().await.expect("a request");
        assert_eq!((summary(&second), outdated.get()), ((1, Some(2)), true), "one request for both");

        input.unbounded_send(request(3, 0, 3)).expect("open");
        let before = tokio::time::Instant::now();
        let (alone, _) = sent.next().await.expect("a request");
        assert_eq!(
            (summary(&alone), before.elapsed()),
            ((0, Some(3)), TIMEOUT),
            "there were no entries to piggyback on"
        );
        drop(input);
        assert!(sent.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_always_answers_after_the_commit_still_reports_progress() {
        let queued = (0..200).flat_map(|index| [request(index, 1, index), request(index + 1, 0, index + 1)]);
        let sent: Vec<_> = requests(stream::iter(queued), TIMEOUT).collect().await;
        let unreached = sent.split(|(_, outdated)| !outdated.get()).map(<[_]>::len).max();
        assert_eq!(unreached, Some(SAVED_MAX as usize + 1));
    }

    /// The leader still needs the follower's reply, and gets it with this request.
    #[tokio::test(start_paused = true)]
    async fn a_request_is_not_delayed_while_entries_are_uncommitted() {
        let (input, queued) = futures::channel::mpsc::unbounded();
        let mut sent = Box::pin(requests(queued, TIMEOUT));
        input.unbounded_send(request(0, 3, 0)).expect("open");
        let (_, outdated) = sent.next().await.expect("a request");
        input.unbounded_send(request(3, 0, 2)).expect("open");
        let before = tokio::time::Instant::now();
        let (second, last) = sent.next().await.expect("a request");
        assert_eq!((summary(&second), before.elapsed()), ((0, Some(2)), Duration::ZERO));
        assert!(outdated.get() && !last.get(), "the reply to the second one counts");
    }
}
