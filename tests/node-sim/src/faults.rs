//! The steps of a plan. Each undoes its fault when it ends, except for what only an operator can
//! repair.

mod dispatch;
mod leadership;
mod leases;
mod rot;
mod slow;

use std::{sync::atomic::Ordering, time::Duration};

use anyhow::Result;
use everlog_common::config::Config;
use everlog_raft_store::disk::{Disk as _, sim::SimDisk};
use futures::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;

pub(crate) use self::{
    dispatch::{backlog, large_tasks, long_partition, silent_node},
    leadership::{busy_node, stale_leader},
    leases::{dead_worker, paused_worker, rolling_restart},
    slow::slow_node,
};
use crate::{
    check,
    operator::Operator,
    plan::{Action, Step},
    trace,
    workload::{Workload, long::LongWork},
    world::{
        TICK, World,
        machine::{Down, Machine, State},
        network::LinkFault,
    },
};

/// The time that it takes to exchange a directory.
const EXCHANGE: Duration = Duration::from_millis(300);
/// The documented time within which the tasks of a dead worker are retried. So a live worker that has
/// kept its tasks for as long is not taken for dead.
const LAPSE_WITHIN: Duration = Duration::from_secs(15);

pub(crate) async fn execute(
    operator: &Operator,
    work: Option<&LongWork>,
    step: &Step,
) -> Result<()> {
    sleep(step.at).await;
    trace::note(step);
    let (world, random) = (&operator.world, &mut StdRng::seed_from_u64(step.seed));
    let mut side = step.machines.clone();
    side.extend(random.random_ratio(1, 3).then_some(world.network.client_host()));
    let from_side = world.network.links_from(&side);
    let outage = match step.action {
        Action::Partition => (LinkFault::Hold, from_side),
        Action::PartialPartition => (LinkFault::Hold, vec![(side[0], side[1])]),
        Action::OneWayLoss if random.random() => (LinkFault::Loss, from_side),
        Action::OneWayLoss => {
            (LinkFault::Loss, from_side.into_iter().map(|(a, b)| (b, a)).collect())
        }
        Action::Firewall => (LinkFault::Reject, both_ways(&from_side)),
        Action::SlowNetwork => {
            (LinkFault::Slow(Duration::from_millis(random.random_range(50..600))), from_side)
        }
        Action::BootWithWrongClock(millis) => {
            let machine = &world.machines[step.machines[0]];
            let wrong_clock = async {
                // The process that is killed must not see it.
                sleep(2 * TICK).await;
                machine.step_clock(millis * 1_000_000);
                sleep(step.lasts).await;
                machine.step_clock(-millis * 1_000_000);
            };
            tokio::join!(restart_all(world, step.lasts, random), wrong_clock);
            return Ok(());
        }
        Action::WorkerCrash => {
            if let Some(work) = work {
                work.holder.die(random.random());
            }
            return Ok(());
        }
        Action::SwappedAddresses => {
            let stale_names = world.network.swap_addresses(&step.machines, step.lasts);
            tokio::join!(restart_all(world, step.lasts / 2, random), stale_names);
            return Ok(());
        }
        _ => {
            if step.action.loses_state() && random.random() {
                leave_others_behind(world, step).await;
            }
            let on = |index: &usize| on_machine(operator, step, &world.machines[*index]);
            return join_all(step.machines.iter().map(on)).await.into_iter().collect();
        }
    };
    world.network.during(outage, step.lasts).await;
    Ok(())
}

/// Kills all nodes. Each returns at another time, within this one.
async fn restart_all(world: &World, within: Duration, random: &mut StdRng) {
    let mut outage = || random.random_range(Duration::ZERO..within);
    let outages = world.machines.iter().map(|machine| keep_down(machine, Down::Killed, outage()));
    join_all(outages).await;
}

