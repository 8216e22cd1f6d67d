//! The client: starts, signals, queries and updates workflows, and waits for their results.
//!
//! Mutating requests carry a request id that is generated once, when the builder is created. That
//! makes them idempotent, so the client can retry after a lost response, on another node if
//! necessary.

mod activity;
mod chain;
mod connect;
mod execution;
mod handle;
mod list;
mod pool;
#[doc(hidden)]
pub mod profile;
mod query;
mod schedule;
mod standalone;
mod start;
mod status;
mod subscription;
mod tcp;
mod update;
mod watch;

pub use crate::reuse::ReusePolicy;
pub use activity::OpenActivity;
pub use connect::{Addresses, Connect};
pub use everlog_proto::api::enums::v1::IndexedValueType as AttributeType;
pub use execution::{
    ActivityDescription, ActivityExecution, Description, Execution, ExecutionStatus,
    PendingActivity,
};
pub use handle::{Handle, Signal};
pub use list::List;
pub use pool::{Headers, OperatorService, Service};
pub(crate) use pool::{Plan, Pool, Route, Verdict, explain, rpc};
pub use query::Query;
pub use schedule::{OverlapPolicy, Schedule, ScheduleDescription, ScheduleHandle, ScheduleSummary};
pub use standalone::{ActivityHandle, StartActivity};
pub use start::Start;
pub use subscription::{StreamItem, Subscription};
pub use update::{Update, UpdateHandle};
pub use watch::Watch;

use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::operatorservice::v1::AddSearchAttributesRequest;
use everlog_proto::api::workflowservice::v1::CountWorkflowExecutionsRequest;

use self::chain::Chain;
use crate::activity::{Activity, ActivityOptions};
use crate::codec::Argument;
use crate::error::{ClientError, Error};
use crate::workflow::{Untyped, Workflow};

/// The default task queue of clients.
pub const DEFAULT_QUEUE: &str = "default";
/// Generous, because some servers migrate a database schema to add an attribute.
const ADD_ATTRIBUTE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a cluster. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pub(crate) pool: Arc<Pool>,
    queue: Arc<str>,
}

impl Client {
    /// Connects to one node or to a list of nodes: `"http://127.0.0.1:7233"`, or `["http://a:7233", "http://b:7233"]`.
    /// If a node is unavailable, calls fail over to the next.
    #[doc = example!(r#"let client = Client::connect(["http://a:7233", "http://b:7233"]).await?;"#)]
    pub fn connect(addresses: impl Into<Addresses>) -> Connect {
        Connect::new(addresses.into())
    }

    /// Connects with the configuration that the `temporal` CLI and the official SDKs share. In
    /// order of precedence:
    ///
    /// 1. The methods of the returned builder.
    /// 2. The variables `TEMPORAL_ADDRESS`, `TEMPORAL_NAMESPACE`, `TEMPORAL_API_KEY`,
    ///    `TEMPORAL_GRPC_META_*`, `TEMPORAL_TLS`, `TEMPORAL_TLS_SERVER_NAME` and
    ///    `TEMPORAL_TLS_{CLIENT_CERT,CLIENT_KEY,SERVER_CA_CERT}_{PATH,DATA}`.
    /// 3. The profile `TEMPORAL_PROFILE`, or `default`, in the file `TEMPORAL_CONFIG_FILE`, or else
    ///    `temporalio/temporal.toml` in the user's configuration directory (`~/.config` on Linux),
    ///    if it exists.
    /// 4. The address `127.0.0.1:7233` and the namespace `default`.
    ///
    /// The address may be a comma-separated list. An API key or any TLS setting turns TLS on,
    /// unless it is disabled.
    ///
    /// # Errors
    /// [`ClientError::Config`] if a named profile is missing, or a setting is invalid or not
    /// supported: `authority`, `tls.disable_host_verification`, or `codec.endpoint` without a
    /// [`Connect::codec`] in its place. [`ClientError::Address`] for TLS without the feature `tls`.
    #[doc = example!(r#"let client = Client::from_env().queue("orders").await?;"#)]
    pub fn from_env() -> Connect {
        Connect::from_profile(None)
    }

