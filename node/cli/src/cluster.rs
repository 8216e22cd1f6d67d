//! `everlog cluster`: operator commands for a running cluster.
//!
//! Any node's peer address works: that node lists the members, and each member is then queried for
//! its own status. A node that does not respond is reported, and makes the exit code non-zero.

mod erase;
mod members;
mod metadata;
mod promote;
mod quarantine;
mod recover;
mod transfers;
mod vouch;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use everlog_proto::cluster as proto;
use everlog_raft::transport::STATUS_TIMEOUT;
use everlog_runtime::admin::service::status_json;
use serde_json::json;

use super::{
    format::{self, table},
    operator::{call, connect, fetch_status, select, to_anyhow},
    output::Output,
    server::runtime,
};

pub(super) use members::members_json;

/// How long to wait for a newly started node to listen.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    node: super::operator::AnyNode,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: Command,
}

// The order decides under which heading of `help.rs` a command is listed.
#[derive(Debug, Subcommand)]
enum Command {
    /// Show all nodes and the leader of each shard. Exits with 1 unless all nodes are ready and the
    /// cluster is healthy.
    Status {
        /// Exclude a cluster health check, such as `expiry`, from the exit code. Can be repeated.
        #[arg(long, value_name = "CHECK", value_delimiter = ',')]
        #[arg(value_parser = [
            "leaders", "replicas", "admission", "damage", "history", "settings", "expiry", "time", "archive",
            "backup_target",
        ])]
        ignore: Vec<String>,
    },
    /// List the members with their addresses and states.
    Members {
        /// Print the list again whenever it changes.
        #[arg(long)]
        watch: bool,
    },
    /// Bootstrap a new cluster from the configured peers. Run it once.
    Init {
        /// Also register the administrator's API key, from the file that `everlog init` has
        /// written.
        #[arg(long, value_name = "FILE")]
        admin_key: Option<PathBuf>,
    },
    /// Add a node. Prints the command that starts it, and waits until it has joined and received
    /// its shards.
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
    /// Permanently remove a node from the cluster. If the node is running, it exits.
    Remove(members::Removal),
    /// Move all leaders off a node, so that you can stop it safely.
    Drain(members::Target),
    /// Make a drained node eligible for leadership again.
    Resume(members::Target),
    /// Finalize an upgrade. Enables the features and data formats of the running version. Prevents
    /// a downgrade.
    Upgrade,
    /// Set the replication factor: 3 or 5, or 1 to declare a single-node cluster.
    Replicas {
        /// The number of replicas of each shard.
        count: u8,
    },
    /// Remove deleted and expired data from the files of every node now. Waits until that is done.
    /// All nodes must be up.
    Erase,
    /// Transfer the leadership of a shard.
    TransferLeader {
        /// ID of the shard.
        #[arg(long)]
        shard: u64,
        /// ID of the new leader. Defaults to the most up-to-date voter.
        #[arg(long)]
        to: Option<u64>,
    },
    /// List or delete task queue settings and batch operations. Every node keeps a copy of them.
    Metadata(metadata::Options),
    /// Compare the state hashes of all replicas. Replicas at the same applied index must have the
    /// same hash.
    Hashes,
    /// List, release or remove quarantined workflows and other entities.
    Quarantine(quarantine::Options),
    /// Confirm that a node's copied data directory is up to date. The node then votes without
    /// waiting for unreachable nodes.
    Vouch(vouch::Options),
    /// Force a new cluster from one stopped node, which may lose writes. Use it after quorum is
    /// permanently lost or data is damaged.
    Recover(recover::Options),
    /// Let a restored cluster replace its original.
    Promote(promote::Promote),
}

/// A node's status, or the error from requesting it.
pub(super) struct NodeReport {
    pub node: u64,
    pub address: String,
    pub status: Result<proto::StatusReply, String>,
    /// Its entry in the member list, if that is available.
    member: Option<proto::Member>,
}

