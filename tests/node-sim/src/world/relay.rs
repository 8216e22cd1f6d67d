//! The connections of one worker's process. All workers share the clients' host, so a fault of one
//! acts on a relay between it and its sockets.

use std::{io, pin::pin};

use everlog_common::net::Socket;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{DuplexStream, copy_bidirectional, duplex},
    sync::watch,
};
use tonic::transport::{Channel, Endpoint, Uri};

use super::network::Host;

const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Its connections close when it is dropped.
pub(crate) struct Relay {
    host: Host,
    state: watch::Sender<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    is_frozen: bool,
    resets: usize,
}

impl Relay {
    pub(crate) fn new(host: Host) -> Relay {
        Relay { host, state: watch::Sender::new(State::default()) }
    }

    /// The transport of a client whose connections lead through this relay.
    pub(crate) fn transport(&self) -> impl Fn(&Endpoint) -> Channel + Send + Sync + use<> {
        let (host, state) = (self.host.clone(), self.state.subscribe());
        move |endpoint: &Endpoint| {
            let (host, state) = (host.clone(), state.clone());
            let connector = move |uri: Uri| connect(host.clone(), state.clone(), uri);
            endpoint.connect_with_connector_lazy(tower::service_fn(connector))
        }
    }

    /// While it is frozen, nothing passes, not even the close of a connection.
    pub(crate) fn set_frozen(&self, is_frozen: bool) {
        self.state.send_modify(|state| state.is_frozen = is_frozen);
    }

    /// Closes all connections at both ends. What was on its way is lost.
    pub(crate) fn reset(&self) {
        self.state.send_modify(|state| state.resets += 1);
    }
}

async fn connect(
    host: Host,
    mut state: watch::Receiver<State>,
    uri: Uri,
) -> io::Result<TokioIo<DuplexStream>> {
    let _ = state.wait_for(|state| !state.is_frozen).await;
    let socket = host.dial(&uri).await?;

    let (near, far) = duplex(BUFFER_BYTES_MAX);
    tokio::spawn(forward(socket, far, state));
    Ok(TokioIo::new(near))
}

async fn forward(
    mut socket: Box<dyn Socket>,
    mut pipe: DuplexStream,
    mut state: watch::Receiver<State>,
) {
    let mut copy = pin!(copy_bidirectional(&mut socket, &mut pipe));
    let mut current = *state.borrow_and_update();
    let resets = current.resets;
    while current.resets == resets {
        let is_open = tokio::select! {
            biased;
            changed = state.changed() => changed.is_ok(),
            _ = &mut copy, if !current.is_frozen => false,
        };
        if !is_open {
            return;
        }
        current = *state.borrow_and_update();
    }
}
