//! `everlog cluster`: what an operator asks of a running cluster.
//!
//! Any node's peer address will do: it knows the others, and each of them is asked for its own
//! account. A node that doesn't answer is shown as such and makes the exit code non-zero.

mod members;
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
use crate::admin::service::status_json;
use crate::runtime::rpc::{NodeMessage, NodeReply};
use everlog_api::status::of_reject;
use everlog_raft::transport;

/// How long a node that was just started may take until it listens.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to answer a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const START_LOOK_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    node: super::operator::AnyNode,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Form the cluster from the configured peers. Done once.
    Init,
    /// Show all nodes and the leader of each shard. Exits with 1 unless all nodes are ready and the cluster is healthy.
    Status {
        /// A check of the cluster, such as `expiry`, that does not count for the exit code; may be repeated.
        #[arg(long, value_name = "CHECK", value_delimiter = ',')]
        #[arg(value_parser = ["leaders", "replicas", "admission", "damage", "expiry"])]
        ignore: Vec<String>,
    },
    /// Show the members, their addresses and states.
    Members {
        /// Show them again whenever they change.
        #[arg(long)]
        watch: bool,
    },
    /// Say how to start a new node of this name, and wait until it has its shards.
    Add { name: String },
    /// Wait until a new node has joined, then remove an old one.
    Replace {
        #[command(flatten)]
        old: members::Removal,
        /// The name of the new node.
        name: String,
    },
    /// Keep each shard on 3 or on 5 nodes. 1 says that a single node is intended.
    Replicas { count: u8 },
    /// Let the cluster write what only the present version reads. There is no way back.
    Upgrade,
    /// Take a node out of the cluster for ever. If it runs, it stops.
    Remove(members::Removal),
    /// Move all leaderships away from a node, so that it may be stopped.
    Drain(members::Target),
    /// Let a drained node lead again.
    Resume(members::Target),
    /// Make a new cluster of one stopped node, when the quorum is gone for good or its data is damaged. Writes may be
    /// lost.
    Recover(recover::Options),
    /// Let a node whose data directory is a complete copy vote again, without waiting for absent nodes.
    Vouch(vouch::Options),
    /// Move the leadership of a shard.
    TransferLeader {
        #[arg(long)]
        shard: u64,
        /// The node that should lead; the voter that is furthest ahead, if it is not given.
        #[arg(long)]
        to: Option<u64>,
    },
    /// Show the hash of each shard's state on each node; equal indexes must have equal hashes.
    Hashes,
    /// Show what is set apart because a change of it does not apply, or end that.
    Quarantine(quarantine::Options),
}

/// A node's answer, or why there is none.
struct Answer {
    node: u64,
    address: String,
    status: Result<proto::StatusReply, String>,
}

pub(super) fn run(options: Options) -> anyhow::Result<()> {
    let address = options.node.address()?;
    runtime()?.block_on(async move {
        match options.command {
            Command::Recover(options) => recover::run(options).await,
            Command::Vouch(asked) => vouch::run(&address, &asked).await,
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
            Command::Quarantine(asked) => quarantine::run(&address, options.json, asked).await,
        }
    })
}

async fn init(address: &str) -> anyhow::Result<()> {
    // Whoever starts the nodes by a script forms the cluster in its next line.
    let deadline = Instant::now() + START_TIMEOUT;
    while let Err(error) = ask(address).await {
        anyhow::ensure!(Instant::now() < deadline, error);
        tokio::time::sleep(START_LOOK_EVERY).await;
    }
    let mut client = connect(address).await?;
    let reply = client.initialize(proto::InitializeRequest {}).await.map_err(plain)?.into_inner();
    say!("cluster {} is formed", reply.cluster_id);
    Ok(())
}

