//! The linearizability check. A ledger is a workflow that keeps a list of unique numbers across its
//! runs. Clients append by signal or by update, and read by query.
//!
//! The final list gives the order of all appends, and the length of a read gives its place among
//! them. So the check needs no search: it compares that order with the order in real time.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use anyhow::{Context as _, bail, ensure};
use everlog_client::{client::Handle, prelude::*};
use everlog_cluster_tests::{api::history, unique::unique};
use everlog_common::random;
use everlog_proto::api::history::v1::history_event::Attributes;
use everlog_raft_store::threads::lock;
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tonic::{Code, Response, Status};

use crate::{
    operator::{LEDGER, Operator},
    trace,
};

const LEDGERS: usize = 3;
const CLIENTS: usize = 3;
const PAUSE_MILLIS_MAX: u64 = 1_200;
/// A run continues as new after this many events.
const RUN_EVENTS: u64 = 40;

#[workflow]
pub(super) async fn ledger(
    cx: &Cx,
    earlier: Vec<u64>,
    append: Signals<u64>,
    append_and_count: Updates<u64, usize>,
    entries: State<Vec<u64>>,
) -> Result<()> {
    entries.set(earlier.clone());
    let push = |value| entries.modify(|all| all.push(value));
    loop {
        let mut update = select! {
            value = append.recv() => value.map(push).map(|()| None)?,
            update = append_and_count.recv() => Some(update?),
        };
        // A signal that was acknowledged before an update was sent may arrive in the same task.
        std::iter::from_fn(|| append.try_recv()).for_each(push);
        while let Some((value, reply)) = update.take().or_else(|| append_and_count.try_recv()) {
            // An update id is idempotent only within one run.
            if !earlier.contains(&value) {
                push(value);
            }
            reply.send(entries.with(|all| all.iter().take_while(|it| **it != value).count()));
        }
        if cx.history_length() > RUN_EVENTS {
            cx.continue_as_new(ledger, entries.get()).await
        }
    }
}

/// The calls of all clients.
pub(crate) struct History {
    ids: Vec<String>,
    /// The time at which all ledgers existed.
    created: Duration,
    calls: Mutex<Vec<Call>>,
}

#[derive(Clone, Debug)]
struct Call {
    ledger: usize,
    invoked: Duration,
    /// `None` unless the call was acknowledged.
    returned: Option<Duration>,
    operation: Operation,
}

#[derive(Clone, Debug)]
enum Operation {
    /// An update also returns the position of its value.
    Append {
        value: u64,
        position: Option<usize>,
    },
    Read(Vec<u64>),
}

impl History {
    pub(super) async fn start(
        client: &Client,
        clients: &mut JoinSet<anyhow::Result<()>>,
        stop: &watch::Sender<bool>,
    ) -> anyhow::Result<Arc<History>> {
        let ids: Vec<String> = (0..LEDGERS).map(|_| unique(LEDGER)).collect();
        for id in &ids {
            client.start(ledger, Vec::new()).id(id).task_timeout(Duration::from_secs(3)).await?;
        }
        let history = Arc::new(History { ids, created: trace::now(), calls: Mutex::default() });
        for _ in 0..CLIENTS {
            let (history, client, stopping) = (history.clone(), client.clone(), stop.subscribe());
            clients.spawn(async move {
                while !*stopping.borrow() {
                    history.call(&client).await?;
                    sleep(Duration::from_millis(random::seed() % PAUSE_MILLIS_MAX)).await;
                }
                Ok(())
            });
        }
        Ok(history)
    }

    async fn call(&self, client: &Client) -> anyhow::Result<()> {
        let (index, invoked) = (random::seed() as usize % LEDGERS, trace::now());
        let handle = client.handle::<ledger>(&self.ids[index]);
        let value = {
            let mut calls = lock(&self.calls);
            let operation = Operation::Append { value: calls.len() as u64, position: None };
            calls.push(Call { ledger: index, invoked, returned: None, operation });
            calls.len() as u64 - 1
        };
        let append = |position| Operation::Append { value, position };
        let outcome = match random::seed() % 3 {
            0 => handle
                .signal(ledger::append, value)
                .await
                .map(|()| append(None))
                .map_err(anyhow::Error::from),
            1 => handle
                .update(ledger::append_and_count, value)
                .await
                .map(|it| append(Some(it)))
                .map_err(anyhow::Error::from),
            _ => read(&handle).await.map(Operation::Read),
        };
        let operation = match outcome {
            // The ledger is quarantined, or its tasks keep timing out. An earlier attempt may have
            // taken effect.
            Err(error) if error.chain().any(is_failed_precondition) => return Ok(()),
            outcome => outcome.context("a call to a ledger fails")?,
        };
        lock(&self.calls)[value as usize] =
            Call { ledger: index, invoked, returned: Some(trace::now()), operation };
        Ok(())
    }

    /// Checks the calls before an accepted loss. The longest read of each ledger stands in for its
    /// final state.
    pub(crate) fn check_before(&self, loss: Duration) -> anyhow::Result<()> {
        let mut calls = lock(&self.calls).clone();
        calls.retain(|call| call.returned.is_some_and(|returned| returned < loss));

        let mut checked = 0;
        for index in 0..LEDGERS {
            let own = || calls.iter().filter(move |call| call.ledger == index);
            let reads = own().filter_map(|call| match &call.operation {
                Operation::Read(seen) => Some((call.invoked, seen)),
                Operation::Append { .. } => None,
            });
            let Some((invoked, last)) = reads.max_by_key(|(at, seen)| (seen.len(), *at)) else {
                continue;
            };
            let is_covered = |call: &&Call| match &call.operation {
                Operation::Read(_) => true,
                Operation::Append { value, .. } => {
                    last.contains(value) || call.returned.is_some_and(|returned| returned < invoked)
                }
            };
            let covered = Vec::from_iter(own().filter(is_covered));
            check_linearizable(&covered, last)?;
            checked += covered.len();
        }
        trace::note(format_args!("{checked} calls before the loss are linearizable"));
        Ok(())
    }

