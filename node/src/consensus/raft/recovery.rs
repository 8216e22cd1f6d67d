//! A member that may have forgotten something finds out what, and only then has a say again.
//!
//! Raft rests on members that remember: an entry that a majority acknowledged stays on a majority, and nobody
//! votes twice. A member whose log lost its end, whose folder is an older copy or empty, breaks both, and in the
//! next election what was acknowledged is gone. So such a member is *recovering*, which its folder remembers,
//! and in each group goes through three states ([`Trust`]):
//!
//! 1. `None`: it takes no entries and gives no votes. It asks all other voters for their vote and the id of
//!    their last entry; each answers from after this start, when the member took part in nothing.
//! 2. `Above`: it has made the greatest of these votes its own, so that it refuses what it may have promised to
//!    refuse. It follows leaders, who fill it again, by entries or by a snapshot. It votes only for a candidate
//!    whose log is not behind the greatest last entry that it heard of, and does not stand itself.
//! 3. `Full`: its own log has got there.
//!
//! *Nothing committed is lost*: an entry that was committed with an acknowledgement that this member forgot is
//! on a majority, so at least one other voter has it, and every log that is not behind that voter's contains it.
//! *Nobody is elected twice*: whoever this member voted for has kept that vote itself, and was asked. For this,
//! and because a leader whom it followed may have been elected with its vote, a majority of answers is not
//! enough: with five voters, the one that did not answer could be the candidate. So with one member down and
//! another one recovering, a cluster of three waits for the first: what only that one knows may be acknowledged.
//! Members that are all copies of one folder hear of nothing greater than what they have, and go on at once.
//!
//! The member may also have forgotten who the voters are. So it asks every node that any voter takes for one, unless
//! that node has left for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::cluster::StatusReply;
use everlog_proto::cluster::raft_message::Body;
use openraft::raft::VoteRequest;
use openraft::type_config::alias::{LogIdOf, VoteOf};

use super::{C, Error, Group, Groups, wire};
use crate::consensus::folder::Folder;
use crate::consensus::peer::{Lane, Peers, Source};

/// Pause between two looks at how far the groups are.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long another member may take to say what it knows.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a member may do in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    /// It does not know what it has promised.
    None,
    /// It follows, and votes for logs that end here or later.
    Above(Option<LogIdOf<C>>),
    Full,
}

impl Trust {
    /// Whether the member may vote for a candidate whose log ends there.
    pub(super) fn may_elect(&self, last: Option<&LogIdOf<C>>) -> bool {
        match self {
            Trust::None => false,
            Trust::Above(floor) => last >= floor.as_ref(),
            Trust::Full => true,
        }
    }
}

/// What recovering needs.
pub struct Recovery {
    pub me: u64,
    /// The other voters by configuration and folder, for groups that have lost even that.
    pub remembered: Vec<u64>,
    pub folder: Arc<Folder>,
    pub groups: Groups,
    pub peers: Peers,
}

/// Lets this member recover whenever it must. Returns only when its folder fails.
pub async fn recover(task: Recovery) -> Error {
    let mut recovering = task.groups.recovering().subscribe();
    loop {
        tokio::select! {
            // The groups hold the sender, and this task holds the groups.
            () = async { drop(recovering.wait_for(Option::is_some).await) } => {}
            () = task.peers.identity().doubted() => {}
        }
        // It may have recovered from what it was told of meanwhile.
        if task.folder.recovering().is_some() {
            task.groups.distrust();
            if let Err(error) = task.run().await {
                return error;
            }
        }
    }
}

impl Recovery {
    async fn run(&self) -> Result<(), Error> {
        let why = self.folder.recovering().unwrap_or_default();
        let mut members: Vec<Recovering> = self.groups.iter().map(Recovering::new).collect();
        let is_alone = self.peers.known().is_empty();
        if !is_alone {
            tracing::warn!(
                why,
                "this node may have lost what it had acknowledged. It has no vote until it has heard of all other \
                 members, and they fill it again"
            );
        }
        let (mut told, mut statuses) = (BTreeSet::new(), BTreeMap::new());
        loop {
            if members.iter().any(|member| member.group.trust() == Trust::None) {
                statuses.extend(self.peers.statuses().await);
            }
            for member in &mut members {
                member.others = self.other_voters(member.group, &statuses);
            }
            futures::future::join_all(members.iter_mut().map(|member| member.go_on(&self.peers, &statuses)))
                .await;
            members.retain(|member| member.group.trust() != Trust::Full);
            if members.is_empty() {
                break;
            }
            let silent: BTreeSet<u64> = members.iter().flat_map(Recovering::silent).collect();
            let state = match silent.is_empty() {
                true => format!("{} shards are being filled by the others", members.len()),
                false => format!("it has to hear first what these nodes know: {silent:?}"),
            };
            if silent != told {
                match silent.is_empty() {
                    true => tracing::info!(state, "recovering"),
                    false => tracing::warn!(state, "recovering"),
                }
                told = silent;
            }
            self.groups.recovering().send_replace(Some(format!("{why}; {state}")));
            tokio::time::sleep(LOOK_EVERY).await;
        }
        // What it was filled with must be there when the folder says that all is well.
        self.groups.sync_log().await?;
        self.groups.recovering().send_replace(None);
        self.folder.end_recovery()?;
        if !is_alone {
            tracing::info!("this node has recovered, and votes again");
        }
        Ok(())
    }

