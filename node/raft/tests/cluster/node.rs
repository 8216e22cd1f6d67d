//! The Raft layer of one node, wired as the server wires it, on a simulated disk and an in-memory
//! network.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_common::{
    clock::Clock,
    config::Config,
    metrics::Metrics,
    net::{Listener, Network as _, memory::Host},
    random,
};
use everlog_proto::cluster as proto;
use everlog_raft::{
    data_dir::DataDir,
    groups::{self, Bootstrap, Groups, Recovery},
    transport::{
        self, Dialer, ForwardHandler, Handlers, Identity, InternalHandler, Peers, Runtimes, Source,
    },
};
use everlog_raft_store::{
    Options, Store,
    counting_machine::{self, Counting},
    disk::sim::SimDisk,
};
use everlog_types::{id::NodeId, time::Time};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use tokio::{sync::watch, task::JoinSet};
use tonic::{Code, Status, metadata::MetadataMap, service::Routes};

use crate::time::Stores;

pub(crate) struct Node {
    pub(crate) dir: Arc<DataDir>,
    pub(crate) store: Arc<Store>,
    pub(crate) groups: Groups,
    pub(crate) peers: Peers,
    pub(crate) machine: Arc<Counting>,
    pub(crate) metrics: Metrics,
    host: Host,
    tasks: JoinSet<()>,
}

impl Node {
    pub(crate) async fn start(
        config: Config,
        disk: SimDisk,
        host: Host,
        stores: &Stores,
    ) -> anyhow::Result<Node> {
        let (me, metrics, machine) =
            (config.node_id, Metrics::new(), Arc::new(Counting::default()));
        let dir = Arc::new(DataDir::over(
            Arc::new(disk.clone()),
            &config.data_dir,
            me,
            config.raft.shards,
        )?);
        dir.begin_incarnation(random::uuid().to_string())?;
        let dialer = Dialer::new(Arc::new(host.clone()), None);
        let identity = Identity::new(me, &dir);
        let clock = Clock::simulated(Time(0));
        let peers = Peers::new(identity, dialer, Runtimes::current(), clock, metrics.clone());
        let others = dir.others(&config);
        for (node, address) in &others {
            peers.learn(*node, address, Source::Configuration)?;
        }

        let options = Options {
            has_replicas: true,
            partition: counting_machine::partition,
            ..config.store.options()
        };
        let open = || Store::over(Arc::new(disk.clone()), options);
        let store = Arc::new(match open() {
            Err(error) if error.is_damage() => {
                dir.move_store_aside(&error.to_string())?;
                open()?
            }
            opened => opened?,
        });
        stores.lock().push(Arc::downgrade(&store));
        let groups =
            Groups::start(me, &config.raft, &store, machine.clone(), &peers, &metrics).await?;
        groups::activate_groups(&dir, &groups, !others.is_empty()).await?;

        let routes = transport::routes(
            &peers,
            Arc::new(groups.clone()),
            admin(&dir, &groups, &peers, &config),
        );
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(host.bind(config.peer.listen)?.listen()?, routes));
        tasks.spawn(run(config, dir.clone(), groups.clone(), peers.clone(), metrics.clone()));
        Ok(Node { dir, store, groups, peers, machine, metrics, host, tasks })
    }

    /// Stops the node without notice to its peers. Returns the result of closing its store.
    pub(crate) async fn kill(mut self) -> Result<(), everlog_raft_store::Error> {
        assert!(self.tasks.try_join_next().is_none(), "a background task has exited");
        self.host.crash();
        self.tasks.shutdown().await;
        self.groups.shutdown().await;
        tokio::task::spawn_blocking(move || self.store.close()).await.expect("no panic")
    }
}

/// Runs the background tasks. None of them returns on a healthy node.
async fn run(config: Config, dir: Arc<DataDir>, groups: Groups, peers: Peers, metrics: Metrics) {
    let _installed = peers.install(Handlers {
        internal: Arc::new(Echo::default()),
        forward: Arc::new(Echo::default()),
    });
    let me = config.node_id;
    let bootstrap = Bootstrap {
        me,
        members: config.members(),
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
        requested: watch::channel(me == NodeId::new(1)).1,
        delay: Duration::ZERO,
        obstacles: watch::Sender::default(),
    };
    let remembered = dir.others(&config).into_keys().collect();
    let recovery =
        Recovery { remembered, dir: dir.clone(), groups: groups.clone(), peers: peers.clone() };
    let compare = Duration::from_millis(config.raft.consistency_check_ms);
    tokio::select! {
        Err(error) = groups::bootstrap(bootstrap) => panic!("{error}"),
        error = groups::recover(recovery) => panic!("{error}"),
        () = groups::inform_observers(&groups, &peers) => {}
        () = watch_peers(&dir, &groups, &peers) => {}
        () = groups::check_consistency(groups.clone(), peers.clone(), compare, &metrics) => {}
    }
}