/// Cuts off all nodes that the step's machines do not need for a quorum, so that those alone have
/// the latest writes.
async fn leave_others_behind(world: &World, step: &Step) {
    const LAG: Duration = Duration::from_secs(4);
    let others = (0..world.plan.nodes).filter(|index| !step.machines.contains(index));
    let behind: Vec<usize> = others.take((world.plan.nodes - 1) / 2).collect();
    let outage = (LinkFault::Reject, both_ways(&world.network.links_from(&behind)));
    world.network.during(outage, LAG).await;
}

/// The machine that a final step affects. The one that it names may have been removed by then.
fn victim<'a>(world: &'a World, step: &Step) -> &'a Machine {
    let deployed = Vec::from_iter(world.deployed());
    deployed[step.machines[0] % deployed.len()]
}

/// The links from a machine to the other nodes, but not to the clients.
fn links_to_peers(world: &World, machine: &Machine) -> Vec<(usize, usize)> {
    let peers = world.deployed().filter(|peer| peer.index != machine.index);
    peers.map(|peer| (machine.index, peer.index)).collect()
}

fn both_ways(links: &[(usize, usize)]) -> Vec<(usize, usize)> {
    links.iter().flat_map(|&(from, to)| [(from, to), (to, from)]).collect()
}

async fn on_machine(operator: &Operator, step: &Step, machine: &Machine) -> Result<()> {
    let random = &mut StdRng::seed_from_u64(step.seed.wrapping_add(machine.index as u64));
    let copies = &operator.world.copies;
    let lasting = sleep(step.lasts);
    match step.action {
        Action::Stop => keep_down(machine, Down::Stopped, step.lasts).await,
        Action::Kill => keep_down(machine, Down::Killed, step.lasts).await,
        Action::PowerCut => keep_down(machine, Down::PowerOff, step.lasts).await,
        Action::PowerCutWhileWriting => {
            // Several cuts, so that some interrupt the recovery from the one before.
            for _ in 0..3 {
                machine.state().disk.cut_after(random.random_range(1..150));
                sleep(step.lasts / 3).await;
            }
            machine.state().disk.cut();
        }
        Action::SlowDisk | Action::HangingDisk => {
            let change = |by: isize| {
                machine.change_disk(|state| {
                    let faults = &mut state.disk_faults;
                    let count = if step.action == Action::SlowDisk {
                        &mut faults.slow
                    } else {
                        &mut faults.hanging
                    };
                    *count = count.saturating_add_signed(by);
                    // Its shutdown may time out.
                    state.may_exit = true;
                })
            };
            change(1);
            lasting.await;
            change(-1);
        }
        Action::FullDisk => {
            let limit = machine.state().disk.bytes() + random.random_range(0..400_000);
            machine.change_disk(|state| {
                state.disk_faults.limits.push(limit);
                state.may_exit = true;
            });
            lasting.await;
            machine.change_disk(|state| state.disk_faults.limits.retain(|it| *it != limit));
        }
        Action::LowMemory => {
            let limit = machine.state().config.memory_limit;
            machine.resident_bytes.fetch_add(limit, Ordering::Relaxed);
            lasting.await;
            machine.resident_bytes.fetch_sub(limit, Ordering::Relaxed);
        }
        Action::DiskError => {
            let disk = machine.change_disk(|state| {
                state.may_exit = true;
                state.disk.clone()
            });
            if random.random() {
                disk.fail_syncs(1)
            } else {
                disk.fail_writes(1)
            }
            lasting.await;
            let disk = machine.state().disk.clone();
            disk.fail_syncs(0);
            disk.fail_writes(0);
        }
        Action::BitRot => {
            operator.expect_lost_state(machine);
            let disk = machine.state().disk.copy(0);
            if let Some((name, offset)) = stored_byte(&disk, random) {
                trace::note(format_args!("{machine}: a bit of {name} flips at {offset}"));
                let bit = random.random_range(0..8);
                copies.damage(machine, || machine.state().disk.flip_bit(&name, offset, bit));
                // Other damage can make the node replace its whole store.
                if !name.starts_with(rot::HISTORY) {
                    copies.write_off(machine);
                }
            }
            // Only a restart reads everything soon.
            lasting.await;
            keep_down(machine, Down::Killed, EXCHANGE).await;
        }
        Action::HistoryRot | Action::TableRot => {
            rot::within_tolerance(&operator.world, step, machine, random).await;
        }
        Action::HistoryLoss => {
            operator.expect_lost_history(machine);
            copies.damage(machine, || rot::beyond_tolerance(machine, random));
            // A restart empties the caches, and begins a scrub.
            lasting.await;
            keep_down(machine, Down::Stopped, EXCHANGE).await;
        }
        Action::ClockStep(millis) => {
            machine.step_clock(millis * 1_000_000);
            lasting.await;
            machine.step_clock(-millis * 1_000_000);
        }
        Action::Suspend => machine.suspend(step.lasts).await,
        Action::EmptyDirectory => {
            operator.expect_lost_state(machine);
            let original = exchange(machine, |_| SimDisk::new(random.random())).await;
            copies.erase(machine);
            operator.keep_original(machine, original);
        }
        Action::CopiedDirectory => {
            operator.expect_copy(machine, false);
            exchange(machine, |state| state.disk.copy(random.random())).await;
        }
        Action::RolledBackDirectory => {
            let copy = Image::of(machine, random);
            lasting.await;
            operator.expect_copy(machine, true);
            copy.roll_back(machine).await;
        }
        Action::RolledBackCluster => {
            let copied_after = random.random_range(Duration::ZERO..step.lasts);
            sleep(copied_after).await;
            let copy = Image::of(machine, random);
            sleep(step.lasts - copied_after).await;

            // The nodes return in any order.
            operator.expect_copy(machine, true);
            let outage =
                keep_down(machine, Down::Killed, random.random_range(Duration::ZERO..step.lasts));
            tokio::join!(outage, copy.roll_back(machine));
        }
        Action::LostMachine => operator.lose(machine).await,
        _ => return operator.command(step, machine, random).await,
    }
    Ok(())
}

