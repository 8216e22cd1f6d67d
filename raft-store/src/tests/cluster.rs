//! Three members of a group in one thread, on disks and a network that fail.
//!
//! openraft, the log and the tables are real; the disks are [`SimDisk`]s, messages are calls that travel for a
//! while, and the clock is simulated: it moves only when every task and every log has done what there was to do.
//! From its seed each scenario draws one kind of fault or two, and for some seconds they come and go while clients
//! write. Then all is healed, and within ten seconds every client must be answered and every member have the same
//! rows, with all that was acknowledged in them once, and nothing twice.
//!
//! It is not the same bit for bit when a seed is run again: openraft draws the timeouts of elections by itself, and
//! the writer of a log is a thread. What is above the store, a node's shards and its place among its peers, has
//! no part in it.
//!
//! `EVERLOG_CLUSTER_SEEDS` says how many scenarios there are, `EVERLOG_CLUSTER_FIRST` with which to go on, and
//! `EVERLOG_CLUSTER_SEED` runs one alone.

mod network;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::time::{Instant, advance, sleep, timeout};

use super::support::{World, key, options, prefix, rows};
use crate::{
    Batch, Error, KeyRange, Machine, Member, Payload, StateMachine, Store, Types, Value, disk::Disk as _,
};
use network::Network;

type Raft = openraft::Raft<Types, StateMachine>;

const SEEDS: u64 = FAULTS.len() as u64;
/// A long run says how far it is.
const SCENARIOS_BETWEEN_WORDS: u64 = 100;
const MEMBERS: u64 = 3;
const GROUP: u64 = 1;
const CLIENTS: u64 = 4;
/// The clock moves in such steps.
const STEP: Duration = Duration::from_millis(5);
const TROUBLE: Duration = Duration::from_secs(12);
/// All must be well so soon after the last fault.
const HEALED_WITHIN: Duration = Duration::from_secs(10);
/// A process that ended by itself is started again, as an operator's supervisor does.
const STARTED_AGAIN_AFTER: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// A group is compared, cut and sent as a snapshot after few entries, so that it happens often.
const SNAPSHOT_ENTRIES: u64 = 60;
/// A log that cannot write for this long of real time is not waited for.
const REST_LIMIT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// Nobody hears the member, and it hears nobody.
    CutOff,
    /// It hears the others, and they don't hear it.
    Mute,
    Deaf,
    /// Messages between two members never arrive.
    Lost,
    /// All messages of a member take long.
    Slow,
    PowerCut,
    /// Of all members at the same moment.
    Blackout,
    /// The next sync fails, or the next write.
    SyncFails,
    WriteFails,
    DiskFull,
    DiskHangs,
    /// A bit of the log is another when the power is back.
    BitFlips,
}

const FAULTS: [Fault; 12] = [
    Fault::CutOff,
    Fault::Mute,
    Fault::Deaf,
    Fault::Lost,
    Fault::Slow,
    Fault::PowerCut,
    Fault::Blackout,
    Fault::SyncFails,
    Fault::WriteFails,
    Fault::DiskFull,
    Fault::DiskHangs,
    Fault::BitFlips,
];

#[test]
fn nothing_acknowledged_is_lost_by_a_power_cut_a_partition_or_a_sick_disk() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let only = number("EVERLOG_CLUSTER_SEED");
    let first = number("EVERLOG_CLUSTER_FIRST").unwrap_or(0);
    let seeds = first..number("EVERLOG_CLUSTER_SEEDS").unwrap_or(SEEDS);
    let seeds = only.map_or(seeds, |seed| seed..seed + 1);
    let (mut seen, count) = (BTreeMap::<Fault, usize>::new(), seeds.end - seeds.start);
    let (mut acknowledged, mut unknown) = (0, 0);
    for seed in seeds {
        if seed % SCENARIOS_BETWEEN_WORDS == 0 && seed > 0 {
            println!("{seed} scenarios");
        }
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().start_paused(true).max_blocking_threads(1).build();
        let told = runtime.expect("a runtime").block_on(async {
            let mut scenario = Scenario::begin(seed).await;
            scenario.live().await;
            scenario.heal().await;
            scenario.faults.iter().for_each(|fault| *seen.entry(*fault).or_default() += 1);
            scenario.judge()
        });
        acknowledged += told.0;
        unknown += told.1;
    }
    println!(
        "{count} scenarios, {acknowledged} writes acknowledged, {unknown} of unknown fate, faults: {seen:?}"
    );
    if only.is_none() {
        assert!(acknowledged > 100 * count, "too little was written to prove anything");
        assert!(seen.len() == FAULTS.len(), "some faults never came: {seen:?}");
    }
}