async fn watch_peers(dir: &DataDir, groups: &Groups, peers: &Peers) {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let others = peers.statuses().await;
        groups::follow_timeline(dir, groups, peers, &others).expect("the directory is written");
        groups::refill_damaged(groups, peers, &others);
    }
}

async fn serve(mut listener: Box<dyn Listener>, routes: Routes) {
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http2()
        .initial_stream_window_size(transport::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(transport::CONNECTION_WINDOW_BYTES);
    let service = TowerToHyperService::new(routes.prepare().into_axum_router());
    while let Ok((mut socket, _)) = listener.accept().await {
        let http = http.clone();
        let service = service.clone();
        tokio::spawn(async move {
            transport::take_heartbeat_prefix(&mut *socket).await?;
            http.serve_connection(TokioIo::new(socket), service).await
        });
    }
}

/// The methods of the admin service that nodes call on each other.
fn admin(dir: &Arc<DataDir>, groups: &Groups, peers: &Peers, config: &Config) -> Routes {
    let (own_dir, groups, own_peers) = (dir.clone(), groups.clone(), peers.clone());
    let member = |it: everlog_common::config::Member| proto::MemberStatus {
        node_id: it.id.get(),
        peer_address: it.peer,
        api_address: it.api,
    };
    let members: Vec<_> = config.members().into_iter().map(member).collect();
    let status = method("Status", move |_: proto::StatusRequest| proto::StatusReply {
        members: members.clone(),
        ..groups.node_status(&own_dir, &own_peers, groups.health())
    });
    let (dir, identity) = (dir.clone(), peers.identity().clone());
    let adopt = method("Adopt", move |request: proto::AdoptRequest| {
        dir.set_cluster_id(&request.cluster_id).expect("the node is in no other cluster");
        identity.set_cluster_id(&request.cluster_id);
        proto::AdoptReply {}
    });
    let identity = peers.identity().clone();
    let recover = method("Recover", move |request: proto::RecoverRequest| {
        identity.require_recovery(&request.reason);
        proto::RecoverReply {}
    });
    status.merge(adopt).merge(recover).into()
}

fn method<Request, Reply>(
    name: &str,
    handle: impl Fn(Request) -> Reply + Clone + Send + Sync + 'static,
) -> axum::Router
where
    Request: everlog_proto::prost::Message + Default + 'static,
    Reply: everlog_proto::prost::Message + 'static,
{
    let unary = tower::service_fn(move |request: tonic::Request<Request>| {
        ready(Ok::<_, Status>(tonic::Response::new(handle(request.into_inner()))))
    });
    let service = tower::service_fn(move |request: axum::extract::Request| {
        let (unary, codec) = (unary.clone(), tonic_prost::ProstCodec::<Reply, Request>::default());
        async move { Ok::<_, !>(tonic::server::Grpc::new(codec).unary(unary, request).await) }
    });
    axum::Router::new().route_service(&format!("/everlog.cluster.v1.Admin/{name}"), service)
}

#[derive(Default)]
struct Echo {
    /// Each call of `/Hang` holds a clone.
    hanging: Arc<()>,
}

#[tonic::async_trait]
impl InternalHandler for Echo {
    async fn handle(&self, _from: NodeId, request: Bytes) -> Result<Bytes, Status> {
        Ok(request)
    }
}

#[tonic::async_trait]
impl ForwardHandler for Echo {
    async fn handle(
        &self,
        path: &str,
        headers: &http::HeaderMap,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        match path {
            "/Echo" => Ok(request),
            "/Repeat" => Ok(request.repeat(100_000).into()),
            "/IsUnique" => Ok(request.is_unique().to_string().into()),
            "/Hang" => {
                let _hanging = self.hanging.clone();
                std::future::pending().await
            }
            "/CountHanging" => Ok((Arc::strong_count(&self.hanging) - 1).to_string().into()),
            _ => {
                let text = format!("{path} within {timeout:?}");
                let metadata = MetadataMap::from_headers(headers.clone());
                Err(Status::with_details_and_metadata(Code::NotFound, text, request, metadata))
            }
        }
    }
}
