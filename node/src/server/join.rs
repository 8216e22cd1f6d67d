//! `everlog server --join`: a node with an empty data directory joins a running cluster, which assigns its id.

use std::time::Duration;

use anyhow::ensure;
use everlog_engine::cluster::NodeInfo;
use everlog_proto::cluster::JoinRequest;

use super::operator::{call, fetch_status};
use everlog_common::{config::Config, net::OsNetwork};
use everlog_node::admin::membership;
use everlog_raft::data_dir::{DataDir, Origin, Timeline};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Joins the cluster if necessary. Retries indefinitely.
pub(super) async fn join(config: &Config) -> anyhow::Result<()> {
    if config.join.is_empty() {
        return Ok(());
    }
    let (is_new, config) =
        (DataDir::origin(&config.data_dir)? == Origin::None, &with_assigned_id(config.clone())?);
    let dir = DataDir::open(&config.data_dir, config.node_id, config.raft.shards)?;
    // A copy from when this was a single-node cluster must not start alone: the cluster may have grown since.
    let may_have_grown = dir.recovering().is_some() && dir.others(config).is_empty();
    if !is_new && !may_have_grown {
        return Ok(());
    }
    // A node that cannot start should not become a member.
    everlog_node::server::check_ports(config, &OsNetwork)?;
    let mut logged = vec![String::new(); config.join.len()];
    loop {
        for (address, logged) in config.join.iter().zip(&mut logged) {
            let joined = if is_new {
                join_through(address, config, &dir).await
            } else {
                learn_members(address, &dir).await
            };
            let Err(error) = joined else { return Ok(()) };
            if error.is::<everlog_raft::data_dir::Error>() {
                return Err(error);
            }
            if *logged != error.to_string() {
                *logged = error.to_string();
                tracing::warn!(address, why = logged, "cannot join the cluster yet; retrying");
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn join_through(address: &str, config: &Config, dir: &DataDir) -> anyhow::Result<()> {
    let status = fetch_status(address).await?;
    ensure!(status.initialized, "the cluster is not bootstrapped yet");
    let NodeInfo { name, zone, peer_address, public_address, feature_level, .. } =
        membership::describe(config);
    let request = JoinRequest { name, zone, peer_address, api_address: public_address, feature_level };
    let node = call(address, async |mut it| it.join(request).await).await?.node_id;
    dir.enter_timeline(Timeline::of(&status), None)?;
    let others = status.members.into_iter().map(|member| (member.node_id, member.peer_address)).collect();
    dir.join(&status.cluster_id, node, status.groups.len() as u64, others)?;
    tracing::info!(node, cluster = status.cluster_id, "joined the cluster; waiting for replication");
    Ok(())
}

async fn learn_members(address: &str, dir: &DataDir) -> anyhow::Result<()> {
    let status = fetch_status(address).await?;
    ensure!(dir.cluster_id() == Some(status.cluster_id), "the node belongs to another cluster");
    let members = status.members.into_iter().map(|member| (member.node_id, member.peer_address)).collect();
    Ok(dir.remember_members(members, status.removed.into_iter().collect())?)
}

/// Applies the node id and the shard count that the node received when it joined.
pub(super) fn with_assigned_id(config: Config) -> anyhow::Result<Config> {
    Ok(match DataDir::origin(&config.data_dir)? {
        Origin::Joined { node_id, shards } => config.joined(node_id, shards),
        Origin::Configured | Origin::None => config,
    })
}
