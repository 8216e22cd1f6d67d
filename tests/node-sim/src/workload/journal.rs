//! An aged run. The journal is a workflow without a worker that never continues as new. It is
//! signalled all the time, so its history has a piece in every checkpoint, which compaction
//! gathers. One client follows that history, and another reads it whole, each through changing
//! nodes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use everlog_cluster_tests::{
    api::{self, Api, CALL_TIMEOUT, NAMESPACE, execution, limited},
    unique::unique,
};
use everlog_common::random;
use everlog_proto::api::{
    common::v1::{Payload, Payloads},
    history::v1::{HistoryEvent, history_event::Attributes},
    workflowservice::v1::{
        GetWorkflowExecutionHistoryRequest, SignalWorkflowExecutionRequest,
        TerminateWorkflowExecutionRequest,
    },
};
use everlog_raft_store::threads::lock;
use parking_lot::Mutex;
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};
use tonic::{Code, Response, Status};

use super::{CALL_DEADLINE, FINISH_WITHIN, acknowledged, start_unattended};
use crate::{check, operator::Operator, trace, world::World};

/// The first signals are large enough to be gathered while the run is open, which takes 512 KiB.
const LARGE_SIGNALS: usize = 50;
const LARGE_BYTES_MAX: usize = 28 << 10;
const SMALL_BYTES_MAX: usize = 400;
const SIGNAL_INTERVAL: Duration = Duration::from_millis(400);
const READ_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct Journal {
    run: Arc<Run>,
    writer: JoinSet<Result<()>>,
    readers: JoinSet<Result<()>>,
}

struct Run {
    api: Api,
    id: String,
    has_large_signals: bool,
    world: Arc<World>,
    /// The time at which each signal was acknowledged.
    acknowledged: Mutex<Vec<Duration>>,
}

impl Journal {
    /// Starts the run, and lets it reach the age that the plan asks for.
    pub(crate) async fn start(operator: &Operator) -> Result<Journal> {
        let plan = &operator.world.plan;
        let run = Arc::new(Run {
            api: operator.api()?,
            id: unique("journal"),
            has_large_signals: !plan.aging.is_zero(),
            world: operator.world.clone(),
            acknowledged: Mutex::default(),
        });
        start_unattended(&run.api, &run.id).await?;

        let mut writer = JoinSet::new();
        writer.spawn(run.clone().append());
        sleep(plan.aging).await;

        let mut readers = JoinSet::new();
        readers.spawn(run.clone().follow());
        readers.spawn(run.clone().reread());
        Ok(Journal { run, writer, readers })
    }

    /// Stops the clients, and fails if one has found a violation that no accepted loss explains.
    pub(crate) async fn stop(&mut self, operator: &Operator) -> Result<()> {
        for clients in [&mut self.writer, &mut self.readers] {
            while let Some(ended) = clients.try_join_next() {
                if !operator.has_accepted_loss() {
                    ended?.context("the journal")?;
                }
            }
            clients.shutdown().await;
        }
        Ok(())
    }

    /// Checks that every node serves the signals that were acknowledged before a time.
    pub(crate) async fn check(&self, operator: &Operator, before: Duration) -> Result<()> {
        let api = operator.live_api()?;
        let expected = lock(&self.run.acknowledged).iter().filter(|at| **at < before).count();
        for first in 0..api.nodes() {
            let read = async |node| match api::history(node, &self.run.id, "").await {
                Err(status) if operator.check_lost(&self.run.id, &status) => {
                    Ok(Response::new(None))
                }
                read => read.map(|events| Response::new(Some(events))),
            };
            let events = api
                .read(first, Instant::now() + FINISH_WITHIN, read)
                .await
                .context("the journal")?;
            if let Some(events) = events {
                self.run.verify(&events, expected)?;
            }
        }
        trace::note(format_args!("every node serves the journal's {expected} signals"));
        Ok(())
    }