impl NodeReport {
    fn state(&self) -> &'static str {
        let is_drained =
            self.member.as_ref().is_some_and(|it| it.state() == proto::member::State::Drained);
        match &self.status {
            Err(_) => "not responding",
            Ok(status) if status.draining => "stopping",
            Ok(_) if is_drained => "drained",
            Ok(status) if status.ready => "ready",
            Ok(_) => "not ready",
        }
    }
}

pub(super) fn run(Options { node, output, command }: Options) -> anyhow::Result<()> {
    let node = if matches!(command, Command::Recover(_)) { node.without_config() } else { node };
    let address = &node.address()?;
    runtime()?.block_on(async move {
        match command {
            Command::Recover(options) => recover::run(output, options).await,
            Command::Vouch(command) => vouch::run(address, output, &command).await,
            Command::Init { admin_key } => init(address, output, admin_key.as_deref()).await,
            Command::Status { ignore } => status(address, output, &ignore).await,
            Command::Members { watch } => members::list(address, output, watch).await,
            Command::Add { name } => members::add(address, output, &name).await,
            Command::Replace { old, name } => members::replace(address, output, &old, &name).await,
            Command::Replicas { count } => members::set_replicas(address, output, count).await,
            Command::Upgrade => members::upgrade(address, output).await,
            Command::Remove(target) => members::remove(address, output, &target).await,
            Command::Drain(target) => members::drain(address, output, &target).await,
            Command::Resume(target) => members::resume(address, output, &target).await,
            Command::TransferLeader { shard, to } => transfer(address, output, shard, to).await,
            Command::Hashes => hashes(address, output.json).await,
            Command::Erase => erase::run(address, output).await,
            Command::Promote(command) => promote::run(address, output, command).await,
            Command::Metadata(command) => metadata::run(address, output, command).await,
            Command::Quarantine(command) => quarantine::run(address, output.json, command).await,
        }
    })
}

