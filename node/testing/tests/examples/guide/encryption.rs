//! Payload encryption: the cluster stores data that it cannot read.

use everlog_client::codec::{Compression, Encryption};
use everlog_client::prelude::*;
use everlog_testing::Env;

#[activity(start_to_close = "10s", retry(max = 1))]
async fn charge(card: String) -> Result<String> {
    Err(Error::new(format!("the card {card} was declined")))
}

#[workflow]
async fn pay(cx: &Cx, card: String) -> Result<String> {
    Ok(cx.call(charge, card).await?)
}

#[everlog_testing::chaos(seeds = 3)]
async fn no_value_and_no_error_is_readable(env: &Env) -> Result<()> {
    let client = env
        .connect()
        .codec(Compression)
        .codec(Encryption::new("2026", &[7; 32]))
        .queue("secret")
        .await?;
    let worker = Worker::new(&client, "secret").workflow(pay).activity(charge);
    let paid = client.start(pay, "4000-1234").memo("card", "4000-1234").await?;
    let scenario = async {
        let keyless = env.client().handle::<pay>(paid.id());
        (
            paid.result().await,
            paid.query_named::<()>("pin", ()).await,
            keyless.query_named::<()>("pin", ()).await,
        )
    };
    let (declined, asked, keyless_query) = worker.run_during(scenario).await?;
    assert!(
        format!("{asked:?}").contains("unknown query")
            && !format!("{keyless_query:?}").contains("unknown")
    );
    let declined = declined.expect_err("it is declined");
    assert!(declined.to_string().contains("the card 4000-1234 was declined"), "{declined}");
    let seen_by_others = env.client().handle::<pay>(paid.id()).history().await?;
    let bytes = everlog_client::codec::to_bytes(&seen_by_others);
    assert!(!bytes.windows(9).any(|window| window == b"4000-1234"));
    everlog_client::Replayer::new()
        .workflow(pay)
        .codec(Compression)
        .codec(Encryption::new("2026", &[7; 32]))
        .check(&seen_by_others)?;
    Ok(())
}