async fn status(address: &str, as_json: bool, ignored: &[String]) -> anyhow::Result<()> {
    let answers = ask_all(address).await?;
    let problems = problems(&answers);
    if as_json {
        let nodes: Vec<_> = answers.iter().map(node_json).collect();
        let problems: Vec<_> = problems
            .iter()
            .map(|((check, message), nodes)| json!({ "check": check, "message": message, "nodes": nodes }))
            .collect();
        say!("{}", serde_json::to_string_pretty(&json!({ "nodes": nodes, "problems": problems }))?);
    } else {
        print_nodes(&answers);
        print_reasons(&answers);
        for ((check, message), nodes) in &problems {
            say!("cluster: {check} failed: {message} (reported by node {})", list(nodes));
        }
        print_shards(&answers);
    }
    let silent = answers.iter().filter(|answer| answer.status.is_err()).count();
    anyhow::ensure!(silent == 0, "{silent} of {} nodes did not answer", answers.len());
    let not_ready = answers.iter().flat_map(|answer| &answer.status).filter(|status| !status.ready).count();
    anyhow::ensure!(not_ready == 0, "{not_ready} of {} nodes are not ready", answers.len());
    let mut failed: Vec<&str> = problems.keys().map(|(check, _)| *check).collect();
    failed.retain(|check| !ignored.iter().any(|ignored| ignored == check));
    failed.dedup();
    anyhow::ensure!(failed.is_empty(), "the cluster is unhealthy; failed checks: {}", failed.join(", "));
    Ok(())
}

/// The nodes that report each problem, by check and message.
fn problems(answers: &[Answer]) -> BTreeMap<(&str, &str), Vec<u64>> {
    let mut problems: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for answer in answers {
        for problem in answer.status.iter().flat_map(|status| &status.problems) {
            problems.entry((&*problem.check, &*problem.message)).or_default().push(answer.node);
        }
    }
    problems
}

fn print_nodes(answers: &[Answer]) {
    say!(
        "{:<5} {:<22} {:<22} {:>7} {:>9} {:>6}  {:<8} state",
        "NODE",
        "PEER",
        "API",
        "PID",
        "UPTIME",
        "LEADS",
        "VERSION"
    );
    for Answer { node, address, status } in answers {
        match status {
            Ok(status) => {
                let leads = status.groups.iter().filter(|group| group.role == "leader").count();
                let state = match (status.draining, status.ready) {
                    (true, _) => "stopping".to_owned(),
                    (false, true) => "ready".to_owned(),
                    (false, false) => "not ready".to_owned(),
                };
                say!(
                    "{node:<5} {address:<22} {:<22} {:>7} {:>8}s {leads:>6}  {:<8} {state}",
                    status.api_address,
                    status.process_id,
                    status.uptime_seconds,
                    status.version
                );
            }
            Err(why) => {
                say!("{node:<5} {address:<22} {:<22} {:>7} {:>9} {:>6}  {why}", "-", "-", "-", "-")
            }
        }
    }
}

/// Why nodes are not ready, a line for each reason.
fn print_reasons(answers: &[Answer]) {
    for Answer { node, status, .. } in answers {
        let reasons =
            status.iter().filter(|status| !status.ready).flat_map(|status| status.not_ready.lines());
        for reason in reasons {
            say!("node {node}: {}", reason.trim_start_matches("[-]"));
        }
    }
}

fn print_shards(answers: &[Answer]) {
    say!("");
    say!(
        "{:<6} {:>6} {:>5} {:>10}  {:<12} applied on each node",
        "SHARD",
        "LEADER",
        "TERM",
        "COMMITTED",
        "VOTERS"
    );
    for (shard, views) in shards(answers) {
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
        say!("{shard:<6} {leader:>6} {term:>5} {committed:>10}  {voters:<12} {}", applied.join(" "));
    }
}

/// What each node says about each shard.
fn shards(answers: &[Answer]) -> BTreeMap<u64, Vec<(u64, &proto::GroupStatus)>> {
    let mut shards: BTreeMap<u64, Vec<(u64, &proto::GroupStatus)>> = BTreeMap::new();
    for answer in answers {
        for group in answer.status.iter().flat_map(|status| &status.groups) {
            shards.entry(group.group).or_default().push((answer.node, group));
        }
    }
    shards
}

fn node_json(answer: &Answer) -> serde_json::Value {
    let Answer { node, address, status } = answer;
    status.as_ref().map_or_else(|why| json!({ "node": node, "peer": address, "error": why }), status_json)
}

async fn transfer(address: &str, shard: u64, to: Option<u64>) -> anyhow::Result<()> {
    let answers = ask_all(address).await?;
    let views = shards(&answers);
    let views = views.get(&shard).ok_or_else(|| anyhow::anyhow!("there is no shard {shard}"))?;
    let leader = views
        .iter()
        .filter(|(_, view)| view.role == "leader")
        .max_by_key(|(_, view)| view.term)
        .map(|(node, _)| *node)
        .ok_or_else(|| anyhow::anyhow!("shard {shard} has no leader now"))?;
    let at =
        answers.iter().find(|answer| answer.node == leader).map_or(address, |answer| answer.address.as_str());
    let mut client = connect(at).await?;
    let request = proto::TransferLeaderRequest { group: shard, to: to.unwrap_or_default() };
    if to == Some(leader) {
        say!("shard {shard} is led by node {leader} already");
        return Ok(());
    }
    let reply = client.transfer_leader(request).await.map_err(plain)?.into_inner();
    say!("shard {shard} was led by node {leader}, and now is by node {}", reply.leader);
    if let Some(to) = to {
        anyhow::ensure!(reply.leader == to, "node {} was faster than node {to}", reply.leader);
    }
    Ok(())
}