    /// The other nodes that anybody takes for voters of the group. They become known as peers.
    fn other_voters(&self, group: &Group, statuses: &BTreeMap<u64, StatusReply>) -> BTreeSet<u64> {
        let views =
            statuses.values().flat_map(|status| &status.groups).filter(|view| view.group == group.id());
        let mut voters: BTreeSet<u64> =
            views.flat_map(|view| view.voters.clone()).chain(group.voters()).collect();
        if statuses.is_empty() || voters.is_empty() {
            voters.extend(&self.remembered);
        }
        let mut removed = self.folder.removed();
        removed.extend(statuses.values().flat_map(|status| &status.removed));
        voters.retain(|node| *node != self.me && !removed.contains(node));
        let members = statuses.values().flat_map(|status| &status.members);
        for member in members.filter(|member| voters.contains(&member.node_id)) {
            // A node without an address stays silent, and the operator is told of that.
            let _ = self.peers.learn(member.node_id, &member.peer_address, Source::Hearsay);
        }
        voters
    }
}

/// This member in one group.
struct Recovering<'a> {
    group: &'a Group,
    others: BTreeSet<u64>,
    known: BTreeMap<u64, Known>,
}

/// What a voter knows: the greatest vote that it gave, and where its log ends.
#[derive(Clone, Copy)]
struct Known {
    vote: VoteOf<C>,
    last: Option<LogIdOf<C>>,
}

impl<'a> Recovering<'a> {
    fn new(group: &'a Group) -> Self {
        Recovering { group, others: BTreeSet::new(), known: BTreeMap::new() }
    }

    fn silent(&self) -> impl Iterator<Item = u64> {
        let is_needed = self.group.trust() == Trust::None;
        self.others.iter().copied().filter(move |node| is_needed && !self.known.contains_key(node))
    }

    /// Takes as many steps as are possible now. A group that has stopped takes none; the node then stops, too.
    async fn go_on(&mut self, peers: &Peers, statuses: &BTreeMap<u64, StatusReply>) {
        if self.group.trust() == Trust::None {
            let answers = self
                .silent()
                .filter(|node| statuses.contains_key(node))
                .map(|node| ask(self.group, peers, node));
            let answers = futures::future::join_all(answers).await;
            self.known.extend(answers.into_iter().flatten());
            if self.silent().next().is_some() {
                return;
            }
            let Some(own) = self.own().await else { return };
            let all = || self.known.values().chain([&own]);
            let floor = all().map(|known| known.last).max().flatten();
            let greatest = all().map(|known| known.vote).max_by_key(wire::vote_order).unwrap_or(own.vote);
            if self.group.promise(greatest, floor).await.is_none() {
                return;
            }
            self.group.set_trust(Trust::Above(floor));
        }
        if let Trust::Above(floor) = self.group.trust()
            && self.own().await.is_some_and(|own| own.last >= floor)
        {
            self.group.set_trust(Trust::Full);
        }
    }

    async fn own(&self) -> Option<Known> {
        let reply = self.group.raft().pre_vote(question()).await.ok()?;
        Some(Known { vote: reply.vote, last: reply.last_log_id })
    }
}

impl Group {
    /// Makes a vote this member's own, on disk, as if it had been asked for it. Nobody counts it.
    pub(super) async fn promise(&self, vote: VoteOf<C>, last: Option<LogIdOf<C>>) -> Option<()> {
        let mut request = VoteRequest::new(wire::uncommitted(&vote), last);
        // Whatever lease there is, it was given by a member that did not know what it did.
        request.leadership_transfer = true;
        self.raft().vote(request).await.ok().map(drop)
    }
}

fn question() -> VoteRequest<C> {
    VoteRequest::new(wire::vote_of(0, 0, false), None)
}

/// Asks another voter. The question is one for a vote that nobody could want, and changes nothing there.
async fn ask(group: &Group, peers: &Peers, node: u64) -> Option<(u64, Known)> {
    let question = wire::vote_request(question(), true);
    let answer =
        peers.link(node).ok()?.request(Lane::Control, group.id(), question, ANSWER_TIMEOUT).await.ok()?;
    let Body::VoteReply(reply) = answer else { return None };
    let reply = wire::vote_reply_back(reply).ok()?;
    Some((node, Known { vote: reply.vote, last: reply.last_log_id }))
}
