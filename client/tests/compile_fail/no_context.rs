use everlog_client::prelude::*;

#[workflow]
async fn greet(name: String) -> Result<String> {
    Ok(name)
}

fn main() {}
