//! Load generator for any server that speaks Temporal's gRPC API, built on the official Rust SDK.
//!
//! Prints one JSON line on stdout. See `--help`.

mod work;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Parser, ValueEnum};
use serde_json::json;
use temporalio_client::{
    Client, ClientOptions, Connection, ConnectionOptions, GrpcCompression, RetryOptions, RpcOptions,
    WorkflowDescribeOptions, WorkflowExecuteUpdateOptions, WorkflowGetResultOptions, WorkflowQueryOptions,
    WorkflowSignalOptions, WorkflowStartOptions, WorkflowTerminateOptions,
};
use temporalio_sdk::{
    Runtime, Worker, WorkerOptions,
    runtime::{
        PollerBehavior,
        worker_tuner::{FixedSizeSlotSupplier, TunerHolder},
    },
};
use work::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// StartWorkflowExecution only, on a task queue without pollers
    Start,
    /// One activity, start to result
    Hello,
    /// N sequential activities (--n, default 10)
    Chain10,
    /// N sequential local activities (--n, default 10)
    Local10,
    /// N parallel activities then join (--n, default 100)
    Fanout100,
    /// N sequential 100 ms timers (--n, default 10; --timer-ms)
    Timers,
    /// One workflow receiving N signals from --concurrency clients (--n, default 1000)
    Signals,
    /// Queries against running workflows (--targets, default 1)
    Query,
    /// Updates with result (--targets, default --concurrency)
    Update,
    /// Start --workflows sleeping workflows, then report server memory
    Idle,
    /// No load: only run workers until killed
    Worker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum WorkerMode {
    /// Workers in this process (the default)
    Same,
    /// Workers in a child process of this one
    Separate,
    /// No workers here: another process polls the task queue
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Compression {
    Gzip,
    None,
}

#[derive(Parser, Clone, Debug)]
#[command(version, about)]
struct Args {
    /// HOST:PORT of a frontend; repeat or separate by commas for several
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:7233")]
    address: Vec<String>,
    #[arg(long, default_value = "default")]
    namespace: String,
    #[arg(long, value_enum)]
    scenario: Scenario,
    /// Closed-loop clients
    #[arg(long, default_value_t = 16)]
    concurrency: usize,
    /// Stop after this many operations (0: no limit, needs --seconds)
    #[arg(long, default_value_t = 0)]
    workflows: u64,
    /// Stop after this many seconds (0: no limit, needs --workflows)
    #[arg(long, default_value_t = 0.0)]
    seconds: f64,
    /// Seconds of the same load before the measurement
    #[arg(long, default_value_t = 0.0)]
    warmup: f64,
    /// SDK workers
    #[arg(long, default_value_t = 1)]
    workers: usize,
    #[arg(long, value_enum, default_value_t = WorkerMode::Same)]
    worker_mode: WorkerMode,
    /// Client connections for each address
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// Task pollers of each kind for each worker (0: the SDK's default)
    #[arg(long, default_value_t = 0)]
    pollers: usize,
    /// Task slots of each kind for each worker
    #[arg(long, default_value_t = 512)]
    slots: usize,
    /// Workflows kept in each worker's sticky cache
    #[arg(long, default_value_t = 2000)]
    cache: usize,
    /// Forbid eager activity dispatch
    #[arg(long)]
    no_eager_activity: bool,
    /// Request eager workflow start
    #[arg(long)]
    eager_start: bool,
    #[arg(long, value_enum, default_value_t = Compression::Gzip)]
    compression: Compression,
    /// Client retries of a failed RPC (SDK default 10; 0 shows every rejection as an error)
    #[arg(long, default_value_t = 10)]
    retries: usize,
    /// Bytes of input and result of each workflow and activity
    #[arg(long, default_value_t = 16)]
    payload: usize,
    /// Steps in one workflow (0: the scenario's own number)
    #[arg(long, default_value_t = 0)]
    n: u32,
    #[arg(long, default_value_t = 100)]
    timer_ms: u64,
    /// Running workflows that query / update are spread over
    #[arg(long, default_value_t = 0)]
    targets: usize,
    /// Updates sent to one workflow before a fresh one takes its place
    #[arg(long, default_value_t = 500)]
    updates_per_workflow: u64,
    /// idle: run the first workflow task (needs workers) or leave it queued
    #[arg(long)]
    idle_unstarted: bool,
    /// idle: seconds to wait before memory is read, and to hold after
    #[arg(long, default_value_t = 10.0)]
    settle: f64,
    #[arg(long, default_value_t = 0.0)]
    hold: f64,
    /// Task queue (default: a fresh name for each run)
    #[arg(long, default_value = "")]
    task_queue: String,
    /// Server processes whose CPU and memory are read from /proc
    #[arg(long, value_delimiter = ',')]
    server_pid: Vec<u32>,
    /// Threads of the load generator's runtime (0: one per core)
    #[arg(long, default_value_t = 0)]
    threads: usize,
    /// Any text: copied into the JSON line
    #[arg(long, default_value = "")]
    label: String,
}

fn proc_cpu_s(pid: &str) -> f64 {
    let Ok(s) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return 0.0;
    };
    let rest = s.rsplit(')').next().unwrap_or("");
    let f: Vec<&str> = rest.split_whitespace().collect();
    // after the command name: state is field 0, utime 11, stime 12; 100 ticks a second on Linux
    let t = |i: usize| f.get(i).and_then(|x| x.parse::<f64>().ok()).unwrap_or(0.0);
    (t(11) + t(12)) / 100.0
}

