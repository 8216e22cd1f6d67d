//! Makes a store the first member of a new cluster, while no Raft group runs on it.
//!
//! The rows come from a backup, or from the store's own log. Then they count as a snapshot that lies behind the whole
//! log, and whose only voter is this node. So the log begins anew, and every later member gets the snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use bytes::Bytes;
use futures::stream;
use openraft::{
    EntryPayload, Membership, RaftLogReader,
    impls::leader_id_adv::LeaderId,
    storage::RaftStateMachine,
    type_config::alias::{EntryOf, LogIdOf},
};

use crate::{Batch, Member, Payload, StateMachine, Types, Value};

impl StateMachine {
    /// Whether the group has neither rows nor entries.
    pub fn is_empty(&self) -> bool {
        self.mark.applied.is_none() && self.log.extent().1.is_none()
    }

    /// Adds a row that no entry wrote. It may belong to any group.
    pub async fn import(&mut self, key: Vec<u8>, value: Bytes) -> io::Result<()> {
        self.tables.room().await?;
        let mut batch = Batch::new(self.tables.clone());
        batch.put(key, Value::Bytes(value));
        self.tables.commit(self.group, batch, self.mark.clone());
        Ok(())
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
    pub async fn refound(&mut self, last: Option<Payload>, me: u64, member: Member) -> io::Result<()> {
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
