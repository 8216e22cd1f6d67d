//! `everlog cluster vouch`: an operator takes a node's data directory for complete, where the node cannot prove that.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use everlog_proto::cluster::{VouchRequest, loss::Kind};

use super::{ask_all, connect, members, plain};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    target: members::Target,
    /// Do it. Without this flag the command only says what it would do.
    #[arg(long)]
    confirm: bool,
}

pub(super) async fn run(address: &str, options: &Options) -> Result<()> {
    let node = members::number(address, &options.target).await?;
    let answer = ask_all(address).await?.into_iter().find(|answer| answer.node == node);
    let answer = answer.with_context(|| format!("node {node} is no member of the cluster"))?;
    let status = answer.status.map_err(|why| anyhow::anyhow!("cannot vouch for node {node}: {why}"))?;
    let loss = status
        .loss
        .with_context(|| format!("node {node} is not recovering; there is nothing to vouch for"))?;
    ensure!(
        loss.kind() != Kind::Total,
        "cannot vouch for node {node}: its data is gone or damaged. Put its original directory back, or see `everlog \
         cluster recover --help`"
    );
    say!("Node {node} waits because {}.", loss.why);
    say!(
        "If you vouch for it, it votes again without waiting for absent nodes, and counts as having lost nothing."
    );
    say!(
        "- That is safe if its directory is a complete copy, made after the node had stopped for the last time."
    );
    say!("- If the copy is older, acknowledged writes may be lost, and their activities may run again.");
    ensure!(options.confirm, "nothing was changed; repeat with --confirm");
    connect(&answer.address).await?.vouch(VouchRequest { loss: loss.id }).await.map_err(plain)?;
    say!("Done. `everlog cluster status` shows when node {node} is ready.");
    Ok(())
}