fn proc_status_kb(pid: &str, key: &str) -> f64 {
    let Ok(s) = std::fs::read_to_string(format!("/proc/{pid}/status")) else {
        return 0.0;
    };
    s.lines()
        .find_map(|l| l.strip_prefix(key))
        .and_then(|l| l.trim_start_matches(':').split_whitespace().next()?.parse().ok())
        .unwrap_or(0.0)
}

fn servers_cpu(pids: &[u32]) -> f64 {
    pids.iter().map(|p| proc_cpu_s(&p.to_string())).sum()
}
fn servers_mb(pids: &[u32], key: &str) -> f64 {
    pids.iter().map(|p| proc_status_kb(&p.to_string(), key)).sum::<f64>() / 1024.0
}

async fn connect(args: &Args, addr: &str) -> Result<Client> {
    let url = url::Url::parse(&format!("http://{addr}"))?;
    let opts = ConnectionOptions::new(url)
        .identity(format!("temporal-load-{}", std::process::id()))
        .retry_options(RetryOptions::builder().max_retries(args.retries).build())
        .grpc_compression(match args.compression {
            Compression::Gzip => GrpcCompression::Gzip,
            Compression::None => GrpcCompression::None,
        })
        .build();
    let conn = Connection::connect(opts).await.with_context(|| format!("connect to {addr}"))?;
    Ok(Client::new(conn, ClientOptions::new(args.namespace.clone()).build())?)
}

