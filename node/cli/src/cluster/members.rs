//! The `everlog cluster` commands that list or change the membership.
//!
//! A command requests a change and then polls its progress. The change continues if the command is
//! interrupted.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use everlog_proto::cluster::{
    self as proto, GroupStatus, ListMembersReply, Member, MemberStatus, StatusReply, member::State,
};
use futures::TryFutureExt as _;
use serde_json::{Value, json};

use super::{
    call, fetch_status, fetch_statuses, select,
    transfers::{Replica, Transfers, fetch_sizes},
};
use crate::{
    format::table,
    output::Output,
    progress::{Progress, print_above},
};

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
        let address = select(address).await?;
        let status = fetch_status(address).await?;
        let listed =
            call(address, async |mut it| it.list_members(proto::ListMembersRequest {}).await)
                .await?;
        Ok(View { status, listed })
    }

    fn find(&self, named: &str) -> Result<&Member> {
        let by_id = self.listed.members.iter().find(|member| named.parse() == Ok(member.node_id));
        // Unnamed nodes default to their address, so two can briefly share a name while addresses
        // change.
        let alike =
            self.listed.members.iter().filter(|member| is_active(member) && member.name == named);
        ensure!(
            by_id.is_some() || alike.count() < 2,
            "several nodes have the name {named}; use the node ID"
        );
        let member =
            by_id.or_else(|| self.listed.members.iter().rfind(|member| member.name == named));
        member.with_context(|| format!("no node has the ID or name {named}"))
    }

    fn shards_where(&self, holds: impl Fn(&GroupStatus) -> bool) -> usize {
        self.status.groups.iter().filter(|group| holds(group)).count()
    }

    /// The number of shards whose voters differ from the desired placement.
    fn moving(&self) -> usize {
        let wanted = &self.listed.placement;
        self.shards_where(|it| {
            wanted.get(it.group as usize).is_none_or(|wanted| wanted.voters != it.voters)
        })
    }

    /// The replicas of the desired placement that are not voters yet.
    fn missing(&self) -> BTreeSet<Replica> {
        let mut missing = BTreeSet::new();
        for (shard, (wanted, group)) in
            self.listed.placement.iter().zip(&self.status.groups).enumerate()
        {
            let nodes = wanted.voters.iter().filter(|node| !group.voters.contains(node));
            missing.extend(nodes.map(|node| (shard, *node)));
        }
        missing
    }

    fn reached(&self) -> impl Iterator<Item = &MemberStatus> {
        let StatusReply { node_id, members, reachable_peers, .. } = &self.status;
        members
            .iter()
            .filter(move |it| it.node_id == *node_id || reachable_peers.contains(&it.node_id))
    }

    /// Describes the members as JSON and as text, with the readiness that each reports.
    async fn describe(&self) -> (Value, String) {
        let statuses =
            futures::future::join_all(self.reached().map(|it| fetch_status(&it.peer_address)))
                .await;
        let View { status, listed } = self;

        let moving = self.moving();
        let cluster = &status.cluster_id;
        let replicas = listed.replication_factor;
        let level = listed.feature_level;
        let fewest = status.groups.iter().map(|group| group.voters.len()).min().unwrap_or_default();

        let mut objects = Vec::new();
        let mut rows = Vec::new();
        for member in &status.members {
            let node = member.node_id;
            let peer = &member.peer_address;
            let (name, zone, api, state) = match listed.members.iter().find(|it| it.node_id == node)
            {
                Some(it) => (&it.name, &*it.zone, &it.api_address, state_name(it.state())),
                None => (peer, "", &member.api_address, "bootstrapping"),
            };
            let votes = self.shards_where(|group| group.voters.contains(&node));
            let is_reached = self.reached().any(|it| it.node_id == node);
            let is_ready =
                statuses.iter().flatten().find(|it| it.node_id == node).map(|it| it.ready);

            objects.push(json!({
                "node": node, "name": name, "zone": zone, "peer": peer, "api": api, "state": state, "votes": votes,
                "reached": is_reached, "ready": is_ready == Some(true),
            }));

            let ready =
                is_ready.map_or("not responding", |is_ready| if is_ready { "yes" } else { "no" });
            let node = node.to_string();
            let votes = format!("{votes} of {} shards", status.groups.len());
            let row: [&str; 8] = [&node, name, zone, peer, api, state, ready, &votes];
            rows.push(row.map(str::to_owned).to_vec());
        }

        let object = json!({
            "cluster": cluster, "replicas": fewest, "replication_factor": replicas, "moving": moving,
            "feature_level": level, "members": objects,
        });
        let title = format!(
            "{fewest} of {replicas} replicas, {moving} shards moving, feature level {level}"
        );
        let table =
            table(&["NODE", "NAME", "ZONE", "PEER", "API", "STATE", "READY", "VOTES IN"], rows);
        (object, format!("cluster {cluster}: {title}\n{table}"))
    }
}

