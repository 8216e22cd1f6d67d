//! Backups, and the two ways to a new cluster: `everlog backup restore` and
//! `everlog cluster recover`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use everlog_common::config;
use everlog_proto::cluster::{BackupRequest, PromoteRequest};
use everlog_raft::data_dir::DataDir;
use everlog_raft_store::{disk::sim::SimDisk, threads};
use everlog_server::{
    admin::backup::{
        file::Header,
        restore::{self, Accepted},
        target::Target,
    },
    join,
};
use futures::{TryStreamExt as _, future::join_all};
use tokio::time::sleep;
use tonic::{Response, Status};

use super::Operator;
use crate::{
    trace,
    world::machine::{Down, Machine},
};

#[derive(Clone)]
pub(crate) struct Backup {
    header: Header,
    /// The time of the request, before which every acknowledged write is in the backup. `None` if
    /// the cluster had been rolled back.
    pub(crate) complete_until: Option<Duration>,
}

impl Operator {
    fn target(&self) -> Result<Target> {
        Target::new(&self.world.backup_dir(), &self.world.base_config(0).encryption)
    }

    /// Takes a backup, which is incremental if possible. The cluster may fail to deliver one, but
    /// not a bad one.
    pub(super) async fn back_up(&self) -> Result<Result<(), Status>> {
        let (began, mut target) = (trace::now(), self.target()?);
        let base = self.last_backup().map(|it| it.header);
        target.create()?;
        let endless =
            config::Backup { increments_max: usize::MAX, keep: usize::MAX, ..Default::default() };
        let base = serde_json::to_string(&target.base(base.as_ref(), &endless))?;
        let keys = self.world.base_config(0).encryption.keys()?.len();
        let download = async {
            self.call(self.contact().await?, async |mut it| {
                let chunks = it.backup(BackupRequest { base }).await?.into_inner();
                Ok(Response::new(chunks.map_ok(|chunk| chunk.data.to_vec()).try_concat().await?))
            })
            .await
        };
        let bytes = match download.await {
            Ok(bytes) => bytes,
            Err(status) => return Ok(Err(status)),
        };
        if self.world.base_config(0).encryption.keys()?.len() != keys {
            return Ok(Err(Status::aborted("the master key has changed meanwhile")));
        }
        let saved =
            target.save(|file| Ok(file.write_all(&bytes)?)).context("a backup is invalid")?;
        target.verify(&saved.header.name()).context("the chain of a backup is invalid")?;
        let complete_until = (!self.notes().is_rolled_back).then_some(began);
        self.notes().last_backup = Some(Backup { header: saved.header, complete_until });
        Ok(Ok(()))
    }

    /// Invariant: the schedule has left backups, and each has its whole chain.
    pub(crate) async fn await_scheduled_backups(&self) -> Result<()> {
        // A restored cluster takes none before.
        let request = PromoteRequest { dry_run: false };
        self.call(self.contact().await?, async |mut it| it.promote(request).await).await?;

        let config = self.world.base_config(0);
        // A check that comes just too early waits for another interval.
        sleep(Duration::from_secs(2 * config.backup.every_seconds)).await;
        let mut target = Target::new(&config.backup.target, &config.encryption)?;
        let names = target.names()?;
        ensure!(!names.is_empty(), "there is no scheduled backup");
        names.keys().try_for_each(|name| {
            target.verify(name).map(drop).context("a scheduled backup is invalid")
        })
    }

    /// Discards all directories, restores a backup on the first machine, and lets the others join
    /// it.
    pub(crate) async fn restore(&self, backup: &Backup) -> Result<()> {
        trace::note("the operator restores the last backup");
        self.stop_all().await;
        let first = &self.world.machines[0];
        let mut config = self.world.base_config(0);
        config.raft.shards = 1 + config.raft.shards % 4;
        first.change_disk(|state| {
            (state.config, state.disk) = (config.clone(), SimDisk::new(config.raft.shards))
        });
        self.world.copies.erase(first);
        let (mut target, name) = (self.target()?, backup.header.name());
        let restoring =
            threads::spawn_blocking(move || restore::restore(&config, &mut target, &name));
        restoring.await?.context("the restore fails")?;
        self.restart_around(first).await;
        Ok(())
    }

