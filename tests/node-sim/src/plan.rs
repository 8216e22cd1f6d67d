//! The plan of a run, by swarm testing: each seed enables a random subset of the faults and of the
//! features, so that those few meet often. Limits are tiny, so that snapshots, compactions and
//! purges are common.

mod file;

use std::{fmt, time::Duration};

use everlog_cluster_tests::mix::{FEATURES, feature::Feature};
use everlog_common::config::{Config, MEMORY_LIMIT_MIN, Raft, Store};
use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use serde::{Deserialize, Serialize};

/// Machines that only run a node once the operator has added them.
const SPARES: usize = 2;
const MACHINES_MAX: usize = 7;
/// All steps begin within this time.
const SCHEDULE_MILLIS: u64 = 12_000;
/// Enough for 5 to 20 checkpoints, and for the journal's large signals.
const AGING: Duration = Duration::from_secs(20);
/// A clock that is wrong by more than any timeout, and than the shortest retention.
const A_DAY_MILLIS: i64 = 25 * 3_600_000;
const A_MONTH_MILLIS: i64 = 30 * 24 * 3_600_000;
/// The largest error that a quorum of the clocks may have.
const SHARED_ERROR_MILLIS_MAX: i64 = 5_000;
/// The error of cluster time that nodes with right clocks tolerate among each other.
const TIME_TOLERANCE: Duration = Duration::from_millis(2_500);

#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    /// For the test of a known bug: a part of the violation that it causes.
    pub(crate) expected_failure: Option<String>,
    /// The seed of all choices that the plan leaves open, such as the order of packets.
    pub(crate) seed: u64,
    /// The number of nodes at the start.
    pub(crate) nodes: usize,
    pub(crate) machines: usize,
    /// The settings that all nodes share.
    #[serde(serialize_with = "file::without_defaults")]
    pub(crate) config: Config,
    pub(crate) is_encrypted: bool,
    #[serde(rename = "latency_max_ms", with = "file::millis")]
    pub(crate) latency_max: Duration,
    #[serde(rename = "sync_latency_ms", with = "file::millis")]
    pub(crate) sync_latency: Duration,
    /// The features of the process tests' workload that run beside the simulation's own.
    #[serde(with = "file::features")]
    pub(crate) mix: Vec<&'static dyn Feature>,
    pub(crate) steps: Vec<Step>,
    pub(crate) has_scheduled_backups: bool,
    /// For this long before the other work and the faults, only the
    /// [journal](crate::workload::journal) grows.
    #[serde(default, rename = "aging_ms", with = "file::millis")]
    pub(crate) aging: Duration,
    /// Whether the [work with long timeouts](crate::workload::long) runs during the faults.
    #[serde(default)]
    pub(crate) has_long_timeouts: bool,
}