/// Retries an idempotent call to a node that has just been started.
async fn while_starting<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(START_POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

async fn init(address: &str, output: Output, admin_key: Option<&Path>) -> anyhow::Result<()> {
    let admin_key = admin_key.map(super::key::administrator_from).transpose()?;
    // No failover: a bootstrap needs all nodes, and a repeated command must not start a second one
    // on another node.
    let address = address.split(',').next().unwrap_or(address);
    // A script may run this right after it has started the nodes.
    while_starting(async || fetch_status(address).await).await?;

    let mut client = connect(address).await?;
    let initialized = async {
        let reply =
            client.initialize(proto::InitializeRequest {}).await.map_err(to_anyhow)?.into_inner();
        // Only with the bootstrap, so that a repeated command cannot revive a revoked key.
        if let Some(request) = &admin_key {
            let create = async || {
                call(address, async |mut it| it.create_api_key(request.clone()).await).await
            };
            while_starting(create).await?;
        }
        anyhow::Ok(reply)
    };
    let reply = initialized.await.map_err(|error| match admin_key {
        Some(_) => anyhow::anyhow!(
            "{error:#}. If the cluster is bootstrapped and `everlog key list` lacks `admin`, run \
             `everlog key create admin --role temporal-system:admin > admin.key`"
        ),
        None => error,
    })?;

    output.result(
        json!({ "cluster": reply.cluster_id }),
        format!("cluster {} is bootstrapped", reply.cluster_id),
    );
    Ok(())
}

async fn status(address: &str, output: Output, ignored: &[String]) -> anyhow::Result<()> {
    let reports = fetch_statuses(address).await?;
    let problems = problems(&reports);
    if output.json {
        outln!("{:#}", to_json(&reports));
    } else {
        print_nodes(&reports);
        print_reasons(&reports);
        for ((check, message), nodes) in &problems {
            let (summary, listed) = split_problem(message);
            outln!("cluster: {check} failed: {summary} (reported by node {}){listed}", list(nodes));
        }
        print_shards(&reports);
    }

    let listed = call(address, async |mut it| it.list_members(proto::ListMembersRequest {}).await);
    if let Ok(Ok(listed)) = tokio::time::timeout(STATUS_TIMEOUT, listed).await {
        for warning in listed.warnings {
            output.note(format!("warning: {warning}"));
        }
    }

    if let Some(warning) = mixed_encryption(&reports) {
        output.note(format!("warning: {warning}"));
    }

    // Only calls from the other nodes keep it from that, and they may be down at the time.
    for status in reports.iter().flat_map(|report| &report.status) {
        if status.bootstraps_alone && reports.len() > 1 {
            output.note(format!(
                "warning: node {} could start a second cluster if it loses its disk; replace its \
                 `--bootstrap-expect 1` with `--join`",
                status.node_id
            ));
        }
    }

    let formats = reports.iter().flat_map(|report| &report.status).map(|it| it.format_version);
    if formats.clone().min() != formats.clone().max() {
        formats.clone().try_for_each(everlog_raft::data_dir::MixedFormats::check)?;
    }

    let unreachable = reports.iter().filter(|report| report.status.is_err()).count();
    anyhow::ensure!(unreachable == 0, "{unreachable} of {} nodes did not respond", reports.len());
    let not_ready =
        reports.iter().flat_map(|report| &report.status).filter(|status| !status.ready).count();
    anyhow::ensure!(not_ready == 0, "{not_ready} of {} nodes are not ready", reports.len());

    let mut failed: Vec<&str> = problems.keys().map(|(check, _)| *check).collect();
    failed.retain(|check| !ignored.iter().any(|ignored| ignored == check));
    failed.dedup();
    anyhow::ensure!(
        failed.is_empty(),
        "the cluster is unhealthy; failed checks: {}",
        failed.join(", ")
    );
    Ok(())
}

/// Describes a cluster in which only some nodes are encrypted.
fn mixed_encryption(reports: &[NodeReport]) -> Option<String> {
    let statuses = reports.iter().flat_map(|report| &report.status);
    let plain: Vec<u64> =
        statuses.clone().filter(|it| !it.encrypted).map(|it| it.node_id).collect();
    (1..statuses.count()).contains(&plain.len()).then(|| {
        format!(
            "the cluster is only partly encrypted; replace these nodes with ones that have the key: {}",
            list(&plain)
        )
    })
}

/// Splits the message of a problem into its summary and its further lines, which are a list that
/// operators copy from.
pub(super) fn split_problem(message: &str) -> (&str, &str) {
    message.split_at(message.find('\n').unwrap_or(message.len()))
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
    let row = |report: &NodeReport| {
        let name = report.member.as_ref().map_or("-", |member| &member.name);
        let mut row = vec![
            report.node.to_string(),
            name.into(),
            report.state().into(),
            report.address.clone(),
        ];
        if let Ok(status) = &report.status {
            let led = status.groups.iter().filter(|group| is_leader(status, group));
            row.extend([
                status.api_address.clone(),
                status.process_id.to_string(),
                format::duration(Duration::from_secs(status.uptime_seconds)),
                led.count().to_string(),
                format!(
                    "{} of {}",
                    format::bytes(status.disk_free_bytes),
                    format::bytes(status.disk_size_bytes)
                ),
                status.version.clone(),
            ]);
        }
        row
    };

    let headers = [
        "NODE",
        "NAME",
        "STATE",
        "PEER",
        "API",
        "PID",
        "UPTIME",
        "SHARDS LED",
        "DISK FREE",
        "VERSION",
    ];
    outln!("{}", table(&headers, reports.iter().map(row)).trim_end());
}

/// Whether a node is the working leader of a shard. It keeps the role when it loses its quorum.
fn is_leader(status: &proto::StatusReply, group: &proto::GroupStatus) -> bool {
    group.role == "leader" && status.shards_served.contains(&group.group)
}

/// Prints the failing readiness checks of each node, one per line.
fn print_reasons(reports: &[NodeReport]) {
    for NodeReport { node, status, .. } in reports {
        let reasons = status
            .iter()
            .filter(|status| !status.ready)
            .flat_map(|status| status.not_ready.lines());
        for reason in reasons.chain(status.as_ref().err().map(String::as_str)) {
            outln!("node {node}: {}", reason.trim_start_matches("[-]"));
        }
    }
}

fn print_shards(reports: &[NodeReport]) {
    let mut rows = Vec::new();
    for (shard, views) in shards(reports) {
        let term = views.iter().map(|(_, view)| view.term).max().unwrap_or_default();
        let leader = views
            .iter()
            .find(|(node, view)| {
                let mut statuses = reports.iter().flat_map(|report| &report.status);
                view.term == term
                    && statuses.any(|status| status.node_id == *node && is_leader(status, view))
            })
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

        rows.push(vec![
            shard.to_string(),
            leader,
            term.to_string(),
            committed.to_string(),
            voters,
            applied.join(" "),
        ]);
    }

    let headers = ["SHARD", "LEADER", "TERM", "COMMITTED", "VOTERS", "APPLIED ON EACH NODE"];
    outln!("\n{}", table(&headers, rows).trim_end());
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

/// The output of `status --json`.
pub(super) fn to_json(reports: &[NodeReport]) -> serde_json::Value {
    let problems: Vec<_> = problems(reports)
        .iter()
        .map(|((check, message), nodes)| json!({ "check": check, "message": message, "nodes": nodes }))
        .collect();
    json!({ "nodes": reports.iter().map(node_json).collect::<Vec<_>>(), "problems": problems })
}

fn node_json(report: &NodeReport) -> serde_json::Value {
    let NodeReport { node, address, status, member } = report;
    let mut object = status
        .as_ref()
        .map_or_else(|why| json!({ "node": node, "peer": address, "error": why }), status_json);
    object["name"] = json!(member.as_ref().map(|member| &member.name));
    object["state"] = json!(report.state());
    object
}

async fn transfer(
    address: &str,
    output: Output,
    shard: u64,
    to: Option<u64>,
) -> anyhow::Result<()> {
    let reports = fetch_statuses(address).await?;
    let views = shards(&reports);
    let views = views.get(&shard).ok_or_else(|| anyhow::anyhow!("shard {shard} does not exist"))?;
    let leader = views
        .iter()
        .filter(|(_, view)| view.role == "leader")
        .max_by_key(|(_, view)| view.term)
        .map(|(node, _)| *node)
        .ok_or_else(|| anyhow::anyhow!("shard {shard} currently has no leader"))?;

    let at = reports
        .iter()
        .find(|report| report.node == leader)
        .map_or(address, |report| report.address.as_str());
    let mut client = connect(at).await?;
    let request = proto::TransferLeaderRequest { group: shard, to: to.unwrap_or_default() };
    let result = |new: u64| json!({ "shard": shard, "previous_leader": leader, "leader": new });
    if to == Some(leader) {
        output.result(
            result(leader),
            format!("node {leader} is already the leader of shard {shard}"),
        );
        return Ok(());
    }

    let reply = client.transfer_leader(request).await.map_err(to_anyhow)?.into_inner();
    output.result(
        result(reply.leader),
        format!(
            "leadership of shard {shard} transferred from node {leader} to node {}",
            reply.leader
        ),
    );
    if let Some(to) = to {
        anyhow::ensure!(
            reply.leader == to,
            "node {} won the election instead of node {to}",
            reply.leader
        );
    }
    Ok(())
}

/// The node, the applied index and the hash of each replica of a shard.
pub(super) type Replicas = Vec<(u64, u64, String)>;

/// Fetches the hashes of all replicas, by shard.
pub(super) async fn fetch_hashes(address: &str) -> anyhow::Result<BTreeMap<u64, Replicas>> {
    let mut found: BTreeMap<u64, Replicas> = BTreeMap::new();
    for report in fetch_statuses(address).await? {
        let mut client = connect(&report.address).await?;
        let reply = client.hashes(proto::HashesRequest {}).await.map_err(to_anyhow)?.into_inner();
        for group in reply.groups {
            found.entry(group.group).or_default().push((
                report.node,
                group.applied_index,
                hex::encode(&group.hash),
            ));
        }
    }
    Ok(found)
}

/// Whether two replicas have different hashes at the same index.
pub(super) fn differ(replicas: &Replicas) -> bool {
    replicas.iter().any(|(_, index, hash)| {
        replicas.iter().any(|(_, other, theirs)| index == other && hash != theirs)
    })
}

/// Whether all replicas were hashed at the same index.
pub(super) fn are_comparable(replicas: &Replicas) -> bool {
    replicas.windows(2).all(|pair| pair[0].1 == pair[1].1)
}

async fn hashes(address: &str, as_json: bool) -> anyhow::Result<()> {
    let found = fetch_hashes(address).await?;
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
        outln!(
            "{}",
            serde_json::to_string_pretty(&json!({ "shards": shards, "different": different }))?
        );
    } else {
        let rows = found.iter().flat_map(|(shard, views)| {
            views.iter().map(move |(node, index, hash)| {
                vec![shard.to_string(), node.to_string(), index.to_string(), hash.clone()]
            })
        });
        outln!("{}", table(&["SHARD", "NODE", "APPLIED", "HASH"], rows).trim_end());

        let compared = found.values().filter(|views| are_comparable(views)).count();
        match found.len() - compared {
            _ if !different.is_empty() => {}
            0 => outln!("all shards are the same on all nodes"),
            moving => outln!(
                "{compared} shards are the same on all nodes; {moving} were written to during the check: \
                 run the command again to compare them"
            ),
        }
    }

    anyhow::ensure!(different.is_empty(), "shards {} differ between nodes", list(&different));
    Ok(())
}

/// Fetches the status of one node, and then of every member that it knows.
pub(super) async fn fetch_statuses(address: &str) -> anyhow::Result<Vec<NodeReport>> {
    let address = select(address).await?;
    let first = fetch_status(address).await?;

    // A node that is repairing its store serves only its status.
    let listed = call(address, async |mut it| it.list_members(proto::ListMembersRequest {}).await);
    let listed = tokio::time::timeout(STATUS_TIMEOUT * 2, listed).await;
    let members = &listed.ok().and_then(Result::ok).unwrap_or_default().members;

    let mut known: BTreeMap<u64, String> =
        first.members.iter().map(|member| (member.node_id, member.peer_address.clone())).collect();
    // The address may be that of a load balancer, as with `everlog dev`, and lead to another node
    // the next time.
    let host = |address: &str| {
        address.rsplit_once(':').map(|(host, _)| host.replace("localhost", "127.0.0.1"))
    };
    let has_own_address = first.peer_address != address
        && host(&first.peer_address) == host(address)
        && fetch_status(&first.peer_address)
            .await
            .is_ok_and(|own| (own.node_id, &own.cluster_id) == (first.node_id, &first.cluster_id));
    known.insert(
        first.node_id,
        if has_own_address { first.peer_address.clone() } else { address.to_owned() },
    );

    let reports = known.into_iter().map(|(node, address)| async move {
        let status = fetch_status(&address).await.map_err(|error| error.to_string());
        NodeReport {
            node,
            address,
            status,
            member: members.iter().find(|it| it.node_id == node).cloned(),
        }
    });
    Ok(futures::future::join_all(reports).await)
}

fn list(numbers: &[u64]) -> String {
    numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