/// Counts how often each write was applied, and chains all of them.
struct Counting;

impl Machine for Counting {
    fn apply(&self, group: u64, index: u64, _term: u64, payload: &Payload, batch: &mut Batch) -> Bytes {
        let write = key(group, &format!("write/{}", String::from_utf8_lossy(&payload.bytes)));
        let times = batch.get(&write).map_or(0, |value| value.to_bytes()[0]) + 1;
        batch.put(write, Value::Bytes(Bytes::from(vec![times])));
        let before = batch.get(&key(group, "chain")).map(|value| value.to_bytes()).unwrap_or_default();
        let chain = xxhash_rust::xxh3::xxh3_64(&[&before[..], &payload.bytes, &index.to_be_bytes()].concat());
        batch.put(key(group, "chain"), Value::Bytes(Bytes::copy_from_slice(&chain.to_be_bytes())));
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: prefix(group), to: prefix(group + 1) }]
    }
}

struct Node {
    world: World,
    /// None while it is down.
    running: Option<(Raft, Arc<Store>)>,
    starts_at: Option<Instant>,
    /// Its log was found to be damaged, and it must not take part any more.
    is_damaged: bool,
    has_bad_disk: bool,
}

/// What clients were told.
#[derive(Default)]
struct Told {
    next: u64,
    acknowledged: BTreeSet<u64>,
    unknown: BTreeSet<u64>,
    is_over: bool,
}

