//! Scheduled backups. The leader of shard 0 takes them. The files in the target determine when the
//! next one is due, so the schedule survives restarts and leader changes.

use std::{io, sync::Arc, time::Duration};

use anyhow::{Result, anyhow, ensure};
use everlog_api::status::of_reject;
use everlog_common::metrics::Metrics;
use everlog_engine::cluster::{COPY_WARNING, Request};
use everlog_raft_store::threads::{block_on, spawn_blocking};
use everlog_runtime::{drivers::cluster, services::audit};
use everlog_types::id::ShardId;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::time::sleep;

use super::{BackupStatus, Backups, Cut, expiry, file::Header, target::Target};
use crate::{
    owner::{Owner, Place},
    store::{self, Store},
};

const FIRST_FORMAT_WITH_MARKERS: u32 = 23;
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
    let store = store::open(&config.target).expect("the target has been opened before");
    let mut pause = FIRST_CHECK_AFTER;
    loop {
        sleep(pause.min(Duration::from_secs(every_seconds))).await;

        let (shared, store) = (backups.clone(), store.clone());
        let check = move || (back_up_if_due(&shared, &mut target, &store), target);
        let result;
        (result, target) = match spawn_blocking(check).await.map_err(|ended| ended.try_into_panic())
        {
            Ok(checked) => checked,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_stopping)) => return,
        };

        // Looking for the target costs little, unlike another attempt.
        let has_failed = result.is_err() && backups.check_target().is_ok();
        pause = if has_failed { RETRY_AFTER } else { CHECK_INTERVAL };
        let mut status = backups.status();
        status.error = result.err().map(|error| format!("{error:#}"));
        if let Some(error) = &status.error {
            failures.inc();
            tracing::error!(to = config.target, "backup failed: {error}");
        }
    }
}

/// Takes a backup to the configured target now, which the schedule does not delete.
pub async fn take_now(backups: Arc<Backups>) -> Result<()> {
    let config = backups.config.clone();
    ensure!(
        !config.backup.target.is_empty(),
        "set `backup.target`, or run `everlog backup create`"
    );
    ensure!(!backups.context.cluster.borrow().ownership.is_copy(), COPY_WARNING);
    audit::record(&backups.context, "Backup", String::new()).await;
    spawn_blocking(move || {
        let mut target = Target::new(&config.backup.target, &config.encryption)?;
        own(&backups, &mut target, &store::open(&config.backup.target)?)?;
        let ours = of_this_cluster(&backups, &mut target)?;
        let newest = newest_scheduled(&mut target, &ours);
        create_backup(&backups, &mut target, newest, false).map(drop)
    })
    .await?
}

/// Takes a backup if one is due, and deletes those that are no longer needed. Blocks.
fn back_up_if_due(backups: &Backups, target: &mut Target, store: &Arc<dyn Store>) -> Result<()> {
    let (context, config) = (&backups.context, &backups.config.backup);
    let ownership = context.cluster.borrow().ownership.clone();
    let is_leader = context.router.is_leader(ShardId::METADATA);
    if ownership.is_copy() || !(is_leader || ownership.backup_targets.contains(&config.target)) {
        return Ok(());
    }

    own(backups, target, store)?;
    let ours = of_this_cluster(backups, target)?;
    let newest = newest_scheduled(target, &ours);
    backups.set_newest(newest);
    let now = context.clock.time();
    let is_due = newest.is_none_or(|it| now.since(it.time).as_secs() >= config.every_seconds);
    if !(is_due && is_leader) {
        return Ok(());
    }

    // Also expire before the backup, since the target may be full.
    expire(target, &ours, config.keep)?;
    let header = create_backup(backups, target, newest, true)?;

    // The volume may have gone away meanwhile, and left the backup below its mount point.
    own(backups, target, store)?;
    backups.set_newest(Some(&header));
    let ours = of_this_cluster(backups, target)?;
    expire(target, &ours, config.keep)
}

/// Fails unless the target is this cluster's. A target gets its marker at its first use, or if it has
/// backups from before there were markers.
fn own(backups: &Backups, target: &mut Target, store: &Arc<dyn Store>) -> Result<()> {
    let (context, location) = (&backups.context, &backups.config.backup.target);
    let rejected = |reject| anyhow!("{}", of_reject(reject).message());
    let is_new = || !context.cluster.borrow().ownership.backup_targets.contains(location);
    if is_new() {
        block_on(cluster::refresh(context)).map_err(rejected)?;
    }

    let is_new = is_new();
    if is_new {
        target.create()?;
    }
    let owner = Owner::of(context);
    let place =
        Place { store: store.clone(), dir: String::new(), location: location.clone(), owner };
    let owned = place.own(|| {
        let predates_markers = |it: &Header| it.format_version < FIRST_FORMAT_WITH_MARKERS;
        let ours = target.of_cluster(&place.owner.lineage).map_err(io::Error::other)?;
        Ok(is_new || ours.iter().any(predates_markers))
    });
    *backups.missing_target.lock() = owned.as_ref().err().map(ToString::to_string);
    owned?;

    if is_new {
        let request = Request::AddBackupTarget { target: location.clone() };
        block_on(cluster::decide(context, request)).map_err(rejected)?;
    }
    Ok(())
}

/// The cluster's backups, the oldest first. Those from the future, taken with a wrong clock, are
/// left out: they must neither delay nor expire the others.
fn of_this_cluster(backups: &Backups, target: &mut Target) -> Result<Vec<Header>> {
    let context = &backups.context;
    let mut ours = target.of_cluster(context.peers.identity().cluster_id().unwrap_or_default())?;
    let now = context.clock.time();
    ours.retain(|header| header.time <= now + Duration::from_secs(1));
    Ok(ours)
}

/// The schedule builds only on its own backups, since an operator may delete any other.
fn newest_scheduled<'a>(target: &mut Target, ours: &'a [Header]) -> Option<&'a Header> {
    ours.iter().rev().find(|it| it.is_scheduled && target.chain(&it.name()).is_ok())
}

fn create_backup(
    backups: &Backups,
    target: &mut Target,
    newest: Option<&Header>,
    is_scheduled: bool,
) -> Result<Header> {
    let base = target.base(newest, &backups.config.backup);
    let (mut cut, _guard) = block_on(Cut::find(backups, Some(&base)))?;
    cut.header.is_scheduled = is_scheduled;

    let encryption = &target.encryption;
    let header = target.save(|file| Ok(cut.write(file, encryption)?))?.header;
    tracing::info!(name = header.name(), base = header.base, "backup completed");
    Ok(header)
}

fn expire(target: &Target, ours: &[Header], keep: usize) -> Result<()> {
    match expiry::expired(ours, &target.losses()?, keep) {
        Ok(names) => names.iter().try_for_each(|name| {
            target.remove(name)?;
            tracing::info!(name, "deleted a scheduled backup that newer ones replace");
            Ok(())
        }),
        Err(missing) => {
            tracing::warn!(missing, "no backup is deleted, since a retained one is incomplete");
            Ok(())
        }
    }
}
