//! `everlog cluster`: operator commands for a running cluster.
//!
//! Any node's peer address works: that node lists the members, and each member is then queried for its own status. A
//! node that does not respond is reported, and makes the exit code non-zero.

mod members;
mod metadata;
mod quarantine;
mod recover;
mod vouch;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use everlog_proto::cluster as proto;
use serde_json::json;

use super::{operator::explain, server::runtime};
use everlog_node::admin::service::status_json;
use everlog_proto::cluster::operator_client::OperatorClient;
use everlog_raft::transport;
use tonic::transport::Channel;

/// How long to wait for a newly started node to listen.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    node: super::operator::AnyNode,
    /// Print the output as JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Bootstrap a new cluster from the configured peers. Run it once.
    Init,
    /// Show all nodes and the leader of each shard. Exits with 1 unless all nodes are ready and the cluster is healthy.
    Status {
        /// Exclude a cluster health check, such as `expiry`, from the exit code. Can be repeated.
        #[arg(long, value_name = "CHECK", value_delimiter = ',')]
        #[arg(value_parser = ["leaders", "replicas", "admission", "damage", "expiry"])]
        ignore: Vec<String>,
    },
    /// List the members with their addresses and states.
    Members {
        /// Print the list again whenever it changes.
        #[arg(long)]
        watch: bool,
    },
    /// Print the command that starts a new node, and wait until the node has joined and received its shards.
    Add {
        /// The name of the new node.
        name: String,
    },
    /// Wait until a new node has joined, then remove an old one.
    Replace {
        #[command(flatten)]
        old: members::Removal,
        /// The name of the new node.
        name: String,
    },
    /// Set the replication factor: 3 or 5, or 1 to declare a single-node cluster.
    Replicas {
        /// The number of replicas of each shard.
        count: u8,
    },
    /// Finalize an upgrade: enable the features and data formats of the running version. Prevents a downgrade.
    Upgrade,
    /// Permanently remove a node from the cluster. If the node is running, it exits.
    Remove(members::Removal),
    /// Transfer the leadership of all shards away from a node, so that it can be stopped safely.
    Drain(members::Target),
    /// Make a drained node eligible for leadership again.
    Resume(members::Target),
    /// Force a new cluster from one stopped node, after quorum is permanently lost or data is damaged. May lose writes.
    Recover(recover::Options),
    /// Confirm that a node's copied data directory is up to date, so that it votes without waiting for unreachable
    /// nodes.
    Vouch(vouch::Options),
    /// Transfer the leadership of a shard.
    TransferLeader {
        /// ID of the shard.
        #[arg(long)]
        shard: u64,
        /// ID of the new leader. Defaults to the most up-to-date voter.
        #[arg(long)]
        to: Option<u64>,
    },
    /// Compare the state hashes of all replicas. Replicas at the same applied index must have the same hash.
    Hashes,
    /// List, release or remove quarantined workflows and other entities.
    Quarantine(quarantine::Options),
    /// List or delete the task queue settings and batch operations that namespaces keep on every node.
    Metadata(metadata::Options),
}

/// A node's status, or the error from requesting it.
struct NodeReport {
    node: u64,
    address: String,
    status: Result<proto::StatusReply, String>,
}

pub(super) fn run(options: Options) -> anyhow::Result<()> {
    let address = options.node.address()?;
    runtime()?.block_on(async move {
        match options.command {
            Command::Recover(options) => recover::run(options).await,
            Command::Vouch(command) => vouch::run(&address, &command).await,
            Command::Init => init(&address).await,
            Command::Status { ignore } => status(&address, options.json, &ignore).await,
            Command::Members { watch } => members::list(&address, options.json, watch).await,
            Command::Add { name } => members::add(&address, &name).await,
            Command::Replace { old, name } => members::replace(&address, &old, &name).await,
            Command::Replicas { count } => members::set_replicas(&address, count).await,
            Command::Upgrade => members::upgrade(&address).await,
            Command::Remove(target) => members::remove(&address, &target).await,
            Command::Drain(target) => members::drain(&address, &target).await,
            Command::Resume(target) => members::resume(&address, &target).await,
            Command::TransferLeader { shard, to } => transfer(&address, shard, to).await,
            Command::Hashes => hashes(&address, options.json).await,
            Command::Metadata(command) => metadata::run(&address, options.json, command).await,
            Command::Quarantine(command) => quarantine::run(&address, options.json, command).await,
        }
    })
}

