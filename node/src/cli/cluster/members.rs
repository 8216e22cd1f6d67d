//! The `everlog cluster` commands that list or change the membership.
//!
//! A command requests a change and then polls its progress. The change continues if the command is interrupted.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use everlog_engine::cluster::NodeId;
use everlog_proto::cluster::{
    self as proto, GroupStatus, ListMembersReply, Member, StatusReply, member::State,
};
use serde_json::json;

use super::{call, fetch_status, fetch_statuses};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which a command without progress checks whether a shard has lost its quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Without progress, a command prints a hint after this time, and fails after [`TIMEOUT`].
const HINT_AFTER: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Debug, Args)]
pub(super) struct Target {
    /// The node's ID or name.
    node: String,
}

#[derive(Debug, Args)]
pub(super) struct Removal {
    #[command(flatten)]
    target: Target,
    /// Proceed even if fewer nodes remain than the replication factor.
    #[arg(long)]
    allow_fewer_replicas: bool,
}

/// The cluster as one node sees it.
struct View {
    status: StatusReply,
    listed: ListMembersReply,
}

impl View {
    async fn fetch(address: &str) -> Result<View> {
        let status = fetch_status(address).await?;
        let listed =
            call(address, async |mut it| it.list_members(proto::ListMembersRequest {}).await).await?;
        Ok(View { status, listed })
    }

    fn find(&self, named: &str) -> Result<&Member> {
        let by_id = self.listed.members.iter().find(|member| named.parse() == Ok(member.node_id));
        // Unnamed nodes default to their address, so two can briefly share a name while addresses change.
        let alike = self.listed.members.iter().filter(|member| is_active(member) && member.name == named);
        ensure!(by_id.is_some() || alike.count() < 2, "several nodes have the name {named}; use the node ID");
        let member = by_id.or_else(|| self.listed.members.iter().rfind(|member| member.name == named));
        member.with_context(|| format!("no node has the ID or name {named}"))
    }

    fn shards_where(&self, holds: impl Fn(&GroupStatus) -> bool) -> usize {
        self.status.groups.iter().filter(|group| holds(group)).count()
    }

    /// The number of shards whose voters differ from the desired placement.
    fn moving(&self) -> usize {
        let wanted = &self.listed.placement;
        self.shards_where(|it| wanted.get(it.group as usize).is_none_or(|wanted| wanted.voters != it.voters))
    }

    fn text(&self, as_json: bool) -> String {
        let (View { status, listed }, moving) = (self, self.moving());
        let (cluster, replicas, level) =
            (&status.cluster_id, listed.replication_factor, listed.feature_level);
        let fewest = status.groups.iter().map(|group| group.voters.len()).min().unwrap_or_default();
        let (mut objects, mut lines) = (
            Vec::new(),
            vec![
                format!(
                    "cluster {cluster}: {fewest} of {replicas} replicas, {moving} shards moving, feature level {level}"
                ),
                format!(
                    "NODE  {:<22} {:<12} {:<22} {:<22} STATE     VOTES IN",
                    "NAME", "ZONE", "PEER", "API"
                ),
            ],
        );
        for member in &status.members {
            let (node, peer) = (member.node_id, &member.peer_address);
            let (name, zone, api, state) = match listed.members.iter().find(|it| it.node_id == node) {
                Some(it) => (&it.name, &*it.zone, &it.api_address, state_name(it.state())),
                None => (peer, "", &member.api_address, "bootstrapping"),
            };
            let votes = self.shards_where(|group| group.voters.contains(&node));
            let is_reached = node == status.node_id || status.reachable_peers.contains(&node);
            objects.push(json!({
                "node": node, "name": name, "zone": zone, "peer": peer, "api": api, "state": state, "votes": votes,
                "reached": is_reached,
            }));
            let (all, note) = (status.groups.len(), if is_reached { "" } else { "; not responding" });
            lines.push(format!("{node:<5} {name:<22} {zone:<12} {peer:<22} {api:<22} {state:<9} {votes} of {all} shards{note}"));
        }
        let object = json!({
            "cluster": cluster, "replicas": fewest, "replication_factor": replicas, "moving": moving,
            "feature_level": level, "members": objects,
        });
        if as_json { format!("{object:#}") } else { lines.join("\n") }
    }
}

/// Resolves a node's id. A numeric target needs no member list, which a recovering node may lack.
pub(super) async fn number(address: &str, target: &Target) -> Result<NodeId> {
    match target.node.parse() {
        Ok(number) => Ok(number),
        Err(_) => Ok(View::fetch(address).await?.find(&target.node)?.node_id),
    }
}

