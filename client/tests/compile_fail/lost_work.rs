#[everlog_client::workflow]
async fn discards(cx: &Cx) -> Result<()> {
    let _ = cx.call(mail, "ada").queue("mail");
    Ok(())
}

#[everlog_client::workflow]
async fn skips_signals(cx: &Cx) -> Result<()> {
    cx.inbox::<u32>().recv().await?;
    cx.inbox::<String>().recv().await?;
    Ok(())
}

fn main() {}
