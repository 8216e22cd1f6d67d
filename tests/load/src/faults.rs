//! The Rust worker of `cargo x bench --faults`. `tests/load/faults/worker.py` has the same workflow.

use std::time::UNIX_EPOCH;

use everlog_client::prelude::*;
use everlog_load_driver::Outcome;
use tokio::time::sleep;

#[activity(start_to_close = "1h")]
async fn square(acx: &Acx, number: u64, millis: u64) -> Result<u64> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    println!("{now:.3} {} begins step {number}, attempt {}", acx.workflow_id(), acx.attempt());
    sleep(Duration::from_millis(millis)).await;
    Ok(number * number)
}

#[workflow]
async fn squares(cx: &Cx, millis: u64, queue: String, stop: Signals<String>) -> Result<Vec<u64>> {
    let mut results = Vec::new();
    while stop.try_recv().is_none() {
        let number = results.len() as u64;
        results.push(cx.call(square, (number, millis)).queue(&queue).await?);
    }
    Ok(results)
}

/// Runs a worker with default options, until the process is stopped.
pub(crate) async fn serve(client: &Client) -> anyhow::Result<Outcome> {
    Worker::new(client, client.queue()).workflow(squares).activity(square).run().await?;
    Ok(Outcome::default())
}