struct Scenario {
    seed: u64,
    random: StdRng,
    nodes: BTreeMap<u64, Node>,
    network: Network,
    told: Arc<Mutex<Told>>,
    faults: Vec<Fault>,
    /// What happened when, for whoever looks into a failure.
    notes: Vec<String>,
    began: Instant,
    /// Faults that end by themselves.
    ends: Vec<(Instant, Fault, u64)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Scenario {
    async fn begin(seed: u64) -> Scenario {
        let mut random = StdRng::seed_from_u64(seed);
        // Each has its turn, and in every second turn another one comes with it.
        let (turn, at) = (seed / FAULTS.len() as u64, seed as usize % FAULTS.len());
        let other =
            FAULTS.choose(&mut random).filter(|other| (turn + seed) % 2 == 1 && **other != FAULTS[at]);
        let faults = [FAULTS[at]].into_iter().chain(other.copied()).collect();
        let node = |id: u64| {
            let world = World::new(seed * MEMBERS + id);
            Node { world, running: None, starts_at: None, is_damaged: false, has_bad_disk: false }
        };
        let mut scenario = Scenario {
            seed,
            random,
            nodes: (1..=MEMBERS).map(|id| (id, node(id))).collect(),
            network: Network::default(),
            told: Arc::default(),
            faults,
            notes: Vec::new(),
            began: Instant::now(),
            ends: Vec::new(),
        };
        for id in 1..=MEMBERS {
            scenario.start(id).await;
        }
        let members: BTreeMap<u64, Member> = (1..=MEMBERS).map(|id| (id, Member::default())).collect();
        let first = scenario.nodes[&1].running.as_ref().expect("it runs").0.clone();
        scenario.during(async move { first.initialize(members).await }).await.expect("the group is formed");
        for client in 0..CLIENTS {
            let start = Duration::from_millis(7 * client);
            tokio::spawn(write(scenario.network.clone(), scenario.told.clone(), start));
        }
        scenario
    }

    /// Lets time pass while something is waited for.
    async fn during<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            if let std::task::Poll::Ready(done) = futures::poll!(&mut future) {
                return done;
            }
            self.step().await;
        }
    }

    /// Everybody does what there is to do; then the clock moves.
    async fn step(&self) {
        let since = std::time::Instant::now();
        let rests = || {
            let mut running = self.nodes.values().filter_map(|node| Some((node, node.running.as_ref()?)));
            running.all(|(node, (_, store))| node.has_bad_disk || store.rests())
        };
        let has_bad_disk = self.nodes.values().any(|node| node.has_bad_disk);
        // Snapshots have one thread, so whoever comes last there is the last to be done.
        let last_in_line = || tokio::task::spawn_blocking(|| ());
        let (mut rested, mut last) = (0, last_in_line());
        // What a log has written makes others write.
        while rested < 2 && since.elapsed() < REST_LIMIT {
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
            if rests() && (has_bad_disk || last.is_finished()) {
                (rested, last) = (rested + 1, last_in_line());
            } else {
                rested = 0;
                std::thread::yield_now();
            }
        }
        advance(STEP).await;
    }

    fn note(&mut self, what: String) {
        self.notes.push(format!("{:.2} s: {what}", self.began.elapsed().as_secs_f64()));
    }

    async fn start(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("a member");
        (node.starts_at, node.has_bad_disk) = (None, false);
        let opened = node.world.open_with(options());
        let opened = opened.and_then(|store| Ok((store.group(GROUP, Arc::new(Counting))?, store)));
        let ((log, state), store) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                assert!(is_damage(&error), "seed {}: member {id} does not start: {error}", self.seed);
                node.is_damaged = true;
                return self.note(format!("member {id} is damaged: {error}"));
            }
        };
        let network = self.network.seen_from(id);
        let raft = self.during(Raft::new(id, Arc::new(config()), network, log, state)).await;
        let raft = raft.expect("the member starts");
        let store = Arc::new(store);
        self.network.join(id, raft.clone(), store.clone());
        self.nodes.get_mut(&id).expect("a member").running = Some((raft, store));
        self.note(format!("member {id} runs"));
    }

    /// The process is gone, and with it what was not synced.
    async fn crash(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("a member");
        node.world.disk.cut();
        node.starts_at = Some(Instant::now() + STARTED_AGAIN_AFTER);
        if let Some((raft, store)) = node.running.take() {
            self.network.leave(id);
            // It ends in one way or the other, since its disk is gone.
            let _ = self.during(raft.shutdown()).await;
            drop((raft, store));
        }
        let node = self.nodes.get_mut(&id).expect("a member");
        node.world = node.world.clone().cut();
        self.note(format!("member {id} lost its power"));
    }

    async fn live(&mut self) {
        let until = self.began + TROUBLE;
        let mut next = self.began + Duration::from_secs(1);
        while Instant::now() < until {
            self.step().await;
            self.look_after().await;
            if Instant::now() >= next {
                let fault = *self.faults.choose(&mut self.random).expect("there is one");
                let id = self.random.random_range(1..=MEMBERS);
                self.strike(fault, id).await;
                next = Instant::now() + Duration::from_millis(self.random.random_range(200..2500));
            }
        }
    }

    /// Starts who is down, restarts who ended by itself, and ends faults whose time is over.
    async fn look_after(&mut self) {
        let now = Instant::now();
        for (_, fault, id) in self.ends.extract_if(.., |(at, _, _)| *at <= now).collect::<Vec<_>>() {
            self.end(fault, id);
        }
        for id in 1..=MEMBERS {
            let node = &self.nodes[&id];
            let has_stopped = |(raft, store): &(Raft, Arc<Store>)| {
                raft.metrics().borrow_watched().running_state.is_err()
                    || store.trouble().is_some_and(|trouble| !trouble.may_pass)
            };
            if node.running.as_ref().is_some_and(has_stopped) {
                self.note(format!("member {id} has stopped"));
                self.crash(id).await;
            } else if node.running.is_none() && !node.is_damaged && node.starts_at.is_none_or(|at| at <= now)
            {
                self.start(id).await;
            }
        }
    }

    async fn strike(&mut self, fault: Fault, id: u64) {
        if self.nodes[&id].running.is_none() {
            return;
        }
        self.note(format!("{fault:?} of member {id}"));
        let others = (1..=MEMBERS).filter(|other| *other != id);
        let disk = self.nodes[&id].world.disk.clone();
        match fault {
            Fault::CutOff => self.network.hold(others.flat_map(|other| [(id, other), (other, id)])),
            Fault::Mute => self.network.hold(others.map(|other| (id, other))),
            Fault::Deaf => self.network.hold(others.map(|other| (other, id))),
            Fault::Lost => self.network.lose((id, id % MEMBERS + 1)),
            Fault::Slow => {
                let takes = Duration::from_millis(self.random.random_range(50..400));
                self.network.slow(others.map(|other| (id, other)), takes);
            }
            Fault::PowerCut => return self.crash(id).await,
            Fault::Blackout => {
                (1..=MEMBERS).for_each(|id| self.nodes[&id].world.disk.cut());
                for id in 1..=MEMBERS {
                    self.crash(id).await;
                }
                return;
            }
            Fault::SyncFails => return disk.fail_syncs(1),
            Fault::WriteFails => return disk.fail_writes(1),
            Fault::DiskFull => disk.limit(Some(disk.bytes())),
            Fault::DiskHangs => disk.hang(true),
            Fault::BitFlips => {
                // A majority has to be left, and what one member lost may be nowhere else if others lost theirs.
                if self.nodes.values().all(|node| node.running.is_some()) && self.faults.len() == 1 {
                    self.crash(id).await;
                    self.flip(id);
                }
                return;
            }
        }
        if matches!(fault, Fault::DiskFull | Fault::DiskHangs) {
            self.nodes.get_mut(&id).expect("a member").has_bad_disk = true;
        }
        let lasts = Duration::from_millis(self.random.random_range(200..4000));
        self.ends.push((Instant::now() + lasts, fault, id));
    }

    fn end(&mut self, fault: Fault, id: u64) {
        self.note(format!("{fault:?} of member {id} is over"));
        match fault {
            Fault::DiskFull | Fault::DiskHangs => {
                let node = self.nodes.get_mut(&id).expect("a member");
                node.world.disk.limit(None);
                node.world.disk.hang(false);
                node.has_bad_disk = false;
            }
            _ => self.network.heal(),
        }
    }

    /// Somewhere in a record that others follow: that the last one is bad may as well be a torn write, which only a
    /// member's peers can tell.
    fn flip(&mut self, id: u64) {
        let disk = self.nodes[&id].world.disk.clone();
        let Some(name) = disk.list("log").ok().and_then(|names| names.first().cloned()) else { return };
        let name = format!("log/{name}");
        let content = disk.content(&name);
        let written = content.iter().rposition(|byte| *byte != 0).unwrap_or_default();
        if written < 4096 {
            return;
        }
        let at = self.random.random_range(0..written / 2);
        disk.flip_bit(&name, at as u64, self.random.random_range(0..8));
        self.note(format!("a bit of {name} at {at} of {written} flipped at member {id}"));
    }

    /// All faults end; then everybody is answered and level in time.
    async fn heal(&mut self) {
        for (_, fault, id) in std::mem::take(&mut self.ends) {
            self.end(fault, id);
        }
        for node in self.nodes.values() {
            node.world.disk.fail_syncs(0);
            node.world.disk.fail_writes(0);
        }
        self.network.heal();
        self.note("all is healed".into());
        let until = Instant::now() + HEALED_WITHIN;
        let before = lock(&self.told).acknowledged.len();
        loop {
            self.step().await;
            self.look_after().await;
            let written = lock(&self.told).acknowledged.len() - before;
            if written as u64 > 5 * CLIENTS {
                lock(&self.told).is_over = true;
            }
            if lock(&self.told).is_over && self.is_level() {
                return;
            }
            if Instant::now() > until {
                let running = self.nodes.values().filter_map(|node| node.running.as_ref());
                let members: Vec<_> =
                    running.map(|(raft, _)| raft.metrics().borrow_watched().to_string()).collect();
                let told = format!("{written} writes since then, members:\n{}", members.join("\n"));
                panic!("seed {}: not well in time: {told}\n{}", self.seed, self.notes.join("\n"));
            }
        }
    }

    /// Every member that takes part has applied the same entries, and there are no others.
    fn is_level(&self) -> bool {
        let figures: BTreeSet<_> =
            self.nodes.values().filter(|node| !node.is_damaged).map(Node::figures).collect();
        figures.len() == 1
            && figures.iter().all(|figures| figures.is_some_and(|(last, applied)| last == applied))
    }

    /// How many writes were acknowledged, and of how many nobody knows.
    fn judge(&self) -> (u64, u64) {
        let told = lock(&self.told);
        let fail = |what: String| panic!("seed {}: {what}\n{}", self.seed, self.notes.join("\n"));
        let mut first = None;
        for (id, node) in self.nodes.iter().filter(|(_, node)| !node.is_damaged) {
            let rows = rows(&node.running.as_ref().expect("it runs").1, GROUP);
            for write in &told.acknowledged {
                if !rows.contains_key(&key(GROUP, &format!("write/{write}"))) {
                    fail(format!("write {write} was acknowledged and is not at member {id}"));
                }
            }
            for (row, value) in &rows {
                if row.starts_with(&key(GROUP, "write/")) && value[..] != [1] {
                    fail(format!(
                        "{} was applied {value:?} times at member {id}",
                        String::from_utf8_lossy(row)
                    ));
                }
            }
            if *first.get_or_insert_with(|| rows.clone()) != rows {
                fail(format!("member {id} has other rows than the first"));
            }
        }
        (told.acknowledged.len() as u64, told.unknown.len() as u64)
    }
}

