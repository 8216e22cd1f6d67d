//! The mixed workload: all features at once, for any duration, under faults.
//!
//! Each feature is a module with workflows whose results are known in advance, their workflow code, and a client that
//! runs one round ([`feature::Feature`]). To add one, write the module and list it in [`FEATURES`]. Workers are
//! stateless, and clients retry each write until it is acknowledged. Afterwards every workflow must have its expected
//! result on every node, and no start, signal or completion may be lost or duplicated ([`checker`]).

pub mod checker;
pub mod client;
pub mod feature;

mod activities;
mod batches;
mod chain;
mod children;
mod external;
mod nexus;
mod resets;
mod schedule;
mod standalone;
mod steps;
mod updates;
mod versions;

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::{sync::watch, task::JoinSet};

use self::{
    client::Client,
    feature::{Expected, Feature, WorkflowState},
};
use crate::{
    api::Api,
    load::{Answer, Task, Workers},
    record::Recorder,
    unique::{Rng, unique},
};

/// The features of the mixed workload.
pub const FEATURES: &[&dyn Feature] = &[
    &steps::Steps,
    &children::Children,
    &chain::Chain,
    &external::External,
    &schedule::Schedule,
    &updates::Updates,
    &nexus::Nexus,
    &standalone::Standalone,
    &resets::Resets,
    &batches::Batches,
    &versions::Versions,
    &activities::Activities,
];

/// The queue of all workflows and activities of the mix.
pub const QUEUE: &str = "mix";
/// Server settings that the workload needs: version drainage is checked early and often.
pub const SETTINGS: [&str; 2] = [
    "dynamic.\"matching.wv.VersionDrainageStatusVisibilityGracePeriod\"='1s'",
    "dynamic.\"matching.wv.VersionDrainageStatusRefreshInterval\"='1s'",
];
const CLIENT_PAUSE: Duration = Duration::from_millis(400);
/// Pollers of each kind at each node.
const POLLERS: usize = 4;
const SEED: u64 = 31;

/// The running workload.
#[derive(Debug)]
pub struct Mix {
    api: Api,
    workers: Workers,
    clients: JoinSet<Result<Vec<Expected>>>,
    stop: watch::Sender<bool>,
    /// Prefix of this run's workflow ids.
    prefix: String,
}

impl Mix {
    pub fn start(api: &Api) -> Self {
        let prefix = unique("mix");
        let (stop, stopping) = watch::channel(false);
        let mut clients = JoinSet::new();
        let all = FEATURES.iter().flat_map(|feature| std::iter::repeat_n(feature, feature.clients()));
        for (number, feature) in all.enumerate() {
            let client = Client::new(api.clone(), &format!("{prefix}-{}", feature.name()), number);
            clients.spawn(rounds(*feature, client, stopping.clone(), SEED + number as u64));
        }
        let mut workers = Workers::start_on(QUEUE, answer, api, &Recorder::new(), POLLERS, SEED);
        workers.handle_nexus(QUEUE, nexus::handle, api, POLLERS);
        Self { api: api.clone(), workers, clients, stop, prefix }
    }

    /// Lets every client finish its round, waits until all workflows have closed, and runs the checker.
    pub async fn conclude(self) -> Result<()> {
        self.conclude_after(async { Ok(()) }).await
    }

    /// Like [`Mix::conclude`], but runs `meanwhile` after the clients have finished, while the workers continue.
    pub async fn conclude_after(mut self, meanwhile: impl Future<Output = Result<()>>) -> Result<()> {
        self.stop.send_replace(true);
        let mut expected = Vec::new();
        while let Some(client) = self.clients.join_next().await {
            expected.extend(client??);
        }
        meanwhile.await?;
        let result = checker::check_all(&self.api, &self.prefix, &expected).await;
        self.workers.kill().await;
        result
    }
}

async fn rounds(
    feature: &'static dyn Feature,
    client: Client,
    stopping: watch::Receiver<bool>,
    seed: u64,
) -> Result<Vec<Expected>> {
    let mut rng = Rng::new(seed);
    let mut expected = Vec::new();
    while !*stopping.borrow() {
        let round = feature.round(&client, &mut rng).await;
        expected.extend(round.with_context(|| format!("a round of {}", feature.name()))?);
        tokio::time::sleep(CLIENT_PAUSE).await;
    }
    Ok(expected)
}

/// Dispatches a workflow task to the feature that owns the workflow type.
fn answer(task: &Task<'_>) -> Option<Answer> {
    let workflow = WorkflowState::of(task.workflow_id, task.events)?;
    let feature = FEATURES.iter().find(|feature| feature.types().contains(&workflow.workflow_type))?;
    Some(feature.answer(&workflow, task.messages))
}
