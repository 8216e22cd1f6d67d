//! A new cluster of one node, from a backup or from the folder of a survivor. Further nodes join it as usual.
//!
//! It has a new id, so it never takes a member of the old cluster for one of its own.

use std::{fs::File, path::Path, sync::Arc};

use anyhow::{Context, Result, ensure};
use everlog_engine::cluster;
use everlog_raft_store::Payload;

use super::file::{self, Reader, Summary};
use crate::{
    base::{clock::Clock, config::Config},
    consensus::folder::{FORM, Folder, Origin},
    host,
    shells::{machine::StateMachine, members},
};

/// Fills an empty data folder. Rows are keyed by slots, so the number of shards may be another one than in the backup.
pub async fn restore(config: &Config, backup: &Path) -> Result<Summary> {
    ensure!(
        config.members().len() == 1,
        "restore one node, without `peers`; the others join it with `--join`"
    );
    let data = &config.data_dir;
    ensure!(Folder::origin(data)? == Origin::None, "the data folder {} is not empty", data.display());
    let open = || File::open(backup).with_context(|| format!("{} cannot be read", backup.display()));
    let summary = file::verify(open()?)?;
    let header = &summary.header;
    ensure!(
        header.form == FORM,
        "version {} wrote the backup, in form {}, not {FORM}",
        header.release,
        header.form
    );
    let folder = Folder::open(data, config.node_id, config.raft.shards)?;
    ensure!(folder.shards() == config.raft.shards, "the data folder {} is not empty", data.display());
    refound(config, &folder, Some(Reader::new(open()?)?.1)).await?;
    Ok(summary)
}

/// Goes on with all that this member has, and without the others.
pub async fn recover(config: &Config, folder: &Folder) -> Result<()> {
    refound(config, folder, None).await
}

async fn refound(config: &Config, folder: &Folder, mut backup: Option<Reader<File>>) -> Result<()> {
    let (shards, clock) = (folder.shards() as u16, Clock::default());
    let store = Arc::new(host::open_store(config, folder.recovering().is_some()).await?);
    let machine = Arc::new(StateMachine::new(shards, None));
    let mut groups = Vec::new();
    for shard in 0..shards {
        let (_, group) = store.group(shard.into(), machine.clone())?;
        ensure!(
            backup.is_some() || !group.is_empty(),
            "this node has nothing of shard {shard}; restore a backup"
        );
        groups.push(group);
    }
    folder.begin_refounding()?;
    while let Some((key, value)) = backup.as_mut().map_or(Ok(None), Reader::row)? {
        groups[0].import(key, value.into()).await?;
    }
    for group in &mut groups {
        group.apply_log().await?;
    }
    machine.load(&store.tables())?;
    let (me, old) = (members::describe(config), machine.cluster().borrow().clone());
    let facts = cluster::refound(&old, me.clone(), shards, clock.time());
    // Shard 0 comes first, and keeps the cluster's state.
    let mut last = Some(Payload::new(cluster::encode_facts(&facts)));
    for group in &mut groups {
        group.refound(last.take(), me.id, members::addresses(&me)).await?;
    }
    host::close_store(&store, folder.path()).await?;
    let former = folder.others(config).into_keys().chain(old.members.keys().copied()).collect();
    Ok(folder.refounded(clock.unique_id(), former)?)
}
