//! A structured fuzzer: requests that any client or worker may send, with a few fields at their extremes.
//!
//! What there is to call is read from the descriptors of the public API ([`method`]), so a new method is called as
//! soon as it exists. A request is made valid by what is known of names ([`make`]) and of ids that the server
//! gave away ([`known`]); then one to three of its fields are [twisted](twist). Calls are made in batches, and
//! after each the cluster must be as good as new ([`health`]). Every call is kept, so that a batch that does harm
//! can be repeated on a fresh cluster and cut down to the calls that matter ([`scenario`]).

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use futures::future::join_all;
use tonic::{Code, Status};

use self::{
    health::Health,
    known::Known,
    make::Maker,
    method::Method,
    scenario::{Said, Wire},
};
use crate::{cluster::Cluster, unique::Rng};

pub mod health;
pub mod known;
pub mod make;
pub mod method;
pub mod scenario;
pub mod twist;

/// Calls that are under way at the same time.
const CALLS_AT_ONCE: usize = 8;
const ROUNDS_PER_BATCH: usize = 20;
/// One node is killed after so many batches, and all of them together after so many.
const KILL_ONE_EVERY: usize = 3;
const KILL_ALL_EVERY: usize = 6;
/// Then a fresh cluster begins with the next seed: a scenario that can be repeated has an end.
const BATCHES_PER_SEED: usize = 30;
/// Fewer calls than this share that are accepted would prove little.
const ACCEPTED_PERCENT_MIN: usize = 10;
const WHY_CHARS_MAX: usize = 120;
/// The server's word for bytes that are no such message, or one nested too deeply.
const UNREADABLE: &str = "error unmarshalling request";
/// What the server is told, so that all that it can do is reached.
pub const SETTINGS: [&str; 1] = ["dynamic.\"frontend.WorkflowPauseEnabled\"=true"];

/// What became of the calls of a method.
#[derive(Debug, Default)]
struct Outcomes {
    accepted: usize,
    rejected: usize,
    /// Why the last one was rejected.
    why: String,
}

#[derive(Debug, Default)]
struct Count {
    methods: BTreeMap<String, Outcomes>,
    batches: usize,
}

impl Count {
    fn note(&mut self, said: &Said) {
        let outcomes = self.methods.entry(said.method.name.clone()).or_default();
        match &said.rejection {
            None => outcomes.accepted += 1,
            // There was no task, which is no rejection.
            Some(status)
                if status.code() == Code::DeadlineExceeded && said.method.name.starts_with("Poll") => {}
            Some(status) => {
                outcomes.rejected += 1;
                outcomes.why = status.message().chars().take(WHY_CHARS_MAX).collect();
            }
        }
    }

    /// Says what was reached, and rejects a run that reached little.
    fn check(&self) -> Result<()> {
        let accepted: usize = self.methods.values().map(|outcomes| outcomes.accepted).sum();
        let calls = accepted + self.methods.values().map(|outcomes| outcomes.rejected).sum::<usize>();
        for (name, Outcomes { accepted, rejected, why }) in &self.methods {
            println!("{name}: {accepted} accepted, {rejected} rejected, the last because: {why}");
        }
        let percent = accepted * 100 / calls.max(1);
        println!("{calls} calls in {} batches, {percent} % of them accepted", self.batches);
        ensure!(percent >= ACCEPTED_PERCENT_MIN, "too few calls were accepted to prove anything");
        Ok(())
    }
}

/// Fuzzes one cluster after the other, from this seed on, until the time is over.
pub async fn run(first_seed: u64, length: Duration) -> Result<()> {
    let (until, mut count) = (Instant::now() + length, Count::default());
    let methods = method::all()?;
    for seed in first_seed.. {
        let mut scenario = Vec::new();
        if let Err(fault) = run_seed(seed, until, &methods, &mut scenario, &mut count).await {
            ensure!(!scenario.is_empty(), "a fresh cluster is not well: {fault:#}");
            println!("seed {seed}: {fault:#}");
            let calls = scenario.len();
            let smallest = scenario::shrink(scenario).await?;
            for said in &smallest {
                println!("{said}");
            }
            bail!("seed {seed}, after {} calls (the {} above show it): {fault:#}", calls, smallest.len());
        }
        println!("seed {seed} did no harm");
        if Instant::now() >= until {
            break;
        }
    }
    count.check()
}

async fn run_seed(
    seed: u64,
    until: Instant,
    methods: &[Method],
    scenario: &mut Vec<Said>,
    count: &mut Count,
) -> Result<()> {
    let mut cluster = Cluster::start_with(&SETTINGS).await?;
    let (mut rng, mut known, mut health) = (Rng::new(seed), Known::default(), Health::new(&cluster).await?);
    // What a fresh cluster does not pass says nothing about requests.
    health.check(&mut cluster).await?;
    let api = cluster.api()?;
    for batch in 1..=BATCHES_PER_SEED {
        for _ in 0..ROUNDS_PER_BATCH {
            let mut calls = Vec::new();
            for _ in 0..CALLS_AT_ONCE {
                let method = method::any(methods, &mut rng);
                let number = scenario.len() + calls.len();
                let mut message = Maker::new(&mut rng, &mut known, number).request(method);
                twist::some(&mut message, &mut rng);
                let wire = Wire::any(&mut rng);
                calls.push(scenario::say(&api, number, method.clone(), message, wire));
            }
            for said in join_all(calls).await {
                known.learn(&said);
                count.note(&said);
                scenario.push(said);
            }
        }
        count.batches += 1;
        health.check(&mut cluster).await?;
        if batch % KILL_ALL_EVERY == 0 {
            health.kill(&mut cluster, &[1, 2, 3]).await?;
        } else if batch % KILL_ONE_EVERY == 0 {
            health.kill(&mut cluster, &[1 + rng.below(3) as usize]).await?;
        }
        if Instant::now() >= until {
            break;
        }
    }
    health.kill(&mut cluster, &[1, 2, 3]).await?;
    cluster.passed()
}

/// Whether a rejection may hide a fault of the server. One of a message that cannot be read is right.
fn is_suspicious(status: &Status) -> bool {
    matches!(status.code(), Code::Internal | Code::Unknown | Code::DataLoss)
        && !status.message().contains(UNREADABLE)
}
