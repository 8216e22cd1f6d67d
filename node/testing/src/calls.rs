//! The record of activity attempts behind `Env::calls`, and the slowing or stopping of an attempt
//! for a fault.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    pin::pin,
    time::Duration,
};

use everlog_chaos::AttemptId;
use everlog_client::{Acx, activity::Activity, codec::Payloads};
use futures_util::future::poll_immediate;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

/// A slow attempt pauses this long at an await.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSES_MAX: usize = 8;
/// Only catches an attempt that never reaches its worker.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The attempts of all activities.
#[derive(Default)]
pub(crate) struct Calls(Mutex<Record>);

#[derive(Default)]
struct Record {
    /// Each attempt with its type and its input, by its position in the order of starts.
    inputs: BTreeMap<usize, (AttemptId, &'static str, Payloads)>,
    positions: HashMap<AttemptId, usize>,
    /// The attempts that a fault has taken from their workers, also before they started.
    lost: HashSet<AttemptId>,
    slow: HashSet<AttemptId>,
    /// The await at which each attempt stops, and a sender that it drops there or at its end.
    stops: HashMap<AttemptId, (usize, oneshot::Sender<()>)>,
    stopped: Vec<oneshot::Receiver<()>>,
}

impl Record {
    /// Whether a fault has made an attempt run again. Its loss does not tell: its completion may
    /// have been on its way, and reach the server first.
    fn is_replaced(&self, attempt: &AttemptId) -> bool {
        let is_retry = |other: &AttemptId| {
            other.run_id == attempt.run_id
                && other.activity_id == attempt.activity_id
                && other.attempt > attempt.attempt
        };
        self.lost.contains(attempt) && self.positions.keys().any(is_retry)
    }
}

impl Calls {
    /// Records an attempt. That of a local activity is repeated under the same number, and then
    /// keeps its position.
    pub(crate) fn add<A: Activity>(&self, acx: &Acx, input: &A::Input) {
        let Ok(input) = A::encode(input) else { return };
        let mut record = self.0.lock();
        let next = record.positions.len();
        let position = *record.positions.entry(attempt_of(acx)).or_insert(next);
        record.inputs.insert(position, (attempt_of(acx), A::NAME, input));
    }

    pub(crate) fn lose(&self, attempt: &AttemptId) {
        self.0.lock().lost.insert(attempt.clone());
    }

    pub(crate) fn slow_down(&self, attempt: &AttemptId) {
        self.0.lock().slow.insert(attempt.clone());
    }

    pub(crate) fn stop_at(&self, attempt: &AttemptId, await_number: usize) {
        let (sender, stopped) = oneshot::channel();
        let mut record = self.0.lock();
        record.stops.insert(attempt.clone(), (await_number, sender));
        record.stopped.push(stopped);
    }

    /// Waits until the attempts that are to [stop](Self::stop_at) have done so, or have ended.
    pub(crate) async fn await_stops(&self) {
        let all = std::mem::take(&mut self.0.lock().stopped);
        for stopped in all {
            // Nothing is ever sent.
            let _ = timeout(STOP_TIMEOUT, stopped).await;
        }
        self.0.lock().stops.clear();
    }

    /// Runs an attempt. A slow one pauses at each await, since the fakes of a test respond at once,
    /// and a fault would never strike between two of their calls.
    pub(crate) async fn run<T>(&self, acx: &Acx, attempt: impl Future<Output = T>) -> T {
        let id = attempt_of(acx);
        let stop = self.0.lock().stops.remove(&id);
        let pauses = match &stop {
            Some((await_number, _)) => *await_number,
            None if self.0.lock().slow.contains(&id) => PAUSES_MAX,
            None => 0,
        };

        let mut attempt = pin!(attempt);
        for _ in 0..pauses {
            if let Some(output) = poll_immediate(&mut attempt).await {
                return output;
            }
            tokio::time::sleep(PAUSE).await;
        }
        if let Some((_, sender)) = stop {
            drop(sender);
            return std::future::pending().await;
        }
        attempt.await
    }

    /// The inputs of an activity type, without those of the attempts that were replaced.
    pub(crate) fn inputs(&self, name: &str) -> Vec<Payloads> {
        let record = self.0.lock();
        record
            .inputs
            .values()
            .filter(|(attempt, of, _)| *of == name && !record.is_replaced(attempt))
            .map(|(_, _, input)| input.clone())
            .collect()
    }
}

pub(crate) fn attempt_of(acx: &Acx) -> AttemptId {
    AttemptId {
        run_id: acx.run_id().to_owned(),
        activity_id: acx.activity_id().to_owned(),
        attempt: i32::try_from(acx.attempt()).unwrap_or(i32::MAX),
    }
}