async fn hashes(address: &str, as_json: bool) -> anyhow::Result<()> {
    let answers = ask_all(address).await?;
    // By shard and index: the hashes, and who has them.
    let mut found: BTreeMap<u64, Vec<(u64, u64, String)>> = BTreeMap::new();
    for answer in &answers {
        let mut client = connect(&answer.address).await?;
        let reply = client.hashes(proto::HashesRequest {}).await.map_err(plain)?.into_inner();
        for group in reply.groups {
            found.entry(group.group).or_default().push((answer.node, group.applied_index, hex(&group.hash)));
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
        say!("{}", serde_json::to_string_pretty(&json!({ "shards": shards, "different": different }))?);
    } else {
        for (shard, views) in &found {
            let views: Vec<String> =
                views.iter().map(|(node, index, hash)| format!("{node}: {hash} at {index}")).collect();
            say!("{shard:<6} {}", views.join("   "));
        }
        let is_compared =
            |views: &&Vec<(u64, u64, String)>| views.windows(2).all(|pair| pair[0].1 == pair[1].1);
        let compared = found.values().filter(is_compared).count();
        match found.len() - compared {
            _ if !different.is_empty() => {}
            0 => say!("all shards are the same on all nodes"),
            moving => say!(
                "{compared} shards are the same on all nodes; {moving} were written to meanwhile: ask again to compare them"
            ),
        }
    }
    anyhow::ensure!(different.is_empty(), "shards {} differ between nodes", list(&different));
    Ok(())
}

/// Asks one node, then every node it knows.
async fn ask_all(address: &str) -> anyhow::Result<Vec<Answer>> {
    let first = ask(address).await?;
    let mut known: BTreeMap<u64, String> =
        first.members.iter().map(|member| (member.node_id, member.peer_address.clone())).collect();
    known.insert(first.node_id, address.to_owned());
    let answers = known.into_iter().map(|(node, address)| async move {
        let status = ask(&address).await.map_err(|error| error.to_string());
        Answer { node, address, status }
    });
    Ok(futures::future::join_all(answers).await)
}

/// Sends a request to the shells of a node. A rejection is an error.
pub(super) async fn request(address: &str, message: NodeMessage) -> anyhow::Result<NodeReply> {
    let mut client = connect(address).await?;
    let asked = client.ask(proto::InternalMessage { payload: message.encode() });
    let reply = tokio::time::timeout(REQUEST_TIMEOUT, asked).await.context("the node does not answer")?;
    match NodeReply::decode(&reply.map_err(plain)?.into_inner().payload)
        .context("the node is of another release")?
    {
        NodeReply::Reject(reject) => Err(plain(of_reject(reject))),
        reply => Ok(reply),
    }
}

pub(super) async fn ask(address: &str) -> anyhow::Result<proto::StatusReply> {
    let mut client = connect(address).await?;
    let answer =
        tokio::time::timeout(transport::STATUS_TIMEOUT * 2, client.status(proto::StatusRequest {})).await;
    let answer = answer.map_err(|_| anyhow::anyhow!("{address} does not answer"))?;
    // A node has an answer to this question, so whoever fails is none, or another port of one.
    let answer = answer.map_err(|status| {
        let why = explain(&status);
        let why = if why.is_empty() { status.code().description() } else { why.as_str() };
        match status.code() {
            tonic::Code::Unavailable => anyhow::anyhow!("{address} does not answer: {why}"),
            _ => anyhow::anyhow!(
                "{address} is not the peer port of a node (`peer.listen`, 7333 by default), or rejects you: {why}"
            ),
        }
    });
    Ok(answer?.into_inner())
}

pub(super) async fn connect(
    address: &str,
) -> anyhow::Result<proto::admin_client::AdminClient<tonic::transport::Channel>> {
    transport::admin_client(address).await.map_err(plain)
}

pub(super) fn plain(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{}", explain(&status))
}

fn list(numbers: &[u64]) -> String {
    numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
