//! The admission of a shard's timers. The entities that timers wake take seats of their namespace,
//! until their decisions are committed.

use std::collections::{BTreeMap, BTreeSet};

use everlog_admission::{AdmissionQueue, Priority, Seats, Work};
use everlog_state::base::rows::Kind;
use everlog_types::id::NamespaceId;
use futures::future::BoxFuture;
use parking_lot::Mutex;

/// Entities that are woken together share a log entry, so each costs less than a call.
const SEAT_WAKES: usize = 4;
/// The most seats of one turn.
const TURN_SEATS_MAX: usize = 8;

/// A kind of wake-up rows and a namespace. Each has its own turns, so that a mass of workflows does
/// not starve the schedules.
type Timers = (Option<Kind>, NamespaceId);

/// The shard asks for seats through a shared reference, hence the lock. Only its driver uses it.
pub struct Wakes {
    queue: AdmissionQueue,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The timers that wait in the queue, and the work of those that are yet to enter it.
    waiting: BTreeSet<Timers>,
    denied: Vec<(Timers, Work)>,
    /// The seats that they have got since the last tick.
    granted: BTreeMap<Timers, Vec<Seats>>,
    /// The seats of the entities that this tick has woken.
    used: Vec<Seats>,
}

/// The wait of a namespace's timers for their turn.
pub(super) type Turn = BoxFuture<'static, (Timers, Seats)>;

impl Wakes {
    pub(super) fn new(queue: AdmissionQueue) -> Wakes {
        Wakes { queue, state: Mutex::default() }
    }

    /// Returns how many of the `due` entities have got a seat.
    pub(super) fn admit(&self, timers: Timers, due: usize) -> usize {
        let mut state = self.state.lock();
        let mut admitted = 0;
        while admitted < due {
            let seats = TURN_SEATS_MAX.min((due - admitted).div_ceil(SEAT_WAKES));
            let work = Work { seats, ..Work::new(&timers.1, Priority::Continue) };
            let granted = state.granted.get_mut(&timers).and_then(Vec::pop);
            if granted.is_none() && state.waiting.contains(&timers) {
                break;
            }

            match granted.or_else(|| self.queue.try_admit(work.clone())) {
                Some(seats) => {
                    admitted += seats.count() * SEAT_WAKES;
                    state.used.push(seats);
                }
                None => {
                    state.waiting.insert(timers.clone());
                    state.denied.push((timers.clone(), work));
                }
            }
        }
        admitted.min(due)
    }

    /// Keeps the seats of a finished [`Turn`] for the next tick.
    pub(super) fn grant(&self, timers: Timers, seats: Seats) {
        let mut state = self.state.lock();
        state.waiting.remove(&timers);
        state.granted.entry(timers).or_default().push(seats);
    }

    /// Returns the seats of the entities that were woken, and the turns that the driver must await
    /// for the others.
    pub(super) fn end_tick(&self) -> (Vec<Seats>, Vec<Turn>) {
        let mut state = self.state.lock();
        state.granted.clear();

        let turn = |(timers, work): (Timers, Work)| -> Turn {
            let queue = self.queue.clone();
            Box::pin(async move { (timers, queue.admit(work).await) })
        };
        (std::mem::take(&mut state.used), state.denied.drain(..).map(turn).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_turn_is_used_by_the_kind_that_has_waited_for_it() {
        let queue = AdmissionQueue::new(2);
        let wakes = Wakes::new(queue.clone());
        let workflows = (Some(Kind::Wake), "shop".into());
        let schedules = (Some(Kind::ScheduleWake), "shop".into());
        let tick = || {
            [
                wakes.admit(Timers::clone(&workflows), 100_000),
                wakes.admit(Timers::clone(&schedules), 1),
            ]
        };
        assert_eq!(tick()[1], 0, "the workflows have taken all seats");

        let (seats, turns) = wakes.end_tick();
        drop(seats);
        for (timers, seats) in futures::future::join_all(turns).await {
            wakes.grant(timers, seats);
        }
        assert_eq!(tick()[1], 1);
    }
}