fn spawn_workers(args: &Args, tq: &str) -> Result<Vec<Box<dyn Fn() + Send>>> {
    let handle = tokio::runtime::Handle::current();
    let mut stops: Vec<Box<dyn Fn() + Send>> = vec![];
    for i in 0..args.workers {
        let (tx, rx) = std::sync::mpsc::channel::<Result<Box<dyn Fn() + Send>>>();
        let (args, tq, handle) = (args.clone(), tq.to_string(), handle.clone());
        // A worker keeps its workflows on one thread (they are not Send), so each has its own.
        std::thread::Builder::new().name(format!("worker-{i}")).spawn(move || {
            handle.block_on(async move {
                let made = async {
                    let runtime = Box::leak(Box::new(Runtime::from_current_tokio(Default::default())?));
                    let addr = &args.address[i % args.address.len()];
                    let client = connect(&args, addr).await?;
                    let slots = || FixedSizeSlotSupplier::new(args.slots);
                    let poll = (args.pollers > 0).then(|| PollerBehavior::SimpleMaximum(args.pollers));
                    let options = WorkerOptions::new(tq.clone())
                        .max_cached_workflows(args.cache)
                        .tuner(
                            TunerHolder::builder()
                                .workflow_task_slot_supplier(slots())
                                .activity_task_slot_supplier(slots())
                                .local_activity_task_slot_supplier(slots())
                                .nexus_task_slot_supplier(slots())
                                .build(),
                        )
                        .maybe_workflow_task_poller_behavior(poll.clone())
                        .maybe_activity_task_poller_behavior(poll)
                        .max_eager_activity_reservations_per_workflow_task(if args.no_eager_activity {
                            0
                        } else {
                            3
                        })
                        .register_workflow::<HelloWf>()?
                        .register_workflow::<ChainWf>()?
                        .register_workflow::<LocalWf>()?
                        .register_workflow::<FanoutWf>()?
                        .register_workflow::<TimersWf>()?
                        .register_workflow::<CounterWf>()?
                        .register_activities(Acts)
                        .build();
                    anyhow::Ok(Worker::new(runtime, client, options)?)
                }
                .await;
                match made {
                    Ok(mut w) => {
                        let _ = tx.send(Ok(Box::new(w.shutdown_handle())));
                        if let Err(e) = w.run().await {
                            eprintln!("worker {i}: {e:?}");
                        }
                    }
                    Err(e) => drop(tx.send(Err(e))),
                }
            })
        })?;
        stops.push(rx.recv().map_err(|_| anyhow!("worker {i} died"))??);
    }
    Ok(stops)
}

#[derive(Default)]
struct Tally {
    lat_us: Vec<u32>,
    errors: BTreeMap<String, u64>,
}

#[derive(Default)]
struct Phase {
    wall: f64,
    done_in_window: u64,
    tally: Tally,
    server_cpu: f64,
    client_cpu: f64,
}

fn clip(e: &anyhow::Error) -> String {
    let s = format!("{e:#}");
    s.chars().take(200).collect()
}

