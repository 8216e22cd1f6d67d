//! The servers that the user's command starts itself.
//!
//! Each is an `everlog dev` that [delegates](crate::local::delegation) to this process, which runs
//! its node behind an injector. So the faults, the symptoms and the histories are all in one
//! process, and survive the SDK's `kill -9` of its server.

use std::{
    collections::BTreeSet,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use clap::Parser;
use everlog_chaos::Plan;
use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
    sync::{RwLock, SetOnce},
    time::{sleep, timeout},
};
use uuid::Uuid;

use super::{
    histories,
    journal::{CHECK_INTERVAL, Journal},
};
use crate::{
    describe, dev,
    local::{
        balancer,
        delegation::{Reply, Request, VARIABLE, receive, send},
        target::{Event, Listener},
        test_server::TestServer,
    },
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A start is retried for this long, since the end of the previous one may not have been noticed.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Parser)]
struct DevCommand {
    #[command(flatten)]
    options: dev::Options,
}

/// The port at which `everlog chaos` receives the requests.
pub(super) struct Host {
    pub(super) listener: TcpListener,
    /// Keeps other users of the machine from running servers as this one.
    pub(super) token: String,
}

impl Host {
    pub(super) async fn bind() -> Result<Host> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Host { listener, token: Uuid::new_v4().to_string() })
    }

    /// The value of [`VARIABLE`].
    pub(super) fn variable(&self) -> Result<String> {
        Ok(format!("{}/{}", self.listener.local_addr()?, self.token))
    }
}

/// The settings that the servers of one trial share.
pub(super) struct Servers {
    pub(super) token: String,
    pub(super) plan: Plan,
    pub(super) journal: Journal,
    /// The directory in which each server saves its histories when it stops.
    pub(super) histories: Option<PathBuf>,
    pub(super) stop: SetOnce<()>,
    /// Shared by the servers that are stopping, and still have their ports and their data.
    pub(super) stopping: RwLock<()>,
}

impl Servers {
    /// Runs the server that a connection requests, until that closes or the trial ends.
    pub(super) async fn serve(self: Arc<Self>, mut connection: TcpStream) {
        let namespaces = Arc::new(Mutex::new(BTreeSet::new()));
        let listener: Listener = {
            let namespaces = namespaces.clone();
            let journal = self.journal.clone();
            Arc::new(move |event| {
                if let Event::Injected(injected) = &event {
                    let mut namespaces = namespaces.lock();
                    namespaces.insert(injected.namespace.clone());
                }
                journal.add(event);
            })
        };

        let started = tokio::select! {
            started = self.start(&mut connection, listener) => started,
            _ = self.stop.wait() => return,
        };
        let reply = started.as_ref().map_err(describe);
        let reply: Reply = reply.and_then(|server| server.ports().map_err(|it| describe(&it)));
        self.journal.entries().errors.extend(reply.clone().err());
        // If the other process has died, the next read shows it.
        let _ = send(&mut connection, &reply).await;
        let Ok(server) = started else { return };

        let injector = &server.injector;
        tokio::select! {
            _ = connection.read_u8() => {}
            _ = self.stop.wait() => {}
            never = self.journal.watch(injector) => never,
            never = balancer::accept(&server.listener, |it| injector.serve(it)) => never,
        }

        let _stopping = self.stopping.read().await;
        self.journal.close(injector);

        if let Some(dir) = &self.histories {
            let namespaces = namespaces.lock().clone();
            histories::save(&server.config, namespaces, dir).await;
        }
        drop(server);
    }

    async fn start(&self, connection: &mut TcpStream, listener: Listener) -> Result<TestServer> {
        let request: Request = timeout(REQUEST_TIMEOUT, receive(connection)).await??;
        ensure!(request.token == self.token, "{VARIABLE} is that of another `everlog chaos`");
        let DevCommand { options } = DevCommand::try_parse_from(&request.arguments)?;
        self.journal.entries().servers += 1;

        let began = Instant::now();
        loop {
            match self.start_once(&options, &request.working_dir, listener.clone()).await {
                Err(_) if began.elapsed() < RETRY_TIMEOUT => {
                    sleep(CHECK_INTERVAL).await;
                    drop(self.stopping.write().await);
                }
                started => return started,
            }
        }
    }

    async fn start_once(
        &self,
        options: &dev::Options,
        working_dir: &Path,
        listener: Listener,
    ) -> Result<TestServer> {
        let blueprint = options.blueprint(working_dir, &format!("test-{}", Uuid::new_v4()))?;
        TestServer::start(blueprint, self.plan.clone(), listener).await
    }
}