/// Resolves a node's id. A numeric target needs no member list, which a recovering node may lack.
pub(super) async fn number(address: &str, target: &Target) -> Result<u64> {
    match target.node.parse() {
        Ok(number) => Ok(number),
        Err(_) => Ok(View::fetch(address).await?.find(&target.node)?.node_id),
    }
}

/// The output of `members --json`.
pub(crate) async fn members_json(address: &str) -> Result<Value> {
    Ok(View::fetch(address).await?.describe().await.0)
}

pub(super) async fn list(address: &str, output: Output, is_watching: bool) -> Result<()> {
    let mut shown = String::new();
    loop {
        let (object, text) = View::fetch(address).await?.describe().await;
        if text != shown {
            if output.json && is_watching {
                outln!("{object}");
            } else {
                output.result_lines(object, &text);
            }
            shown = text;
        }

        if !is_watching {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn add(address: &str, output: Output, name: &str) -> Result<()> {
    await_join(address, name, None).await?;
    await_placement(address).await?;
    let node = View::fetch(address).await?.find(name)?.node_id;
    output.result(json!({ "node": node, "state": "voter" }), format!("node {name} has its shards"));
    Ok(())
}

pub(super) async fn replace(
    address: &str,
    output: Output,
    removal: &Removal,
    name: &str,
) -> Result<()> {
    let old = View::fetch(address).await?.find(&removal.target.node)?.node_id;
    let other_nodes = other_nodes(address, old).await?;
    check_quorums(&other_nodes).await?;
    await_join(&other_nodes, name, Some(old)).await?;
    remove(&other_nodes, output, &Removal { target: Target { node: old.to_string() }, ..*removal })
        .await
}

async fn await_join(address: &str, name: &str, not: Option<u64>) -> Result<()> {
    watch(address, |view| {
        match view.find(name).ok().filter(|it| is_active(it) && Some(it.node_id) != not) {
            None => Some(format!(
                "start the node with an empty directory: everlog server --join {} --name {name}",
                view.status.peer_address
            )),
            Some(member) => (member.state() == State::Joining)
                .then(|| format!("{} shards are moving", view.moving())),
        }
    })
    .await
}

async fn await_placement(address: &str) -> Result<()> {
    watch(address, |view| {
        (view.moving() > 0).then(|| format!("{} shards are moving", view.moving()))
    })
    .await
}

pub(super) async fn remove(address: &str, output: Output, removal: &Removal) -> Result<()> {
    let (node, other_nodes) = resolve(address, &removal.target).await?;
    let request =
        proto::RemoveRequest { node_id: node, allow_fewer_replicas: removal.allow_fewer_replicas };
    call(&other_nodes, async |mut it| it.remove(request).await).await?;

    watch(&other_nodes, |view| {
        let left = view
            .shards_where(|group| group.voters.contains(&node) || group.learners.contains(&node));
        (!view.status.removed.contains(&node))
            .then(|| format!("{left} shards still have node {node}"))
    })
    .await?;
    await_placement(&other_nodes)
        .await
        .with_context(|| format!("node {node} is removed, but shards still move"))?;

    output.result(json!({ "node": node, "state": "removed" }), format!("node {node} is removed"));
    Ok(())
}

pub(super) async fn drain(address: &str, output: Output, target: &Target) -> Result<()> {
    let (node, other_nodes) = resolve(address, target).await?;
    call(&other_nodes, async |mut it| it.drain(proto::DrainRequest { node_id: node }).await)
        .await?;

    watch(&other_nodes, |view| {
        let left = view.shards_where(|group| [0, node].contains(&group.leader));
        (left > 0).then(|| format!("{left} shards are waiting for a new leader"))
    })
    .await?;

    output.result(
        json!({ "node": node, "state": "drained" }),
        format!("node {node} is drained, and may be stopped"),
    );
    Ok(())
}

pub(super) async fn resume(address: &str, output: Output, target: &Target) -> Result<()> {
    let (node, other_nodes) = resolve(address, target).await?;
    call(&other_nodes, async |mut it| it.resume(proto::ResumeRequest { node_id: node }).await)
        .await?;
    output.result(
        json!({ "node": node, "state": "voter" }),
        format!("node {node} is eligible for leadership again"),
    );
    Ok(())
}

pub(super) async fn set_replicas(address: &str, output: Output, count: u8) -> Result<()> {
    call(address, async |mut it| {
        it.set_replicas(proto::SetReplicasRequest { replicas: count.into() }).await
    })
    .await?;
    await_placement(address).await?;
    output.result(
        json!({ "replication_factor": count }),
        format!("each shard has {count} replicas, or one on every node if there are fewer nodes"),
    );
    Ok(())
}

pub(super) async fn upgrade(address: &str, output: Output) -> Result<()> {
    call(address, async |mut it| it.upgrade(proto::UpgradeRequest {}).await).await?;
    let level = View::fetch(address).await?.listed.feature_level;
    output.result(
        json!({ "feature_level": level }),
        format!("the cluster is at feature level {level}"),
    );
    Ok(())
}

/// The id of a node, and the addresses of other nodes through which a change of it can be requested
/// and watched.
async fn resolve(address: &str, target: &Target) -> Result<(u64, String)> {
    let node = View::fetch(address).await?.find(&target.node)?.node_id;
    Ok((node, other_nodes(address, node).await?))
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

/// Returns the addresses of the running nodes other than `node`, if there are any.
async fn other_nodes(address: &str, node: u64) -> Result<String> {
    let others = fetch_statuses(address).await?.into_iter().filter(|it| it.node != node);
    let running: Vec<String> = others.filter(|it| it.status.is_ok()).map(|it| it.address).collect();
    Ok(if running.is_empty() { address.to_owned() } else { running.join(",") })
}

async fn check_quorums(address: &str) -> Result<()> {
    call(address, async |mut it| it.check_quorums(proto::CheckQuorumsRequest {}).await)
        .await
        .map(drop)
}

/// Polls and prints the remaining work until there is none. Fails if the change is blocked by a
/// lost quorum.
async fn watch(address: &str, left: impl Fn(&View) -> Option<String>) -> Result<()> {
    let mut progress = Progress::new("", 0);
    let mut transfers = Transfers::default();
    let mut since = Instant::now();
    let mut checked = Instant::now();
    let mut is_hinted = false;

    loop {
        // The second attempt selects another node if this one has just failed.
        let view = View::fetch(address).or_else(|_| View::fetch(address)).await.context(
            "cannot poll the progress; a change that has started continues without this command",
        )?;

        let missing = view.missing();
        let bytes_before = progress.bytes;
        let sizes =
            if missing.is_empty() { Default::default() } else { fetch_sizes(view.reached()).await };
        (progress.bytes, progress.total_bytes) = transfers.update(&missing, &sizes);

        let Some(left) = left(&view) else {
            progress.action = "copied".to_owned();
            return Ok(());
        };

        let is_next_step = left != progress.action;
        if is_next_step || progress.bytes > bytes_before {
            progress.action = left;
            since = Instant::now();
            is_hinted = false;
            if is_next_step { progress.show() } else { progress.advance(0) }
        } else if since.max(checked).elapsed() > QUORUM_CHECK_INTERVAL {
            check_quorums(address)
                .await
                .context("the change is stuck, and continues when quorum is restored")?;
            checked = Instant::now();
        } else if since.elapsed() > HINT_AFTER && !is_hinted {
            is_hinted = true;
            print_above(
                "a shard is waiting for a node that is down, lagging or low on disk space; \
                 see `everlog cluster status`",
            );
        }

        ensure!(since.elapsed() < TIMEOUT, "no progress for an hour; the cluster keeps retrying");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
