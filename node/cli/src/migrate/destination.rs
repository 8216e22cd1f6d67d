//! The Everlog cluster that receives an import. All its calls are idempotent, and are retried on
//! any node.

use std::{cell::RefCell, time::Instant};

use anyhow::{Result, anyhow, bail, ensure};
use everlog_proto::cluster::{
    EndImportRequest, ImportRequest, ImportedEntity, ImportedRun, ListImportedRequest,
    ListMetadataRequest, PrepareImportReply, PrepareImportRequest, SourceRevision, import_reply,
    import_request::Change, imported_entity::Kind, operator_client::OperatorClient,
};
use prost::Message as _;
use tonic::{Code, Response, Status, transport::Channel};

use super::source::Run;
use crate::{
    client::{BACKOFF, TIMEOUT, back_off},
    operator::{dialer, explain, select, to_anyhow},
};

type Node = OperatorClient<Channel>;

pub(super) struct Destination {
    pub namespace: String,
    /// The name of the namespace in the imported events.
    source_namespace: String,
    address: String,
    /// Replaced after a failure.
    node: RefCell<Node>,
    /// Set if changes are only checked: as if this request had been made, if there is one.
    dry_run: Option<Option<PrepareImportRequest>>,
}

pub(super) enum Outcome {
    Changed,
    Unchanged,
    /// The run cannot be copied at this moment.
    Busy,
    Rejected(String),
}

impl Destination {
    pub(super) async fn connect(
        address: String,
        namespace: String,
        source_namespace: String,
    ) -> Result<Destination> {
        let node = RefCell::new(connect(&address).await?);
        Ok(Destination { namespace, source_namespace, address, node, dry_run: None })
    }

    pub(super) fn dry_run(self, prepared: Option<PrepareImportRequest>) -> Destination {
        Destination { dry_run: Some(prepared), ..self }
    }

    /// Whether an imported event that has this name of a namespace means the destination.
    pub(super) fn is_named(&self, namespace: &str) -> bool {
        ["", self.source_namespace.as_str(), self.namespace.as_str()].contains(&namespace)
    }

    pub(super) async fn check_namespace(&self) -> Result<()> {
        let request = ListMetadataRequest { namespace: self.namespace.clone() };
        let listed = self.call(async |mut node| node.list_metadata(request.clone()).await).await?;
        ensure!(
            !listed.is_err_and(|status| status.code() == Code::NotFound),
            "the destination has no namespace {:?}; create it with `temporal operator namespace create`, or choose \
             another with --to-namespace",
            self.namespace
        );
        Ok(())
    }

    pub(super) async fn prepare(
        &self,
        request: &PrepareImportRequest,
    ) -> Result<PrepareImportReply> {
        let reply = self.call(async |mut node| node.prepare_import(request.clone()).await).await?;
        reply.map_err(to_anyhow)
    }

    /// Imports a run: with a revision into a standby namespace, and without one into an active
    /// namespace.
    pub(super) async fn import_run(
        &self,
        run: &Run,
        revision: Option<SourceRevision>,
    ) -> Result<Outcome> {
        let run = ImportedRun {
            source_namespace: self.source_namespace.clone(),
            workflow_id: run.execution.workflow_id.clone(),
            run_id: run.execution.run_id.clone(),
            events: run.history.events.iter().map(|event| event.encode_to_vec().into()).collect(),
            pending_activities: run
                .description
                .pending_activities
                .iter()
                .map(|it| it.encode_to_vec().into())
                .collect(),
            revision,
        };
        self.import(Change::Run(run)).await
    }

    /// Fails only if the outcome is unknown.
    pub(super) async fn import(&self, change: Change) -> Result<Outcome> {
        let request = ImportRequest {
            namespace: self.namespace.clone(),
            change: Some(change),
            dry_run: self.dry_run.is_some(),
            prepared: self.dry_run.clone().flatten(),
        };

        let status = match self.call(async |mut node| node.import(request.clone()).await).await? {
            Ok(reply) => {
                return Ok(match reply.outcome() {
                    import_reply::Outcome::Changed => Outcome::Changed,
                    import_reply::Outcome::Unchanged => Outcome::Unchanged,
                    import_reply::Outcome::Busy => Outcome::Busy,
                });
            }
            Err(status) => status,
        };
        match status.code() {
            Code::OutOfRange => Ok(Outcome::Rejected("it is too large".into())),
            Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::AlreadyExists
            | Code::NotFound => Ok(Outcome::Rejected(explain(&status))),
            _ => Err(to_anyhow(status)),
        }
    }

    /// Removes a copy, if it exists.
    pub(super) async fn discard(&self, kind: Kind, id: &str, run_id: &str) -> Result<()> {
        let entity = ImportedEntity {
            kind: kind.into(),
            id: id.into(),
            run_id: run_id.into(),
            ..Default::default()
        };
        if let Outcome::Rejected(why) = self.import(Change::Discard(entity)).await? {
            bail!("cannot discard {id:?}: {why}");
        }
        Ok(())
    }

    /// Lists entities, and tells whether the namespace is in standby. `query` selects runs.
    pub(super) async fn list(
        &self,
        kind: Kind,
        query: &str,
    ) -> Result<(Vec<ImportedEntity>, bool)> {
        let namespace = self.namespace.clone();
        let mut request = ListImportedRequest {
            namespace,
            kind: kind.into(),
            query: query.into(),
            ..Default::default()
        };
        let mut entities = Vec::new();
        loop {
            let page = self
                .call(async |mut node| node.list_imported(request.clone()).await)
                .await?
                .map_err(to_anyhow)?;
            entities.extend(page.entities);

            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok((entities, page.is_standby));
            }
        }
    }

    /// Activates the namespace. The request's own namespace is ignored.
    pub(super) async fn end(&self, request: EndImportRequest) -> Result<()> {
        let request = EndImportRequest { namespace: self.namespace.clone(), ..request };
        self.call(async |mut node| node.end_import(request.clone()).await)
            .await?
            .map(drop)
            .map_err(to_anyhow)
    }

    /// Retries a call until a node answers it. The inner error is that answer.
    async fn call<T>(
        &self,
        call: impl AsyncFn(Node) -> Result<Response<T>, Status>,
    ) -> Result<Result<T, Status>> {
        let began = Instant::now();
        let mut backoff = BACKOFF;
        loop {
            let node = self.node.borrow().clone();
            let status = match call(node).await {
                Err(status) if is_transient(&status) => status,
                Err(status) if status.code() == Code::Unimplemented => {
                    bail!(
                        "{} accepts no imports; --peer needs the peer port, not that of the API",
                        self.address
                    )
                }
                answer => return Ok(answer.map(Response::into_inner)),
            };

            let why = explain(&status);
            if began.elapsed() >= TIMEOUT {
                return Err(anyhow!(why));
            }
            back_off(&mut backoff, &why).await;
            if let Ok(node) = connect(&self.address).await {
                self.node.replace(node);
            }
        }
    }
}

/// Only transport errors have a source.
fn is_transient(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
        || matches!(
            status.code(),
            Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded
        )
}

async fn connect(address: &str) -> Result<Node> {
    dialer().operator_client(select(address).await?).await.map_err(to_anyhow)
}
