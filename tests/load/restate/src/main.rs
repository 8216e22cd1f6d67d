//! Load generator for Restate: serves a small Restate service (Rust SDK) and drives it through the
//! HTTP ingress. Prints one JSON line on stdout. The counterpart of `../temporal`.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail};
use clap::{Parser, ValueEnum};
use restate_sdk::prelude::*;
use serde_json::json;

struct Load;

#[service]
impl Load {
    /// No durable step: the invocation itself is the only durable thing
    #[handler]
    async fn echo(&self, _ctx: Context<'_>, s: String) -> HandlerResult<String> {
        Ok(s)
    }
    /// `N|payload`: N sequential journaled side effects (the counterpart of Temporal's local activities)
    #[handler]
    async fn run_chain(&self, ctx: Context<'_>, arg: String) -> HandlerResult<String> {
        let (n, mut s) = split(&arg);
        for _ in 0..n {
            let v = s.clone();
            s = ctx.run(|| async move { Ok(v) }).name("echo").await?;
        }
        Ok(s)
    }
    /// `N|payload`: N sequential calls of another handler (the counterpart of Temporal's activities:
    /// each step is dispatched, runs elsewhere and comes back)
    #[handler]
    async fn call_chain(&self, ctx: Context<'_>, arg: String) -> HandlerResult<String> {
        let (n, mut s) = split(&arg);
        for _ in 0..n {
            s = ctx.service_client::<LoadClient>().echo(s).call().await?;
        }
        Ok(s)
    }
    /// `N|payload`: N calls at once, then join
    #[handler]
    async fn call_fanout(&self, ctx: Context<'_>, arg: String) -> HandlerResult<String> {
        let (n, s) = split(&arg);
        let calls: Vec<_> =
            (0..n).map(|_| ctx.service_client::<LoadClient>().echo(s.clone()).call()).collect();
        let mut bytes = 0;
        for c in calls {
            bytes += c.await?.len();
        }
        Ok(bytes.to_string())
    }
    /// `N|MS`: N sequential durable sleeps
    #[handler]
    async fn sleeps(&self, ctx: Context<'_>, arg: String) -> HandlerResult<String> {
        let (n, ms) = split(&arg);
        for _ in 0..n {
            ctx.sleep(Duration::from_millis(ms.parse().unwrap_or(100))).await?;
        }
        Ok(n.to_string())
    }
}

fn split(arg: &str) -> (u32, String) {
    let (n, s) = arg.split_once('|').unwrap_or(("1", arg));
    (n.parse().unwrap_or(1), s.to_string())
}

struct Counter;

