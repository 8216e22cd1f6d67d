//! `everlog cluster members|remove|drain|resume`.
//!
//! A command asks for a change and then watches it. The cluster goes on with the change if the command is interrupted.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use everlog_engine::cluster::{Member, MemberState, NodeId};
use everlog_proto::cluster::GroupStatus;
use serde_json::json;

use super::{ask, ask_all, request};
use crate::shells::{
    members::MemberRequest,
    messages::{NodeMessage, NodeReply},
};

const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct Target {
    /// The node's number or name.
    node: String,
}

async fn members(address: &str) -> Result<Vec<Member>> {
    match request(address, NodeMessage::Members(MemberRequest::List)).await? {
        NodeReply::Members(members) => Ok(members),
        _ => bail!("the node is of another release"),
    }
}

pub(super) async fn list(address: &str, as_json: bool) -> Result<()> {
    let (status, listed) = (ask(address).await?, members(address).await?);
    let rows = status.members.iter().map(|member| {
        let listed = listed.iter().find(|listed| listed.info.id == member.node_id);
        let state = match listed.map(|listed| listed.state) {
            None => "founding",
            Some(MemberState::Learner) => "joining",
            Some(MemberState::Voter) => "voter",
            Some(MemberState::Draining) => "drained",
            Some(MemberState::Leaving | MemberState::Removed) => "leaving",
        };
        let (name, api) = listed.map_or((&member.peer_address, &member.api_address), |it| {
            (&it.info.name, &it.info.public_address)
        });
        let votes = status.groups.iter().filter(|group| group.voters.contains(&member.node_id)).count();
        let is_reached = member.node_id == status.node_id || status.reaches.contains(&member.node_id);
        (member.node_id, name, &member.peer_address, api, state, votes, is_reached)
    });
    if as_json {
        let members = rows.map(|(node, name, peer, api, state, votes, is_reached)| {
            json!({
                "node": node, "name": name, "peer": peer, "api": api, "state": state, "votes": votes,
                "reached": is_reached,
            })
        });
        say!("{:#}", json!({ "cluster": status.cluster_id, "members": members.collect::<Vec<_>>() }));
        return Ok(());
    }
    say!("cluster {}", status.cluster_id);
    say!("{:<5} {:<22} {:<22} {:<22} {:<9} VOTES IN", "NODE", "NAME", "PEER", "API", "STATE");
    for (node, name, peer, api, state, votes, is_reached) in rows {
        let silence = if is_reached { "" } else { "; does not answer" };
        say!(
            "{node:<5} {name:<22} {peer:<22} {api:<22} {state:<9} {votes} of {} shards{silence}",
            status.groups.len()
        );
    }
    Ok(())
}

pub(super) async fn remove(address: &str, target: &Target) -> Result<()> {
    let (node, witness) = change(address, target, MemberRequest::Remove).await?;
    let has = |group: &GroupStatus| group.voters.contains(&node) || group.learners.contains(&node);
    count_down(&witness, &format!("shards still have node {node}"), has).await?;
    while !ask(&witness).await?.removed.contains(&node) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    say!("node {node} is removed");
    Ok(())
}

pub(super) async fn drain(address: &str, target: &Target) -> Result<()> {
    let (node, witness) = change(address, target, MemberRequest::Drain).await?;
    count_down(&witness, "shards still wait for another leader", |group| [0, node].contains(&group.leader))
        .await?;
    say!("node {node} is drained, and may be stopped");
    Ok(())
}

pub(super) async fn resume(address: &str, target: &Target) -> Result<()> {
    let (node, _) = change(address, target, MemberRequest::Resume).await?;
    say!("node {node} may lead again");
    Ok(())
}

/// Asks for a change of a node. Returns its number, and the address of a node at which the change can be watched.
async fn change(
    address: &str,
    target: &Target,
    asked: fn(NodeId) -> MemberRequest,
) -> Result<(NodeId, String)> {
    let (members, named) = (members(address).await?, &target.node);
    let by_number = members.iter().find(|member| named.parse() == Ok(member.info.id));
    let member = by_number.or_else(|| members.iter().rfind(|member| member.info.name == *named));
    let node = member.with_context(|| format!("no node has the number or name {named}"))?.info.id;
    let mut answers = ask_all(address).await?.into_iter();
    let other = answers.find(|it| it.node != node && it.status.as_ref().is_ok_and(|status| status.ready));
    let witness = other.map_or_else(|| address.to_owned(), |other| other.address);
    request(&witness, NodeMessage::Members(asked(node))).await?;
    Ok((node, witness))
}

/// Says how many shards are left, until none is.
async fn count_down(address: &str, what: &str, is_left: impl Fn(&GroupStatus) -> bool) -> Result<()> {
    let mut told = 0;
    loop {
        let status = ask(address)
            .await
            .ok()
            .context("the watched node is gone; the change goes on without this command")?;
        match status.groups.iter().filter(|group| is_left(group)).count() {
            0 => return Ok(()),
            left if left == told => {}
            left => {
                say!("{left} {what}");
                told = left;
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
