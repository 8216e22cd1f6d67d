//! What passes between programs and the cluster, seen and changed in one place.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::workflowservice::v1::{
    QueryWorkflowRequest, SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
    UpdateWorkflowExecutionRequest,
};

use crate::activity::{Acx, Outcome};

/// Sees what a client and its workers do, such as for metrics, traces or rules of a company. Each method does nothing
/// unless it is written. See [`Connect::interceptor`](crate::client::Connect::interceptor).
///
/// ```
/// # use std::sync::atomic::{AtomicU64, Ordering};
/// # use everlog_client::interceptor::{Attempt, Interceptor, Request, WorkflowTask};
/// # use everlog_client::prelude::*;
/// #[derive(Default)]
/// struct Failures(AtomicU64);
///
/// impl Interceptor for Failures {
///     fn activity<'a>(&'a self, _: &'a Acx, attempt: Attempt<'a>) -> Attempt<'a> {
///         Box::pin(async move {
///             let ended = attempt.await;
///             self.0.fetch_add(u64::from(ended.has_failed()), Ordering::Relaxed);
///             ended
///         })
///     }
/// }
/// ```
pub trait Interceptor: Send + Sync + 'static {
    /// A client is about to send a request, which may be changed: a field of its header goes along to all that the
    /// workflow starts.
    fn request(&self, _request: Request<'_>) {}

    /// An attempt of an activity is about to run. What is returned runs in its place, and must end as the attempt ends.
    fn activity<'a>(&'a self, _acx: &'a Acx, attempt: Attempt<'a>) -> Attempt<'a> {
        attempt
    }

    /// A worker has ended a workflow task.
    fn workflow_task(&self, _task: &WorkflowTask<'_>) {}
}

impl<I: Interceptor> Interceptor for Arc<I> {
    fn request(&self, request: Request<'_>) {
        (**self).request(request);
    }

    fn activity<'a>(&'a self, acx: &'a Acx, attempt: Attempt<'a>) -> Attempt<'a> {
        (**self).activity(acx, attempt)
    }

    fn workflow_task(&self, task: &WorkflowTask<'_>) {
        (**self).workflow_task(task);
    }
}

/// A request of a client, as the cluster will get it.
#[derive(Debug)]
#[non_exhaustive]
pub enum Request<'a> {
    /// A workflow is started, perhaps with a signal or an update.
    Start(&'a mut StartWorkflowExecutionRequest),
    /// A signal is sent.
    Signal(&'a mut SignalWorkflowExecutionRequest),
    /// An update is sent.
    Update(&'a mut UpdateWorkflowExecutionRequest),
    /// A workflow is asked.
    Query(&'a mut QueryWorkflowRequest),
}

/// An attempt of an activity, which runs when it is awaited.
pub type Attempt<'a> = Pin<Box<dyn Future<Output = Ended> + Send + 'a>>;

/// How an attempt has ended.
#[derive(Debug)]
pub struct Ended(pub(crate) Outcome);

impl Ended {
    /// Whether it has returned an error. A cancellation that was asked for is none.
    #[doc = example!(
        "async fn succeeds(attempt: everlog_client::interceptor::Attempt<'_>) -> bool {",
        "    !attempt.await.has_failed()",
        "}"
    )]
    pub fn has_failed(&self) -> bool {
        matches!(self.0, Outcome::Failed(_))
    }
}

/// A workflow task that has ended.
#[derive(Debug)]
#[non_exhaustive]
pub struct WorkflowTask<'a> {
    /// The workflow id.
    pub workflow_id: &'a str,
    /// The run.
    pub run_id: &'a str,
    /// The name of the workflow.
    pub workflow_type: &'a str,
    /// How long the worker took for it, with the replay if there was one.
    pub took: Duration,
    /// Why it has failed, if it has. It will be tried again.
    pub error: Option<&'a str>,
}

/// The interceptors of a client, the outermost first.
#[derive(Clone, Default)]
pub(crate) struct Interceptors(Vec<Arc<dyn Interceptor>>);

impl Interceptors {
    pub(crate) fn push(&mut self, interceptor: impl Interceptor) {
        self.0.push(Arc::new(interceptor));
    }

    pub(crate) fn request(&self, mut request: Request<'_>) {
        for interceptor in &self.0 {
            interceptor.request(match &mut request {
                Request::Start(request) => Request::Start(request),
                Request::Signal(request) => Request::Signal(request),
                Request::Update(request) => Request::Update(request),
                Request::Query(request) => Request::Query(request),
            });
        }
    }

    pub(crate) async fn activity(&self, acx: &Acx, attempt: impl Future<Output = Outcome> + Send) -> Outcome {
        let attempt: Attempt<'_> = Box::pin(async { Ended(attempt.await) });
        let all =
            self.0.iter().rev().fold(attempt, |attempt, interceptor| interceptor.activity(acx, attempt));
        all.await.0
    }

    pub(crate) fn workflow_task(&self, task: &WorkflowTask<'_>) {
        self.0.iter().for_each(|interceptor| interceptor.workflow_task(task));
    }
}
