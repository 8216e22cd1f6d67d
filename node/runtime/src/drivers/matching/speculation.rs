//! A bound on the tasks that a leader hands out without knowing that it still is one.
//!
//! Most starts are answered at once and written later, which saves a round of replication. If the
//! leader has lost its quorum meanwhile, its successor hands out the same tasks again. So a node
//! allows itself only [`UNCONFIRMED_MAX`] starts after which no quorum has responded. Each further
//! start first has the leader confirmed, as a read does.

use std::sync::Arc;

use everlog_raft::groups::Group;
use everlog_state::base::reject::Reject;
use everlog_types::mutant::{self, Mutant};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum unconfirmed starts of all shards of a node. A further one waits for a read index.
const UNCONFIRMED_MAX: usize = 16;

/// The starts that no quorum was known to have followed. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Speculation(Arc<Mutex<Vec<(Group, Instant)>>>);

impl Speculation {
    /// Returns when a task of this shard may start.
    pub(super) async fn admit(&self, group: &Group) -> Result<(), Reject> {
        if self.try_admit(group) || mutant::is(Mutant::DispatchWithoutQuorum) {
            return Ok(());
        }

        let confirmed = group.read_index().await;
        confirmed.map(drop).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    fn try_admit(&self, group: &Group) -> bool {
        let mut starts = self.0.lock();
        if starts.len() == UNCONFIRMED_MAX {
            starts.retain(|(group, at)| {
                group.current_leadership().is_me && !group.has_quorum_since(*at)
            });
        }

        let has_room = starts.len() < UNCONFIRMED_MAX;
        if has_room {
            starts.push((group.clone(), Instant::now()));
        }
        has_room
    }
}