async fn keep_down(machine: &Machine, how: Down, duration: Duration) {
    machine.take_down(how).await;
    sleep(duration).await;
    machine.bring_up(how);
}

/// A copy of a directory, and the configuration that belongs to it: the machine may be redeployed
/// meanwhile.
struct Image {
    disk: SimDisk,
    config: Config,
}

impl Image {
    fn of(machine: &Machine, random: &mut StdRng) -> Image {
        let state = machine.state();
        Image { disk: state.disk.copy(random.random()), config: state.config.clone() }
    }

    async fn roll_back(self, machine: &Machine) {
        let mount = |state: &mut State| {
            state.config = self.config;
            self.disk
        };
        exchange(machine, mount).await;
    }
}

/// Restarts a node on another directory, and returns the former one.
async fn exchange(machine: &Machine, other: impl FnOnce(&mut State) -> SimDisk) -> SimDisk {
    machine.take_down(Down::Killed).await;
    sleep(EXCHANGE).await;
    let former = machine.change_disk(|state| {
        let other = other(state);
        std::mem::replace(&mut state.disk, other)
    });
    machine.bring_up(Down::Killed);
    former
}

/// Selects a byte of the store that is in use.
fn stored_byte(disk: &SimDisk, random: &mut StdRng) -> Option<(String, u64)> {
    let dir = ["log", "sstables", "sstables", "history"].choose(random)?;
    let name = format!("{dir}/{}", disk.list(dir).ok()?.choose(random)?);
    let used = disk.content(&name).iter().rposition(|byte| *byte != 0)?;
    Some((name, random.random_range(0..=used) as u64))
}

/// Keeps a node down while the others are written to, and then checks that they become idle.
pub(crate) async fn long_outage(operator: &Operator, step: &Step) -> Result<()> {
    const WRITING: Duration = Duration::from_secs(5);
    trace::note(step);
    let machine = &operator.world.machines[step.machines[0]];
    machine.take_down(Down::Killed).await;
    let workload = Workload::start(operator, &[]).await?;
    sleep(WRITING).await;
    workload.conclude(operator).await?;
    check::idle(operator).await?;
    machine.bring_up(Down::Killed);
    operator.repair().await
}
