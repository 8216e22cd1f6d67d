//! Repairs the damaged generations of this node's value log from the other replicas, and reports
//! what is lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use everlog_engine::{base::text::shell_word, cluster::Cluster, workflow::read::execution_core};
use everlog_raft_store::{Repair, threads::spawn_blocking};
use everlog_state::base::{reject::Reject, rows};
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::RunKey,
};
use tokio::time::{Instant, sleep};

use crate::drivers::{
    context::NodeContext,
    lost_runs::{Lists, LostRuns},
    readers::Class,
    replicas::{self, Fetched},
    scan::CountingReader,
};

/// While damage remains, the pause between two rounds is this long, or that many times as long as a
/// round.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 20;
/// The most runs that a health check names.
const LISTED_MAX: usize = 100;

/// The failure of a round, which the next one repeats.
#[derive(Debug, thiserror::Error)]
enum RepairError {
    #[error("{0:?} is no history row")]
    NotHistory(Vec<u8>),
    #[error("cannot fetch copies from the other replicas: {0:?}")]
    Fetch(Reject),
    #[error("cannot look up the runs whose history has a gap: {0:?}")]
    Lookup(Reject),
    #[error(transparent)]
    Store(#[from] everlog_raft_store::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Runs forever.
pub async fn run(context: NodeContext) {
    let mut has_failed = false;
    loop {
        let began = Instant::now();
        let outcome = round(&context).await;
        if let Err(error) = &outcome
            && !has_failed
        {
            tracing::warn!("cannot repair damaged history yet: {error}");
        }
        has_failed = outcome.is_err();

        let is_done = outcome.unwrap_or(false);
        tokio::select! {
            () = context.tables.value_damage_found() => {}
            () = context.lost_runs.gap_found() => {}
            () = sleep(PAUSE_MIN.max(PAUSE_FACTOR * began.elapsed())), if !is_done => {}
        }
    }
}

/// Tries to repair each damaged generation. Returns whether nothing is left to watch.
async fn round(context: &NodeContext) -> Result<bool, RepairError> {
    let mut left = Lists::default();
    let mut failure = Ok(());
    let mut repairs = context.tables.repairs();
    loop {
        let next;
        (next, repairs) = spawn_blocking(move || (repairs.next(), repairs)).await?;
        let Some(next) = next else { break };
        // One generation that cannot be repaired must not hold up the others.
        failure = failure.and(async { repair(context, next?, &mut left).await }.await);
    }

    let with_gaps = context.lost_runs.lists().with_gaps.clone();
    let deleted = context.readers.run(Class::Scan, NamespaceId::none(), move |tables, _| {
        let is_deleted = |run: &RunKey| execution_core(&CountingReader::new(tables), run).is_none();
        Vec::from_iter(with_gaps.into_iter().filter(is_deleted))
    });
    let deleted = deleted.await;

    let mut lists = context.lost_runs.lists();
    for run in left.unreadable.difference(&lists.unreadable) {
        tracing::error!(?run, "a part of a history is lost: no replica has an intact copy");
    }
    for run in deleted.iter().flatten() {
        lists.with_gaps.remove(run);
    }
    lists.unreadable = left.unreadable;
    lists.waiting = &left.waiting - &lists.unreadable;

    failure?;
    deleted.map_err(RepairError::Lookup)?;
    Ok(lists.unreadable.is_empty() && lists.waiting.is_empty() && lists.with_gaps.is_empty())
}

/// Repairs one generation as far as possible, and adds the runs that stay damaged to `left`.
async fn repair(
    context: &NodeContext,
    mut repair: Repair,
    left: &mut Lists,
) -> Result<(), RepairError> {
    let run_of = |key: &[u8]| {
        rows::parse_history_row(key).ok_or_else(|| RepairError::NotHistory(key.to_vec()))
    };
    let mut by_shard = BTreeMap::<ShardId, BTreeMap<_, _>>::new();
    for (key, pointer) in repair.wanted() {
        let shard = context.router.shard_of_slot(run_of(key)?.workflow.slot());
        by_shard.entry(shard).or_default().insert(key.clone(), *pointer);
    }

    let mut fetched_rows = 0;
    for (shard, wanted) in by_shard {
        let fetched = replicas::fetch(context, shard, &wanted).await.map_err(RepairError::Fetch)?;
        for (key, outcome) in fetched {
            match outcome {
                Fetched::Found(value) => {
                    repair.supply(&key, value);
                    fetched_rows += 1;
                }
                Fetched::Lost => {
                    repair.write_off(&key);
                    left.unreadable.insert(run_of(&key)?);
                }
                Fetched::Undecided => {
                    repair.postpone(&key);
                    left.waiting.insert(run_of(&key)?);
                }
            }
        }
    }

    let generation = repair.path();
    if spawn_blocking(move || repair.finish()).await?? {
        tracing::info!(generation, fetched_rows, "rewrote a damaged generation of history");
    }
    Ok(())
}

/// The health check that lists the runs whose history cannot be served.
pub fn check(lost_runs: &LostRuns, cluster: &Cluster) -> Result<(), DamagedHistory> {
    let Lists { unreadable, waiting, with_gaps } = lost_runs.lists().clone();
    let lost = &unreadable | &with_gaps;
    if lost.is_empty() && waiting.is_empty() {
        return Ok(());
    }
    Err(DamagedHistory {
        lost: RunList::new(&lost, cluster),
        waiting: RunList::new(&waiting, cluster),
    })
}

/// The runs whose history cannot be served.
#[derive(Debug, thiserror::Error)]
pub struct DamagedHistory {
    lost: RunList,
    /// A replica that does not respond may still have these.
    waiting: RunList,
}

impl fmt::Display for DamagedHistory {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DamagedHistory { lost, waiting } = self;
        if lost.count > 0 {
            write!(
                to,
                "history is lost on all replicas. Restore these runs from a backup, or delete \
                 them; see \"Lost history\" in docs/operations/disks.md{lost}"
            )?;
        }
        if lost.count > 0 && waiting.count > 0 {
            writeln!(to)?;
        }
        if waiting.count > 0 {
            write!(
                to,
                "history is damaged on all replicas that respond. Start the other nodes, or \
                 remove those that are lost, for these runs{waiting}"
            )?;
        }
        Ok(())
    }
}

/// A number of runs, and the [names](describe) of the first.
#[derive(Debug)]
struct RunList {
    count: usize,
    names: Vec<String>,
}

impl RunList {
    fn new(runs: &BTreeSet<RunKey>, cluster: &Cluster) -> RunList {
        let names = runs.iter().take(LISTED_MAX).map(|run| describe(run, cluster)).collect();
        RunList { count: runs.len(), names }
    }
}

impl fmt::Display for RunList {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        for name in &self.names {
            write!(to, "\n  {name}")?;
        }
        if self.count > LISTED_MAX {
            write!(to, "\n  and {} more", self.count - LISTED_MAX)?;
        }
        Ok(())
    }
}

/// Names a run by the flags with which the `temporal` command selects it, for a shell.
pub fn describe(run: &RunKey, cluster: &Cluster) -> String {
    let id = &run.workflow.namespace_id;
    let namespace = cluster
        .namespaces
        .get(id)
        .map_or_else(|| id.to_string(), |namespace| namespace.name.clone());
    format!(
        "--namespace {} --workflow-id {} --run-id {}",
        shell_word(&namespace),
        shell_word(&run.workflow.workflow_id),
        run.run_id
    )
}
