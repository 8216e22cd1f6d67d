//! `everlog server --join`: a node with an empty directory asks a running cluster for a number.

use std::time::Duration;

use anyhow::{bail, ensure};
use everlog_engine::cluster::Reply;

use super::cluster::{ask, request};
use crate::{
    admin::membership::{self, MemberRequest},
    runtime::rpc::{NodeMessage, NodeReply},
};
use everlog_common::config::Config;
use everlog_raft::data_dir::{DataDir, Origin, Timeline};

const TRY_EVERY: Duration = Duration::from_secs(1);

/// Joins if the node has to, however long that takes.
pub(super) async fn join(config: &Config) -> anyhow::Result<()> {
    if config.join.is_empty() {
        return Ok(());
    }
    let (is_new, config) = (DataDir::origin(&config.data_dir)? == Origin::None, &numbered(config.clone())?);
    let dir = DataDir::open(&config.data_dir, config.node_id, config.raft.shards)?;
    // A copy from the time when the node was alone would go on alone, beside the cluster that has grown since.
    let may_have_grown = dir.recovering().is_some() && dir.others(config).is_empty();
    if !is_new && !may_have_grown {
        return Ok(());
    }
    // A node that cannot start should not become a member.
    crate::server::check_ports(config)?;
    let mut told = vec![String::new(); config.join.len()];
    loop {
        for (address, told) in config.join.iter().zip(&mut told) {
            let joined = if is_new {
                join_through(address, config, &dir).await
            } else {
                learn_members(address, &dir).await
            };
            let Err(error) = joined else { return Ok(()) };
            if error.is::<everlog_raft::data_dir::Error>() {
                return Err(error);
            }
            if *told != error.to_string() {
                *told = error.to_string();
                tracing::warn!(address, why = told, "this node cannot join yet, and goes on trying");
            }
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn join_through(address: &str, config: &Config, dir: &DataDir) -> anyhow::Result<()> {
    let status = ask(address).await?;
    ensure!(status.initialized, "the cluster is not formed yet");
    let asked = NodeMessage::Members(MemberRequest::Join(membership::describe(config)));
    let NodeReply::Cluster(Reply::Joined(node)) = request(address, asked).await? else {
        bail!("the node is of another release");
    };
    dir.enter_timeline(Timeline::of(&status), None)?;
    let others = status.members.into_iter().map(|member| (member.node_id, member.peer_address)).collect();
    dir.join(&status.cluster_id, node, status.groups.len() as u64, others)?;
    tracing::info!(node, cluster = status.cluster_id, "joined; the other nodes fill this one");
    Ok(())
}

async fn learn_members(address: &str, dir: &DataDir) -> anyhow::Result<()> {
    let status = ask(address).await?;
    ensure!(dir.cluster_id() == Some(status.cluster_id), "the node belongs to another cluster");
    let members = status.members.into_iter().map(|member| (member.node_id, member.peer_address)).collect();
    Ok(dir.remember_members(members, status.removed.into_iter().collect())?)
}

/// The configuration with the number that the node got when it joined.
pub(super) fn numbered(config: Config) -> anyhow::Result<Config> {
    Ok(match DataDir::origin(&config.data_dir)? {
        Origin::Joined { node_id, shards } => config.joined(node_id, shards),
        Origin::Configured | Origin::None => config,
    })
}
