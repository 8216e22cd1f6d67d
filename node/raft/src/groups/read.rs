//! Linearizable reads, with a read index.
//!
//! The leader notes its commit index, has a quorum [confirm](super::leadership) that it is still
//! the leader, and waits until it has applied that index.

use std::time::Duration;

use everlog_types::id::NodeId;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::Linearizer;

use super::control::Command;
use super::trust::Trust;
use super::{C, Group, wire};

/// Maximum wait of a confirmed read for this node to apply the read index.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for a quorum to confirm the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before another attempt. A new leader has no read index until a quorum follows it.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Why a read could not be confirmed. Nothing was read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("not the leader; the leader is {leader:?}")]
    NotLeader { leader: Option<NodeId> },
    #[error("a quorum did not confirm this leader in time")]
    NoQuorum,
    #[error("this node is too far behind to read")]
    Behind,
    #[error("the group has stopped on this node")]
    Fatal,
}

impl Group {
    /// Confirms with a quorum that this node is still the leader, then waits until it has applied
    /// everything that was committed before the call. A read after that is linearizable. One call
    /// can serve a batch of reads.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        self.count_read();
        // A recovering node may wrongly consider itself the only voter.
        if self.trust() == Trust::None {
            return Err(ReadError::NoQuorum);
        }

        let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, self.confirm_with_retries()).await;
        let confirmed = confirmed.unwrap_or(Err(ReadError::NoQuorum))?;

        let index = confirmed.read_log_id().index();
        match confirmed.try_await_ready(self.raft(), Some(APPLY_TIMEOUT)).await {
            Ok(Ok(_)) if self.has_applied(index) => Ok(index),
            Ok(_) => Err(ReadError::Behind),
            Err(_) => Err(ReadError::Fatal),
        }
    }

    async fn confirm_with_retries(&self) -> Result<Linearizer<C>, ReadError> {
        let give_up = tokio::time::Instant::now() + self.lease();
        loop {
            match self.confirm().await {
                Err(ReadError::NoQuorum) if tokio::time::Instant::now() < give_up => {}
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn confirm(&self) -> Result<Linearizer<C>, ReadError> {
        let linearizer = match self.unconfirmed_read_index().await {
            Ok(linearizer) => linearizer,
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                return Err(ReadError::NotLeader { leader: forward.leader_id.map(NodeId::new) });
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                return Err(ReadError::NoQuorum);
            }
            Err(RaftError::Fatal(_)) => return Err(ReadError::Fatal),
        };

        // The index is never below the first entry of the leader's term.
        let term = wire::term(linearizer.read_log_id().log_id());
        let command = |reply| Command::Read { group: self.id(), term, reply };
        if self.is_only_voter() || self.control().call(command).await.ok_or(ReadError::Fatal)? {
            Ok(linearizer)
        } else {
            Err(ReadError::NoQuorum)
        }
    }
}
