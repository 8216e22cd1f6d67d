//! The backups that a cluster makes by itself. The leader of shard 0 makes them, and the target says when one is due.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::{runtime::Handle, task::spawn_blocking, time::sleep};

use super::{BackupStatus, Cut, file::Header, target::Target};
use crate::runtime::{cluster::CLUSTER_SHARD, context::NodeContext};
use everlog_common::{config, encryption::Encryption};

const FIRST_LOOK_AFTER: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// A backup that failed is tried again after so long, at the latest.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// Makes the configured backups for ever.
pub async fn keep_making(context: NodeContext, config: config::Backup, mut target: Target) {
    let (metrics, every_seconds) = (&context.metrics, config.every_seconds);
    metrics.add(
        "backup_last_success_timestamp_seconds",
        "Time of the newest backup",
        context.backups.newest.clone(),
    );
    let failures =
        metrics.add("everlog_backups_failed", "Scheduled backups that failed", <Counter>::default());
    metrics
        .add("backup_interval_seconds", "Time between two backups", <Gauge>::default())
        .set(every_seconds as i64);
    *context.backups.status() =
        BackupStatus { target: config.target.clone(), every_seconds, ..Default::default() };
    let mut pause = FIRST_LOOK_AFTER;
    loop {
        sleep(pause.min(Duration::from_secs(every_seconds))).await;
        let (context_there, config_there) = (context.clone(), config.clone());
        let look = move || (make(&context_there, &config_there, &mut target, false), target);
        let made;
        (made, target) = match spawn_blocking(look).await.map_err(|ended| ended.try_into_panic()) {
            Ok(looked) => looked,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_stopping)) => return,
        };
        pause = if made.is_ok() { LOOK_EVERY } else { RETRY_AFTER };
        let mut status = context.backups.status();

        status.error = made.err().map(|error| format!("{error:#}"));
        if let Some(error) = &status.error {
            failures.inc();
            tracing::error!(to = config.target, "no backup was made: {error}");
        }
    }
}

/// Makes one of them now.
pub async fn make_now(context: NodeContext, config: config::Backup, encryption: Encryption) -> Result<()> {
    ensure!(!config.target.is_empty(), "set `backup.target`, or run `everlog backup create`");
    crate::services::audit::note(&context, "Backup", String::new()).await;
    spawn_blocking(move || make(&context, &config, &mut Target::new(&config.target, &encryption)?, true))
        .await?
}

fn make(context: &NodeContext, config: &config::Backup, target: &mut Target, is_wanted: bool) -> Result<()> {
    let mut ours = target.of_cluster(context.peers.identity().cluster_id().unwrap_or_default())?;
    let now = context.clock.time();
    // A backup from the future, made under a wrong clock, must neither put off nor push out the others.
    ours.retain(|header| header.time <= now + Duration::from_secs(1));
    let newest = ours.iter().rev().find_map(|it| Some((it, target.chain(&it.name()).ok()?.len())));
    context.backups.set_newest(newest.map(|(header, _)| header));
    let is_due = newest.is_none_or(|(header, _)| now.since(header.time).as_secs() >= config.every_seconds);
    if !(is_wanted || (is_due && context.router.leads(CLUSTER_SHARD))) {
        return Ok(());
    }
    // Also before: the target may be full.
    expire(target, &ours, config.keep)?;
    let base = newest
        .filter(|(header, chain)| *chain <= config.increments_max && target.can_build_on(header))
        .map(|(header, _)| header);
    let (cut, _turn) = Handle::current().block_on(Cut::make(context, base))?;
    let header = target.save(|file| Ok(cut.write(file, &target.encryption)?))?.header;
    tracing::info!(name = header.name(), base = header.base, "a backup was made");
    context.backups.set_newest(Some(&header));
    context.backups.status().error = None;
    let ours = target.of_cluster(&header.cluster_id)?.into_iter().filter(|it| it.time <= header.time);
    expire(target, &ours.collect::<Vec<_>>(), config.keep)
}

/// Removes the backups that the last `keep` do not need, the newest first: those that are left at any moment are whole.
fn expire(target: &mut Target, backups: &[Header], keep: usize) -> Result<()> {
    let (names, mut needed) = (backups.iter().rev().map(Header::name), BTreeSet::new());
    for name in names.clone().take(keep) {
        match target.chain(&name) {
            Ok(chain) => needed.extend(chain),
            Err(error) => {
                tracing::warn!("older backups stay, since one that is kept is not whole: {error:#}");
                return Ok(());
            }
        }
    }
    names.filter(|name| !needed.contains(name)).try_for_each(|name| target.remove(&name))
}
