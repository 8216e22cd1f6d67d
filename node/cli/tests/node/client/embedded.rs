//! The server as a library, and the way of its directory to a cluster.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};

use everlog_client::prelude::*;
use everlog_cluster_tests::cluster::{binary, metrics};
use everlog_embedded::{Error, Everlog};
use everlog_launcher::{Addresses, Process};
use tempfile::tempdir;

use super::harness::{eventually, with_worker};

const ISOLATED: &str = "EVERLOG_TEST_ISOLATED";

#[activity(start_to_close = "30s")]
async fn double(number: u64) -> Result<u64> {
    Ok(2 * number)
}

#[workflow]
async fn doubled(cx: &Cx, number: u64) -> Result<u64> {
    Ok(cx.call(double, number).await?)
}

/// Starts a workflow and runs its first task. Its activity waits for [`finish`].
async fn begin(client: &Client, id: &str) {
    let handle = client.start(doubled, 21).id(id).await.unwrap();
    let is_scheduled = || async { handle.describe().await.unwrap().pending_activities.pop() };
    with_worker(client, |worker| worker.workflow(doubled), eventually("an activity", is_scheduled))
        .await;
}

async fn finish(client: &Client, id: &str) {
    let handle = client.handle_untyped(id);
    let result =
        with_worker(client, |worker| worker.workflow(doubled).activity(double), handle.result());
    assert_eq!(result.await.unwrap(), 42);
}

/// A process of `everlog server`, which is killed on drop.
struct Server {
    _process: Process,
    api: String,
    peer: String,
}

impl Server {
    async fn start(dir: &Path, flags: &[&str]) -> Server {
        let addresses = Addresses::reserve(1).unwrap().remove(0);
        let mut command = everlog_launcher::server(Command::new(binary().unwrap()));
        command
            .args(["--log-level=error", "--data-dir"])
            .arg(dir)
            .args(addresses.listen_flags())
            .args(flags);

        let Addresses { api, peer, metrics: health } = addresses;
        let server = Server { _process: Process::spawn(&mut command).unwrap(), api, peer };
        let is_ready = || async {
            metrics::get(&health, "/readyz").await.ok().filter(|(code, _)| *code == 200)
        };
        eventually("a ready server", is_ready).await;
        server
    }
}

#[tokio::test]
async fn a_workflow_survives_a_drop_a_shutdown_and_a_copy() {
    let dir = tempdir().unwrap();
    let [data, copy] = ["data", "copy"].map(|name| dir.path().join(name));
    let open = |dir| Everlog::open(dir).namespace("billing");
    let everlog = open(&data).await.unwrap();
    begin(everlog.client(), "one").await;
    assert!(matches!(open(&data).await, Err(Error::Locked(_))));
    let orphan = everlog.connect().deadline(Duration::from_secs(2));
    drop(everlog);
    let error = orphan.await.err().unwrap().to_string();
    assert!(error.contains("keep its `Everlog` alive"), "{error}");

    open(&data).await.unwrap().shutdown().await.unwrap();
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    let (original, copied) = (open(&data).await.unwrap(), open(&copy).await.unwrap());
    finish(original.client(), "one").await;
    assert_eq!(copied.client().count("ExecutionStatus = 'Running'").await.unwrap(), 1);
    finish(&copied.connect().await.unwrap(), "one").await;
}

#[tokio::test]
async fn a_directory_moves_to_a_server_and_back_and_grows_to_three_nodes() {
    let dir = tempdir().unwrap();
    let [one, two, three] = ["1", "2", "3"].map(|name| dir.path().join(name));
    begin(Everlog::open(&one).await.unwrap().client(), "embedded").await;

    let first = Server::start(&one, &[]).await;
    begin(&Client::connect(&first.api).await.unwrap(), "served").await;
    drop(first);
    let everlog = Everlog::open(&one).await.unwrap();
    finish(everlog.client(), "served").await;
    everlog.shutdown().await.unwrap();

    let first = Server::start(&one, &[]).await;
    let join = ["--join", &first.peer];
    let (second, third) = tokio::join!(Server::start(&two, &join), Server::start(&three, &join));
    drop(first);
    let client = Client::connect([&second.api, &third.api]).deadline(Duration::from_secs(120));
    finish(&client.await.unwrap(), "embedded").await;
    assert!(matches!(Everlog::open(&one).await, Err(Error::Clustered(_))));
}

