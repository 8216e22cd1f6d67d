//! Mistakes in helper functions, which the compiler cannot see. The worker names each, and no workflow ends wrongly.
//!
//! Prints: `clock: non-deterministic workflow`
//! Prints: `hash map: non-deterministic workflow`
//! Prints: `runtime: the workflow panicked`
//! Prints: `foreign future: the workflow awaits something`
//! Prints: `blocking: the workflow blocked its thread`

use everlog_client::prelude::*;

#[activity(start_to_close = "5s")]
async fn echo(text: String) -> Result<String> {
    Ok(text)
}

async fn helper(mistake: &str) -> String {
    match mistake {
        "clock" => return format!("{:?}", std::time::SystemTime::now()),
        "hash map" => return format!("{:?}", (0..30).collect::<std::collections::HashSet<_>>()),
        "runtime" => tokio::time::sleep(Duration::from_millis(1)).await,
        "foreign future" => std::future::pending().await,
        _ => std::thread::sleep(Duration::from_secs(60)),
    }
    String::new()
}

#[workflow]
async fn mistaken(cx: &Cx, mistake: String) -> Result<String> {
    Ok(cx.call(echo, helper(&mistake).await).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:7233".into());
    let client = Client::connect(address).queue("mistakes").await?;
    let (tell, mut troubles) = tokio::sync::mpsc::unbounded_channel();
    // Without a cache each task is a replay, as the first one after a deployment is.
    let worker = Worker::new(&client, "mistakes").workflow(mistaken).activity(echo).cached_runs(0);
    let scenario = async {
        for mistake in ["clock", "hash map", "runtime", "foreign future", "blocking"] {
            let handle = client.start(mistaken, mistake).await?;
            let mut trouble = String::new();
            while !trouble.contains(handle.id()) {
                trouble = troubles.recv().await.ok_or(Error::new("the worker is gone"))?;
            }
            println!("{mistake}: {}", trouble.split_once(": ").unwrap_or_default().1);
            handle.terminate("it cannot go on").await?;
        }
        Ok(())
    };
    worker.on_trouble(move |trouble| drop(tell.send(trouble.to_owned()))).run_during(scenario).await?
}