    /// Like [`Client::from_env`], with this profile instead of `TEMPORAL_PROFILE`.
    #[doc = example!(r#"let client = Client::from_profile("staging").await?;"#)]
    pub fn from_profile(name: &str) -> Connect {
        Connect::from_profile(Some(name))
    }

    /// Starts a workflow. See [`Start`] for the options; `.await` sends the request.
    #[doc = example!("let paid = client.start(order, 500).await?.result().await?;")]
    pub fn start<W: Workflow>(
        &self,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Start<W> {
        Start::new(self, W::NAME, input.with(W::encode))
    }

    /// The same connection with a different default task queue.
    pub(crate) fn on_queue(&self, queue: &str) -> Self {
        Self { queue: queue.into(), ..self.clone() }
    }

    /// Starts a workflow with already encoded arguments.
    pub(crate) fn start_encoded(
        &self,
        name: &str,
        input: Result<crate::codec::Payloads, crate::codec::CodecError>,
    ) -> Start<Untyped> {
        Start::new(self, name, input)
    }

    /// Starts a workflow by type name, for example one implemented in another language. `input` is
    /// `()`, one argument, or a tuple of several.
    #[doc = example!(r#"let handle = client.start_named("Greeting", "Ada").queue("python").await?;"#)]
    pub fn start_named(&self, name: &str, input: impl serde::Serialize) -> Start<Untyped> {
        self.start_encoded(name, crate::codec::encode_args(&input))
    }

    /// A typed handle to whichever workflow has this id at the time of each request.
    #[doc = example!(r#"let paid = client.handle::<order>("order-7").result().await?;"#)]
    pub fn handle<W: Workflow>(&self, id: impl Into<String>) -> Handle<W> {
        Handle::new(Chain::unbound(self, id.into()))
    }

    /// An untyped handle to whichever workflow has this id at the time of each request.
    #[doc = example!(r#"client.handle_untyped("order-7").cancel().await?;"#)]
    pub fn handle_untyped(&self, id: impl Into<String>) -> Handle<Untyped> {
        Handle::new(Chain::unbound(self, id.into()))
    }

    /// Starts a standalone activity: a durable job with retries, but without a workflow. See
    /// [`StartActivity`] for the options; `.await` sends the request.
    #[doc = example!("let paid = client.start_activity(charge, 500).await?.result().await?;")]
    pub fn start_activity<A: Activity>(
        &self,
        activity: impl FnOnce() -> A,
        input: impl Argument<A::Input>,
    ) -> StartActivity<A::Output, A::Error> {
        StartActivity::new(self, A::NAME, input.with(A::encode), activity().options())
    }

    /// Starts a standalone activity by type name. `input` is `()`, one argument, or a tuple of
    /// several. Set a start-to-close or schedule-to-close timeout.
    #[doc = example!(r#"client.start_activity_named("translate", "tea").start_to_close(MINUTE).await?;"#)]
    pub fn start_activity_named(
        &self,
        name: &str,
        input: impl serde::Serialize,
    ) -> StartActivity<serde_json::Value, Error> {
        StartActivity::new(
            self,
            name,
            crate::codec::encode_args(&input),
            ActivityOptions::default(),
        )
    }

    /// A typed handle to the latest standalone activity with this id.
    #[doc = example!(r#"let paid = client.activity_handle::<charge>("charge-7").result().await?;"#)]
    pub fn activity_handle<A: Activity>(
        &self,
        id: impl Into<String>,
    ) -> ActivityHandle<A::Output, A::Error> {
        ActivityHandle::new(self, id.into())
    }

    /// An untyped handle to the latest standalone activity with this id.
    #[doc = example!(r#"client.activity_handle_untyped("charge-7").cancel().await?;"#)]
    pub fn activity_handle_untyped(
        &self,
        id: impl Into<String>,
    ) -> ActivityHandle<serde_json::Value, Error> {
        ActivityHandle::new(self, id.into())
    }

    /// Lists the standalone activities that match a list filter. An empty filter matches all.
    #[doc = example!(r#"let charges = client.list_activities("ActivityType = 'charge'").collect().await?;"#)]
    pub fn list_activities(&self, filter: impl Into<String>) -> List<ActivityExecution> {
        List::activities(self, filter.into())
    }

    /// A handle for completing an activity asynchronously, given its
    /// [`Acx::token`](crate::Acx::token).
    #[doc = example!("client.activity(token).complete(true).await?;")]
    pub fn activity(&self, token: impl Into<String>) -> OpenActivity {
        OpenActivity::new(self, token.into())
    }

    /// Lists the workflows that match a list filter, such as
    /// `WorkflowType = 'subscription' AND ExecutionStatus = 'Running'`. An empty filter matches
    /// all.
    #[doc = example!(r#"let open = client.list("ExecutionStatus = 'Running'").collect().await?;"#)]
    pub fn list(&self, filter: impl Into<String>) -> List {
        List::workflows(self, filter.into())
    }

    /// Counts the workflows that match a list filter.
    #[doc = example!(r#"let failed = client.count("ExecutionStatus = 'Failed'").await?;"#)]
    pub async fn count(&self, filter: impl Into<String>) -> Result<u64, ClientError> {
        let request = CountWorkflowExecutionsRequest {
            namespace: self.namespace().to_owned(),
            query: filter.into(),
        };
        let response = rpc!(self.pool, Plan::quick(), count_workflow_executions, request)?;
        Ok(response.count.unsigned_abs())
    }

    /// Registers a custom search attribute in the namespace. An existing attribute is left
    /// unchanged.
    ///
    /// # Errors
    /// If the name is reserved, or the namespace has reached its limit of search attributes.
    #[doc = example!(r#"client.add_search_attribute("Region", AttributeType::Keyword).await?;"#)]
    pub async fn add_search_attribute(
        &self,
        name: &str,
        kind: AttributeType,
    ) -> Result<(), ClientError> {
        let request = AddSearchAttributesRequest {
            namespace: self.namespace().to_owned(),
            search_attributes: [(name.to_owned(), kind.into())].into(),
        };
        let mut request = tonic::Request::new(request);
        request.set_timeout(ADD_ATTRIBUTE_TIMEOUT);
        Ok(self.operator_service().add_search_attributes(request).await.map(drop)?)
    }

    /// Creates a schedule that starts a workflow periodically. See [`Schedule`] for the options;
    /// `.await` creates it.
    #[doc = example!(r#"client.schedule("rent", order, 500).cron("0 9 1 * *").await?;"#)]
    pub fn schedule<W: Workflow>(
        &self,
        id: impl Into<String>,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Schedule {
        Schedule::new(self, id.into(), W::NAME, input.with(W::encode))
    }

    /// Lists the schedules that match a list filter. An empty filter matches all.
    #[doc = example!(r#"let paused = client.list_schedules("TemporalSchedulePaused = true").collect().await?;"#)]
    pub fn list_schedules(&self, filter: impl Into<String>) -> List<ScheduleSummary> {
        List::schedules(self, filter.into())
    }

    /// A handle to an existing schedule.
    #[doc = example!(r#"client.schedule_handle("rent").trigger().await?;"#)]
    pub fn schedule_handle(&self, id: impl Into<String>) -> ScheduleHandle {
        ScheduleHandle::new(self, id.into())
    }

    /// The raw gRPC `WorkflowService`, with the messages of [`api`](crate::api), for methods that
    /// this crate does not wrap. Calls go to one node, are not retried, and bypass any
    /// [`PayloadCodec`](crate::codec::PayloadCodec).
    #[doc = example!(
        "use everlog_client::api::workflowservice::v1::GetClusterInfoRequest;",
        "let info = client.service().get_cluster_info(GetClusterInfoRequest {}).await?;"
    )]
    pub fn service(&self) -> Service {
        self.pool.preferred_stub()
    }

    /// The raw gRPC `OperatorService`: search attributes, namespaces, Nexus endpoints. See
    /// [`Client::service`].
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

    /// The default task queue for workflows that this client starts.
    #[doc = example!("let worker = Worker::new(&client, client.queue());")]
    pub fn queue(&self) -> &str {
        &self.queue
    }
}