    /// Forces a new cluster from some directories, or from all if those are not enough. Restores a
    /// backup if that fails too.
    pub(crate) async fn recover_from(&self, machines: &[usize]) -> Result<()> {
        self.stop_all().await;
        let all: Vec<usize> = self.world.deployed().map(|machine| machine.index).collect();
        for (machines, is_last_resort) in [(machines, false), (&all, false), (&all, true)] {
            match self
                .recover(machines, Accepted { stale: is_last_resort, damaged: is_last_resort })
                .await
            {
                Ok(survivor) => {
                    self.restart_around(survivor).await;
                    return Ok(());
                }
                Err(error) => trace::note(format_args!("recover fails: {error:#}")),
            }
        }
        if self.notes().suspects.len() < 2 {
            bail!("`cluster recover` fails, although at most one node has lost state");
        }
        match self.last_backup() {
            Some(backup) => self.restore(&backup).await,
            None => self.start_anew().await,
        }
    }

    /// Runs `recover` on copies of the directories, as the documents advise. Returns the machine
    /// that has the result.
    async fn recover(&self, machines: &[usize], accepted: Accepted) -> Result<&Machine> {
        trace::note(format_args!("the operator recovers from {machines:?}, with {accepted:?}"));
        let lost = self.notes().lost.clone();
        let usable = machines.iter().filter(|index| !lost.contains(index));
        let machines: Vec<&Machine> = usable.map(|index| &*self.world.machines[*index]).collect();
        let spares: Vec<_> = machines
            .iter()
            .map(|machine| machine.state().disk.copy(machine.index as u64))
            .collect();
        let outcome = self.recover_in_place(&machines, accepted).await;
        if outcome.is_err() {
            for (machine, spare) in machines.iter().zip(spares) {
                machine.change_disk(|state| state.disk = spare);
            }
        }
        outcome
    }

    async fn recover_in_place<'a>(
        &self,
        machines: &[&'a Machine],
        accepted: Accepted,
    ) -> Result<&'a Machine> {
        let mut dirs = Vec::new();
        for &machine in machines {
            let config = machine.state().config.clone();
            let is_member =
                |dir: &DataDir| dir.initialized() && !dir.removed().contains(&dir.node_id());
            dirs.extend(
                DataDir::open_any(&config.data_dir)?
                    .filter(is_member)
                    .map(|dir| (machine, config, dir)),
            );
        }
        dirs.sort_by_key(|(_, _, dir)| dir.loss().map(|loss| loss.kind));
        let mut dirs = dirs.into_iter();
        let (survivor, config, dir) = dirs.next().context("no directory belongs to the cluster")?;
        let (config, others) =
            (join::with_assigned_id(config)?, Vec::from_iter(dirs.map(|(.., dir)| dir)));
        let recovering =
            move || threads::block_on(restore::recover(&config, &dir, &others, accepted));
        let damage = threads::spawn_blocking(recovering).await??;
        self.notes().has_accepted_damage |= !damage.is_empty();
        Ok(survivor)
    }

    /// Gives up the data, and bootstraps a new cluster.
    async fn start_anew(&self) -> Result<()> {
        trace::note("nothing is left; the operator starts a new cluster");
        let first = &self.world.machines[0];
        first.change_disk(|state| {
            state.config = self.world.base_config(0);
            (state.config.bootstrap_expect, state.disk) = (1, SimDisk::new(0));
        });
        self.restart_around(first).await;
        Ok(())
    }

    async fn stop_all(&self) {
        self.notes().accept_loss();
        let running =
            self.world.machines.iter().filter(|it| !it.state().down.contains(&Down::Killed));
        join_all(running.map(|machine| machine.take_down(Down::Killed))).await;
    }

    /// Starts the only node of a new cluster, and lets the other machines join it.
    async fn restart_around(&self, first: &Machine) {
        let lost = std::mem::take(&mut self.notes().lost);
        lost.into_iter().for_each(|index| self.world.machines[index].bring_up(Down::PowerOff));
        self.notes().originals.clear();
        first.change_disk(|state| (state.is_deployed, state.exit_error) = (true, None));
        let others: Vec<_> =
            self.world.deployed().filter(|machine| machine.index != first.index).collect();
        join_all(others.into_iter().map(|machine| self.redeploy(machine))).await;
        self.world.machines.iter().for_each(|machine| machine.bring_up(Down::Killed));
    }
}
