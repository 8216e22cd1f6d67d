//! A saga: an order has three steps. If one fails, the earlier ones are compensated in reverse order.
//!
//! Prints: `undone: payment`
//! Prints: `undone: stock`
//! Prints: `NoCourier("Atlantis")`

use everlog_client::prelude::*;

#[derive(Debug, thiserror::Error, AppError, Serialize, Deserialize)]
#[error("no courier goes to {0}")]
#[retryable(false)]
struct NoCourier(String);

#[activity(start_to_close = "5s")]
async fn reserve(step: String, town: String) -> Result<String, NoCourier> {
    match (step.as_str(), town.as_str()) {
        ("courier", "Atlantis") => Err(NoCourier(town)),
        _ => Ok(step),
    }
}

#[activity(start_to_close = "5s")]
async fn undo(step: String) -> Result<(), NoCourier> {
    println!("undone: {step}");
    Ok(())
}

#[workflow]
async fn order(cx: &Cx, town: String) -> Result<usize, CallError<NoCourier>> {
    let mut done = Vec::new();
    for step in ["stock", "payment", "courier"] {
        let call = cx.call(reserve, (step.to_owned(), town.clone()));
        match call.wait_cancelled().await {
            Ok(step) => done.push(step),
            Err(error) => {
                // Shielded, so that a cancelled order is compensated too.
                for step in done.iter().rev() {
                    cx.shielded(cx.call(undo, step)).await?;
                }
                return Err(error);
            }
        }
    }
    Ok(done.len())
}

#[tokio::main]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:7233".into());
    let client = Client::connect(address).queue("saga").await?;
    let worker = Worker::new(&client, "saga").workflow(order).activity(reserve).activity(undo);
    let scenario = async {
        for town in ["Oslo", "Atlantis"] {
            println!("{:?}", client.start(order, town).await?.result().await);
        }
        Ok(())
    };
    worker.run_during(scenario).await?
}
