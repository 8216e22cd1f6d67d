//! The client: starts workflows, talks to them, and waits for them.
//!
//! Every call that changes something carries an id that is made once, when its builder is made. So the
//! client may repeat a call whose answer was lost, on another node if need be, and it happens once.

mod activity;
mod connect;
mod execution;
mod handle;
mod list;
mod pool;
mod schedule;
mod start;
mod update;

pub use activity::OpenActivity;
pub use connect::{Addresses, Connect};
pub use everlog_proto::api::enums::v1::IndexedValueType as AttributeType;
pub use execution::{Description, Execution, ExecutionStatus, PendingActivity};
pub use handle::{Handle, Query, Signal};
pub use list::List;
pub use pool::{Headers, OperatorService, Service};
pub(crate) use pool::{Plan, Pool, Route, explain, is_too_large, rpc};
pub use schedule::{OverlapPolicy, Schedule, ScheduleDescription, ScheduleHandle};
pub use start::{ReusePolicy, Start};
pub use update::Update;

use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::operatorservice::v1::AddSearchAttributesRequest;
use everlog_proto::api::workflowservice::v1::CountWorkflowExecutionsRequest;

use crate::codec::Argument;
use crate::error::{ClientError, Error};
use crate::workflow::Workflow;

/// The task queue of clients and workers that name none.
pub const DEFAULT_QUEUE: &str = "default";
/// Some servers change the schema of a database for it.
const ADD_ATTRIBUTE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a cluster. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pub(crate) pool: Arc<Pool>,
    queue: Arc<str>,
}

impl Client {
    /// Connects to a node, or to whichever of several nodes answers: `"http://127.0.0.1:7233"`, or
    /// `["http://a:7233", "http://b:7233"]`. When a node dies, calls go to the next.
    #[doc = example!(r#"let client = Client::connect(["http://a:7233", "http://b:7233"]).await?;"#)]
    pub fn connect(addresses: impl Into<Addresses>) -> Connect {
        Connect::new(addresses.into())
    }

