//! The commands of `everlog cluster` that show or change the members.
//!
//! A command asks for a change and then watches it. The cluster goes on with the change if the command is interrupted.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use everlog_engine::cluster::{Member, MemberState, NodeId};
use everlog_proto::cluster::{GroupStatus, StatusReply};
use serde_json::json;

use super::{ask, ask_all, request};
use crate::{
    admin::membership::{Listed, MemberRequest, state_name},
    runtime::rpc::{NodeMessage, NodeReply},
};

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A command that sees no progress checks so often whether a shard has lost its quorum.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A command that sees no progress for so long says where to look, and gives up after so long.
const HINT_AFTER: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Debug, Args)]
pub(super) struct Target {
    /// The node's number or name.
    node: String,
}

#[derive(Debug, Args)]
pub(super) struct Removal {
    #[command(flatten)]
    target: Target,
    /// Go on even if fewer nodes remain than the replication factor.
    #[arg(long)]
    allow_fewer_replicas: bool,
}

/// The cluster as one node sees it.
struct View {
    status: StatusReply,
    listed: Listed,
}

impl View {
    async fn fetch(address: &str) -> Result<View> {
        let status = ask(address).await?;
        match request(address, NodeMessage::Members(MemberRequest::List)).await? {
            NodeReply::Members(listed) => Ok(View { status, listed }),
            _ => bail!("the node is of another release"),
        }
    }

    fn find(&self, named: &str) -> Result<&Member> {
        let by_number = self.listed.members.iter().find(|member| named.parse() == Ok(member.info.id));
        // Nodes without names may share one while their addresses change.
        let alike = self.listed.members.iter().filter(|member| member.stays() && member.info.name == named);
        ensure!(
            by_number.is_some() || alike.count() < 2,
            "several nodes have the name {named}; use a number"
        );
        let member =
            by_number.or_else(|| self.listed.members.iter().rfind(|member| member.info.name == named));
        member.with_context(|| format!("no node has the number or name {named}"))
    }

    fn shards_where(&self, holds: impl Fn(&GroupStatus) -> bool) -> usize {
        self.status.groups.iter().filter(|group| holds(group)).count()
    }

    /// The shards that are not where they belong.
    fn moving(&self) -> usize {
        let wanted = &self.listed.placement.voters;
        self.shards_where(|it| {
            wanted.get(it.group as usize).is_none_or(|wanted| !wanted.iter().eq(&it.voters))
        })
    }

    fn text(&self, as_json: bool) -> String {
        let (View { status, listed }, moving) = (self, self.moving());
        let (cluster, replicas, level) =
            (&status.cluster_id, listed.placement.replicas, listed.feature_level);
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
            let (name, zone, api, state) = match listed.members.iter().find(|it| it.info.id == node) {
                Some(Member { info, state, .. }) => {
                    (&info.name, &*info.zone, &info.public_address, state_name(*state))
                }
                None => (peer, "", &member.api_address, "founding"),
            };
            let votes = self.shards_where(|group| group.voters.contains(&node));
            let is_reached = node == status.node_id || status.reaches.contains(&node);
            objects.push(json!({
                "node": node, "name": name, "zone": zone, "peer": peer, "api": api, "state": state, "votes": votes,
                "reached": is_reached,
            }));
            let (all, silence) = (status.groups.len(), if is_reached { "" } else { "; does not answer" });
            lines.push(format!("{node:<5} {name:<22} {zone:<12} {peer:<22} {api:<22} {state:<9} {votes} of {all} shards{silence}"));
        }
        let object = json!({
            "cluster": cluster, "replicas": fewest, "replication_factor": replicas, "moving": moving,
            "feature_level": level, "members": objects,
        });
        if as_json { format!("{object:#}") } else { lines.join("\n") }
    }
}

/// The number of a node. One that is given by number needs no list of members, which a recovering node may lack.
pub(super) async fn number(address: &str, target: &Target) -> Result<NodeId> {
    match target.node.parse() {
        Ok(number) => Ok(number),
        Err(_) => Ok(View::fetch(address).await?.find(&target.node)?.info.id),
    }
}

