//! Scheduled backups. The leader of shard 0 takes them. The files in the target determine when the
//! next one is due, so the schedule survives restarts and leader changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use everlog_common::metrics::Metrics;
use everlog_raft_store::threads::{block_on, spawn_blocking};
use everlog_runtime::services::audit;
use everlog_types::id::ShardId;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::time::sleep;

use super::{BackupStatus, Backups, Cut, file::Header, target::Target};

const FIRST_CHECK_AFTER: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum delay before a failed backup is retried.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// Takes the configured backups. Runs forever.
pub async fn run(backups: Arc<Backups>, mut target: Target, metrics: Metrics) {
    let config = &backups.config.backup;
    let every_seconds = backups.config.backup.every_seconds;
    metrics.add(
        "everlog_backup_last_success_timestamp_seconds",
        "Time of the latest backup, in seconds since the Unix epoch",
        backups.newest.clone(),
    );
    let failures = metrics.add(
        "everlog_backups_failed",
        "Scheduled backups that failed",
        <Counter>::default(),
    );
    metrics
        .add(
            "everlog_backup_interval_seconds",
            "Configured interval between backups",
            <Gauge>::default(),
        )
        .set(every_seconds as i64);

    *backups.status() =
        BackupStatus { target: config.target.clone(), every_seconds, ..Default::default() };
    let mut pause = FIRST_CHECK_AFTER;
    loop {
        sleep(pause.min(Duration::from_secs(every_seconds))).await;

        let shared = backups.clone();
        let check = move || (create_backup(&shared, &mut target, false), target);
        let result;
        (result, target) = match spawn_blocking(check).await.map_err(|ended| ended.try_into_panic())
        {
            Ok(checked) => checked,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_stopping)) => return,
        };

        pause = if result.is_ok() { CHECK_INTERVAL } else { RETRY_AFTER };
        let mut status = backups.status();
        status.error = result.err().map(|error| format!("{error:#}"));
        if let Some(error) = &status.error {
            failures.inc();
            tracing::error!(to = config.target, "backup failed: {error}");
        }
    }
}

/// Takes a backup to the configured target now.
pub async fn take_now(backups: Arc<Backups>) -> Result<()> {
    let config = backups.config.clone();
    ensure!(
        !config.backup.target.is_empty(),
        "set `backup.target`, or run `everlog backup create`"
    );
    audit::record(&backups.context, "Backup", String::new()).await;
    spawn_blocking(move || {
        create_backup(&backups, &mut Target::new(&config.backup.target, &config.encryption)?, true)
    })
    .await?
}

/// Takes a backup if one is due or `is_forced`, and deletes those that are no longer needed.
/// Blocks.
fn create_backup(backups: &Backups, target: &mut Target, is_forced: bool) -> Result<()> {
    let context = &backups.context;
    let config = &backups.config.backup;
    let mut ours = target.of_cluster(context.peers.identity().cluster_id().unwrap_or_default())?;
    let now = context.clock.time();
    // Ignore backups from the future, taken with a wrong clock: they must neither delay nor expire
    // the others.
    ours.retain(|header| header.time <= now + Duration::from_secs(1));

    let newest = ours.iter().rev().find(|it| target.chain(&it.name()).is_ok());
    backups.set_newest(newest);
    let is_due =
        newest.is_none_or(|header| now.since(header.time).as_secs() >= config.every_seconds);
    if !(is_forced || (is_due && context.router.is_leader(ShardId::METADATA))) {
        return Ok(());
    }

    // Also expire before the backup, since the target may be full.
    expire(target, &ours, config.keep)?;

    let base = target.base(newest, config.increments_max);
    let (cut, _guard) = block_on(Cut::find(backups, Some(&base)))?;
    let encryption = &target.encryption;
    let header = target.save(|file| Ok(cut.write(file, encryption)?))?.header;
    tracing::info!(name = header.name(), base = header.base, "backup completed");
    backups.set_newest(Some(&header));
    backups.status().error = None;

    let ours =
        target.of_cluster(&header.cluster_id)?.into_iter().filter(|it| it.time <= header.time);
    expire(target, &ours.collect::<Vec<_>>(), config.keep)
}

/// Deletes the backups that the last `keep` do not depend on. Deletes newest first, so that every
/// remaining chain is complete.
fn expire(target: &mut Target, backups: &[Header], keep: usize) -> Result<()> {
    let names = backups.iter().rev().map(Header::name);
    let mut needed = BTreeSet::new();
    for name in names.clone().take(keep) {
        match target.chain(&name) {
            Ok(chain) => needed.extend(chain),
            Err(error) => {
                tracing::warn!(
                    "older backups are not deleted, since a retained one is incomplete: {error:#}"
                );
                return Ok(());
            }
        }
    }

    for name in names.filter(|name| !needed.contains(name)) {
        target.remove(&name)?;
    }
    Ok(())
}