/// One fault, or one command of the operator.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Step {
    /// The position in the seed's whole schedule.
    pub(crate) number: usize,
    #[serde(rename = "at_ms", with = "file::millis")]
    pub(crate) at: Duration,
    #[serde(rename = "lasts_ms", with = "file::millis")]
    pub(crate) lasts: Duration,
    pub(crate) action: Action,
    /// The affected machines: one, a quorum, or all.
    pub(crate) machines: Vec<usize>,
    /// The seed of the step's own choices, which thus do not change when other steps are left out.
    pub(crate) seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) enum Action {
    /// SIGTERM.
    Stop,
    /// SIGKILL. Unsynced writes stay in the page cache.
    Kill,
    PowerCut,
    /// A power cut in the middle of a disk operation.
    PowerCutWhileWriting,
    /// Packets between the machines and all others arrive only after the partition.
    Partition,
    /// Only the link between two machines is cut.
    PartialPartition,
    /// Packets from the machines to all others are lost.
    OneWayLoss,
    /// Packets are lost in both directions, and new connections are refused.
    Firewall,
    SlowNetwork,
    SlowDisk,
    HangingDisk,
    FullDisk,
    /// The process has reached its memory limit.
    LowMemory,
    /// A write or a sync fails.
    DiskError,
    BitRot,
    /// Generations of the value log are corrupted or emptied, while each row keeps one intact copy.
    /// That needs neither an operator nor a restart.
    HistoryRot,
    /// The same for bits of SSTables. That needs no operator.
    TableRot,
    /// Most generations of the value log are damaged on all nodes at once, so that some runs are
    /// lost.
    HistoryLoss,
    /// The system clock is wrong by this many milliseconds.
    ClockStep(i64),
    /// All nodes restart, in any order, and these machines boot with such a clock.
    BootWithWrongClock(i64),
    /// The machine sleeps, and its monotonic clock stands still.
    Suspend,
    /// All nodes restart at each other's addresses, and their names are stale for a while.
    SwappedAddresses,
    /// The node starts on an empty directory, as after a missing mount.
    EmptyDirectory,
    /// The node is stopped, and its directory is moved to another disk.
    CopiedDirectory,
    /// The directory is replaced by a copy from the beginning of the step.
    RolledBackDirectory,
    /// All directories are replaced by copies of different ages, as from snapshots of their
    /// volumes.
    RolledBackCluster,
    /// The machine never returns.
    LostMachine,
    /// If the plan has long timeouts, one of the two workers of that work is killed or frozen.
    WorkerCrash,
    Join,
    Drain,
    Remove,
    /// The node rejoins with an empty directory, under its old name.
    Replace,
    SetReplicas,
    TransferLeader,
    /// Leaders change about twice a second, while batch operations run.
    LeaderChurn,
    ChangeSetting,
    RotateKey,
    Upgrade,
    /// The commands that only read, such as `everlog top`.
    Inspect,
    /// A ledger is quarantined and released.
    Quarantine,
    Backup,
    /// After all other steps, every disk is lost, and the last backup is restored.
    Restore,
    /// After all other steps, the operator forces a new cluster from the directories of the step's
    /// machines.
    Recover,
    /// After all checks, one node stays down while the cluster is written to, and then while it is
    /// idle.
    LongOutage,
    /// After all checks, the disk or the network of one node, or of all, stays slow under load.
    SlowNode,
    /// After all checks, a node is killed or cut off while workers take a backlog.
    Backlog,
    /// After all checks, a worker is sent more large tasks than its node has memory for.
    LargeTasks,
    /// After all checks, a node is cut off from its peers, and is read from.
    StaleLeader,
    /// After all checks, the threads that serve callers compute for seconds, on one node or on all.
    BusyNode,
    /// After all checks, a node on which polls wait sends and receives nothing, not even a reset.
    SilentNode,
    /// After all checks, a node is cut off for over a minute while workers take a backlog.
    LongPartition,
    /// After all checks, a worker that holds tasks is killed or frozen.
    DeadWorker,
    /// After all checks, a worker that holds tasks reconnects, and then pauses.
    PausedWorker,
    /// After all checks, the nodes restart one by one while workers hold tasks.
    RollingRestart,
}

impl Action {
    const ALL: &[Action] = {
        use Action::*;
        &[
            Stop,
            Kill,
            PowerCut,
            PowerCutWhileWriting,
            Partition,
            PartialPartition,
            OneWayLoss,
            Firewall,
            SlowNetwork,
            SlowDisk,
            HangingDisk,
            FullDisk,
            LowMemory,
            DiskError,
            BitRot,
            HistoryRot,
            TableRot,
            HistoryLoss,
            ClockStep(0),
            BootWithWrongClock(0),
            Suspend,
            SwappedAddresses,
            EmptyDirectory,
            CopiedDirectory,
            RolledBackDirectory,
            RolledBackCluster,
            LostMachine,
            Join,
            Drain,
            Remove,
            Replace,
            SetReplicas,
            TransferLeader,
            LeaderChurn,
            ChangeSetting,
            RotateKey,
            Upgrade,
            Inspect,
            Quarantine,
            Backup,
        ]
    };

    /// The final steps that check the work with long timeouts under one kind of fault.
    const OF_LONG_WORK: &[Action] = {
        use Action::*;
        &[SilentNode, LongPartition, DeadWorker, PausedWorker, RollingRestart]
    };

    fn affects_one_machine(self) -> bool {
        use Action::*;
        matches!(
            self,
            LostMachine
                | WorkerCrash
                | Join
                | Drain
                | Remove
                | Replace
                | SetReplicas
                | TransferLeader
                | LeaderChurn
                | ChangeSetting
                | RotateKey
                | Upgrade
                | Inspect
                | Quarantine
                | Backup
                | Restore
                | LongOutage
                | SlowNode
                | Backlog
                | LargeTasks
                | StaleLeader
                | BusyNode
        ) || Action::OF_LONG_WORK.contains(&self)
    }

    /// The error of the clocks in milliseconds, if this is a fault of clocks.
    fn clock_error(self) -> Option<i64> {
        match self {
            Action::ClockStep(millis) | Action::BootWithWrongClock(millis) => Some(millis),
            _ => None,
        }
    }

