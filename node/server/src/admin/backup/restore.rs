//! Forces a new single-node cluster, from a backup or from the data directories of surviving nodes.
//! Other nodes then join it as usual.
//!
//! It gets a new cluster id, so it never accepts a member of the old cluster as its own.

mod history;

use std::{path::Path, sync::Arc};

use anyhow::{Context as _, Result, bail, ensure};
use everlog_common::{clock::Clock, config::Config, encryption::Encryption};
use everlog_engine::cluster::{self, Member, MemberState, Record};
use everlog_raft::data_dir::{DataDir, Origin};
use everlog_raft_store::{
    Error as StoreError, Machine as _, Options, Payload, Restore, Salvaged, Store,
    threads::{block_on, spawn_blocking},
};
use everlog_runtime::{
    admin::membership, drivers::state_machine::StateMachine, services::history_repair::describe,
    storage,
};
use everlog_types::time::Time;

use super::{
    file::{Header, Reader, Summary},
    target::Target,
};

/// Restores a backup into an empty data directory. Rows are keyed by slot, so the shard count may
/// differ from the backup's. Returns the files that were restored.
pub fn restore(config: &Config, target: &mut Target, name: &str) -> Result<Vec<Summary>> {
    let data = &config.data_dir;
    ensure!(
        DataDir::origin(data)? == Origin::None,
        "the data directory {} is not empty",
        data.display()
    );
    // A damaged backup must leave the directory empty.
    let (summaries, inventory) = target.verify(name)?;

    let dir = DataDir::open(data, config.node_id, config.raft.shards)?;
    let mut opened = block_on(Opened::new(config, &dir, dir.path(), false))?;
    dir.begin_force_new_cluster()?;

    let mut restore = Restore::new(&mut opened.groups, inventory);
    for name in target.chain(name)? {
        let (_, mut reader) = Reader::new(target.open_for("restoring", &name)?)?;
        while let Some((stream, chunk)) = reader.chunk()? {
            restore.write(stream, chunk)?;
        }
        restore.end_backup()?;
    }

    // The full backup has brought back the bytes of everything that was deleted after it.
    dir.save_erased_seconds(summaries[0].header.time.proto().seconds)?;
    let Header { cluster_id, time, .. } = target.header(name)?;
    block_on(opened.force_new_cluster(config, &dir, &cluster_id, Some(time)))?;
    Ok(summaries)
}

/// The kinds of imperfect data that the operator accepts.
#[derive(Clone, Copy, Debug)]
pub struct Accepted {
    /// Replicas that were left over when their shard moved to other nodes.
    pub stale: bool,
    pub damaged: bool,
}

/// Forces a new cluster in `dir`, with the latest state of each shard from `dir` or `others`. The
/// others are unusable afterwards. Returns a description of each piece of damage that was accepted.
pub async fn recover(
    config: &Config,
    dir: &DataDir,
    others: &[DataDir],
    accepted: Accepted,
) -> Result<Vec<String>> {
    let mut theirs = Vec::new();
    let mut damage = Vec::new();
    for source in [dir].into_iter().chain(others) {
        source.finish_move_aside()?;
        let is_encrypted_with_our_keys = source.is_encrypted() || std::ptr::eq(source, dir);
        let encryption = if is_encrypted_with_our_keys {
            config.encryption.clone()
        } else {
            Encryption::default()
        };
        let config = Config { encryption, ..config.clone() };

        let damaged_store = if accepted.damaged { source.last_resort() } else { None };
        for path in [source.path()].into_iter().chain(damaged_store.as_deref()) {
            let opened = Opened::or_salvaged(&config, source, path, accepted.damaged).await?;
            damage.extend(
                opened.salvaged.accepted.iter().map(|what| format!("{}: {what}", path.display())),
            );
            theirs.push(opened);
        }
    }

    let stores: Vec<_> = theirs.iter().map(|opened| opened.store.tables()).collect();
    let lost = spawn_blocking(move || history::repair(&stores)).await??;
    ensure!(
        lost.is_empty() || accepted.damaged,
        "the histories of {} runs are damaged in all these directories. Add another node's directory, or use \
         --accept-damaged",
        lost.len()
    );

    let mut mine = theirs.remove(0);
    let is_lacking = |shard: &usize| {
        let copies = || theirs.iter().chain([&mine]).map(|it| &it.groups[*shard]);
        let latest = copies().filter_map(|it| it.last_entry()).max();
        latest.is_none() || (!accepted.stale && copies().any(|it| it.committed() > latest))
    };
    let lacking: Vec<usize> = (0..mine.groups.len()).filter(is_lacking).collect();
    ensure!(
        lacking.is_empty(),
        "shards {lacking:?} are on other nodes. Add their directories with --with, or restore a backup. --accept-stale \
         accepts replicas from before they moved, and --accept-damaged those in `damaged-N`, if there are any"
    );

    for source in others.iter().chain([dir]) {
        source.begin_force_new_cluster()?;
    }

    for shard in 0..mine.groups.len() {
        // Prefer an undamaged replica if it has all entries that are known to be committed.
        let committed =
            theirs.iter().chain([&mine]).filter_map(|it| it.groups[shard].committed()).max();
        let rank = |it: &Opened| {
            let last = it.groups[shard].last_entry();
            let is_intact = !it.is_damaged(shard);
            (is_intact && last >= committed, last, is_intact)
        };
        let best =
            theirs.iter_mut().max_by_key(|it| rank(it)).filter(|best| rank(best) > rank(&mine));
        if best.as_deref().unwrap_or(&mine).is_damaged(shard) {
            damage.push(format!(
                "shard {shard} has no undamaged copy that is current, and may lack rows"
            ));
        }

        mine.groups[shard].apply_log().await?;
        if let Some(best) = best {
            best.groups[shard].apply_log().await?;
            mine.groups[shard].copy_from(&mut best.groups[shard]).await?;
        }
    }

    let tables = mine.store.tables();
    let dropped: Vec<_> =
        theirs.iter().chain([&mine]).flat_map(|it| it.salvaged.dropped()).cloned().collect();
    let incomplete = spawn_blocking(move || history::incomplete(&tables, lost, &dropped)).await?;

    let cluster = mine.machine.cluster();
    mine.force_new_cluster(config, dir, &dir.cluster_id().unwrap_or_default(), None).await?;
    damage.extend(
        incomplete
            .iter()
            .map(|run| format!("history is lost: {}", describe(run, &cluster.borrow()))),
    );
    Ok(damage)
}