#[object]
impl Counter {
    /// exclusive: the counterpart of an update / signal of one entity
    #[handler]
    async fn add(&self, ctx: ObjectContext<'_>, by: u64) -> HandlerResult<u64> {
        let v = ctx.get::<u64>("v").await?.unwrap_or(0) + by;
        ctx.set("v", v);
        Ok(v)
    }
    /// shared: the counterpart of a query
    #[handler]
    async fn get(&self, ctx: SharedObjectContext<'_>) -> HandlerResult<u64> {
        Ok(ctx.get::<u64>("v").await?.unwrap_or(0))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// One-way sends (`/send`), accepted durably; they are delayed by a day, so nothing else runs
    Start,
    /// One ingress call of a handler with no step
    Echo,
    /// One ctx.run
    Hello,
    /// One service call (dispatch to another handler and back)
    HelloCall,
    /// N sequential ctx.run (default 10)
    Run10,
    /// N sequential service calls (default 10)
    Call10,
    /// N parallel service calls (default 100)
    Fanout100,
    /// N sequential sleeps (default 10, --timer-ms)
    Timers,
    /// Exclusive handler of virtual objects: get + set state (--targets keys)
    Update,
    /// Shared handler of virtual objects (--targets keys)
    Query,
    /// Start --workflows day-long sleepers, then report server memory
    Idle,
    /// Only serve the handlers
    Serve,
}

#[derive(Parser, Clone, Debug)]
#[command(version, about)]
struct Args {
    /// Ingress HOST:PORT; repeat or separate by commas for several
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:8080")]
    address: Vec<String>,
    /// Admin HOST:PORT, for registering the service
    #[arg(long, default_value = "127.0.0.1:9070")]
    admin: String,
    /// Where the service listens
    #[arg(long, default_value = "127.0.0.1:9080")]
    serve: String,
    /// The service runs elsewhere and is registered already
    #[arg(long)]
    no_serve: bool,
    #[arg(long, value_enum)]
    scenario: Scenario,
    #[arg(long, default_value_t = 16)]
    concurrency: usize,
    #[arg(long, default_value_t = 0)]
    workflows: u64,
    #[arg(long, default_value_t = 0.0)]
    seconds: f64,
    #[arg(long, default_value_t = 0.0)]
    warmup: f64,
    #[arg(long, default_value_t = 16)]
    payload: usize,
    #[arg(long, default_value_t = 0)]
    n: u32,
    #[arg(long, default_value_t = 100)]
    timer_ms: u64,
    #[arg(long, default_value_t = 0)]
    targets: usize,
    #[arg(long, default_value_t = 10.0)]
    settle: f64,
    #[arg(long, value_delimiter = ',')]
    server_pid: Vec<u32>,
    #[arg(long, default_value = "")]
    label: String,
}

fn proc_cpu_s(pid: &str) -> f64 {
    let Ok(s) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return 0.0;
    };
    let f: Vec<&str> = s.rsplit(')').next().unwrap_or("").split_whitespace().collect();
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

#[derive(Default)]
struct Tally {
    lat_us: Vec<u32>,
    errors: BTreeMap<String, u64>,
}
struct Phase {
    wall: f64,
    done_in_window: u64,
    tally: Tally,
    server_cpu: f64,
    client_cpu: f64,
}

async fn closed_loop<F, Fut>(args: &Args, count: u64, seconds: f64, op: F) -> Phase
where
    F: Fn(usize, u64) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<()>> + Send,
{
    let op = Arc::new(op);
    let next = Arc::new(AtomicU64::new(0));
    let in_window = Arc::new(AtomicU64::new(0));
    let total = Arc::new(Mutex::new(Tally::default()));
    let me = std::process::id().to_string();
    let (cpu0, ccpu0) = (servers_cpu(&args.server_pid), proc_cpu_s(&me));
    let t0 = Instant::now();
    let end = (seconds > 0.0).then(|| t0 + Duration::from_secs_f64(seconds));
    let mut tasks = tokio::task::JoinSet::new();
    for c in 0..args.concurrency {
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
                let t1 = Instant::now();
                match op(c, i).await {
                    Ok(()) => {
                        t.lat_us.push(t1.elapsed().as_micros().min(u32::MAX as u128) as u32);
                        if end.is_none_or(|e| Instant::now() <= e) {
                            in_window.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    Err(e) => {
                        let s: String = format!("{e:#}").chars().take(200).collect();
                        *t.errors.entry(s).or_default() += 1;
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
    let sample =
        || (t0.elapsed().as_secs_f64(), servers_cpu(&args.server_pid) - cpu0, proc_cpu_s(&me) - ccpu0);
    let deadline = async {
        match end {
            Some(e) => tokio::time::sleep_until(e.into()).await,
            None => std::future::pending().await,
        }
    };
    let (wall, server_cpu, client_cpu) = tokio::select! {
        _ = &mut drain => sample(),
        _ = deadline => {
            let s = sample();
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
    sorted[((sorted.len() as f64 - 1.0) * p).round() as usize] as f64 / 1000.0
}
fn r(x: f64) -> f64 {
    (x * 1000.0).round() / 1000.0
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    if !args.no_serve {
        let addr: std::net::SocketAddr = args.serve.parse()?;
        let listener = tokio::net::TcpListener::bind(addr).await.context("bind the service")?;
        let endpoint = Endpoint::builder().bind(Load).bind(Counter).build();
        tokio::spawn(async move {
            HttpServer::new(endpoint).serve_with_cancel(listener, std::future::pending::<()>()).await
        });
        let admin = reqwest::Client::new();
        let res = admin
            .post(format!("http://{}/deployments", args.admin))
            .json(&json!({"uri": format!("http://{}/", args.serve), "force": true}))
            .send()
            .await?;
        if !res.status().is_success() {
            bail!("registering: {} {}", res.status(), res.text().await?);
        }
        // the ingress of every node must learn of it
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    if args.scenario == Scenario::Serve {
        tokio::signal::ctrl_c().await?;
        return Ok(());
    }
    if args.workflows == 0 && args.seconds <= 0.0 {
        bail!("give --workflows or --seconds");
    }

    let http =
        reqwest::Client::builder().pool_max_idle_per_host(args.concurrency + 8).tcp_nodelay(true).build()?;
    let run = format!("{:x}", SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis());
    let n = match (args.n, args.scenario) {
        (0, Scenario::Fanout100) => 100,
        (0, Scenario::Run10 | Scenario::Call10 | Scenario::Timers) => 10,
        (0, _) => 1,
        (n, _) => n,
    };
    let targets = match (args.targets, args.scenario) {
        (0, Scenario::Query) => 1,
        (0, _) => args.concurrency,
        (t, _) => t,
    };
    let pay = "x".repeat(args.payload);
    let step_arg = format!("{n}|{pay}");
    let (path, body): (String, String) = match args.scenario {
        Scenario::Start => ("Load/echo/send?delay=24h".into(), String::new()),
        Scenario::Idle => ("Load/sleeps/send".into(), format!("1|{}", 24 * 3600 * 1000)),
        Scenario::Echo => ("Load/echo".into(), pay),
        Scenario::Hello | Scenario::Run10 => ("Load/run_chain".into(), step_arg),
        Scenario::HelloCall | Scenario::Call10 => ("Load/call_chain".into(), step_arg),
        Scenario::Fanout100 => ("Load/call_fanout".into(), step_arg),
        Scenario::Timers => ("Load/sleeps".into(), format!("{n}|{}", args.timer_ms)),
        Scenario::Update | Scenario::Query => ("Counter".into(), String::new()),
        Scenario::Serve => unreachable!(),
    };
    let op = {
        let (addrs, sc, run, bytes) = (args.address.clone(), args.scenario, run.clone(), args.payload);
        move |c: usize, i: u64| {
            let base = &addrs[c % addrs.len()];
            let req = match sc {
                Scenario::Update => {
                    http.post(format!("http://{base}/Counter/{run}-{}/add", c % targets)).json(&1u64)
                }
                Scenario::Query => {
                    http.post(format!("http://{base}/Counter/{run}-{}/get", i as usize % targets))
                }
                Scenario::Start => http.post(format!("http://{base}/{path}")).json(&fresh_payload(bytes)),
                Scenario::Hello
                | Scenario::Run10
                | Scenario::HelloCall
                | Scenario::Call10
                | Scenario::Fanout100 => {
                    http.post(format!("http://{base}/{path}")).json(&format!("{n}|{}", fresh_payload(bytes)))
                }
                _ => http.post(format!("http://{base}/{path}")).json(&body),
            };
            async move {
                let res = req.send().await?;
                let ok = res.status().is_success();
                let status = res.status();
                let text = res.text().await?;
                if !ok {
                    bail!("{status} {text}");
                }
                Ok(())
            }
        }
    };
    let rss0 = servers_mb(&args.server_pid, "VmRSS");
    if args.warmup > 0.0 {
        closed_loop(&args, 0, args.warmup, op.clone()).await;
    }
    let p = closed_loop(&args, args.workflows, args.seconds, op).await;
    let mut lat = p.tally.lat_us;
    lat.sort_unstable();
    let done = p.done_in_window as f64;
    let steps = done * n as f64;
    let mean = lat.iter().map(|x| *x as f64).sum::<f64>() / lat.len().max(1) as f64 / 1000.0;
    let mut out = json!({
        "label": args.label,
        "scenario": format!("{:?}", args.scenario).to_lowercase(),
        "addresses": args.address,
        "concurrency": args.concurrency,
        "payload": args.payload,
        "n": n,
        "wall_s": r(p.wall),
        "workflows": done,
        "workflows_per_s": r(done / p.wall),
        "steps_per_s": r(steps / p.wall),
        "latency_ms": {
            "mean": r(mean), "p50": pct(&lat, 0.5), "p95": pct(&lat, 0.95),
            "p99": pct(&lat, 0.99), "max": pct(&lat, 1.0),
        },
        "errors": p.tally.errors.values().sum::<u64>(),
        "error_samples": p.tally.errors.into_iter().take(5).collect::<BTreeMap<_, _>>(),
        "client_cpu_s": r(p.client_cpu),
    });
    let o = out.as_object_mut().unwrap();
    if !args.server_pid.is_empty() {
        o.insert("server_cpu_s".into(), json!(r(p.server_cpu)));
        o.insert("server_cpu_cores".into(), json!(r(p.server_cpu / p.wall)));
        o.insert("server_cpu_s_per_1000_workflows".into(), json!(r(p.server_cpu / done.max(1.0) * 1000.0)));
        o.insert("server_cpu_s_per_1000_steps".into(), json!(r(p.server_cpu / steps.max(1.0) * 1000.0)));
        o.insert("server_rss_before_mb".into(), json!(r(rss0)));
        o.insert("server_rss_mb".into(), json!(r(servers_mb(&args.server_pid, "VmRSS"))));
        o.insert("server_rss_peak_mb".into(), json!(r(servers_mb(&args.server_pid, "VmHWM"))));
    }
    if args.scenario == Scenario::Idle {
        tokio::time::sleep(Duration::from_secs_f64(args.settle)).await;
        let rss1 = servers_mb(&args.server_pid, "VmRSS");
        o.insert("idle_rss_before_mb".into(), json!(r(rss0)));
        o.insert("idle_rss_after_mb".into(), json!(r(rss1)));
        o.insert(
            "idle_bytes_per_workflow".into(),
            json!(((rss1 - rss0) * 1048576.0 / done.max(1.0)).round()),
        );
    }
    println!("{out}");
    Ok(())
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