/// Closed loop: `concurrency` tasks run `op` until the count or the time is used up. Throughput
/// and CPU are those of the window itself; latencies include the operations still in flight at its end.
async fn closed_loop<F, Fut>(args: &Args, concurrency: usize, count: u64, seconds: f64, op: F) -> Phase
where
    F: Fn(usize, u64) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Duration>> + Send,
{
    let op = Arc::new(op);
    let next = Arc::new(AtomicU64::new(0));
    let in_window = Arc::new(AtomicU64::new(0));
    let total = Arc::new(Mutex::new(Tally::default()));
    let me = std::process::id().to_string();
    let (cpu0, ccpu0) = (servers_cpu(&args.server_pid), proc_cpu_s(&me));
    let t0 = Instant::now();
    let limit = if seconds > 0.0 { Duration::from_secs_f64(seconds) } else { Duration::MAX };
    let end = t0.checked_add(limit);
    let mut tasks = tokio::task::JoinSet::new();
    for c in 0..concurrency {
        let (op, next, in_window, total) = (op.clone(), next.clone(), in_window.clone(), total.clone());
        tasks.spawn(async move {
            let mut t = Tally::default();
            loop {
                if end.is_some_and(|e| Instant::now() >= e) {
                    break;
                }
                let i = next.fetch_add(1, Ordering::Relaxed);
                if count > 0 && i >= count {
                    break;
                }
                match op(c, i).await {
                    Ok(d) => {
                        t.lat_us.push(d.as_micros().min(u32::MAX as u128) as u32);
                        if end.is_none_or(|e| Instant::now() <= e) {
                            in_window.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    Err(e) => {
                        *t.errors.entry(clip(&e)).or_default() += 1;
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                }
            }
            let mut all = total.lock().unwrap();
            all.lat_us.append(&mut t.lat_us);
            for (k, v) in t.errors {
                *all.errors.entry(k).or_default() += v;
            }
        });
    }
    let drain = async { while tasks.join_next().await.is_some() {} };
    tokio::pin!(drain);
    let sample = |t0: Instant| {
        (t0.elapsed().as_secs_f64(), servers_cpu(&args.server_pid) - cpu0, proc_cpu_s(&me) - ccpu0)
    };
    let deadline = async {
        match end {
            Some(e) => tokio::time::sleep_until(e.into()).await,
            None => std::future::pending().await,
        }
    };
    let (wall, server_cpu, client_cpu) = tokio::select! {
        _ = &mut drain => sample(t0),
        _ = deadline => {
            let s = sample(t0);
            drain.await;
            s
        }
    };
    let tally = std::mem::take(&mut *total.lock().unwrap());
    Phase { wall, done_in_window: in_window.load(Ordering::Relaxed), tally, server_cpu, client_cpu }
}

fn pct(sorted: &[u32], p: f64) -> f64 {
    if sorted.is_empty() {
        return 0.0;
    }
    let i = ((sorted.len() as f64 - 1.0) * p).round() as usize;
    sorted[i] as f64 / 1000.0
}
fn r(x: f64) -> f64 {
    (x * 1000.0).round() / 1000.0
}

struct Ctx {
    clients: Vec<Client>,
    tq: String,
    run: String,
    eager: bool,
    retry: RpcOptions,
    payload: String,
    seq: AtomicU64,
}

impl Ctx {
    fn client(&self, i: usize) -> &Client {
        &self.clients[i % self.clients.len()]
    }
    fn start_opts(&self) -> WorkflowStartOptions {
        let i = self.seq.fetch_add(1, Ordering::Relaxed);
        WorkflowStartOptions::new(self.tq.clone(), format!("{}-{i}", self.run))
            .enable_eager_workflow_start(self.eager)
            .rpc_options(self.retry.clone())
            .build()
    }
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mut b = tokio::runtime::Builder::new_multi_thread();
    if args.threads > 0 {
        b.worker_threads(args.threads);
    }
    let rt = b.enable_all().build()?;
    let code = rt.block_on(real_main(args))?;
    // Workers hold long polls open for a minute; nothing is gained by waiting for them.
    std::process::exit(code)
}

async fn real_main(args: Args) -> Result<i32> {
    if args.scenario != Scenario::Worker && args.workflows == 0 && args.seconds <= 0.0 {
        bail!("give --workflows or --seconds");
    }
    let stamp = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let run = format!("ld-{stamp:x}-{}", std::process::id());
    let tq = if args.task_queue.is_empty() { run.clone() } else { args.task_queue.clone() };

    if args.scenario == Scenario::Worker {
        let _stops = spawn_workers(&args, &tq)?;
        eprintln!("workers polling {tq}");
        tokio::signal::ctrl_c().await?;
        return Ok(0);
    }

    let mut clients = vec![];
    for _ in 0..args.connections.max(1) {
        for a in &args.address {
            clients.push(connect(&args, a).await?);
        }
    }
    let needs_worker =
        args.scenario != Scenario::Start && !(args.scenario == Scenario::Idle && args.idle_unstarted);
    let mut child = None;
    let mut stops = vec![];
    if needs_worker {
        match args.worker_mode {
            WorkerMode::Same => stops = spawn_workers(&args, &tq)?,
            WorkerMode::Separate => child = Some(spawn_child(&args, &tq)?),
            WorkerMode::None => {}
        }
    }
    let result = measure(&args, clients, &tq, &run, child.as_ref().map(|c| c.id())).await;
    for s in stops {
        s();
    }
    if let Some(mut c) = child {
        let _ = c.kill();
        let _ = c.wait();
    }
    println!("{}", result?);
    Ok(0)
}

fn spawn_child(args: &Args, tq: &str) -> Result<std::process::Child> {
    let mut c = std::process::Command::new(std::env::current_exe()?);
    c.args(["--scenario", "worker", "--task-queue", tq, "--namespace", &args.namespace])
        .args(["--address", &args.address.join(",")])
        .args(["--workers", &args.workers.to_string(), "--pollers", &args.pollers.to_string()])
        .args(["--slots", &args.slots.to_string(), "--cache", &args.cache.to_string()])
        .args(["--threads", &args.threads.to_string()])
        .args(["--compression", if args.compression == Compression::Gzip { "gzip" } else { "none" }]);
    if args.no_eager_activity {
        c.arg("--no-eager-activity");
    }
    Ok(c.stdout(std::process::Stdio::null()).spawn()?)
}

async fn measure(
    args: &Args,
    clients: Vec<Client>,
    tq: &str,
    run: &str,
    worker_pid: Option<u32>,
) -> Result<serde_json::Value> {
    let retry = RpcOptions::builder()
        .retry_options(RetryOptions::builder().max_retries(args.retries).build())
        .build();
    let cx = Arc::new(Ctx {
        clients,
        tq: tq.to_string(),
        run: run.to_string(),
        eager: args.eager_start,
        retry,
        payload: "x".repeat(args.payload),
        seq: AtomicU64::new(0),
    });
    let n = match (args.n, args.scenario) {
        (0, Scenario::Fanout100) => 100,
        (0, Scenario::Signals) => 1000,
        (0, Scenario::Chain10 | Scenario::Local10 | Scenario::Timers) => 10,
        (0, _) => 1,
        (n, _) => n,
    };
    let steps = Steps { n, ms: args.timer_ms, payload: cx.payload.clone() };
    let mut extra = serde_json::Map::new();
    let rss0 = servers_mb(&args.server_pid, "VmRSS");
    let mut unit_steps = n as f64;

    let phase = match args.scenario {
        Scenario::Idle => {
            unit_steps = 1.0;
            idle(args, &cx, &mut extra).await?
        }
        Scenario::Signals => signals(args, &cx, n, &mut extra).await?,
        Scenario::Query | Scenario::Update => {
            unit_steps = 1.0;
            let targets = match (args.targets, args.scenario) {
                (0, Scenario::Query) => 1,
                (0, _) => args.concurrency,
                (t, _) => t,
            };
            let hs: Vec<_> = futures_util::future::try_join_all((0..targets).map(|i| {
                let cx = cx.clone();
                async move {
                    let o = cx.start_opts();
                    let id = o.workflow_id.clone();
                    cx.client(i).start_workflow(CounterWf::run, u64::MAX, o).await?;
                    anyhow::Ok(Arc::new(tokio::sync::Mutex::new((id, 0u64))))
                }
            }))
            .await?;
            let hs = Arc::new(hs);
            let (is_query, per_wf) = (args.scenario == Scenario::Query, args.updates_per_workflow);
            let op = {
                let (cx, hs) = (cx.clone(), hs.clone());
                move |c: usize, i: u64| {
                    let (cx, hs) = (cx.clone(), hs.clone());
                    async move {
                        let cl = cx.client(c);
                        let slot = &hs[(if is_query { i as usize } else { c }) % hs.len()];
                        if is_query {
                            let id = slot.lock().await.0.clone();
                            let h = cl.get_workflow_handle::<CounterWf>(id);
                            let t = Instant::now();
                            h.query(
                                CounterWf::get,
                                (),
                                WorkflowQueryOptions::builder().rpc_options(cx.retry.clone()).build(),
                            )
                            .await?;
                            return Ok(t.elapsed());
                        }
                        let id = {
                            let mut g = slot.lock().await;
                            if g.1 >= per_wf {
                                let old = cl.get_workflow_handle::<CounterWf>(g.0.clone());
                                let _ = old.terminate(WorkflowTerminateOptions::default()).await;
                                let o = cx.start_opts();
                                g.0 = o.workflow_id.clone();
                                g.1 = 0;
                                cl.start_workflow(CounterWf::run, u64::MAX, o).await?;
                            }
                            g.1 += 1;
                            g.0.clone()
                        };
                        let h = cl.get_workflow_handle::<CounterWf>(id);
                        let t = Instant::now();
                        h.execute_update(
                            CounterWf::add_and_get,
                            1u64,
                            WorkflowExecuteUpdateOptions::builder().rpc_options(cx.retry.clone()).build(),
                        )
                        .await?;
                        Ok(t.elapsed())
                    }
                }
            };
            if args.warmup > 0.0 {
                closed_loop(args, args.concurrency, 0, args.warmup, op.clone()).await;
            }
            let p = closed_loop(args, args.concurrency, args.workflows, args.seconds, op).await;
            for h in hs.iter() {
                let id = h.lock().await.0.clone();
                let _ = cx
                    .client(0)
                    .get_workflow_handle::<CounterWf>(id)
                    .terminate(WorkflowTerminateOptions::default())
                    .await;
            }
            extra.insert("targets".into(), json!(hs.len()));
            p
        }
        sc => {
            let op = {
                let cx = cx.clone();
                move |c: usize, _i: u64| {
                    let (cx, mut steps) = (cx.clone(), steps.clone());
                    steps.payload = fresh_payload(cx.payload.len());
                    async move {
                        let cl = cx.client(c);
                        let o = cx.start_opts();
                        let g = WorkflowGetResultOptions::default();
                        let t = Instant::now();
                        match sc {
                            Scenario::Start => {
                                cl.start_workflow(HelloWf::run, steps.payload, o).await?;
                            }
                            Scenario::Hello => {
                                cl.start_workflow(HelloWf::run, steps.payload, o)
                                    .await?
                                    .get_result(g)
                                    .await?;
                            }
                            Scenario::Chain10 => {
                                cl.start_workflow(ChainWf::run, steps, o).await?.get_result(g).await?;
                            }
                            Scenario::Local10 => {
                                cl.start_workflow(LocalWf::run, steps, o).await?.get_result(g).await?;
                            }
                            Scenario::Fanout100 => {
                                cl.start_workflow(FanoutWf::run, steps, o).await?.get_result(g).await?;
                            }
                            Scenario::Timers => {
                                cl.start_workflow(TimersWf::run, steps, o).await?.get_result(g).await?;
                            }
                            _ => unreachable!(),
                        }
                        Ok(t.elapsed())
                    }
                }
            };
            if args.warmup > 0.0 {
                closed_loop(args, args.concurrency, 0, args.warmup, op.clone()).await;
            }
            closed_loop(args, args.concurrency, args.workflows, args.seconds, op).await
        }
    };

    let mut lat = phase.tally.lat_us;
    lat.sort_unstable();
    let done = phase.done_in_window as f64;
    let errors: u64 = phase.tally.errors.values().sum();
    let mean = lat.iter().map(|x| *x as f64).sum::<f64>() / lat.len().max(1) as f64 / 1000.0;
    // signals: the closed loop counts signals; a "workflow" is all its signals
    let (wfs, total_steps) = if args.scenario == Scenario::Signals {
        (extra["signal_workflows"].as_f64().unwrap_or(0.0), done)
    } else {
        (done, done * unit_steps)
    };
    let mut out = json!({
        "label": args.label,
        "scenario": format!("{:?}", args.scenario).to_lowercase(),
        "addresses": args.address,
        "concurrency": args.concurrency,
        "workers": if matches!(args.scenario, Scenario::Start) { 0 } else { args.workers },
        "worker_mode": format!("{:?}", args.worker_mode).to_lowercase(),
        "pollers": args.pollers,
        "compression": format!("{:?}", args.compression).to_lowercase(),
        "payload": args.payload,
        "n": n,
        "wall_s": r(phase.wall),
        "workflows": wfs,
        "workflows_per_s": r(wfs / phase.wall),
        "steps_per_s": r(total_steps / phase.wall),
        "latency_ms": {
            "mean": r(mean), "p50": pct(&lat, 0.5), "p95": pct(&lat, 0.95),
            "p99": pct(&lat, 0.99), "max": pct(&lat, 1.0),
        },
        "errors": errors,
        "error_samples": phase.tally.errors.into_iter().take(5).collect::<BTreeMap<_, _>>(),
        "client_cpu_s": r(phase.client_cpu),
        "worker_process_cpu_s": worker_pid.map(|p| r(proc_cpu_s(&p.to_string()))),
    });
    let o = out.as_object_mut().unwrap();
    if !args.server_pid.is_empty() {
        o.insert("server_cpu_s".into(), json!(r(phase.server_cpu)));
        o.insert("server_cpu_cores".into(), json!(r(phase.server_cpu / phase.wall)));
        o.insert(
            "server_cpu_s_per_1000_workflows".into(),
            json!(r(phase.server_cpu / wfs.max(1.0) * 1000.0)),
        );
        o.insert(
            "server_cpu_s_per_1000_steps".into(),
            json!(r(phase.server_cpu / total_steps.max(1.0) * 1000.0)),
        );
        o.insert("server_rss_before_mb".into(), json!(r(rss0)));
        o.insert("server_rss_mb".into(), json!(r(servers_mb(&args.server_pid, "VmRSS"))));
        o.insert("server_rss_peak_mb".into(), json!(r(servers_mb(&args.server_pid, "VmHWM"))));
    }
    o.extend(extra);
    Ok(out)
}

/// `--workflows` rounds (or until `--seconds`) of: start one workflow, send it `n` signals from
/// `--concurrency` clients, wait for its result.
async fn signals(
    args: &Args,
    cx: &Arc<Ctx>,
    n: u32,
    extra: &mut serde_json::Map<String, serde_json::Value>,
) -> Result<Phase> {
    let mut sum = Phase::default();
    let (mut rounds, mut round_s) = (0u64, vec![]);
    let begin = Instant::now();
    let me = std::process::id().to_string();
    let (cpu0, ccpu0) = (servers_cpu(&args.server_pid), proc_cpu_s(&me));
    loop {
        let o = cx.start_opts();
        let id = o.workflow_id.clone();
        let t = Instant::now();
        let h = cx.client(0).start_workflow(CounterWf::run, n as u64, o).await?;
        let op = {
            let cx = cx.clone();
            move |c: usize, _| {
                let (cx, id) = (cx.clone(), id.clone());
                async move {
                    let h = cx.client(c).get_workflow_handle::<CounterWf>(id);
                    let t = Instant::now();
                    h.signal(
                        CounterWf::add,
                        1u64,
                        WorkflowSignalOptions::builder().rpc_options(cx.retry.clone()).build(),
                    )
                    .await?;
                    Ok(t.elapsed())
                }
            }
        };
        let p = closed_loop(args, args.concurrency, n as u64, 0.0, op).await;
        let lost: u64 = p.tally.errors.values().sum();
        sum.done_in_window += p.done_in_window;
        sum.tally.lat_us.extend(p.tally.lat_us);
        for (k, v) in p.tally.errors {
            *sum.tally.errors.entry(k).or_default() += v;
        }
        if lost == 0 {
            h.get_result(WorkflowGetResultOptions::default()).await?;
            rounds += 1;
            round_s.push(t.elapsed().as_secs_f64());
        } else {
            let _ = h.terminate(WorkflowTerminateOptions::default()).await;
        }
        if (args.workflows > 0 && rounds >= args.workflows)
            || (args.seconds > 0.0 && begin.elapsed().as_secs_f64() >= args.seconds)
        {
            break;
        }
    }
    sum.wall = begin.elapsed().as_secs_f64();
    sum.server_cpu = servers_cpu(&args.server_pid) - cpu0;
    sum.client_cpu = proc_cpu_s(&me) - ccpu0;
    round_s.sort_by(f64::total_cmp);
    extra.insert("signal_workflows".into(), json!(rounds));
    extra.insert("round_s_median".into(), json!(round_s.get(round_s.len() / 2).copied().map(r)));
    Ok(sum)
}

async fn idle(
    args: &Args,
    cx: &Arc<Ctx>,
    extra: &mut serde_json::Map<String, serde_json::Value>,
) -> Result<Phase> {
    let rss0 = servers_mb(&args.server_pid, "VmRSS");
    let last = Arc::new(Mutex::new(Vec::<String>::new()));
    let failed = Arc::new(AtomicBool::new(false));
    let op = {
        let (cx, last) = (cx.clone(), last.clone());
        move |c: usize, _| {
            let (cx, last) = (cx.clone(), last.clone());
            async move {
                let o = cx.start_opts();
                last.lock().unwrap().push(o.workflow_id.clone());
                let t = Instant::now();
                let s = Steps { n: 1, ms: 24 * 3600 * 1000, payload: cx.payload.clone() };
                cx.client(c).start_workflow(TimersWf::run, s, o).await?;
                Ok(t.elapsed())
            }
        }
    };
    let p = closed_loop(args, args.concurrency, args.workflows, args.seconds, op).await;
    // wait until a sample of them, the last ones included, have set their timer
    if !args.idle_unstarted {
        let ids = last.lock().unwrap().clone();
        let step = (ids.len() / 200).max(1);
        let sample = ids.iter().step_by(step).chain(ids.iter().rev().take(50)).cloned().collect::<Vec<_>>();
        for id in sample {
            let h = cx.client(0).get_workflow_handle::<TimersWf>(id);
            for tries in 0.. {
                let d = h.describe(WorkflowDescribeOptions::default()).await?;
                if d.history_length() >= 5 {
                    break;
                }
                if tries > 600 {
                    failed.store(true, Ordering::Relaxed);
                    break;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
    tokio::time::sleep(Duration::from_secs_f64(args.settle)).await;
    let rss1 = servers_mb(&args.server_pid, "VmRSS");
    let nwf = last.lock().unwrap().len() as f64;
    extra.insert("idle_workflows".into(), json!(nwf));
    extra.insert("idle_all_started".into(), json!(!failed.load(Ordering::Relaxed)));
    extra.insert("idle_rss_before_mb".into(), json!(r(rss0)));
    extra.insert("idle_rss_after_mb".into(), json!(r(rss1)));
    extra.insert("idle_bytes_per_workflow".into(), json!(((rss1 - rss0) * 1048576.0 / nwf.max(1.0)).round()));
    // what idling itself costs
    let c0 = servers_cpu(&args.server_pid);
    let t = Instant::now();
    tokio::time::sleep(Duration::from_secs_f64(args.hold.max(5.0))).await;
    extra.insert(
        "idle_cpu_cores".into(),
        json!(r((servers_cpu(&args.server_pid) - c0) / t.elapsed().as_secs_f64())),
    );
    Ok(p)
}

/// Text of this length that no other workflow has. A repeated letter would shrink to nothing in every store.
fn fresh_payload(bytes: usize) -> String {
    use std::hash::{BuildHasher, RandomState};
    let random = RandomState::new();
    let mut text: String = (0..bytes.div_ceil(32))
        .map(|at| format!("item {at:04} is {:016x} ; ", random.hash_one(at)))
        .collect();
    text.truncate(bytes);
    text
}
