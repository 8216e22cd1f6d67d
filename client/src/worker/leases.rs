//! Leases: the worker shows the server that it is alive, and which tasks it holds.
//!
//! Each call that may bring tasks has a number, which the server stores with them. Every two
//! seconds the worker reports the numbers whose tasks it still holds, and those of the calls that
//! got no response. The server retries the tasks of a worker that falls silent, and those that a
//! live worker does not hold.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use everlog_proto::api::worker::v1::WorkerHeartbeat;
use everlog_proto::api::workflowservice::v1::RecordWorkerHeartbeatRequest;
use everlog_proto::conventions::{LEASE_HEADER, LeaseLabel, LeaseReport, REPORTED_CALLS_MAX};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::{Code, Request};

use crate::Random;
use crate::client::{Client, Plan, Service, Verdict};
use crate::error::ClientError;

/// The interval of renewals, and the timeout of each. The server waits for five intervals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while no node responds.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of calls without a response that are reported. In an outage, the first of them
/// are those that may have had tasks.
const UNANSWERED_MAX: usize = 1024;
const UNANSWERED_KEPT_FOR: Duration = Duration::from_secs(120);

/// The calls of one worker that may bring tasks.
pub(super) struct Leases {
    worker: u64,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    next: u64,
    held: BTreeSet<u64>,
    /// With the time at which each has ended, in that order.
    unanswered: VecDeque<(u64, Instant)>,
}

/// Holds the tasks that one call brings, from before that call until its last clone is
/// dropped. It does nothing if the server grants no leases.
#[derive(Clone)]
pub(super) struct Hold(Option<Arc<Call>>);

struct Call {
    leases: Arc<Leases>,
    number: u64,
    is_answered: AtomicBool,
}

impl Hold {
    pub(super) fn begin(leases: Option<&Arc<Leases>>) -> Hold {
        Hold(leases.map(|leases| {
            let mut calls = leases.calls.lock();
            let number = calls.next;
            calls.next += 1;
            calls.held.insert(number);
            Arc::new(Call { leases: Arc::clone(leases), number, is_answered: false.into() })
        }))
    }

    /// Labels an attempt of the call, so that its tasks get leases.
    pub(super) fn label<T>(&self, request: Request<T>) -> Request<T> {
        match &self.0 {
            Some(call) => call.leases.label(call.number, request),
            None => request,
        }
    }

    /// Notes that the call has succeeded. Otherwise, the server dispatches its tasks again.
    pub(super) fn set_answered(&self) {
        if let Some(call) = &self.0 {
            call.is_answered.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut calls = self.leases.calls.lock();
        calls.held.remove(&self.number);
        if !*self.is_answered.get_mut() && calls.unanswered.len() < UNANSWERED_MAX {
            calls.unanswered.push_back((self.number, Instant::now()));
        }
    }
}

/// Renews the leases of a worker until it is dropped.
pub(super) struct Renewer {
    pub(super) leases: Arc<Leases>,
    _stop: oneshot::Sender<()>,
}

impl Renewer {
    /// Returns `None` unless the server confirms a first renewal, which a proxy might block.
    ///
    /// The renewals have a thread of their own, because an activity may block the caller's runtime.
    /// A simulation, in lockstep, has only that runtime.
    pub(super) async fn start(client: &Client, instance: &str, is_lockstep: bool) -> Option<Self> {
        let leases = Arc::new(Leases::new(instance));
        let warn = |error: &dyn std::fmt::Display| {
            tracing::warn!(%error, "cannot renew leases; a crash will leave tasks to their timeouts");
        };
        match leases.is_confirmed(client).await {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) if error.code() == Some(Code::Unimplemented) => return None,
            Err(error) => {
                warn(&error);
                return None;
            }
        }

        let (stop, stopped) = oneshot::channel();
        let renewing = Arc::clone(&leases).renew_until(client.clone(), stopped);
        if is_lockstep {
            tokio::spawn(renewing);
        } else {
            spawn_thread(renewing).await.inspect_err(|error| warn(error)).ok()?;
        }
        Some(Renewer { leases, _stop: stop })
    }
}

/// Runs a task on a new thread, with a runtime of its own.
async fn spawn_thread(task: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> {
    let (started, has_started) = oneshot::channel();
    // A runtime cannot be dropped within another, as it would be if the thread did not start.
    std::thread::Builder::new().name("everlog-leases".into()).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = started.send(Ok(()));
                runtime.block_on(task);
            }
            Err(error) => {
                let _ = started.send(Err(error));
            }
        }
    })?;
    has_started.await.map_err(std::io::Error::other)?
}

impl Leases {
    fn new(instance: &str) -> Leases {
        Leases { worker: Random::from_text(instance).next_u64(), calls: Mutex::default() }
    }