    /// Starts a workflow. See [`Start`] for its options; `.await` sends it.
    #[doc = example!("let paid = client.start(order, 500).await?.result().await?;")]
    pub fn start<W: Workflow>(
        &self,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Start<W::Output, W::Error> {
        Start::new(self, W::NAME, input.with(W::encode))
    }

    /// The same connection, whose workflows start on another queue.
    pub(crate) fn on_queue(&self, queue: &str) -> Self {
        Self { queue: queue.into(), ..self.clone() }
    }

    /// Starts a workflow whose arguments are payloads already.
    pub(crate) fn start_encoded(
        &self,
        name: &str,
        input: Result<crate::codec::Payloads, crate::codec::CodecError>,
    ) -> Start<serde_json::Value, Error> {
        Start::new(self, name, input)
    }

    /// Starts a workflow by name, for example one that a worker in another language has. It takes one
    /// argument.
    #[doc = example!(r#"let handle = client.start_named("Greeting", "Ada").queue("python").await?;"#)]
    pub fn start_named(&self, name: &str, input: impl serde::Serialize) -> Start<serde_json::Value, Error> {
        self.start_encoded(name, crate::codec::encode_one(&input))
    }

    /// The current run of a workflow that was started elsewhere.
    #[doc = example!(r#"let paid = client.handle::<order>("order-7").result().await?;"#)]
    pub fn handle<W: Workflow>(&self, id: impl Into<String>) -> Handle<W::Output, W::Error> {
        Handle::new(self, id.into(), None)
    }

    /// The current run of a workflow whose types are not known.
    #[doc = example!(r#"client.handle_untyped("order-7").cancel().await?;"#)]
    pub fn handle_untyped(&self, id: impl Into<String>) -> Handle<serde_json::Value, Error> {
        Handle::new(self, id.into(), None)
    }

    /// An activity that was left open, by its [`Acx::token`](crate::Acx::token).
    #[doc = example!("client.activity(token).complete(true).await?;")]
    pub fn activity(&self, token: impl Into<String>) -> OpenActivity {
        OpenActivity::new(self, token.into())
    }

    /// The workflows that a filter matches, such as `WorkflowType = 'subscription' AND ExecutionStatus =
    /// 'Running'`. An empty filter matches all.
    #[doc = example!(r#"let open = client.list("ExecutionStatus = 'Running'").collect().await?;"#)]
    pub fn list(&self, filter: impl Into<String>) -> List {
        List::new(self, filter.into())
    }

    /// How many workflows a filter matches.
    #[doc = example!(r#"let failed = client.count("ExecutionStatus = 'Failed'").await?;"#)]
    pub async fn count(&self, filter: impl Into<String>) -> Result<u64, ClientError> {
        let request =
            CountWorkflowExecutionsRequest { namespace: self.namespace().to_owned(), query: filter.into() };
        let response = rpc!(self.pool, Plan::quick(), count_workflow_executions, request)?;
        Ok(response.count.unsigned_abs())
    }

    /// Makes a search attribute known to the namespace. One that it knows already stays as it is.
    ///
    /// # Errors
    /// If the name is reserved, or the namespace has as many attributes as it may.
    #[doc = example!(r#"client.add_search_attribute("Region", AttributeType::Keyword).await?;"#)]
    pub async fn add_search_attribute(&self, name: &str, kind: AttributeType) -> Result<(), ClientError> {
        let request = AddSearchAttributesRequest {
            namespace: self.namespace().to_owned(),
            search_attributes: [(name.to_owned(), kind.into())].into(),
        };
        let mut request = tonic::Request::new(request);
        request.set_timeout(ADD_ATTRIBUTE_TIMEOUT);
        Ok(self.operator_service().add_search_attributes(request).await.map(drop)?)
    }

    /// Starts a workflow again and again; `.await` creates the schedule, and [`Schedule`] has its options.
    #[doc = example!(r#"client.schedule("rent", order, 500).cron("0 9 1 * *").await?;"#)]
    pub fn schedule<W: Workflow>(
        &self,
        id: impl Into<String>,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Schedule {
        Schedule::new(self, id.into(), W::NAME, input.with(W::encode))
    }

    /// A schedule that was created elsewhere.
    #[doc = example!(r#"client.schedule_handle("rent").trigger().await?;"#)]
    pub fn schedule_handle(&self, id: impl Into<String>) -> ScheduleHandle {
        ScheduleHandle::new(self, id.into())
    }

    /// The whole API of the server, with the messages of [`api`](crate::api), for all that has no words here. Calls go
    /// to one node, are not repeated, and no [`PayloadCodec`](crate::codec::PayloadCodec) is applied.
    #[doc = example!(
        "use everlog_client::api::workflowservice::v1::GetClusterInfoRequest;",
        "let info = client.service().get_cluster_info(GetClusterInfoRequest {}).await?;"
    )]
    pub fn service(&self) -> Service {
        self.pool.preferred_stub()
    }

    /// The API for operators: search attributes, namespaces, Nexus endpoints. See [`Client::service`].
    #[doc = example!(
        "use everlog_client::api::operatorservice::v1::ListNexusEndpointsRequest;",
        "client.operator_service().list_nexus_endpoints(ListNexusEndpointsRequest::default()).await?;"
    )]
    pub fn operator_service(&self) -> OperatorService {
        self.pool.preferred_operator()
    }

    /// The namespace.
    #[doc = example!(r#"assert_eq!(client.namespace(), "default");"#)]
    pub fn namespace(&self) -> &str {
        &self.pool.namespace
    }

    /// The task queue on which workflows are started unless they name another.
    #[doc = example!("let worker = Worker::new(&client, client.queue());")]
    pub fn queue(&self) -> &str {
        &self.queue
    }
}