    /// Whether a node loses writes as soon as the step begins.
    pub(crate) fn loses_state(self) -> bool {
        use Action::*;
        matches!(self, PowerCut | EmptyDirectory | LostMachine | Replace)
    }

    /// Whether the run executes the step at a fixed stage, instead of at its time.
    pub(crate) fn is_final(self) -> bool {
        use Action::*;
        matches!(
            self,
            Restore
                | Recover
                | LongOutage
                | SlowNode
                | Backlog
                | LargeTasks
                | StaleLeader
                | BusyNode
        ) || Action::OF_LONG_WORK.contains(&self)
    }
}

impl Step {
    /// The most copies of a row that the step may destroy, without regard to the others.
    fn destroyed_copies(&self) -> usize {
        use Action::*;
        match self.action {
            BitRot | HistoryLoss | EmptyDirectory | RolledBackDirectory | RolledBackCluster
            | LostMachine | Remove | Replace => self.machines.len(),
            SetReplicas => 2,
            // Only the directories of the step's machines are used.
            Recover => MACHINES_MAX,
            _ => 0,
        }
    }
}

impl Plan {
    pub(crate) fn of(seed: u64) -> Plan {
        let random = &mut StdRng::seed_from_u64(seed);
        let nodes = one_of(random, &[3, 3, 3, 3, 4, 5, 5, 5, 7]);
        let mix_size = one_of(random, &[0, 1, 2, 3]);
        let mut plan = Plan {
            expected_failure: None,
            seed,
            nodes,
            machines: MACHINES_MAX.min(nodes + SPARES),
            config: config(random, nodes),
            is_encrypted: random.random_ratio(1, 5),
            latency_max: Duration::from_millis(one_of(random, &[1, 10, 30])),
            sync_latency: Duration::from_millis(one_of(random, &[0, 1, 4, 12])),
            mix: FEATURES.sample(random, mix_size).copied().collect(),
            steps: schedule(random, nodes),
            has_scheduled_backups: random.random_ratio(1, 6),
            aging: if random.random_ratio(1, 6) { AGING } else { Duration::ZERO },
            has_long_timeouts: random.random(),
        };

        // These are drawn last and appended, so that a seed keeps its other steps and their numbers.
        let has_disaster = plan.step(Action::Restore).or(plan.step(Action::Recover)).is_some();
        let crash = (plan.has_long_timeouts && random.random()).then_some(Action::WorkerCrash);
        let last = (!has_disaster && random.random()).then(|| one_of(random, Action::OF_LONG_WORK));
        for action in crash.into_iter().chain(last) {
            let number = plan.steps.len();
            plan.steps.push(Step { number, ..step(random, action, nodes, 0) });
        }

        let is_batches = |feature: &&&dyn Feature| feature.name() == "batches";
        if plan.step(Action::LeaderChurn).is_some() && !plan.mix.iter().any(|it| is_batches(&it)) {
            plan.mix.extend(FEATURES.iter().find(is_batches));
        }
        plan
    }

    pub(crate) fn step(&self, action: Action) -> Option<&Step> {
        self.steps.iter().find(|step| step.action == action)
    }

    /// The largest error of cluster time that the steps excuse: those that may affect a quorum.
    pub(crate) fn time_tolerance(&self) -> Duration {
        let faults = || self.steps.iter().filter(|step| step.action.clock_error().is_some());
        if faults().map(|step| step.machines.len()).sum::<usize>() <= 1 {
            return TIME_TOLERANCE;
        }
        let millis = faults().filter_map(|step| step.action.clock_error()).map(i64::unsigned_abs);
        TIME_TOLERANCE + Duration::from_millis(millis.sum())
    }

    /// The most copies of a row that the steps may destroy together.
    pub(crate) fn destroyed_copies(&self) -> usize {
        self.steps.iter().map(Step::destroyed_copies).sum()
    }
}

fn one_of<T: Copy>(random: &mut StdRng, values: &[T]) -> T {
    values[random.random_range(0..values.len())]
}

fn config(random: &mut StdRng, nodes: usize) -> Config {
    let snapshot_entries = one_of(random, &[10, 40, 20_000]);
    let raft = Raft {
        shards: one_of(random, &[1, 2, 3, 4]) + u64::from(nodes > 3),
        replicas: if nodes >= 5 { one_of(random, &[3, 3, 5]) } else { 3 },
        append_entries_max: one_of(random, &[2, 512]),
        snapshot_entries,
        snapshot_keep_entries: one_of(random, &[0, 5, 50]),
        lag_entries_max: 2 * snapshot_entries,
        consistency_check_ms: 3_000,
        ..Raft::default()
    };
    let store = Store {
        segment_bytes: 1 << 20,
        log_bytes_max: 4 << 20,
        batch_bytes_max: one_of(random, &[2 << 10, 16 << 20]),
        checkpoint_bytes: one_of(random, &[32 << 10, 256 << 10, 32 << 20]),
        checkpoint_seconds: one_of(random, &[1, 2, 4]),
        scrub_seconds: one_of(random, &[30, 86_400]),
        erase_seconds: one_of(random, &[20, 86_400]),
        ..Store::default()
    };
    Config { raft, store, insecure: true, memory_limit: MEMORY_LIMIT_MIN, ..Config::default() }
}