/// A store that is opened offline, without a running node.
struct Opened {
    store: Arc<Store>,
    machine: Arc<StateMachine>,
    groups: Vec<everlog_raft_store::StateMachine>,
    salvaged: Salvaged,
}

impl Opened {
    /// Opens a store that must be undamaged, unless its damage is accepted.
    async fn or_salvaged(
        config: &Config,
        dir: &DataDir,
        path: &Path,
        is_accepted: bool,
    ) -> Result<Opened> {
        let why = match Opened::new(config, dir, path, dir.loss().is_some()).await {
            Err(error) if storage::is_damage(&error) => format!("{error:#}"),
            Err(error) => return Err(error),
            // Verify all blocks, or latent corruption would be carried into the new cluster.
            Ok(opened) => match opened.store.verify() {
                // The other directories may have the damaged history.
                Ok(()) | Err(StoreError::Unreadable(_)) => return Ok(opened),
                Err(error) => error.to_string(),
            },
        };
        if !is_accepted {
            bail!(
                "the data in {} is damaged: {why}. Use another node's directory, or --accept-damaged",
                path.display()
            );
        }

        // After the salvage, its rows may differ from those of the other replicas.
        dir.begin_force_new_cluster()?;
        let options = storage::prepare(config, dir).await?;
        let directory = path.to_owned();
        let salvaged = spawn_blocking(move || Store::salvage(&directory, options)).await?;
        let salvaged = salvaged
            .with_context(|| format!("cannot salvage {}; restore a backup", path.display()))?;
        let opened = Opened { salvaged, ..Opened::new(config, dir, path, true).await? };
        match opened.store.verify() {
            Ok(()) | Err(StoreError::Unreadable(_)) => Ok(opened),
            Err(error) => Err(error.into()),
        }
    }

    fn is_damaged(&self, shard: usize) -> bool {
        self.machine.ranges(shard as u64).iter().any(|range| self.salvaged.affects(range))
    }

    async fn new(
        config: &Config,
        dir: &DataDir,
        path: &Path,
        allow_tail_loss: bool,
    ) -> Result<Opened> {
        let config = Config { data_dir: dir.path().to_owned(), ..config.clone() };
        let options = Options { allow_tail_loss, ..storage::prepare(&config, dir).await? };
        let store = Arc::new(storage::open_store(path, options).await?);
        let machine = Arc::new(StateMachine::new(config.node_id, dir.shards() as u16, None));
        let groups = (0..dir.shards()).map(|shard| Ok(store.group(shard, machine.clone())?.1));
        Ok(Opened {
            groups: groups.collect::<Result<_>>()?,
            store,
            machine,
            salvaged: Salvaged::default(),
        })
    }

    /// Continues the cluster with `former_id`: as a copy if it is restored from a `backup` of that
    /// time, and otherwise in its place.
    async fn force_new_cluster(
        mut self,
        config: &Config,
        dir: &DataDir,
        former_id: &str,
        backup: Option<Time>,
    ) -> Result<()> {
        self.machine.load(&self.store.tables())?;
        // The rows may have been written without passing through the state machine.
        self.machine.restored(0);

        let me = membership::describe(config);
        let old = self.machine.cluster().borrow().clone();
        let clock = Clock::default();
        let mut records =
            cluster::force_new_cluster(&old, me.clone(), self.groups.len() as u16, clock.time());
        records.push(cluster::inherit_ownership(&old, former_id, backup, clock.time()));
        // The ids of all other `peers` are retired below, so the cluster must not assign those that
        // it never had.
        for peer in config
            .peers
            .iter()
            .filter(|peer| peer.id != me.id && !old.members.contains_key(&peer.id))
        {
            let info = membership::describe(&Config {
                node_id: peer.id,
                name: String::new(),
                ..config.clone()
            });
            records.push(Record::Member(Member {
                info,
                state: MemberState::Removed,
                joined: clock.time(),
            }));
        }

        // Shard 0 comes first, and stores the cluster state.
        let mut last = Some(Payload::new(cluster::encode_records(&records)));
        for group in &mut self.groups {
            group
                .force_new_cluster(last.take(), me.id.get(), membership::plan::raft_member(&me))
                .await?;
        }

        storage::close_store(&self.store, dir.path()).await?;
        dir.raise_feature_level(old.feature_level)?;
        let former = dir.others(config).into_keys().chain(old.members.keys().copied()).collect();
        dir.finish_force_new_cluster(everlog_common::random::uuid().to_string(), former)?;
        Ok(())
    }
}
