//! The record of a loss of state, which a data directory keeps until its node has
//! [recovered](crate::consensus::raft::recover).

use std::collections::BTreeSet;

use everlog_proto::cluster::{self as proto, StatusReply};
use serde::{Deserialize, Serialize};

/// How much a node may have lost. Later kinds are worse.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// The directory is a copy, of an unknown age.
    Copied,
    /// It is known to lack something: it went back, or the end of its log was damaged.
    Partial,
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
    /// The ids of the losses whose directories it began from.
    pub losses: BTreeSet<String>,
    /// It began under [`Waiver::AllCopies`].
    pub is_of_copies: bool,
}

impl Loss {
    /// The loss as other nodes see it. A waiver counts for them once its timeline has begun.
    pub fn report(&self, timeline: &Timeline) -> proto::Loss {
        let kind = match self.kind {
            LossKind::Copied => proto::loss::Kind::Copied,
            LossKind::Partial => proto::loss::Kind::Partial,
            LossKind::Total => proto::loss::Kind::Total,
        };
        let accepted = self.waiver.is_some() && timeline.covers(self);
        proto::Loss { kind: kind.into(), why: self.why.clone(), id: self.id.clone(), accepted }
    }
}

impl Timeline {
    /// Whether the timeline began with the directory that has this loss.
    pub fn covers(&self, loss: &Loss) -> bool {
        self.losses.contains(&loss.id)
    }

    pub fn report(&self) -> proto::Timeline {
        proto::Timeline {
            term: self.term,
            losses: self.losses.iter().cloned().collect(),
            of_copies: self.is_of_copies,
        }
    }

    /// The timeline that another node is in.
    pub fn of(status: &StatusReply) -> Timeline {
        let proto::Timeline { term, losses, of_copies } = status.timeline.clone().unwrap_or_default();
        Timeline { term, losses: losses.into_iter().collect(), is_of_copies: of_copies }
    }
}
