#![deny(unused_must_use)]

use everlog_client::prelude::*;

#[workflow]
async fn approved_after_a_week(cx: &Cx) -> Result<bool> {
    select! {
        rejected = cx.inbox::<()>().recv() => Ok(rejected.map(|()| false)?),
        _ = cx.sleep(Duration::from_secs(7 * 86_400)) => Ok(true),
    }
}

fn main() {}