#[tokio::test]
async fn a_port_exposes_nothing_silently() {
    let (dir, other) = (tempdir().unwrap(), tempdir().unwrap());
    assert!(matches!(Everlog::open(&dir).listen("0.0.0.0:0").await, Err(Error::Exposed(_))));
    drop(
        Server::start(
            dir.path(),
            &[
                "--bootstrap-expect=1",
                "--set=raft.shards=2",
                "--set=auth.mode=required",
                "--insecure",
            ],
        )
        .await,
    );
    begin(Everlog::open(&dir).await.unwrap().client(), "one").await;
    let listening = Everlog::open(&dir).listen("localhost:0");
    assert!(matches!(listening.clone().await, Err(Error::Restricted(_))));

    let everlog = listening.insecure().await.unwrap();
    let address = everlog.address().unwrap();
    finish(&Client::connect(address.to_string()).await.unwrap(), "one").await;
    assert!(matches!(Everlog::open(&other).listen(address).await, Err(Error::Listen { .. })));
}

#[tokio::test]
async fn an_encrypted_directory_is_rejected() {
    let dir = tempdir().unwrap();
    let key = format!("--set=encryption.key_command='echo {}='", "A".repeat(43));
    drop(Server::start(dir.path(), &["--bootstrap-expect=1", "--set=raft.shards=1", &key]).await);
    assert!(matches!(Everlog::open(&dir).await, Err(Error::Encrypted(_))));
}

/// The targets of the file descriptors of this process that begin with `prefix`.
fn descriptors(prefix: &str) -> BTreeSet<String> {
    let targets =
        fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|fd| fs::read_link(fd.path()));
    targets
        .map(|target| target.display().to_string())
        .filter(|target| target.starts_with(prefix))
        .collect()
}

/// Runs itself again in a process without other tests, with a low limit of open files and hostile
/// variables.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_node_leaves_its_process_alone() {
    if std::env::var_os(ISOLATED).is_none() {
        let output = Command::new("sh")
            .args([
                "-c",
                r#"ulimit -Sn 256 && exec "$0" --nocapture a_node_leaves_its_process_alone"#,
            ])
            .arg(std::env::current_exe().unwrap())
            .envs(
                [ISOLATED, "EVERLOG__RAFT__SHARDS", "OTEL_EXPORTER_OTLP_ENDPOINT"]
                    .map(|name| (name, "?")),
            )
            .output()
            .unwrap();
        let is_silent = String::from_utf8_lossy(&output.stdout).contains("begin\nend\n");
        return assert!(
            output.status.success() && is_silent && output.stderr.is_empty(),
            "{output:?}"
        );
    }
    let shared_state = || {
        let [status, limits] =
            ["/proc/self/status", "/proc/self/limits"].map(|it| fs::read_to_string(it).unwrap());
        let is_shared =
            |line: &&str| ["SigCgt", "SigIgn", "Umask"].iter().any(|it| line.starts_with(it));
        (status.lines().filter(is_shared).collect::<String>(), limits, descriptors("socket:"))
    };
    // The C library installs a signal handler of its own with the first thread.
    std::thread::spawn(|| println!("begin")).join().unwrap();
    let (dir, before) = (tempdir().unwrap(), shared_state());
    let everlog = Everlog::open(&dir).await.unwrap();
    everlog.client().start(doubled, 21).id("one").await.unwrap();
    finish(everlog.client(), "one").await;
    assert_eq!(shared_state(), before);
    assert!(!tracing::dispatcher::has_been_set());
    drop(everlog);
    let is_closed =
        || async { descriptors(&dir.path().to_string_lossy()).is_empty().then_some(()) };
    eventually("closed files", is_closed).await;
    println!("end");
}

/// Sends the token of its first attempt, which never ends.
#[activity(start_to_close = "24h", retry(initial = "10ms"))]
async fn transcode(acx: &Acx, is_left_open: bool) -> Result<u32> {
    if acx.attempt() > 1 {
        return Ok(acx.attempt());
    }
    acx.heartbeat(&acx.token());
    if is_left_open {
        acx.leave_open().await
    }
    std::future::pending().await
}

#[workflow]
async fn video(cx: &Cx) -> Result<(u32, bool)> {
    let only_once = cx.call(transcode, false).retry(Retry::none());
    let attempt = cx.call(transcode, false).await?;
    Ok((attempt, matches!(only_once.await, Err(CallError::Timeout(..)))))
}

