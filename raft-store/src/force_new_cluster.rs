//! Makes a store the first member of a new cluster, while no Raft group runs on it.
//!
//! The rows come from a backup, or from the store's own log. Then they count as a snapshot that lies behind the whole
//! log, and whose only voter is this node. So the log begins anew, and every later member gets the snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use futures::stream;
use openraft::{
    EntryPayload, Membership, RaftLogReader,
    impls::leader_id_adv::LeaderId,
    storage::{RaftLogStorage as _, RaftStateMachine},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};

use crate::{Batch, Member, Payload, StateMachine, Types};

impl StateMachine {
    /// The last entry that this store has of the group, as rows or in its log.
    pub fn last_entry(&self) -> Option<LogIdOf<Types>> {
        self.mark.applied.max(self.log.last()).filter(|_| !self.mark.is_hollow)
    }

    /// An entry that is known to be committed, with or without its rows.
    pub fn committed(&self) -> Option<LogIdOf<Types>> {
        self.mark.applied
    }

    /// Writes rows that no entry of this log wrote. They may belong to any group.
    pub async fn import(&mut self, write: impl FnOnce(&mut Batch)) -> io::Result<()> {
        self.tables.room().await?;
        let mut batch = Batch::new(self.tables.clone());
        write(&mut batch);
        self.tables.commit(self.group, batch, self.mark.clone());
        Ok(())
    }

    /// Takes the rows that another store has of the group. Follows [`apply_log`](Self::apply_log) of both.
    pub async fn copy_from(&mut self, other: &mut StateMachine) -> io::Result<()> {
        let theirs = other.get_current_snapshot().await?.ok_or(io::ErrorKind::NotFound)?;
        self.install_snapshot(&self.meta(), theirs.snapshot).await
    }

    /// Applies the rest of the log, committed or not: any entry of it may have been acknowledged.
    pub async fn apply_log(&mut self) -> io::Result<()> {
        let Some(last) = self.log.extent().1 else { return Ok(()) };
        for index in self.mark.index().map_or(0, |applied| applied + 1)..=last {
            let entries = self.log.try_get_log_entries(index..=index).await?;
            self.apply(stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))).await?;
        }
        Ok(())
    }

    /// Applies a last payload, and makes this node the only voter. Follows [`apply_log`](Self::apply_log).
    pub async fn force_new_cluster(
        &mut self,
        last: Option<Payload>,
        me: u64,
        member: Member,
    ) -> io::Result<()> {
        // A salvaged log may have lost its votes, and no term may come before that of the rows.
        let vote =
            VoteOf::<Types>::new(self.mark.applied.map_or(0, |applied| applied.leader_id.term) + 1, me);
        if self.log.vote().is_none_or(|saved| saved < vote) {
            self.log.save_vote(&vote).await?;
        }
        let alone = Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, member)]));
        let alone = EntryPayload::Membership(alone.map_err(io::Error::other)?);
        for payload in last.map(EntryPayload::Normal).into_iter().chain([alone]) {
            let first = LogIdOf::<Types> { leader_id: LeaderId { term: 0, node_id: me }, index: 0 };
            let mut log_id = self.mark.applied.unwrap_or(first);
            log_id.index += 1;
            self.mark.installed = Some(log_id.index);
            self.apply(stream::iter([Ok((EntryOf::<Types> { log_id, payload }, None))])).await?;
        }
        Ok(())
    }
}
