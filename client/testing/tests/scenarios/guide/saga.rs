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
    // The booking system is called here, with `acx.idempotency_key()`.
    println!("{part:?}");
    Ok(())
}

#[activity(start_to_close = "10s")]
async fn cancel(part: Part) -> Result<()> {
    println!("{part:?}");
    Ok(())
}

#[workflow]
async fn trip(cx: &Cx, parts: Vec<Part>) -> Result<()> {
    let mut booked = Vec::new();
    for part in parts {
        if let Err(error) = cx.call(book, &part).wait_cancelled().await {
            // Shielded, so that a cancelled trip is compensated too.
            cx.shielded(async {
                for part in booked.into_iter().rev() {
                    cx.call(cancel, part).await?;
                }
                Ok::<_, Error>(())
            })
            .await?;
            return Err(error.into());
        }
        booked.push(part);
    }
    Ok(())
}

#[everlog_testing::test]
async fn what_was_booked_is_cancelled_in_reverse(env: &Env) -> Result<()> {
    env.mock(book, |part| match part {
        Part::Car => Err(Error::permanent("no car is left")),
        _ => Ok(()),
    });
    env.activity(cancel);
    let booked = env.start(trip, vec![Part::Flight, Part::Hotel, Part::Car]).await?.result().await;
    assert!(booked.expect_err("there is no car").to_string().contains("no car is left"));
    assert_eq!(env.calls(cancel), [Part::Hotel, Part::Flight]);
    Ok(())
}
