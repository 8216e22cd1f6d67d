//! A new cluster of one node, from a backup or from the folders of survivors. Further nodes join it as usual.
//!
//! It has a new id, so it never takes a member of the old cluster for one of its own.

use std::sync::Arc;

use anyhow::{Result, ensure};
use everlog_engine::cluster::{self, FEATURE_LEVEL};
use everlog_raft_store::{Batch, Machine as _, Payload, Store, Value};
use tokio::runtime::Handle;

use super::{
    file::{EntryKey, Reader, Summary},
    target::Target,
};
use crate::{
    base::{clock::Clock, config::Config, encryption::Encryption},
    consensus::folder::{FORM, Folder, Origin},
    host,
    shells::{machine::StateMachine, members},
};

/// Fills an empty data folder. Rows are keyed by slots, so the number of shards may be another one than in the backup.
pub fn restore(config: &Config, target: &mut Target, name: &str) -> Result<Vec<Summary>> {
    ensure!(
        config.members().len() == 1,
        "restore one node, without `peers`; the others join it with `--join`"
    );
    let (data, runtime) = (&config.data_dir, Handle::current());
    ensure!(Folder::origin(data)? == Origin::None, "the data folder {} is not empty", data.display());
    let summaries = target.verify(name)?;
    for Summary { header, .. } in &summaries {
        let is_readable = header.form == FORM && header.feature_level <= FEATURE_LEVEL;
        ensure!(is_readable, "version {} wrote the backup, and this one cannot read it", header.release);
    }
    let folder = Folder::open(data, config.node_id, config.raft.shards)?;
    ensure!(folder.shards() == config.raft.shards, "the data folder {} is not empty", data.display());
    let mut opened = runtime.block_on(Opened::new(config, &folder))?;
    folder.begin_refounding()?;
    let mut import = |write: &dyn Fn(&mut Batch)| runtime.block_on(opened.groups[0].import(write));
    for name in target.chain(name)? {
        let (header, mut reader) = Reader::new(target.open(&name)?)?;
        let machine = StateMachine::new(header.ends.len() as u16, None);
        while let Some((key, value)) = reader.record()? {
            let payload = Payload::new(value);
            if header.base.is_some() {
                let EntryKey { shard, index, term } = bincode::deserialize(&key)?;
                import(&|batch| drop(machine.apply(shard.into(), index, term, &payload, batch)))?;
            } else {
                import(&|batch| batch.put(key.clone(), Value::Bytes(payload.bytes.clone())))?;
            }
        }
    }
    runtime.block_on(opened.refound(config, &folder))?;
    Ok(summaries)
}

/// Goes on in `folder` with the latest state of each shard that it or one of the `others` has. Those are used up.
pub async fn recover(config: &Config, folder: &Folder, others: &[Folder], may_be_stale: bool) -> Result<()> {
    let (mut mine, mut theirs) = (Opened::new(config, folder).await?, Vec::new());
    for other in others {
        let encryption = if other.is_encrypted() { config.encryption.clone() } else { Encryption::default() };
        theirs.push(Opened::new(&Config { encryption, ..config.clone() }, other).await?);
    }
    let is_lacking = |shard: &usize| {
        let copies = || theirs.iter().chain([&mine]).map(|it| &it.groups[*shard]);
        let latest = copies().filter_map(|it| it.last_entry()).max();
        latest.is_none() || (!may_be_stale && copies().any(|it| it.committed() > latest))
    };
    let lacking: Vec<usize> = (0..mine.groups.len()).filter(is_lacking).collect();
    ensure!(
        lacking.is_empty(),
        "nothing was changed: shards {lacking:?} are on other nodes. Add their folders with --with, or restore a \
         backup. --accept-stale takes copies from before they moved, if there are any"
    );
    others.iter().chain([folder]).try_for_each(Folder::begin_refounding)?;
    for (shard, group) in mine.groups.iter_mut().enumerate() {
        group.apply_log().await?;
        let latest = theirs.iter_mut().map(|it| &mut it.groups[shard]).max_by_key(|it| it.last_entry());
        if let Some(latest) = latest.filter(|latest| latest.last_entry() > group.last_entry()) {
            latest.apply_log().await?;
            group.copy_from(latest).await?;
        }
    }
    mine.refound(config, folder).await
}

/// A store on which no node runs.
struct Opened {
    store: Arc<Store>,
    machine: Arc<StateMachine>,
    groups: Vec<everlog_raft_store::StateMachine>,
}

impl Opened {
    async fn new(config: &Config, folder: &Folder) -> Result<Opened> {
        let config = Config { data_dir: folder.path().to_owned(), ..config.clone() };
        let store = Arc::new(host::open_store(&config, folder, folder.recovering().is_some()).await?);
        let machine = Arc::new(StateMachine::new(folder.shards() as u16, None));
        let groups = (0..folder.shards()).map(|shard| Ok(store.group(shard, machine.clone())?.1));
        Ok(Opened { groups: groups.collect::<Result<_>>()?, store, machine })
    }

    async fn refound(mut self, config: &Config, folder: &Folder) -> Result<()> {
        self.machine.load(&self.store.tables())?;
        // The rows may have come past the machine.
        self.machine.restored(0);
        let (me, old, clock) =
            (members::describe(config), self.machine.cluster().borrow().clone(), Clock::default());
        let facts = cluster::refound(&old, me.clone(), self.groups.len() as u16, clock.time());
        // Shard 0 comes first, and keeps the cluster's state.
        let mut last = Some(Payload::new(cluster::encode_facts(&facts)));
        for group in &mut self.groups {
            group.refound(last.take(), me.id, members::addresses(&me)).await?;
        }
        host::close_store(&self.store, folder.path()).await?;
        folder.raise_feature_level(old.feature_level)?;
        let former = folder.others(config).into_keys().chain(old.members.keys().copied()).collect();
        Ok(folder.refounded(clock.unique_id(), former)?)
    }
}