#[tokio::test]
async fn the_attempts_of_the_last_process_time_out_at_once_unless_they_were_left_open() -> Result<()>
{
    let dir = tempdir()?;
    let worker =
        |client: &Client| Worker::new(client, client.queue()).workflow(video).activity(transcode);

    let everlog = Everlog::open(&dir).await?;
    let client = everlog.client();
    let handle = client.start(video, ()).id("video").await?;
    let alone = client.start_activity(transcode, false).id("alone").await?;
    let left_open = client.start_activity(transcode, true).id("left open").await?;
    let started = eventually("all attempts run", || async {
        for activity in handle.describe().await.ok()?.pending_activities.first_chunk::<2>()? {
            activity.last_heartbeat::<String>()?;
        }
        alone.describe().await.ok()?.last_heartbeat::<String>()?;
        let described = left_open.describe().await.ok()?;
        described.raw.info.as_ref()?.heartbeat_details.as_ref()?.payloads.get(1)?;
        described.last_heartbeat::<String>()
    });
    let token = tokio::select! {
        token = started => token,
        stopped = worker(client).run_until(std::future::pending()) => panic!("{stopped:?}"),
    };
    drop(everlog);

    let everlog = Everlog::open(&dir).await?;
    let client = everlog.client();
    let resumed = async {
        assert_eq!(client.handle::<video>("video").result().await?, (2, true));
        assert_eq!(client.activity_handle::<transcode>("alone").result().await?, 2);
        Ok(client.activity(token).complete(7).await?)
    };
    worker(client).run_during(tokio::time::timeout(Duration::from_secs(120), resumed)).await??
}

static HAS_HUNG: AtomicBool = AtomicBool::new(false);

/// Its first call never ends.
#[activity(start_to_close = "24h")]
async fn hang_once(number: u64) -> Result<u64> {
    if !HAS_HUNG.load(Ordering::Relaxed) {
        // Long enough for the node to record the start of the workflow task.
        tokio::time::sleep(Duration::from_millis(500)).await;
        HAS_HUNG.store(true, Ordering::Relaxed);
        std::future::pending::<()>().await;
    }
    Ok(number)
}

#[workflow]
async fn hanging(cx: &Cx, number: u64) -> Result<u64> {
    Ok(cx.local(hang_once, number).await?)
}

#[tokio::test]
async fn a_workflow_task_of_the_last_process_does_not_wait_for_its_timeout() -> Result<()> {
    const TASK_TIMEOUT: Duration = Duration::from_secs(120);
    let dir = tempdir()?;
    let worker =
        |client: &Client| Worker::new(client, client.queue()).workflow(hanging).activity(hang_once);

    let everlog = Everlog::open(&dir).await?;
    let client = everlog.client();
    client.start(hanging, 7).id("hanging").task_timeout(TASK_TIMEOUT).await?;
    let hangs =
        eventually("the task runs", || async { HAS_HUNG.load(Ordering::Relaxed).then_some(()) });
    tokio::select! {
        () = hangs => {}
        stopped = worker(client).run_until(std::future::pending()) => panic!("{stopped:?}"),
    }
    drop(everlog);

    let everlog = Everlog::open(&dir).await?;
    let client = everlog.client();
    let resumed = async {
        assert_eq!(client.handle::<hanging>("hanging").result().await?, 7);
        Ok(())
    };
    worker(client).run_during(tokio::time::timeout(TASK_TIMEOUT / 2, resumed)).await??
}

#[cfg(debug_assertions)]
#[tokio::test]
async fn a_decision_that_panics_quarantines_only_its_workflow() -> Result<()> {
    assert!(everlog_types::mutant::enable("signal_panics"));
    let dir = tempdir()?;
    let everlog = Everlog::open(&dir).await?;
    let client = everlog.client();
    let ids = ["broken", "sound"];
    for id in ids {
        client.start(doubled, 21).id(id).await?;
    }

    let rejection =
        client.handle_untyped("broken").signal_named("panic", ()).await.unwrap_err().to_string();
    assert!(
        rejection.contains("is quarantined") && rejection.contains("an injected bug"),
        "{rejection}"
    );
    finish(client, "sound").await;
    Ok(())
}