pub(super) async fn list(address: &str, as_json: bool, is_watching: bool) -> Result<()> {
    let mut shown = String::new();
    loop {
        let text = View::fetch(address).await?.text(as_json);
        if text != shown {
            outln!("{text}");
            shown = text;
        }
        if !is_watching {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn add(address: &str, name: &str) -> Result<()> {
    await_join(address, name, None).await?;
    await_placement(address).await?;
    outln!("node {name} has its shards");
    Ok(())
}

pub(super) async fn replace(address: &str, removal: &Removal, name: &str) -> Result<()> {
    let old = View::fetch(address).await?.find(&removal.target.node)?.node_id;
    let other_node = other_node(address, old).await?;
    check_quorums(&other_node).await?;
    await_join(&other_node, name, Some(old)).await?;
    remove(&other_node, &Removal { target: Target { node: old.to_string() }, ..*removal }).await
}

async fn await_join(address: &str, name: &str, not: Option<NodeId>) -> Result<()> {
    watch(address, |view| match view.find(name).ok().filter(|it| is_active(it) && Some(it.node_id) != not) {
        None => Some(format!(
            "start the node with an empty directory: everlog server --join {} --name {name}",
            view.status.peer_address
        )),
        Some(member) => {
            (member.state() == State::Joining).then(|| format!("{} shards are moving", view.moving()))
        }
    })
    .await
}

async fn await_placement(address: &str) -> Result<()> {
    watch(address, |view| (view.moving() > 0).then(|| format!("{} shards are moving", view.moving()))).await
}

pub(super) async fn remove(address: &str, removal: &Removal) -> Result<()> {
    let (node, other_node) = resolve(address, &removal.target).await?;
    let request = proto::RemoveRequest { node_id: node, allow_fewer_replicas: removal.allow_fewer_replicas };
    call(&other_node, async |mut it| it.remove(request).await).await?;
    watch(&other_node, |view| {
        let left = view.shards_where(|group| group.voters.contains(&node) || group.learners.contains(&node));
        (!view.status.removed.contains(&node)).then(|| format!("{left} shards still have node {node}"))
    })
    .await?;
    outln!("node {node} is removed");
    await_placement(&other_node).await
}

pub(super) async fn drain(address: &str, target: &Target) -> Result<()> {
    let (node, other_node) = resolve(address, target).await?;
    call(&other_node, async |mut it| it.drain(proto::DrainRequest { node_id: node }).await).await?;
    watch(&other_node, |view| {
        let left = view.shards_where(|group| [0, node].contains(&group.leader));
        (left > 0).then(|| format!("{left} shards are waiting for a new leader"))
    })
    .await?;
    outln!("node {node} is drained, and may be stopped");
    Ok(())
}

pub(super) async fn resume(address: &str, target: &Target) -> Result<()> {
    let (node, other_node) = resolve(address, target).await?;
    call(&other_node, async |mut it| it.resume(proto::ResumeRequest { node_id: node }).await).await?;
    outln!("node {node} is eligible for leadership again");
    Ok(())
}

pub(super) async fn set_replicas(address: &str, count: u8) -> Result<()> {
    call(address, async |mut it| it.set_replicas(proto::SetReplicasRequest { replicas: count.into() }).await)
        .await?;
    await_placement(address).await?;
    outln!("each shard has {count} replicas, or one on every node if there are fewer nodes");
    Ok(())
}

pub(super) async fn upgrade(address: &str) -> Result<()> {
    call(address, async |mut it| it.upgrade(proto::UpgradeRequest {}).await).await?;
    outln!("the cluster is at feature level {}", View::fetch(address).await?.listed.feature_level);
    Ok(())
}

/// The id of a node, and the address of another node through which a change of it can be requested and watched.
async fn resolve(address: &str, target: &Target) -> Result<(NodeId, String)> {
    let node = View::fetch(address).await?.find(&target.node)?.node_id;
    Ok((node, other_node(address, node).await?))
}

fn is_active(member: &Member) -> bool {
    !matches!(member.state(), State::Leaving | State::Removed)
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Unspecified => "unknown",
        State::Joining => "joining",
        State::Voter => "voter",
        State::Drained => "drained",
        State::Leaving | State::Removed => "leaving",
    }
}

/// Returns the address of a node other than `node`, preferring a ready one.
async fn other_node(address: &str, node: NodeId) -> Result<String> {
    let others = fetch_statuses(address).await?.into_iter().filter(|it| it.node != node);
    let best = others.filter_map(|it| Some((!it.status.ok()?.ready, it.address))).min();
    Ok(best.map_or_else(|| address.to_owned(), |(_, address)| address))
}

async fn check_quorums(address: &str) -> Result<()> {
    call(address, async |mut it| it.check_quorums(proto::CheckQuorumsRequest {}).await).await.map(drop)
}

/// Polls and prints the remaining work until there is none. Fails if the change is blocked by a lost quorum.
async fn watch(address: &str, left: impl Fn(&View) -> Option<String>) -> Result<()> {
    let (mut printed, mut since, mut is_hinted) = (String::new(), Instant::now(), false);
    let mut checked = since;
    loop {
        let view = View::fetch(address)
            .await
            .context("cannot poll the progress; a change that has started continues without this command")?;
        let Some(left) = left(&view) else { return Ok(()) };
        if left != printed {
            outln!("{left}");
            (printed, since, is_hinted) = (left, Instant::now(), false);
        } else if since.max(checked).elapsed() > QUORUM_CHECK_INTERVAL {
            check_quorums(address)
                .await
                .context("the change is stuck, and continues when quorum is restored")?;
            checked = Instant::now();
        } else if since.elapsed() > HINT_AFTER && !std::mem::replace(&mut is_hinted, true) {
            outln!(
                "a shard is waiting for a node that is down, lagging or low on disk space; see `everlog cluster status`"
            );
        }
        ensure!(since.elapsed() < TIMEOUT, "no progress for an hour; the cluster keeps retrying");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
