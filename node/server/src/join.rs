//! `everlog server --join`: a node with an empty data directory joins a running cluster, which
//! assigns its id.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow, ensure};
use everlog_common::{config::Config, net::Network};
use everlog_engine::cluster::NodeInfo;
use everlog_proto::cluster::{JoinRequest, StatusReply, StatusRequest};
use everlog_raft::{
    data_dir::{DataDir, FORMAT_VERSION, MixedFormats, Origin, Timeline},
    groups,
    transport::{Dialer, STATUS_TIMEOUT},
};
use everlog_runtime::{admin::membership, lifecycle::check_ports, storage};
use everlog_types::id::NodeId;
use futures::future::join_all;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::tls;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Joins the cluster if necessary. Retries indefinitely.
pub async fn join(config: &Config, network: Arc<dyn Network>) -> anyhow::Result<()> {
    let mut addresses =
        Vec::from_iter(config.join.iter().flat_map(|list| list.split(',')).map(str::trim));
    if addresses.is_empty() {
        addresses = superseded_peers(config, network.clone()).await?;
    }
    if addresses.is_empty() {
        return Ok(());
    }

    let is_new = DataDir::origin(&config.data_dir)? == Origin::None;
    let config = &with_assigned_id(config.clone())?;
    let dir = DataDir::open(&config.data_dir, config.node_id, config.raft.shards)?;
    // A copy from when this was a single-node cluster must not start alone: the cluster may have
    // grown since.
    let may_have_grown = dir.recovering().is_some() && dir.others(config).is_empty();
    if !is_new && !may_have_grown {
        return Ok(());
    }

    // A node that cannot start should not become a member.
    check_ports(config, &*network)?;
    // From here on the directory needs its key, if it has one.
    storage::prepare(config, &dir).await?;
    let dialer = &Dialer::new(network, tls::mutual(config.peer.tls.as_ref())?);

    let mut logged = vec![String::new(); addresses.len()];
    loop {
        for (address, logged) in addresses.iter().zip(&mut logged) {
            let joined = if is_new {
                join_through(dialer, address, config, &dir).await
            } else {
                learn_members(dialer, address, &dir).await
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

/// The addresses of the other `peers`, if this node is empty and
/// [superseded](groups::is_superseded). Joining through them lets every node keep its configuration
/// after a restore.
async fn superseded_peers(config: &Config, network: Arc<dyn Network>) -> anyhow::Result<Vec<&str>> {
    let others = Vec::from_iter(config.peers.iter().filter(|peer| peer.id != config.node_id));
    if others.is_empty() || DataDir::origin(&config.data_dir)? != Origin::None {
        return Ok(Vec::new());
    }

    let dialer = Dialer::new(network, tls::mutual(config.peer.tls.as_ref())?);
    let requests =
        others.iter().map(|other| timeout(STATUS_TIMEOUT, fetch_status(&dialer, &other.peer)));
    let answers = others.iter().zip(join_all(requests).await);
    let (addresses, found): (Vec<_>, Vec<_>) = answers
        .filter_map(|(other, answer)| Some((other.peer.as_str(), answer.ok()?.ok()?)))
        .unzip();
    Ok(if groups::is_superseded(config.node_id, &config.peers, &found) {
        addresses
    } else {
        Vec::new()
    })
}

async fn join_through(
    dialer: &Dialer,
    address: &str,
    config: &Config,
    dir: &DataDir,
) -> anyhow::Result<()> {
    let status = fetch_status(dialer, address).await?;
    MixedFormats::check(status.format_version)?;
    ensure!(status.initialized, "the cluster is not bootstrapped yet");
    dir.check_may_enter(&status)?;

    let NodeInfo { name, zone, peer_address, public_address, feature_level, .. } =
        membership::describe(config);
    let request = JoinRequest {
        name,
        zone,
        peer_address,
        api_address: public_address,
        feature_level,
        format_version: FORMAT_VERSION,
    };
    let joining = async { dialer.operator_client(address).await?.join(request).await };
    let node = NodeId::new(reply_within(JOIN_TIMEOUT, joining).await?.node_id);

    dir.enter_timeline(Timeline::of(&status), None)?;
    let others = status
        .members
        .into_iter()
        .map(|member| (NodeId::new(member.node_id), member.peer_address))
        .collect();
    dir.join(&status.cluster_id, node, status.groups.len() as u64, others)?;
    tracing::info!(
        node = node.get(),
        cluster = status.cluster_id,
        "joined the cluster; waiting for replication"
    );
    Ok(())
}

async fn learn_members(dialer: &Dialer, address: &str, dir: &DataDir) -> anyhow::Result<()> {
    let status = fetch_status(dialer, address).await?;
    ensure!(dir.cluster_id() == Some(status.cluster_id), "the node belongs to another cluster");
    let members = status
        .members
        .into_iter()
        .map(|member| (NodeId::new(member.node_id), member.peer_address))
        .collect();
    Ok(dir.remember_members(members, status.removed.into_iter().map(NodeId::new).collect())?)
}

async fn fetch_status(dialer: &Dialer, address: &str) -> anyhow::Result<StatusReply> {
    let mut admin = dialer.admin_client(address).await.map_err(describe)?;
    reply_within(2 * STATUS_TIMEOUT, admin.status(StatusRequest {})).await.map_err(|error| {
        anyhow!("no status from the peer port of a node (`peer.listen`, 7333 by default): {error}")
    })
}

async fn reply_within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> anyhow::Result<T> {
    Ok(timeout(limit, call)
        .await
        .context("the node did not reply in time")?
        .map_err(describe)?
        .into_inner())
}

/// The node's message, or the root cause of a transport error.
fn describe(status: Status) -> anyhow::Error {
    match std::iter::successors(std::error::Error::source(&status), |cause| cause.source()).last() {
        Some(cause) => anyhow!("the connection failed ({cause})"),
        None if status.message().is_empty() => anyhow!("{}", status.code().description()),
        None => anyhow!("{}", status.message()),
    }
}

/// Applies the node id and the shard count that the node received when it joined.
pub fn with_assigned_id(config: Config) -> anyhow::Result<Config> {
    Ok(match DataDir::origin(&config.data_dir)? {
        Origin::Joined { node_id, shards } => config.joined(node_id, shards),
        Origin::Configured | Origin::None => config,
    })
}
