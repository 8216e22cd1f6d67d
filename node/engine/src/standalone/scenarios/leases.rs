//! The effects of leases on a standalone activity.

use super::*;
use crate::lease::{Lease, LeaseEnd};

impl World {
    /// Starts an activity with this limit on its attempts, and its first attempt with a lease.
    fn with_lease(attempts_max: i32, call: Option<u64>) -> (World, PollActivityTaskQueueResponse) {
        let mut world = World::new();
        world.start("one", |request| {
            request.retry_policy.as_mut().unwrap().maximum_attempts = attempts_max;
        });

        let mut start = start_request(&world.offers.pop().unwrap(), "poll");
        if let StandaloneRequest::StartActivityTask(start) = &mut start {
            start.lease = Some(Lease { worker: 1, call, is_proven: true });
        }
        let Ok(Reply::ActivityTask(task, _)) = world.request(start) else { panic!("no task") };
        world.advance(Duration::from_secs(1));
        (world, *task)
    }

    fn end_lease(&mut self, end: LeaseEnd) {
        let request = self.holders.tasks().next().expect("a lease").end(end);
        self.input(Input::request(0, request));
        assert!(matches!(self.reply_to(0), Some(Ok(Reply::Done))));
        assert_eq!(self.holders.tasks().count(), 0);
    }

    fn stage_and_attempt(&mut self) -> (&'static str, i32) {
        let state = self.state("");
        (Stage::of(&state).name(), state.activity().unwrap().activity.attempt)
    }
}

#[test]
fn new_leader_finds_the_lease_and_ends_it() {
    for (attempts_max, call, end, expected) in [
        (0, Some(1), LeaseEnd::Lapsed, ("Scheduled", 2)),
        (1, Some(1), LeaseEnd::Lapsed, ("TimedOut", 1)),
        (1, Some(1), LeaseEnd::Unreceived, ("Scheduled", 1)),
        (1, None, LeaseEnd::Lapsed, ("Started", 1)),
        (0, None, LeaseEnd::Doubted, ("Scheduled", 2)),
        (0, None, LeaseEnd::Waived, ("Started", 1)),
    ] {
        let (mut world, _) = World::with_lease(attempts_max, call);
        world.change_leader();
        world.end_lease(end);
        assert_eq!(world.stage_and_attempt(), expected);

        world.change_leader();
        assert_eq!(world.holders.tasks().count(), 0);
    }
}

#[test]
fn token_of_a_dead_worker_still_completes_the_activity() {
    let (mut world, task) = World::with_lease(0, None);
    world.end_lease(LeaseEnd::Lapsed);
    world.fail(&task).unwrap();
    assert_eq!(world.stage_and_attempt(), ("Scheduled", 2), "that retry has happened");

    world.complete(&task).unwrap();
    assert_eq!(world.stage_and_attempt(), ("Completed", 2));
}
