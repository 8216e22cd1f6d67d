//! A run keeps its random values, whichever release of the crate has started it.
//!
//! Each `histories/format-N/raffle.json` is a run of the workflow below, on the crate of that format.
//! Its draws reach only the result, so never change the workflow.

use std::sync::Mutex;

use base64::prelude::*;
use everlog_client::Replayer;
use everlog_client::prelude::*;

/// The result of the last replay, which the replayer does not compare.
static DRAWN: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[activity(start_to_close = "5s")]
async fn announce(round: u64) -> Result<u64> {
    Ok(round)
}

#[workflow]
async fn raffle(cx: &Cx, rounds: u64) -> Result<Vec<String>> {
    let mut drawn = Vec::new();
    for round in 0..rounds {
        drawn.push(cx.random().to_string());
        drawn.push(cx.uuid().to_string());
        drawn.push(cx.random_below(1_000_000).to_string());
        cx.call(announce, round).await?;
    }
    DRAWN.lock().unwrap().clone_from(&drawn);
    Ok(drawn)
}

#[test]
fn a_run_of_each_format_draws_the_recorded_values() {
    for format in [20, 21] {
        let root = env!("CARGO_MANIFEST_DIR");
        let path = format!("{root}/tests/histories/format-{format}/raffle.json");
        Replayer::new().workflow(raffle).check_file(&path).unwrap();
        assert_eq!(*DRAWN.lock().unwrap(), recorded_result(&path), "format {format}");
    }
}

fn recorded_result(path: &str) -> Vec<String> {
    let history: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let last = history["events"].as_array().unwrap().last().unwrap();
    let payload = &last["workflowExecutionCompletedEventAttributes"]["result"]["payloads"][0];
    let data = BASE64_STANDARD.decode(payload["data"].as_str().unwrap()).unwrap();
    serde_json::from_slice(&data).unwrap()
}
