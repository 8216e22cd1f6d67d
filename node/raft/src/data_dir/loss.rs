//! The record of a loss of state, which a data directory keeps until its node has
//! [recovered](crate::groups::recover).

use std::collections::BTreeSet;

use everlog_proto::cluster::{self as proto, StatusReply};
use serde::{Deserialize, Serialize};

/// How much a node may have lost. Later kinds are worse.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// The directory is a copy, of an unknown age.
    Copied,
    /// The last write of its log was damaged.
    Cut,
    /// Other nodes know that it lacks something, or that another directory has taken its place.
    Stale,
    /// It was empty, or its store is quarantined.
    Total,
}

/// The reason why a node's data is taken for complete without proof.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Waiver {
    /// No member has an original directory.
    AllCopies,
    /// `everlog cluster vouch`.
    Operator,
}

/// A node may have lost what it had acknowledged.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Loss {
    pub kind: LossKind,
    pub why: String,
    /// Differs for each loss of each directory, so that a decision about one never applies to another.
    pub id: String,
    pub waiver: Option<Waiver>,
    /// The subdirectory with the damaged store, which is the node's last resort until it is refilled.
    pub quarantine: Option<String>,
}

/// The history that a cluster has had since it last went on under a [`Waiver`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Timeline {
    /// Its first Raft term, which also identifies it. 0 for the original timeline.
    pub term: u64,
    /// The start tokens and loss ids of the nodes that it began with.
    pub members: BTreeSet<String>,
    /// It began under [`Waiver::AllCopies`].
    pub is_of_copies: bool,
    /// The first term of the timeline before it.
    pub parent: u64,
    /// By shard: term, leader and index of the last entry that any of its members had when it began.
    pub base: Vec<(u64, u64, u64)>,
}

impl Loss {
    /// The loss as other nodes see it. A waiver counts for them once its timeline has begun.
    pub fn report(&self, timeline: &Timeline) -> proto::Loss {
        let kind = match self.kind {
            LossKind::Copied => proto::loss::Kind::Copied,
            LossKind::Cut | LossKind::Stale => proto::loss::Kind::Partial,
            LossKind::Total => proto::loss::Kind::Total,
        };
        let accepted = self.waiver.is_some() && timeline.covers(self);
        proto::Loss { kind: kind.into(), why: self.why.clone(), id: self.id.clone(), accepted }
    }
}

impl Timeline {
    /// Whether the timeline began with the directory that has this loss.
    pub fn covers(&self, loss: &Loss) -> bool {
        self.members.contains(&loss.id)
    }

    /// Whether a node's data is part of this timeline: the node is in it, was there when it began, or has nothing that
    /// it began without.
    pub fn continues(&self, status: &StatusReply) -> bool {
        let term = status.timeline.as_ref().map_or(0, |timeline| timeline.term);
        let ids = [&status.start].into_iter().chain(status.loss.as_ref().map(|loss| &loss.id));
        let is_member = ids.into_iter().any(|id| self.members.contains(id));
        let is_prefix = status.groups.iter().zip(&self.base).all(|(view, base)| position(view) <= *base);
        term == self.term || (term == self.parent && (is_member || is_prefix))
    }

    pub fn report(&self) -> proto::Timeline {
        proto::Timeline {
            term: self.term,
            members: self.members.iter().cloned().collect(),
            of_copies: self.is_of_copies,
            parent: self.parent,
            base: self.base.iter().map(|&(term, node, index)| proto::LogId { term, node, index }).collect(),
        }
    }

    /// The timeline that another node is in.
    pub fn of(status: &StatusReply) -> Timeline {
        let proto::Timeline { term, members, of_copies, parent, base } =
            status.timeline.clone().unwrap_or_default();
        let base = base.into_iter().map(|id| (id.term, id.node, id.index)).collect();
        Timeline { term, members: members.into_iter().collect(), is_of_copies: of_copies, parent, base }
    }
}

/// The last entry of a log, in the order in which Raft compares logs.
pub fn position(view: &proto::GroupStatus) -> (u64, u64, u64) {
    view.last_log_id.map(|id| (id.term, id.node, id.index)).unwrap_or_default()
}