    /// Closes the run, after which compaction gathers its remaining pieces.
    pub(crate) async fn close(&self) -> Result<()> {
        let request = TerminateWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: Some(execution(&self.run.id, "")),
            ..Default::default()
        };
        let terminate = async |mut node: api::Client| {
            match node.terminate_workflow_execution(request.clone()).await {
                // An earlier attempt has closed it.
                Err(status) if status.code() == Code::NotFound => {
                    Ok(Response::new(Default::default()))
                }
                reply => reply,
            }
        };
        acknowledged(self.run.api.retry(0, Instant::now() + FINISH_WITHIN, terminate).await)
            .map(drop)
    }
}

impl Run {
    /// The input of a signal, which does not compress.
    fn input(&self, number: usize) -> Payloads {
        let mut random = StdRng::seed_from_u64(number as u64);
        let is_large = self.has_large_signals && number < LARGE_SIGNALS;
        let mut data =
            vec![
                0;
                random.random_range(8..if is_large { LARGE_BYTES_MAX } else { SMALL_BYTES_MAX })
            ];
        random.fill_bytes(&mut data);
        let payloads = vec![Payload { data, ..Default::default() }];
        Payloads { payloads, ..Default::default() }
    }

    async fn append(self: Arc<Self>) -> Result<()> {
        for number in 0.. {
            let request = SignalWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                workflow_execution: Some(execution(&self.id, "")),
                signal_name: "append".into(),
                input: Some(self.input(number)),
                request_id: format!("signal-{number}"),
                ..Default::default()
            };
            let signal =
                async |mut node: api::Client| node.signal_workflow_execution(request.clone()).await;
            acknowledged(self.api.retry(number, Instant::now() + CALL_DEADLINE, signal).await)?;

            lock(&self.acknowledged).push(trace::now());
            sleep(SIGNAL_INTERVAL).await;
        }
        Ok(())
    }

    /// Invariant: a client that follows a history gets each event once, whichever node continues
    /// its token.
    async fn follow(self: Arc<Self>) -> Result<()> {
        let mut request = GetWorkflowExecutionHistoryRequest {
            namespace: NAMESPACE.into(),
            execution: Some(execution(&self.id, "")),
            wait_new_event: true,
            ..Default::default()
        };
        let mut events = Vec::new();
        loop {
            let mut node = self.api.node(random::seed() as usize);
            match limited(CALL_TIMEOUT, node.get_workflow_execution_history(request.clone())).await
            {
                Ok(page) => {
                    let page = page.into_inner();
                    ensure!(!page.next_page_token.is_empty(), "the history of an open run ends");
                    request.next_page_token = page.next_page_token;
                    events.extend(page.history.unwrap_or_default().events);
                    check::consecutive(&self.id, &events)?;
                }
                Err(status) => self.tolerate(&status)?,
            }
            sleep(SIGNAL_INTERVAL).await;
        }
    }

    async fn reread(self: Arc<Self>) -> Result<()> {
        loop {
            sleep(READ_INTERVAL).await;
            let expected = lock(&self.acknowledged).len();
            match api::history(self.api.node(random::seed() as usize), &self.id, "").await {
                Ok(events) => {
                    // No loss excuses a gap.
                    check::consecutive(&self.id, &events).unwrap_or_else(trace::violate);
                    self.verify(&events, expected)?;
                }
                Err(status) => self.tolerate(&status)?,
            }
        }
    }

    /// Invariant: a history has each acknowledged signal, once, in order and unchanged.
    fn verify(&self, events: &[HistoryEvent], expected: usize) -> Result<()> {
        check::consecutive(&self.id, events)?;

        let mut found = 0;
        for event in events {
            if let Some(Attributes::WorkflowExecutionSignaledEventAttributes(signal)) =
                &event.attributes
            {
                ensure!(
                    signal.input == Some(self.input(found)),
                    "a history has a wrong signal: number {found}"
                );
                found += 1;
            }
        }
        ensure!(
            found >= expected,
            "an acknowledged write is lost: the journal has {found} of {expected} signals"
        );
        Ok(())
    }

    /// Fails unless a read may have this error during a fault.
    fn tolerate(&self, status: &Status) -> Result<()> {
        if status.code() == Code::DataLoss {
            self.world.copies.check_lost(&self.id, None);
        } else if api::is_final(status.code()) {
            bail!("a history with an intact copy is not served: {status}");
        }
        Ok(())
    }
}
