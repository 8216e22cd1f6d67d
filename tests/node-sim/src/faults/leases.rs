//! Tasks that workers hold: while a worker dies, while it only seems to, and while the nodes restart.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use super::{LAPSE_WITHIN, keep_down, leadership::terms, victim};
use crate::{
    check::GivenUp,
    operator::Operator,
    plan::{Action, Step},
    trace,
    workload::long::{LongWork, Repeats},
    world::machine::Down,
};

/// The documented pause that costs a worker no task.
const PAUSE_MAX: Duration = Duration::from_secs(6);
/// The interval at which a worker renews its leases. A fault begins at any point of it.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Restarting further nodes takes time, and shows nothing new.
const RESTARTS_MAX: usize = 3;
const DOWN_FOR: Duration = Duration::from_secs(1);

/// Invariant: on a healthy cluster, the activities and the workflow tasks of a worker that is killed
/// or frozen are retried within 15 s.
pub(crate) async fn dead_worker(operator: &Operator, step: &Step) -> Result<()> {
    trace::note(step);
    let random = &mut StdRng::seed_from_u64(step.seed);
    let work = LongWork::start(operator).await?;
    let given_up = GivenUp::measure(&operator.world)?;
    sleep(random.random_range(Duration::ZERO..2 * RENEWAL_INTERVAL)).await;

    let before = terms(operator).await?;
    let died = trace::now();
    work.holder.die(random.random());
    work.await_retries().await?;
    let took = trace::now() - died;
    trace::note(format_args!("its tasks were retried after {took:.1?}"));

    // Balancing may still move a shard, whose new leader watches the worker anew.
    let has_same_leaders = terms(operator).await? == before;
    ensure!(
        took <= LAPSE_WITHIN || !has_same_leaders,
        "a dead worker's task is retried late: after {took:?}"
    );
    work.conclude(operator, Repeats::Any).await?;
    given_up.check(&operator.world)
}

/// Invariant: a worker loses no task when it reconnects, nor when it pauses for 6 s.
pub(crate) async fn paused_worker(operator: &Operator, step: &Step) -> Result<()> {
    trace::note(step);
    let random = &mut StdRng::seed_from_u64(step.seed);
    let work = LongWork::start(operator).await?;
    let given_up = GivenUp::measure(&operator.world)?;
    let relay = &work.holder.relay;

    relay.reset();
    let observed = sleep(LAPSE_WITHIN);
    // It renews in between, since the two together may exceed a lease.
    sleep(random.random_range(2 * RENEWAL_INTERVAL..3 * RENEWAL_INTERVAL)).await;

    relay.set_frozen(true);
    sleep(PAUSE_MAX).await;
    relay.set_frozen(false);
    observed.await;

    work.conclude(operator, Repeats::None).await?;
    given_up.check(&operator.world)
}

/// Invariants: planned leader changes and graceful restarts repeat no task, and give up none. If the
/// nodes are killed instead, a worker keeps each task whose start is committed.
pub(crate) async fn rolling_restart(operator: &Operator, step: &Step) -> Result<()> {
    let world = &operator.world;
    let random = &mut StdRng::seed_from_u64(step.seed);
    let is_planned = random.random_ratio(2, 3);
    trace::note(format_args!(
        "{step}: nodes are {}",
        if is_planned { "stopped" } else { "killed" }
    ));
    let work = LongWork::start(operator).await?;
    let restarted = world.deployed().take(RESTARTS_MAX);

    if !is_planned {
        for machine in restarted {
            keep_down(machine, Down::Killed, DOWN_FOR).await;
            operator.repair().await?;
        }
        return work.conclude(operator, Repeats::Unrecorded).await;
    }

    let given_up = GivenUp::measure(world)?;
    let churn = Step { action: Action::LeaderChurn, ..step.clone() };
    operator.command(&churn, victim(world, step), random).await?;
    operator.repair().await?;

    for machine in restarted {
        // Its count ends with its process.
        given_up.check(world)?;
        keep_down(machine, Down::Stopped, DOWN_FOR).await;
        operator.repair().await?;
    }
    work.conclude(operator, Repeats::None).await?;
    given_up.check(world)
}