    fn label<T>(&self, call: u64, mut request: Request<T>) -> Request<T> {
        let label = LeaseLabel { worker: self.worker, call }.to_string();
        request.metadata_mut().insert(LEASE_HEADER, label.parse().expect("a label is ASCII"));
        request
    }

    fn report(&self) -> LeaseReport {
        let mut calls = self.calls.lock();
        calls.unanswered.retain(|(_, at)| at.elapsed() < UNANSWERED_KEPT_FOR);

        let mut numbers = calls.held.iter().copied();
        let held = numbers.by_ref().take(REPORTED_CALLS_MAX).collect();
        // The report ends before the first call that does not fit.
        let next = numbers.next().unwrap_or(calls.next);
        let unanswered = calls.unanswered.iter().map(|(number, _)| *number).collect();
        LeaseReport { next, held, unanswered }
    }

    /// Sends a renewal without a report, which is no heartbeat to Temporal's server either.
    async fn is_confirmed(&self, client: &Client) -> Result<bool, ClientError> {
        let is_confirmed = &AtomicBool::new(false);
        let send = |mut stub: Service, request: Request<RecordWorkerHeartbeatRequest>| async move {
            let response = stub.record_worker_heartbeat(self.label(0, request)).await;
            response.inspect(|response| {
                is_confirmed
                    .store(response.metadata().contains_key(LEASE_HEADER), Ordering::Relaxed)
            })
        };
        client.pool.call(Plan::quick(), renewal(client, Vec::new()), send).await?;
        Ok(is_confirmed.load(Ordering::Relaxed))
    }

    async fn renew_until(self: Arc<Self>, client: Client, stopped: oneshot::Receiver<()>) {
        tokio::select! {
            () = self.keep_renewing(&client) => {}
            _ = stopped => {}
        }
    }

    /// Renews through the client's connection. While that fails, because its node is down or its
    /// runtime is blocked, also renews through a separate one, to each node in turn.
    async fn keep_renewing(&self, client: &Client) {
        let mut separate: Option<Service> = None;
        let mut turn = 0;
        let mut due = tokio::time::Instant::now() + RENEWAL_INTERVAL;
        loop {
            tokio::time::sleep_until(due).await;
            let began = tokio::time::Instant::now();
            due = began + RENEWAL_INTERVAL;

            let stubs = [Some(client.pool.preferred_stub()), separate.clone()];
            let [usual, other] = stubs.map(|stub| self.renew(client, stub));
            match tokio::join!(usual, other) {
                (true, _) => separate = None,
                (false, true) => {}
                (false, false) => {
                    turn += 1;
                    separate = Some(client.pool.separate_stub(turn));
                    due = began + RETRY_INTERVAL;
                }
            }
        }
    }

    /// Returns false if another connection might do better.
    async fn renew(&self, client: &Client, stub: Option<Service>) -> bool {
        let Some(mut stub) = stub else { return false };
        let unknown_fields = self.report().encode_to_vec();
        let message =
            renewal(client, vec![WorkerHeartbeat { unknown_fields, ..Default::default() }]);

        let sent = stub.record_worker_heartbeat(self.label(0, Request::new(message)));
        match tokio::time::timeout(RENEWAL_INTERVAL, sent).await {
            Ok(Ok(_)) => true,
            Ok(Err(status)) => {
                tracing::debug!(%status, "a renewal of leases failed");
                Verdict::of(&status) == Verdict::Final
            }
            Err(_) => false,
        }
    }
}

fn renewal(
    client: &Client,
    worker_heartbeat: Vec<WorkerHeartbeat>,
) -> RecordWorkerHeartbeatRequest {
    RecordWorkerHeartbeatRequest {
        namespace: client.namespace().to_owned(),
        identity: client.pool.identity.clone(),
        worker_heartbeat,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_held_until_its_last_task_ends() {
        let leases = Arc::new(Leases::new("worker"));
        let [answered, failed, _open] = [(); 3].map(|()| Hold::begin(Some(&leases)));
        answered.set_answered();
        let task = answered.clone();
        drop((answered, failed));
        assert_eq!(leases.report(), LeaseReport { next: 3, held: vec![0, 2], unanswered: vec![1] });

        drop(task);
        assert_eq!(leases.report(), LeaseReport { next: 3, held: vec![2], unanswered: vec![1] });
    }

    #[test]
    fn a_report_covers_no_held_call_that_it_omits() {
        let leases = Arc::new(Leases::new("worker"));
        let _holds =
            Vec::from_iter((0..REPORTED_CALLS_MAX + 5).map(|_| Hold::begin(Some(&leases))));
        let report = leases.report();
        assert_eq!(report.held.len(), REPORTED_CALLS_MAX);
        assert!(report.held.into_iter().eq(0..report.next));
    }
}