pub(super) async fn list(address: &str, as_json: bool, again: bool) -> Result<()> {
    let mut shown = String::new();
    loop {
        let text = View::fetch(address).await?.text(as_json);
        if text != shown {
            say!("{text}");
            shown = text;
        }
        if !again {
            return Ok(());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub(super) async fn add(address: &str, name: &str) -> Result<()> {
    await_join(address, name, None).await?;
    await_places(address).await?;
    say!("node {name} has its shards");
    Ok(())
}

pub(super) async fn replace(address: &str, removal: &Removal, name: &str) -> Result<()> {
    let old = View::fetch(address).await?.find(&removal.target.node)?.info.id;
    let witness = witness(address, old).await?;
    check_quorums(&witness).await?;
    await_join(&witness, name, Some(old)).await?;
    remove(&witness, &Removal { target: Target { node: old.to_string() }, ..*removal }).await
}

async fn await_join(address: &str, name: &str, not: Option<NodeId>) -> Result<()> {
    watch(address, |view| match view.find(name).ok().filter(|it| it.stays() && Some(it.info.id) != not) {
        None => Some(format!(
            "start the node with an empty directory: everlog server --join {} --name {name}",
            view.status.peer_address
        )),
        Some(member) => {
            (member.state == MemberState::Learner).then(|| format!("{} shards are moving", view.moving()))
        }
    })
    .await
}

async fn await_places(address: &str) -> Result<()> {
    watch(address, |view| (view.moving() > 0).then(|| format!("{} shards are moving", view.moving()))).await
}

pub(super) async fn remove(address: &str, removal: &Removal) -> Result<()> {
    let asked = |node| MemberRequest::Remove { node, allow_fewer_replicas: removal.allow_fewer_replicas };
    let (node, witness) = change(address, &removal.target, asked).await?;
    watch(&witness, |view| {
        let left = view.shards_where(|group| group.voters.contains(&node) || group.learners.contains(&node));
        (!view.status.removed.contains(&node)).then(|| format!("{left} shards still have node {node}"))
    })
    .await?;
    say!("node {node} is removed");
    await_places(&witness).await
}

pub(super) async fn drain(address: &str, target: &Target) -> Result<()> {
    let (node, witness) = change(address, target, MemberRequest::Drain).await?;
    watch(&witness, |view| {
        let left = view.shards_where(|group| [0, node].contains(&group.leader));
        (left > 0).then(|| format!("{left} shards still wait for another leader"))
    })
    .await?;
    say!("node {node} is drained, and may be stopped");
    Ok(())
}

pub(super) async fn resume(address: &str, target: &Target) -> Result<()> {
    let (node, _) = change(address, target, MemberRequest::Resume).await?;
    say!("node {node} may lead again");
    Ok(())
}

pub(super) async fn set_replicas(address: &str, count: u8) -> Result<()> {
    request(address, NodeMessage::Members(MemberRequest::SetReplicas(count))).await?;
    await_places(address).await?;
    say!("each shard has {count} replicas, as far as there are so many nodes");
    Ok(())
}

pub(super) async fn upgrade(address: &str) -> Result<()> {
    request(address, NodeMessage::Members(MemberRequest::Upgrade)).await?;
    say!("the cluster writes feature level {}", View::fetch(address).await?.listed.feature_level);
    Ok(())
}

/// Asks for a change of a node. Returns its number, and the address of a node at which the change can be watched.
async fn change(
    address: &str,
    target: &Target,
    asked: impl FnOnce(NodeId) -> MemberRequest,
) -> Result<(NodeId, String)> {
    let node = View::fetch(address).await?.find(&target.node)?.info.id;
    let witness = witness(address, node).await?;
    request(&witness, NodeMessage::Members(asked(node))).await?;
    Ok((node, witness))
}

/// The address of another node than this one, a ready one if there is any.
async fn witness(address: &str, node: NodeId) -> Result<String> {
    let others = ask_all(address).await?.into_iter().filter(|it| it.node != node);
    let best = others.filter_map(|it| Some((!it.status.ok()?.ready, it.address))).min();
    Ok(best.map_or_else(|| address.to_owned(), |(_, address)| address))
}

async fn check_quorums(address: &str) -> Result<()> {
    request(address, NodeMessage::Members(MemberRequest::CheckQuorums)).await.map(drop)
}

/// Says what is left to do, until nothing is. Fails if the change is stuck without a quorum.
async fn watch(address: &str, left: impl Fn(&View) -> Option<String>) -> Result<()> {
    let (mut told, mut since, mut is_hinted) = (String::new(), Instant::now(), false);
    let mut checked = since;
    loop {
        let view =
            View::fetch(address).await.context("a change that has begun goes on without this command")?;
        let Some(left) = left(&view) else { return Ok(()) };
        if left != told {
            say!("{left}");
            (told, since, is_hinted) = (left, Instant::now(), false);
        } else if since.max(checked).elapsed() > CHECK_EVERY {
            check_quorums(address)
                .await
                .context("the change is stuck, and goes on when the quorum is back")?;
            checked = Instant::now();
        } else if since.elapsed() > HINT_AFTER && !std::mem::replace(&mut is_hinted, true) {
            say!(
                "a shard waits for a node that is down, behind or short of room; see `everlog cluster status`"
            );
        }
        ensure!(since.elapsed() < TIMEOUT, "nothing has changed for an hour; the cluster goes on trying");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
