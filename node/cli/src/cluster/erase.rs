//! `everlog cluster erase`: removes deleted and expired data from the files of every node now.

use anyhow::{Context as _, Result, bail};
use everlog_proto::cluster::EraseRequest;

use super::{fetch_statuses, to_anyhow};
use crate::{operator::dialer, output::Output};

/// The places that no erasure reaches.
const REMAINING_COPIES: [&str; 5] = [
    "scheduled backups, until at most twice `backup.keep` newer ones exist",
    "backups that were taken manually, until you delete them",
    "the archive of a deleted namespace, until you delete it",
    "enabled event logs, until their events expire",
    "any directory `damaged-N`",
];

/// Erases one node after the other, so that a quorum keeps its full speed. It stops at the first
/// failure, which the other nodes would repeat after waiting just as long.
pub(super) async fn run(address: &str, output: Output) -> Result<()> {
    let failed = |node| format!("cannot erase node {node}; repeat the command later");
    let reports = fetch_statuses(address).await?;
    for report in &reports {
        if let Err(why) = &report.status {
            bail!("{}: {why}", failed(report.node));
        }
    }

    for report in &reports {
        output.note(format!("Erasing node {}...", report.node));
        erase(&report.address).await.with_context(|| failed(report.node))?;
    }

    let erased = Vec::from_iter(reports.iter().map(|report| report.node));
    output.result_lines(
        serde_json::json!({ "erased": erased, "remaining_copies": REMAINING_COPIES }),
        format!("Done. Copies remain in:\n- {}", REMAINING_COPIES.join("\n- ")),
    );
    Ok(())
}

/// Has no timeout: a node may have to rewrite all its data.
async fn erase(address: &str) -> Result<()> {
    let mut client = dialer().operator_client(address).await.map_err(to_anyhow)?;
    client.erase(EraseRequest {}).await.map_err(to_anyhow)?;
    Ok(())
}
