//! The confirmation of a leader for a read.
//!
//! The leader has noted its commit index, and then sends a heartbeat. If a quorum confirms it, no
//! later leader was elected before the read began. No clock takes part in that conclusion.
//!
//! This is the protocol of the [Raft dissertation], section 6.4.
//!
//! [Raft dissertation]: https://github.com/ongardie/dissertation

use everlog_types::mutant::{self, Mutant};

use super::view::{Peer, Uptime};
use super::{Context, GroupState, Leader, Output, RequestId, Standing};
use crate::transport::BATCH_DELAY;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Read {
    id: RequestId,
    /// The first round of heartbeats that was sent after the read began.
    round: u64,
    is_sent: bool,
    /// When the batched peers are asked too. The faster ones usually form a quorum before.
    asks_batched_at: Option<Uptime>,
    deadline: Uptime,
}

/// The voters that get a heartbeat now, because of a read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Readers {
    need_fast_peers: bool,
    need_batched_peers: bool,
}

impl Readers {
    pub(super) fn is_empty(self) -> bool {
        !self.need_fast_peers && !self.need_batched_peers
    }

    pub(super) fn need(self, peer: &Peer) -> bool {
        if peer.is_batched { self.need_batched_peers } else { self.need_fast_peers }
    }
}

impl GroupState {
    pub(super) fn begin_read(&mut self, cx: &mut Context, id: RequestId, term: u64) {
        let serves =
            |leader: &&mut Leader| leader.term == term && leader.standing == Standing::Active;
        let Some(leader) = self.leader.as_mut().filter(serves) else {
            return cx.emit(Output::ConfirmRead { id, is_confirmed: false });
        };

        let graces = self.replica.acknowledged.keys().map(|member| cx.node.peer(*member).grace);
        leader.reads.push_back(Read {
            id,
            round: cx.round,
            is_sent: false,
            asks_batched_at: Some(cx.now + BATCH_DELAY),
            deadline: cx.now + cx.timeouts.lease + graces.max().unwrap_or_default(),
        });
    }

    /// Reports the reads that a quorum has confirmed, or that have timed out.
    pub(super) fn finish_reads(&mut self, cx: &mut Context) {
        let Some(leader) = &mut self.leader else { return };

        while let Some(&Read { id, round, deadline, .. }) = leader.reads.front() {
            // The configuration may lag by one change. That is safe, because the quorums of
            // consecutive configurations intersect.
            let has_confirmed = |node| {
                node == cx.me || leader.followers.get(&node).is_some_and(|it| it.round >= round)
            };
            let is_confirmed =
                self.replica.is_quorum(has_confirmed) || mutant::is(Mutant::ReadWithoutQuorum);
            if !is_confirmed && !cx.has_reached(deadline) {
                break;
            }

            leader.reads.pop_front();
            cx.emit(Output::ConfirmRead { id, is_confirmed });
        }
    }
}

impl Leader {
    /// Returns the peers that the waiting reads need a heartbeat to, and notes that it is sent.
    pub(super) fn take_due_reads(&mut self, cx: &mut Context) -> Readers {
        let mut readers = Readers::default();
        for read in &mut self.reads {
            readers.need_fast_peers |= !std::mem::replace(&mut read.is_sent, true);
            let due = read.asks_batched_at.take_if(|at| cx.has_reached(*at));
            readers.need_batched_peers |= due.is_some();
        }
        readers
    }

    pub(super) fn reject_reads(&mut self, cx: &mut Context) {
        for Read { id, .. } in self.reads.drain(..) {
            cx.emit(Output::ConfirmRead { id, is_confirmed: false });
        }
    }
}
