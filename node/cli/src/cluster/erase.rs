//! `everlog cluster erase`: removes deleted and expired data from the files of every node now.

use anyhow::{Result, anyhow, ensure};
use everlog_proto::cluster::EraseRequest;

use super::{NodeReport, fetch_statuses, to_anyhow};
use crate::{operator::dialer, output::Output};

/// Erases one node after the other, so that a quorum keeps its full speed.
pub(super) async fn run(address: &str, output: Output) -> Result<()> {
    let mut erased = Vec::new();
    let mut failures = Vec::new();
    for report in fetch_statuses(address).await? {
        let node = report.node;
        output.note(format!("Erasing node {node}..."));
        match erase(report).await {
            Ok(()) => erased.push(node),
            Err(error) => failures.push(format!("node {node}: {error:#}")),
        }
    }

    ensure!(failures.is_empty(), "cannot erase {}. Repeat the command later", failures.join("; "));
    output.result(
        serde_json::json!({ "erased": erased }),
        "Done. Backups, event logs and any directory `damaged-N` still have their copies.",
    );
    Ok(())
}

/// Has no timeout: a node may have to rewrite all its data.
async fn erase(report: NodeReport) -> Result<()> {
    report.status.map_err(|why| anyhow!(why))?;
    let mut client = dialer().operator_client(&report.address).await.map_err(to_anyhow)?;
    client.erase(EraseRequest {}).await.map_err(to_anyhow)?;
    Ok(())
}