impl Node {
    /// The last entry of its log, and the last that it has applied.
    fn figures(&self) -> Option<(u64, u64)> {
        let (raft, _) = self.running.as_ref()?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        Some((metrics.last_log_index?, metrics.last_applied?.index))
    }
}

fn is_damage(error: &Error) -> bool {
    matches!(error, Error::Corrupt { .. } | Error::Missing { .. } | Error::Damaged { .. })
}

/// As nodes have it, but for sizes.
fn config() -> openraft::Config {
    let config = openraft::Config {
        heartbeat_interval: 200,
        election_timeout_min: 500,
        election_timeout_max: 800,
        max_payload_entries: 64,
        replication_lag_threshold: 2 * SNAPSHOT_ENTRIES,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: SNAPSHOT_ENTRIES / 4,
        install_snapshot_timeout: 5_000,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        quorum_loss_probe_interval: Some(2_400),
        allow_log_reversion: Some(false),
        backoff: "50ms 100ms 200ms ...1s".to_owned(),
        ..openraft::Config::default()
    };
    config.validate().expect("a right configuration")
}

/// Writes one thing after the other at whoever leads, until the scenario is over.
async fn write(network: Network, told: Arc<Mutex<Told>>, start: Duration) {
    sleep(start).await;
    while !lock(&told).is_over {
        sleep(Duration::from_millis(30)).await;
        let Some(leader) = network.leader() else { continue };
        let number = {
            let mut told = lock(&told);
            told.next += 1;
            told.next
        };
        let write = leader.client_write(Payload::new(Bytes::from(number.to_string())));
        match timeout(ANSWER_TIMEOUT, write).await {
            Ok(Ok(_)) => lock(&told).acknowledged.insert(number),
            _ => lock(&told).unknown.insert(number),
        };
    }
}
