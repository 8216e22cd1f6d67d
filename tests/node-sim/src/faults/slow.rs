//! A node that is slow for long, but alive.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use crate::{operator::Operator, plan::Step, trace, workload::Workload, world::network::LinkFault};

/// The time within which a slow node gives up its shards, and for which it must then stay out.
const STEP_DOWN_WITHIN: Duration = Duration::from_secs(30);
const OBSERVED_FOR: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Too little for an election.
const SLOW_LINK: Duration = Duration::from_millis(150);

/// Invariant: a node that is much slower than its peers leads nothing and is not ready, for as long
/// as that lasts. If all are equally slow, none is.
pub(crate) async fn slow_node(operator: &Operator, step: &Step) -> Result<()> {
    let world = &operator.world;
    let random = &mut StdRng::seed_from_u64(step.seed);
    let is_disk = random.random();
    let are_all_slow = random.random_ratio(1, 4);
    let deployed: Vec<usize> = world.deployed().map(|machine| machine.index).collect();
    let slow = if are_all_slow { deployed.clone() } else { vec![super::victim(world, step).index] };
    trace::note(format_args!(
        "{step}: machines {slow:?} have a slow {}",
        if is_disk { "disk" } else { "network" }
    ));

    let pairs = slow.iter().flat_map(|one| deployed.iter().map(move |other| (*one, *other)));
    let links = pairs.filter(|(one, other)| one != other && !is_disk).collect();
    let outage = (LinkFault::Slow(SLOW_LINK), links);
    let set_disks = |is_slow: bool| {
        for index in slow.iter().filter(|_| is_disk) {
            world.machines[*index]
                .change_disk(|state| state.disk_faults.slow = usize::from(is_slow));
        }
    };

    let workload = Workload::start(operator, &[]).await?;
    world.network.begin(outage.clone());
    set_disks(true);
    if !are_all_slow {
        sleep(STEP_DOWN_WITHIN).await;
    }
    for _ in 0..OBSERVED_FOR.as_secs() / POLL_INTERVAL.as_secs() {
        for (machine, status) in operator.statuses().await {
            let status = status.with_context(|| format!("{machine} does not respond"))?;
            let is_expected = !are_all_slow && slow.contains(&machine.index);
            let is_slow = status.not_ready.contains("this node is slow");
            ensure!(
                is_slow == is_expected,
                "{machine} is {}reported as slow: {}",
                if is_slow { "" } else { "not " },
                status.not_ready
            );
            ensure!(
                !is_slow || status.groups.iter().all(|group| !group.serving),
                "{machine} is slow, but a leader"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    world.network.end(&outage);
    set_disks(false);

    operator.repair().await?;
    workload.conclude(operator).await
}