    /// Reads and terminates the ledgers, and checks all calls against them.
    pub(super) async fn conclude(&self, client: &Client) -> anyhow::Result<()> {
        let calls = lock(&self.calls).clone();
        for (index, id) in self.ids.iter().enumerate() {
            let handle = client.handle::<ledger>(id);
            let own: Vec<&Call> = calls.iter().filter(|call| call.ledger == index).collect();
            check_linearizable(&own, &read(&handle).await?)?;
            handle.terminate("the end").await?;
        }
        trace::note(format_args!("{} calls are linearizable", calls.len()));
        Ok(())
    }

    /// Checks that a restored cluster has the state of one moment, which is not before `since`:
    /// with any append, it has all that were acknowledged before that one was invoked, in whichever
    /// shard.
    pub(crate) async fn check_cut(
        &self,
        operator: &Operator,
        since: Duration,
    ) -> anyhow::Result<()> {
        let mut calls = lock(&self.calls).clone();
        let mut present = BTreeSet::new();
        for (index, id) in self.ids.iter().enumerate().filter(|_| since >= self.created) {
            match stored_appends(operator, id).await.context("a ledger is not restored")? {
                Some(values) => present.extend(values),
                None => calls.retain(|call| call.ledger != index),
            }
        }

        let appends = || {
            calls.iter().filter_map(|call| match call.operation {
                Operation::Append { value, .. } => Some((call, present.contains(&value))),
                Operation::Read(_) => None,
            })
        };
        let cut = appends()
            .filter(|(_, is_present)| *is_present)
            .map(|(call, _)| call.invoked)
            .fold(since, Ord::max);
        match appends()
            .find(|(call, is_present)| !is_present && call.returned.is_some_and(|at| at < cut))
        {
            Some((call, _)) => {
                bail!(
                    "the restore is not a consistent cut: it has the state of {cut:?}, but lacks {call:?}"
                )
            }
            None => {
                trace::note(format_args!("the restore is the cut at {cut:?}"));
                Ok(())
            }
        }
    }
}

fn is_failed_precondition(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<Box<Status>>()
        .is_some_and(|status| status.code() == Code::FailedPrecondition)
}

/// The values of a ledger according to its current history, which needs no worker. `None` if that
/// history was lost before the backup.
async fn stored_appends(operator: &Operator, id: &str) -> anyhow::Result<Option<Vec<u64>>> {
    let read = async |node| match history(node, id, "").await {
        Err(status) if operator.check_lost(id, &status) => Ok(Response::new(None)),
        read => read.map(|events| Response::new(Some(events))),
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    let Some(events) = operator.live_api()?.read(0, deadline, read).await? else { return Ok(None) };

    let mut values = Vec::new();
    for event in events {
        let input = match event.attributes {
            Some(Attributes::WorkflowExecutionStartedEventAttributes(it)) => it.input,
            Some(Attributes::WorkflowExecutionSignaledEventAttributes(it)) => it.input,
            Some(Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(it)) => {
                it.accepted_request.and_then(|request| request.input?.args)
            }
            _ => None,
        };
        for payload in input.into_iter().flat_map(|input| input.payloads) {
            let list = serde_json::from_slice::<Vec<u64>>(&payload.data);
            values.extend(
                list.or_else(|_| serde_json::from_slice(&payload.data).map(|value| vec![value]))?,
            );
        }
    }
    Ok(Some(values))
}

/// Queries until a worker answers. A query fails while the workflow's tasks do.
async fn read(handle: &Handle<ledger>) -> anyhow::Result<Vec<u64>> {
    loop {
        match handle.query(ledger::entries).await {
            Err(ClientError::NotFound(why)) => bail!("an acknowledged start is lost: {why}"),
            Err(_) => sleep(Duration::from_millis(300)).await,
            Ok(entries) => return Ok(entries),
        }
    }
}

fn check_linearizable(calls: &[&Call], last: &[u64]) -> anyhow::Result<()> {
    ensure!(BTreeSet::from_iter(last).len() == last.len(), "a write has happened twice: {last:?}");
    // Reads have the even ranks, and appends the odd ones between them.
    let mut ranked = Vec::new();
    for &call in calls {
        match &call.operation {
            Operation::Read(seen) => {
                ensure!(
                    last.starts_with(seen),
                    "a read has seen lost writes: {call:?} and then {last:?}"
                );
                ranked.push((2 * seen.len(), call));
            }
            Operation::Append { value, position } => match last.iter().position(|it| it == value) {
                Some(found) => {
                    ensure!(
                        position.is_none_or(|it| it == found),
                        "a write has moved: {call:?} in {last:?}"
                    );
                    ranked.push((2 * found + 1, call));
                }
                None => {
                    ensure!(
                        call.returned.is_none(),
                        "an acknowledged write is lost: {call:?} in {last:?}"
                    )
                }
            },
        }
    }
    for (rank, call) in &ranked {
        let is_before =
            |other: &Call| other.returned.is_some_and(|returned| returned < call.invoked);
        if let Some((_, earlier)) =
            ranked.iter().find(|(other_rank, other)| other_rank > rank && is_before(other))
        {
            bail!(
                "calls are not linearizable: {call:?} takes effect before {earlier:?} in {last:?}"
            );
        }
    }
    Ok(())
}
