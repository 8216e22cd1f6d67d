//! The admission queue of a node: the one place where work waits while the cluster is busy.
//!
//! Work takes *seats* while it runs, as in Kubernetes's [API Priority and Fairness]. A call takes
//! them on the node that the client called, before it is forwarded. Task starts, messages, timers
//! and background jobs take them on the node where they arise. Raft, health checks and the calls of
//! operators take none.
//!
//! The number of seats follows the latency of the work that holds them ([`controller`]), so that
//! the queues inside the cluster stay short. A free seat goes to the namespace that holds fewest,
//! and there to the highest [`Priority`] ([`scheduler`]). `docs/sizing.md` describes the effects.
//!
//! [API Priority and Fairness]: https://kubernetes.io/docs/concepts/cluster-administration/flow-control/

mod conditions;
mod controller;
mod scheduler;
#[cfg(test)]
mod tests;
mod work;

use std::{cell::Cell, future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use everlog_types::id::NamespaceId;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::scheduler::{Scheduler, Waiter};
pub use self::{
    conditions::Conditions,
    work::{Priority, Work},
};

/// The longest wait of a call, even if its deadline is later. SDKs give a call 10 s. A call that
/// would wait longer gets `RESOURCE_EXHAUSTED`.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// The part of its remaining time that a call may wait. The rest is for serving it.
const WAIT_FRACTION: f64 = 0.8;
/// An early rejection is delayed by this part of the call's remaining time, up to [`WAIT_MAX`].
/// Clients that retry at once would otherwise use up the processor with rejections.
const REJECTION_FRACTION: f64 = 0.1;

tokio::task_local! {
    /// Set by [`give_up_seats`].
    static IS_STALLED: Cell<bool>;
}

/// Cloning is cheap.
#[derive(Clone)]
pub struct AdmissionQueue(Arc<Mutex<Scheduler<oneshot::Sender<Seats>>>>);

/// The error for a call that would not get its turn in time. It has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

/// The seats of admitted work, which are released on drop.
#[must_use = "the seats are released when this is dropped"]
pub struct Seats {
    queue: AdmissionQueue,
    work: Work,
    since: Instant,
    lease: Duration,
    /// Whether the time until the release shows how busy the cluster is.
    is_measured: bool,
}

impl Waiter for oneshot::Sender<Seats> {
    fn has_gone(&self) -> bool {
        self.is_closed()
    }
}

impl AdmissionQueue {
    /// `threads` is the number of the runtime's worker threads.
    pub fn new(threads: usize) -> AdmissionQueue {
        AdmissionQueue(Arc::new(Mutex::new(Scheduler::new(threads, Instant::now()))))
    }

    /// Admits work if it need not wait.
    pub fn try_admit(&self, work: Work) -> Option<Seats> {
        let now = Instant::now();
        let mut scheduler = self.0.lock();
        let admitted = scheduler.try_admit(&work, now)?;
        Some(self.seats(&scheduler, admitted, now))
    }

    /// Waits for the turn of work that the node has started itself, however long that takes.
    pub async fn admit(&self, work: Work) -> Seats {
        match self.enter(work, Duration::MAX).expect("only a call with a timeout is rejected") {
            Entered::Admitted(seats) => seats,
            Entered::Waiting(turn) => {
                turn.await.expect("the queue drops only waiters that have gone")
            }
        }
    }

    /// Waits for the turn of a call that has `remaining` time until its deadline.
    ///
    /// # Errors
    ///
    /// When the time that the call may wait has passed, or early if it meets a long and slow queue.
    /// Heartbeats and responses are never rejected early.
    pub async fn admit_call(
        &self,
        work: Work,
        remaining: Option<Duration>,
    ) -> Result<Seats, Overloaded> {
        let wait_max =
            remaining.map_or(WAIT_MAX, |remaining| remaining.mul_f64(WAIT_FRACTION).min(WAIT_MAX));

        match self.enter(work, wait_max) {
            Ok(Entered::Admitted(seats)) => Ok(seats),
            Ok(Entered::Waiting(turn)) => {
                timeout(wait_max, turn).await.ok().and_then(Result::ok).ok_or(Overloaded)
            }
            Err(Overloaded) => {
                let delay = remaining.unwrap_or(WAIT_MAX).mul_f64(REJECTION_FRACTION).min(WAIT_MAX);
                sleep(delay).await;
                Err(Overloaded)
            }
        }
    }

    /// Runs `work` of one seat in its turn. See [`AdmissionQueue::admit`].
    pub async fn run<F: Future>(
        &self,
        namespace_id: &NamespaceId,
        priority: Priority,
        work: F,
    ) -> F::Output {
        self.admit(Work::new(namespace_id, priority)).await.hold(work).await
    }

    /// Notes that this node serves a call of a namespace, which another node has admitted.
    pub fn observe_call(&self, namespace_id: &NamespaceId) {
        self.0.lock().controller.monitor.observe_namespace(namespace_id, Instant::now());
    }

    /// Notes that a worker has got a task which had waited for this long.
    pub fn observe_task(&self, waited: Duration) {
        if waited >= conditions::BACKLOG_WAIT {
            self.0.lock().controller.monitor.observe_backlog(Instant::now());
        }
    }

    /// The conditions that this node has observed itself.
    pub fn conditions(&self) -> Conditions {
        self.0.lock().controller.monitor.conditions(Instant::now())
    }

    /// Whether work has recently waited on any node.
    pub fn is_cluster_overloaded(&self) -> bool {
        self.0.lock().controller.conditions(Instant::now()).is_overloaded
    }

    /// Sets what the other nodes have observed, and the latency of a commit without queueing.
    pub fn set_environment(&self, of_peers: Conditions, base_latency: Duration) {
        self.0.lock().controller.set_environment(of_peers, base_latency);
    }

    /// The current limit on the seats of this node.
    pub fn seats_max(&self) -> usize {
        self.0.lock().controller.all.seats()
    }

    /// The number of waiters with a priority.
    pub fn waiting(&self, priority: Priority) -> usize {
        self.0.lock().waiting(priority)
    }

    fn enter(&self, work: Work, wait_max: Duration) -> Result<Entered, Overloaded> {
        let now = Instant::now();
        let mut scheduler = self.0.lock();
        if let Some(admitted) = scheduler.try_admit(&work, now) {
            return Ok(Entered::Admitted(self.seats(&scheduler, admitted, now)));
        }

        let (waiter, turn) = oneshot::channel();
        let is_queued = scheduler.enqueue(work, waiter, wait_max, now);
        if is_queued { Ok(Entered::Waiting(turn)) } else { Err(Overloaded) }
    }

    fn release(&self, seats: &Seats) {
        let now = Instant::now();
        let mut granted = Vec::new();
        {
            let mut scheduler = self.0.lock();
            scheduler.release(&seats.work, seats.is_measured.then(|| now - seats.since), now);
            while let Some((work, waiter)) = scheduler.next(now) {
                granted.push((self.seats(&scheduler, work, now), waiter));
            }
        }

        // Outside the lock: if a waiter has just gone, its seats are released here.
        for (seats, waiter) in granted {
            let _ = waiter.send(seats);
        }
    }

    fn seats(
        &self,
        scheduler: &Scheduler<oneshot::Sender<Seats>>,
        work: Work,
        now: Instant,
    ) -> Seats {
        let lease = scheduler.controller.lease(&work);
        Seats { queue: self.clone(), work, since: now, lease, is_measured: false }
    }
}

enum Entered {
    Admitted(Seats),
    Waiting(oneshot::Receiver<Seats>),
}

impl Seats {
    /// The number of seats, which may be less than the work asked for.
    pub fn count(&self) -> usize {
        self.work.seats
    }

    /// Runs `work`, and releases the seats when it ends. Work that outlasts their lease continues
    /// without them: it then waits for something other than the cluster's capacity, which may
    /// itself need a seat.
    pub async fn hold<F: Future>(self, work: F) -> F::Output {
        let mut work = pin!(work);
        let mut expiry = pin!(sleep_until(self.since + self.lease));
        let mut seats = Some(self);

        let holding = poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if IS_STALLED.with(Cell::get) {
                seats = None;
            } else if let Some(mut ended) = seats
                .take_if(|_| polled.is_ready() || expiry.as_mut().poll(context) == Poll::Ready(()))
            {
                ended.is_measured = !ended.work.is_long_poll;
            }
            polled
        });
        IS_STALLED.scope(Cell::new(false), holding).await
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        self.queue.release(self);
    }
}

/// Releases the seats of the calling work, if it has any, because it is about to wait for a leader.
/// A shard that is unavailable must not take the seats of the others, nor pass for overload.
pub fn give_up_seats() {
    let _ = IS_STALLED.try_with(|is_stalled| is_stalled.set(true));
}
