//! Tasks that their worker cannot finish. Their timeouts are longer than their tests may take.

use std::sync::atomic::{AtomicU32, Ordering};

use everlog_client::codec::{CodecError, Payload, PayloadCodec};
use everlog_client::prelude::*;
use tokio::sync::{Notify, mpsc};

use super::harness::{connect, with_worker};

/// Lets the first call of [`stall`] hang.
#[derive(Default)]
struct Stall {
    calls: AtomicU32,
    has_begun: Notify,
}

impl Stall {
    fn leaked() -> &'static Stall {
        Box::leak(Box::default())
    }
}

#[activity(start_to_close = "1h", retry(initial = "10ms"))]
async fn stall(acx: &Acx) -> Result<u32> {
    let state: &&'static Stall = acx.dep();
    if state.calls.fetch_add(1, Ordering::SeqCst) == 0 {
        state.has_begun.notify_one();
        std::future::pending::<()>().await;
    }
    Ok(acx.attempt())
}

#[workflow]
async fn stalling(cx: &Cx, is_local: bool) -> Result<u32> {
    Ok(if is_local { cx.local(stall, ()).await? } else { cx.call(stall, ()).await? })
}

fn serve(worker: Worker, state: &'static Stall) -> Worker {
    worker.workflow(stalling).activity(stall).dep(state).grace(Duration::ZERO)
}

#[tokio::test]
async fn a_stopping_worker_hands_back_an_activity() {
    let (client, state) = (connect("handed-back").await, Stall::leaked());
    let handle = client.start(stalling, false).await.unwrap();
    with_worker(&client, |w| serve(w, state), state.has_begun.notified()).await;
    assert_eq!(with_worker(&client, |w| serve(w, state), handle.result()).await.unwrap(), 2);
}

#[tokio::test]
async fn a_stopping_worker_hands_back_a_workflow_task() {
    let (client, state) = (connect("handed-back").await, Stall::leaked());
    let handle = client.start(stalling, true).task_timeout(Duration::from_secs(120)).await.unwrap();
    with_worker(&client, |w| serve(w, state), state.has_begun.notified()).await;
    assert!(format!("{:?}", handle.history().await.unwrap()).contains("WorkerShutdown"));
    assert_eq!(with_worker(&client, |w| serve(w, state), handle.result()).await.unwrap(), 1);
}

/// Longer than the server waits for a silent worker.
const BEYOND_LEASE: Duration = Duration::from_secs(20);

#[tokio::test]
#[ignore = "slow: run by `cargo x slow`"]
async fn the_tasks_of_a_crashed_worker_are_retried() {
    let crash = async |is_local: bool| {
        let (client, state) = (connect("crashed").await, Stall::leaked());
        let start = client.start(stalling, is_local).task_timeout(Duration::from_secs(120));
        let handle = start.await.unwrap();
        let doomed = serve(Worker::new(&client, client.queue()), state);
        tokio::select! {
            ended = doomed.run_until(std::future::pending()) => panic!("{ended:?}"),
            () = state.has_begun.notified() => {}
        }

        let result = with_worker(&client, |w| serve(w, state), handle.result());
        tokio::time::timeout(Duration::from_secs(110), result).await.unwrap().unwrap()
    };
    assert_eq!(tokio::join!(crash(false), crash(true)), (2, 1));
}

#[activity(start_to_close = "1h", retry(max = 1))]
async fn block_runtime(acx: &Acx) -> Result<u32> {
    std::thread::sleep(BEYOND_LEASE);
    Ok(acx.attempt())
}

#[tokio::test]
#[ignore = "slow: run by `cargo x slow`"]
async fn a_worker_whose_runtime_is_blocked_keeps_its_activity() {
    let client = connect("blocked").await;
    let handle = client.start_activity(block_runtime, ()).await.unwrap();
    let result = with_worker(&client, |w| w.activity(block_runtime), handle.result()).await;
    assert_eq!(result.unwrap(), 1);
}

#[activity(start_to_close = "1h", retry(max = 1))]
async fn pass_token_on(acx: &Acx) -> Result<String> {
    acx.dep::<mpsc::UnboundedSender<String>>().send(acx.token()).unwrap();
    acx.leave_open().await
}

#[tokio::test]
#[ignore = "slow: run by `cargo x slow`"]
async fn an_attempt_that_is_left_open_outlives_its_worker() {
    let client = connect("left-open").await;
    let (sender, mut tokens) = mpsc::unbounded_channel::<String>();
    let handle = client.start_activity(pass_token_on, ()).await.unwrap();
    let token =
        with_worker(&client, |w| w.activity(pass_token_on).dep(sender), tokens.recv()).await;

    tokio::time::sleep(BEYOND_LEASE).await;
    client.activity(token.unwrap()).complete("done").await.unwrap();
    assert_eq!(handle.result().await.unwrap(), "done");
}

/// Fails a number of times for the payloads that contain a word.
struct Flaky {
    word: &'static str,
    failures: AtomicU32,
}

impl Flaky {
    fn pass(&self, payload: Payload) -> Result<Payload, CodecError> {
        if String::from_utf8_lossy(&payload.data).contains(self.word)
            && self.failures.load(Ordering::SeqCst) > 0
        {
            self.failures.fetch_sub(1, Ordering::SeqCst);
            return Err(CodecError::Payload("the key service is down".into()));
        }
        Ok(payload)
    }
}

impl PayloadCodec for Flaky {
    fn encode(&self, payload: Payload) -> Result<Payload, CodecError> {
        self.pass(payload)
    }

    fn decode(&self, payload: Payload) -> Result<Payload, CodecError> {
        self.pass(payload)
    }
}

#[activity(start_to_close = "1h", retry(max = 1))]
async fn render(page: String) -> Result<String> {
    Ok(page.replace("input", "output"))
}

/// Runs one attempt of [`render`] on a worker whose codec fails for `word`.
async fn rendered(word: &'static str, failures: u32) -> Result<String, String> {
    let client = connect("flaky-codec").await;
    let flaky = Client::connect(super::server::address())
        .queue(client.queue())
        .codec(Flaky { word, failures: AtomicU32::new(failures) })
        .await
        .unwrap();
    let handle = client.start_activity(render, "input".to_owned()).await.unwrap();
    let result = with_worker(&flaky, |w| w.activity(render), handle.result()).await;
    result.map_err(|error| error.to_string())
}

#[tokio::test]
async fn one_failure_of_a_codec_costs_no_attempt() {
    for word in ["input", "output"] {
        assert_eq!(rendered(word, 1).await.unwrap(), "output");
    }
}

#[tokio::test]
async fn a_codec_that_cannot_decode_a_task_fails_the_attempt() {
    let error = rendered("input", u32::MAX).await.unwrap_err();
    assert!(error.contains("failed to decode the task"), "{error}");
}

#[tokio::test]
#[ignore = "slow: run by `cargo x slow`"]
async fn a_codec_that_cannot_encode_a_result_fails_the_attempt() {
    let error = rendered("output", u32::MAX).await.unwrap_err();
    assert!(error.contains("failed to encode the outcome"), "{error}");
}
