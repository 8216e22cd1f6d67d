//! One seed, from the start of the cluster to the last check.

use std::{
    env, panic,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use everlog_common::random;
use everlog_raft_store::threads;
use futures::future::try_join_all;
use mad_turmoil::time::SimClocksGuard;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use crate::{
    Options, check, faults,
    operator::Operator,
    plan::{Action, Plan},
    trace,
    workload::{Workload, events::Consumer, journal::Journal, long::LongWork},
    world::{TICK, World, machine},
};

/// Every wait has a shorter limit of its own.
const DURATION_MAX: Duration = Duration::from_secs(3_600);
/// The workload continues for this long on the repaired cluster.
const AFTERMATH: Duration = Duration::from_secs(3);
/// The number of unread writes on a connection before the writer waits.
const TCP_CAPACITY: usize = 1_024;
const STACK_BYTES: usize = 16 << 20;

/// Runs a plan, and prints the verdict. A process can call this only once.
pub(crate) fn plan(mut plan: Plan, options: &Options) -> Result<bool> {
    if let Some(numbers) = &options.steps {
        for number in numbers {
            ensure!(
                plan.steps.iter().any(|step| step.number == *number),
                "the plan has no step {number}"
            );
        }
        plan.steps.retain(|step| numbers.contains(&step.number));
    }
    println!("{plan}");
    options.mutant.iter().for_each(|name| println!("with the mutant {name}"));
    if let Some(filter) = &options.log {
        trace::print_logs(filter);
    }
    let temporary = options.dir.is_none().then(tempfile::tempdir).transpose()?;
    let dir = options
        .dir
        .as_deref()
        .or(temporary.as_ref().map(|dir| dir.path()))
        .context("no directory")?;
    // Replicated rows name the targets of backups, so the trace would have the directory's random name.
    env::set_current_dir(dir)?;
    // Hash maps, `select!`, openraft and hyper do not use our seams, so the C library's randomness
    // and clock are replaced too. It takes a new thread, since this one has drawn its random keys.
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(plan.seed));
    thread::scope(|scope| {
        let scheduler = thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, || simulate(plan, Path::new(".")))?;
        // Usually the hook has already recorded the panic's message.
        scheduler.join().unwrap_or_else(|_| {
            trace::violate("a panic: the scheduler has stopped");
            Ok(())
        })
    })?;
    let (seconds, hash) = (trace::now().as_secs(), trace::hash());
    match trace::violation() {
        Some(why) => println!("failed after {seconds} s, trace {hash:016x}: {why}"),
        None => println!("passed after {seconds} s, trace {hash:016x}"),
    }
    let has_passed = trace::violation().is_none();
    println!("{} passed, {} failed", u8::from(has_passed), u8::from(!has_passed));
    Ok(has_passed)
}

fn simulate(plan: Plan, dir: &Path) -> Result<()> {
    let _clocks = SimClocksGuard::init();
    random::seed_thread(!plan.seed);
    threads::simulate();
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if !machine::is_killing() {
            trace::violate(format_args!("a panic: {panic}"));
            report(panic);
        }
    }));

    let mut sim = turmoil::Builder::new()
        .rng_seed(plan.seed)
        .epoch(UNIX_EPOCH)
        .tick_duration(TICK)
        .simulation_duration(DURATION_MAX)
        .min_message_latency(Duration::ZERO)
        .max_message_latency(plan.latency_max)
        .tcp_capacity(TCP_CAPACITY)
        .ephemeral_ports(10_000..=u16::MAX)
        .enable_random_order()
        .build();
    let world = Arc::new(World::new(plan, dir)?);
    world.register(&mut sim);
    let directed = world.clone();
    sim.client("clients", async move {
        let operator = Operator::new(directed);
        let outcome = tokio::select! {
            outcome = direct(&operator) => outcome,
            error = check::monitor(&operator) => Err(error),
        };
        outcome.unwrap_or_else(|error| trace::violate(format_args!("{error:#}")));
        Ok(())
    });
    while trace::violation().is_none() {
        match sim.step() {
            Ok(true) => break,
            Ok(false) => trace::set_now(sim.elapsed()),
            Err(error) => trace::violate(format_args!("the run does not end: {error}")),
        }
        world.reconcile(&mut sim);
    }
    // The process is about to exit, and need not wait for the threads of every store.
    std::mem::forget((sim, world));
    Ok(())
}

async fn direct(operator: &Operator) -> Result<()> {
    let (world, plan) = (&*operator.world, &operator.world.plan);
    operator.bootstrap().await?;
    let consumer = Consumer::start(operator).await?;
    let baseline = check::Resources::measure(world);
    let mut journal = Journal::start(operator).await?;
    let long_work =
        if plan.has_long_timeouts { Some(LongWork::start(operator).await?) } else { None };
    let mut workload = Workload::start(operator, &plan.mix).await?;
    let steps = plan.steps.iter().filter(|step| !step.action.is_final());
    let faults =
        try_join_all(steps.map(|step| faults::execute(operator, long_work.as_ref(), step)));
    tokio::select! {
        outcome = faults => drop(outcome?),
        error = workload.failure(operator) => return Err(error),
    }

    trace::note("the faults have ended");
    world.machines.iter().for_each(|machine| machine.state().late_exits = Some(0));
    let history = workload.history.clone();
    if plan.step(Action::Restore).is_some()
        && let Some(backup) = operator.last_backup()
    {
        drop(long_work);
        workload.abort().await;
        journal.stop(operator).await?;
        operator.restore(&backup).await?;
        operator.repair().await?;
        if let Some(time) = backup.complete_until {
            history.check_cut(operator, time).await?;
            journal.check(operator, time).await?;
        }
    } else {
        if let Some(step) = plan.step(Action::Recover) {
            operator.recover_from(&step.machines).await?;
        }
        operator.repair().await?;
        sleep(AFTERMATH).await;
        journal.stop(operator).await?;
        if !operator.has_accepted_loss() {
            journal.close().await?;
            journal.check(operator, trace::now()).await?;
            let concluded = long_work.map(|work| work.conclude_after_faults(operator));
            tokio::try_join!(workload.conclude(operator), try_join_all(concluded))?;
        } else {
            drop(long_work);
            workload.abort().await;
        }
    }
    if let Some(loss) = operator.loss_accepted_at() {
        history.check_before(loss)?;
        trace::note("writes may be lost; a new workload starts");
        let workload = Workload::start(operator, &[]).await?;
        sleep(AFTERMATH).await;
        workload.conclude(operator).await?;
    }

    consumer.conclude(operator).await?;
    check::histories(operator).await?;
    check::replicas(operator).await?;
    check::idle(operator).await?;
    baseline.check(world).await?;
    if let Some(step) = plan.step(Action::LongOutage) {
        faults::long_outage(operator, step).await?;
        check::replicas(operator).await?;
    }
    if let Some(step) = plan.step(Action::SlowNode) {
        faults::slow_node(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::Backlog) {
        faults::backlog(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::LargeTasks) {
        faults::large_tasks(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::StaleLeader) {
        faults::stale_leader(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::BusyNode) {
        faults::busy_node(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::SilentNode) {
        faults::silent_node(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::LongPartition) {
        faults::long_partition(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::DeadWorker) {
        faults::dead_worker(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::PausedWorker) {
        faults::paused_worker(operator, step).await?;
    }
    if let Some(step) = plan.step(Action::RollingRestart) {
        faults::rolling_restart(operator, step).await?;
    }
    if plan.has_scheduled_backups {
        operator.await_scheduled_backups().await?;
    }
    Ok(())
}
