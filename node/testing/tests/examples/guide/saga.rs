//! A saga: a trip is booked completely or not at all.

use everlog_client::prelude::*;
use everlog_testing::Env;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Part {
    Flight,
    Hotel,
    Car,
}

#[activity(start_to_close = "10s", retry(max = 3))]
async fn book(part: Part) -> Result<()> {
    // The booking system is called here, with the workflow id and the part as the key.
    println!("{part:?}");
    Ok(())
}

/// Succeeds also if the part was never booked.
#[activity(start_to_close = "10s")]
async fn cancel(part: Part) -> Result<()> {
    println!("{part:?}");
    Ok(())
}

#[workflow]
async fn trip(cx: &Cx, parts: Vec<Part>) -> Result<()> {
    cx.saga(async |saga| {
        for part in &parts {
            saga.step(cx.call(book, part), cx.call(cancel, part)).await?;
        }
        Ok(())
    })
    .await
}

#[everlog_testing::chaos(seeds = 3)]
async fn every_attempted_part_is_cancelled_in_reverse(env: &Env) -> Result<()> {
    env.mock(book, |part| match part {
        Part::Car => Err(Error::permanent("no car is left")),
        _ => Ok(()),
    });
    env.activity(cancel);
    let booked = env.start(trip, vec![Part::Flight, Part::Hotel, Part::Car]).await?.result().await;
    assert!(booked.expect_err("there is no car").to_string().contains("no car is left"));
    assert_eq!(env.calls(cancel), [Part::Car, Part::Hotel, Part::Flight]);
    Ok(())
}
