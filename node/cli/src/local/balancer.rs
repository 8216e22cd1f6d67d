//! A TCP load balancer, which gives a local cluster one address that survives the death of any
//! node.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use everlog_common::config::Config;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::net::{TcpListener, TcpStream};

use super::cluster::{LocalCluster, status};

/// The pause after a failed `accept`, as when the process has no file descriptor left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Selects one of the ports of a node.
pub(crate) type Port = fn(&Config) -> Option<SocketAddr>;

/// Passes each connection of `listener` to `serve`. Never returns.
pub(crate) async fn accept(listener: &TcpListener, mut serve: impl FnMut(TcpStream)) -> ! {
    loop {
        match listener.accept().await {
            Ok((connection, _)) => {
                // Without it, the connection is only slower.
                let _ = connection.set_nodelay(true);
                serve(connection);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Relays each connection of `listener` to a node. When that node dies, the client reconnects, and
/// gets another one.
pub(crate) async fn balance(listener: &TcpListener, cluster: &Arc<LocalCluster>, port: Port) -> ! {
    let relay = |mut client: TcpStream| {
        let cluster = cluster.clone();
        tokio::spawn(async move {
            let mut node = connect(&cluster, port).await?;
            tokio::io::copy_bidirectional(&mut client, &mut node).await.ok()
        });
    };
    accept(listener, relay).await
}

/// Connects to the first node that reports that it is ready. Without a quorum none is, and then any
/// node will do, since the console and the status must work on a bad day.
async fn connect(cluster: &LocalCluster, port: Port) -> Option<TcpStream> {
    let configs = cluster.nodes.iter().map(|node| &node.config);
    let mut statuses: FuturesUnordered<_> =
        configs.map(async |config| (config, status(config.peer.listen).await)).collect();

    let mut others = Vec::new();
    while let Some((config, status)) = statuses.next().await {
        match status {
            Some(status) if status.ready => {
                if let Some(connection) = open(port(config)?).await {
                    return Some(connection);
                }
            }
            Some(_) => others.insert(0, config),
            None => others.push(config),
        }
    }

    for config in others {
        if let Some(connection) = open(port(config)?).await {
            return Some(connection);
        }
    }
    None
}

async fn open(address: SocketAddr) -> Option<TcpStream> {
    let connection = TcpStream::connect(address).await.ok()?;
    connection.set_nodelay(true).ok()?;
    Some(connection)
}