fn schedule(random: &mut StdRng, nodes: usize) -> Vec<Step> {
    let kinds = random.random_range(1..=6);
    let enabled: Vec<Action> = Action::ALL.sample(random, kinds).copied().collect();
    let mut actions: Vec<Action> =
        (0..random.random_range(1..=8)).map(|_| one_of(random, &enabled)).collect();
    match random.random_range(0..12) {
        0 | 1 => actions.extend([Action::Backup, Action::Backup, Action::Restore]),
        2 => actions.push(Action::Recover),
        3 | 4 => actions.push(Action::LongOutage),
        5 => actions.push(Action::SlowNode),
        6 | 7 => actions.push(Action::Backlog),
        8 => actions.push(Action::StaleLeader),
        9 => actions.push(Action::BusyNode),
        10 if random.random() => actions.push(Action::LargeTasks),
        _ => {}
    }
    let clock_steps = actions.iter().filter_map(|action| action.clock_error()).count();
    let mut steps: Vec<Step> =
        actions.into_iter().map(|action| step(random, action, nodes, clock_steps)).collect();
    steps.sort_by_key(|step| (step.action.is_final(), step.at));
    steps.into_iter().enumerate().map(|(number, step)| Step { number, ..step }).collect()
}

fn step(random: &mut StdRng, mut action: Action, nodes: usize, clock_steps: usize) -> Step {
    let count = match action {
        Action::PartialPartition => 2,
        Action::HistoryLoss | Action::RolledBackCluster | Action::SwappedAddresses => nodes,
        Action::BootWithWrongClock(_) => 1,
        _ if action.affects_one_machine() => 1,
        _ => one_of(random, &[1, 1, 1, 2, nodes / 2 + 1, nodes]),
    };
    // A quorum that agrees on a later day does move the cluster's time there, and retention deletes
    // histories.
    let may_be_large = count == 1 && clock_steps == 1;
    let limited = |millis| if may_be_large { millis } else { SHARED_ERROR_MILLIS_MAX };
    match &mut action {
        Action::ClockStep(millis) => {
            *millis =
                one_of(random, &[300, 2_000, limited(A_DAY_MILLIS)]) * one_of(random, &[-1, 1]);
        }
        Action::BootWithWrongClock(millis) => {
            *millis = limited(A_MONTH_MILLIS) * one_of(random, &[-1, 1]);
        }
        _ => {}
    }
    let mut machines = (0..nodes).sample(random, count);
    machines.sort_unstable();
    let longest = one_of(random, &[500, 5_000, 20_000]);
    Step {
        number: 0,
        at: Duration::from_millis(random.random_range(0..SCHEDULE_MILLIS)),
        lasts: Duration::from_millis(random.random_range(longest / 4..longest)),
        action,
        machines,
        seed: random.random(),
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machines: Vec<_> =
            self.machines.iter().map(|index| format!("m{}", index + 1)).collect();
        write!(f, "step {}: {:?} on {}", self.number, self.action, machines.join(" "))?;
        if self.action.is_final() {
            Ok(())
        } else {
            write!(f, " at {:.1?} for {:.1?}", self.at, self.lasts)
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Raft { shards, replicas, snapshot_entries, .. } = self.config.raft;
        let mix: Vec<_> = self.mix.iter().map(|feature| feature.name()).collect();
        write!(
            f,
            "seed {}: {} nodes, {shards} shards, {replicas} replicas, a snapshot every {snapshot_entries} entries, \
             {}encrypted, {}{}{}mix {mix:?}",
            self.seed,
            self.nodes,
            if self.is_encrypted { "" } else { "not " },
            if self.has_scheduled_backups { "scheduled backups, " } else { "" },
            if self.aging.is_zero() { "" } else { "aged, " },
            if self.has_long_timeouts { "long timeouts, " } else { "" },
        )?;
        self.steps.iter().try_for_each(|step| write!(f, "\n{step}"))
    }
}