async fn init(address: &str) -> anyhow::Result<()> {
    // A script may run this right after it has started the nodes.
    let deadline = Instant::now() + START_TIMEOUT;
    while let Err(error) = fetch_status(address).await {
        anyhow::ensure!(Instant::now() < deadline, error);
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
    let mut client = connect(address).await?;
    let reply = client.initialize(proto::InitializeRequest {}).await.map_err(to_anyhow)?.into_inner();
    outln!("cluster {} is bootstrapped", reply.cluster_id);
    Ok(())
}

async fn status(address: &str, as_json: bool, ignored: &[String]) -> anyhow::Result<()> {
    let reports = fetch_statuses(address).await?;
    let problems = problems(&reports);
    if as_json {
        let nodes: Vec<_> = reports.iter().map(node_json).collect();
        let problems: Vec<_> = problems
            .iter()
            .map(|((check, message), nodes)| json!({ "check": check, "message": message, "nodes": nodes }))
            .collect();
        outln!("{}", serde_json::to_string_pretty(&json!({ "nodes": nodes, "problems": problems }))?);
    } else {
        print_nodes(&reports);
        print_reasons(&reports);
        for ((check, message), nodes) in &problems {
            outln!("cluster: {check} failed: {message} (reported by node {})", list(nodes));
        }
        print_shards(&reports);
    }
    let unreachable = reports.iter().filter(|report| report.status.is_err()).count();
    anyhow::ensure!(unreachable == 0, "{unreachable} of {} nodes did not respond", reports.len());
    let not_ready = reports.iter().flat_map(|report| &report.status).filter(|status| !status.ready).count();
    anyhow::ensure!(not_ready == 0, "{not_ready} of {} nodes are not ready", reports.len());
    let mut failed: Vec<&str> = problems.keys().map(|(check, _)| *check).collect();
    failed.retain(|check| !ignored.iter().any(|ignored| ignored == check));
    failed.dedup();
    anyhow::ensure!(failed.is_empty(), "the cluster is unhealthy; failed checks: {}", failed.join(", "));
    Ok(())
}

/// The nodes that report each problem, by check and message.
fn problems(reports: &[NodeReport]) -> BTreeMap<(&str, &str), Vec<u64>> {
    let mut problems: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for report in reports {
        for problem in report.status.iter().flat_map(|status| &status.problems) {
            problems.entry((&*problem.check, &*problem.message)).or_default().push(report.node);
        }
    }
    problems
}

fn print_nodes(reports: &[NodeReport]) {
    outln!(
        "{:<5} {:<22} {:<22} {:>7} {:>9} {:>10}  {:<8} state",
        "NODE",
        "PEER",
        "API",
        "PID",
        "UPTIME",
        "SHARDS LED",
        "VERSION"
    );
    for NodeReport { node, address, status } in reports {
        match status {
            Ok(status) => {
                let leads = status.groups.iter().filter(|group| group.role == "leader").count();
                let state = match (status.draining, status.ready) {
                    (true, _) => "stopping".to_owned(),
                    (false, true) => "ready".to_owned(),
                    (false, false) => "not ready".to_owned(),
                };
                outln!(
                    "{node:<5} {address:<22} {:<22} {:>7} {:>8}s {leads:>10}  {:<8} {state}",
                    status.api_address,
                    status.process_id,
                    status.uptime_seconds,
                    status.version
                );
            }
            Err(why) => {
                outln!("{node:<5} {address:<22} {:<22} {:>7} {:>9} {:>10}  {why}", "-", "-", "-", "-")
            }
        }
    }
}

/// Prints the failing readiness checks of each node, one per line.
fn print_reasons(reports: &[NodeReport]) {
    for NodeReport { node, status, .. } in reports {
        let reasons =
            status.iter().filter(|status| !status.ready).flat_map(|status| status.not_ready.lines());
        for reason in reasons {
            outln!("node {node}: {}", reason.trim_start_matches("[-]"));
        }
    }
}

fn print_shards(reports: &[NodeReport]) {
    outln!("");
    outln!(
        "{:<6} {:>6} {:>5} {:>10}  {:<12} applied on each node",
        "SHARD",
        "LEADER",
        "TERM",
        "COMMITTED",
        "VOTERS"
    );
    for (shard, views) in shards(reports) {
        let term = views.iter().map(|(_, view)| view.term).max().unwrap_or_default();
        let leader = views
            .iter()
            .find(|(_, view)| view.role == "leader" && view.term == term)
            .map_or_else(|| "none".to_owned(), |(node, _)| node.to_string());
        let committed = views.iter().map(|(_, view)| view.commit_index).max().unwrap_or_default();
        let voters = views
            .iter()
            .max_by_key(|(_, view)| view.applied_index)
            .map(|(_, view)| list(&view.voters))
            .unwrap_or_default();
        let applied: Vec<String> = views
            .iter()
            .filter(|(_, view)| view.role != "observer")
            .map(|(node, view)| format!("{node}:{}", view.applied_index))
            .collect();
        outln!("{shard:<6} {leader:>6} {term:>5} {committed:>10}  {voters:<12} {}", applied.join(" "));
    }
}

/// Groups the nodes' replica statuses by shard.
fn shards(reports: &[NodeReport]) -> BTreeMap<u64, Vec<(u64, &proto::GroupStatus)>> {
    let mut shards: BTreeMap<u64, Vec<(u64, &proto::GroupStatus)>> = BTreeMap::new();
    for report in reports {
        for group in report.status.iter().flat_map(|status| &status.groups) {
            shards.entry(group.group).or_default().push((report.node, group));
        }
    }
    shards
}

fn node_json(report: &NodeReport) -> serde_json::Value {
    let NodeReport { node, address, status } = report;
    status.as_ref().map_or_else(|why| json!({ "node": node, "peer": address, "error": why }), status_json)
}

async fn transfer(address: &str, shard: u64, to: Option<u64>) -> anyhow::Result<()> {
    let reports = fetch_statuses(address).await?;
    let views = shards(&reports);
    let views = views.get(&shard).ok_or_else(|| anyhow::anyhow!("shard {shard} does not exist"))?;
    let leader = views
        .iter()
        .filter(|(_, view)| view.role == "leader")
        .max_by_key(|(_, view)| view.term)
        .map(|(node, _)| *node)
        .ok_or_else(|| anyhow::anyhow!("shard {shard} currently has no leader"))?;
    let at =
        reports.iter().find(|report| report.node == leader).map_or(address, |report| report.address.as_str());
    let mut client = connect(at).await?;
    let request = proto::TransferLeaderRequest { group: shard, to: to.unwrap_or_default() };
    if to == Some(leader) {
        outln!("node {leader} is already the leader of shard {shard}");
        return Ok(());
    }
    let reply = client.transfer_leader(request).await.map_err(to_anyhow)?.into_inner();
    outln!("leadership of shard {shard} transferred from node {leader} to node {}", reply.leader);
    if let Some(to) = to {
        anyhow::ensure!(reply.leader == to, "node {} won the election instead of node {to}", reply.leader);
    }
    Ok(())
}

async fn hashes(address: &str, as_json: bool) -> anyhow::Result<()> {
    let reports = fetch_statuses(address).await?;
    // By shard: node, applied index and hash.
    let mut found: BTreeMap<u64, Vec<(u64, u64, String)>> = BTreeMap::new();
    for report in &reports {
        let mut client = connect(&report.address).await?;
        let reply = client.hashes(proto::HashesRequest {}).await.map_err(to_anyhow)?.into_inner();
        for group in reply.groups {
            found.entry(group.group).or_default().push((report.node, group.applied_index, hex(&group.hash)));
        }
    }
    let differ = |views: &[(u64, u64, String)]| {
        views
            .iter()
            .any(|(_, index, hash)| views.iter().any(|(_, other, theirs)| index == other && hash != theirs))
    };
    let different: Vec<u64> =
        found.iter().filter(|(_, views)| differ(views)).map(|(shard, _)| *shard).collect();
    if as_json {
        let shards: Vec<_> = found
            .iter()
            .map(|(shard, views)| {
                let nodes: Vec<_> = views
                    .iter()
                    .map(|(node, index, hash)| json!({ "node": node, "applied_index": index, "hash": hash }))
                    .collect();
                json!({ "shard": shard, "nodes": nodes })
            })
            .collect();
        outln!("{}", serde_json::to_string_pretty(&json!({ "shards": shards, "different": different }))?);
    } else {
        for (shard, views) in &found {
            let views: Vec<String> =
                views.iter().map(|(node, index, hash)| format!("{node}: {hash} at {index}")).collect();
            outln!("{shard:<6} {}", views.join("   "));
        }
        let is_compared =
            |views: &&Vec<(u64, u64, String)>| views.windows(2).all(|pair| pair[0].1 == pair[1].1);
        let compared = found.values().filter(is_compared).count();
        match found.len() - compared {
            _ if !different.is_empty() => {}
            0 => outln!("all shards are the same on all nodes"),
            moving => outln!(
                "{compared} shards are the same on all nodes; {moving} were written to during the check: run the command again to compare them"
            ),
        }
    }
    anyhow::ensure!(different.is_empty(), "shards {} differ between nodes", list(&different));
    Ok(())
}

/// Fetches the status of one node, and then of every member that it knows.
async fn fetch_statuses(address: &str) -> anyhow::Result<Vec<NodeReport>> {
    let first = fetch_status(address).await?;
    let mut known: BTreeMap<u64, String> =
        first.members.iter().map(|member| (member.node_id, member.peer_address.clone())).collect();
    known.insert(first.node_id, address.to_owned());
    let reports = known.into_iter().map(|(node, address)| async move {
        let status = fetch_status(&address).await.map_err(|error| error.to_string());
        NodeReport { node, address, status }
    });
    Ok(futures::future::join_all(reports).await)
}

/// Connects to the `Operator` service of a node and makes one call, within [`REQUEST_TIMEOUT`].
pub(super) async fn call<T>(
    address: &str,
    method: impl AsyncFnOnce(OperatorClient<Channel>) -> Result<tonic::Response<T>, tonic::Status>,
) -> anyhow::Result<T> {
    let client = crate::cli::operator::dialer().operator_client(address).await.map_err(to_anyhow)?;
    let reply = tokio::time::timeout(REQUEST_TIMEOUT, method(client)).await;
    Ok(reply.with_context(|| format!("{address} did not reply in time"))?.map_err(to_anyhow)?.into_inner())
}

pub(super) async fn fetch_status(address: &str) -> anyhow::Result<proto::StatusReply> {
    let mut client = connect(address).await?;
    let reply =
        tokio::time::timeout(transport::STATUS_TIMEOUT * 2, client.status(proto::StatusRequest {})).await;
    let reply = reply.map_err(|_| anyhow::anyhow!("{address} is not responding"))?;
    // A node always serves this RPC, so any other error means a wrong address or port, or a rejected caller.
    let reply = reply.map_err(|status| {
        let why = explain(&status);
        let why = if why.is_empty() { status.code().description() } else { why.as_str() };
        match status.code() {
            tonic::Code::Unavailable => anyhow::anyhow!("{address} is not responding: {why}"),
            _ => anyhow::anyhow!(
                "{address} is not the peer port of a node (`peer.listen`, 7333 by default), or rejected the request: {why}"
            ),
        }
    });
    Ok(reply?.into_inner())
}

pub(super) async fn connect(address: &str) -> anyhow::Result<proto::admin_client::AdminClient<Channel>> {
    crate::cli::operator::dialer().admin_client(address).await.map_err(to_anyhow)
}

pub(super) fn to_anyhow(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", explain(&status))
}

fn list(numbers: &[u64]) -> String {
    numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
