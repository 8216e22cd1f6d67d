//! Workflow updates, on the client side.

use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::time::Duration;

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use everlog_proto::api::errordetails::v1::MultiOperationExecutionFailure;
use everlog_proto::api::update::v1::{
    Input, Meta, Outcome, Request, UpdateRef, WaitPolicy, outcome,
};
use everlog_proto::api::workflowservice::v1::execute_multi_operation_request::{
    Operation, operation,
};
use everlog_proto::api::workflowservice::v1::execute_multi_operation_response::response;
use everlog_proto::api::workflowservice::v1::{
    ExecuteMultiOperationRequest, PollWorkflowExecutionUpdateRequest,
    StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest, UpdateWorkflowExecutionResponse,
};
use serde::de::DeserializeOwned;
use tonic::Code;

use super::Client;
use super::chain::Chain;
use super::pool::{Plan, rpc};
use super::status::{detail, name_conflict};
use crate::codec::{self, CodecError};
use crate::error::{ClientError, Error, UpdateError};
use crate::{failure, interceptor};

/// The delay before a deferred update is sent again. Everlog's server waits instead of the client.
const DEFERRAL_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of times an update is sent again because the server rejected the workflow task
/// that carried it.
const LOST_TASKS_MAX: u32 = 20;
/// The server's failure type for an accepted update whose run has closed.
pub(super) const ABANDONED: &str = "AcceptedUpdateCompletedWorkflow";

/// An update request; `.await` sends it and waits for its result.
///
/// The client's own retries apply it at most once, also across continue-as-new, a retry or a reset
/// of the workflow. Temporal's server guarantees that only within one run.
#[derive(Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Update<T> {
    chain: Chain,
    /// The start request, for update-with-start.
    start: Option<StartWorkflowExecutionRequest>,
    request: Result<UpdateWorkflowExecutionRequest, CodecError>,
    types: PhantomData<fn() -> T>,
}

impl<T> Update<T> {
    pub(super) fn new(chain: Chain, name: &str, args: Result<Payloads, CodecError>) -> Self {
        let client = &chain.client;
        let request = args.map(|args| UpdateWorkflowExecutionRequest {
            namespace: client.namespace().to_owned(),
            workflow_execution: Some(chain.execution("")),
            // If the update completes in the accepting workflow task, the response includes its
            // outcome.
            wait_policy: wait_for(Stage::Accepted),
            request: Some(Request {
                meta: Some(Meta {
                    update_id: uuid::Uuid::new_v4().to_string(),
                    identity: client.pool.identity.clone(),
                    ..Default::default()
                }),
                input: Some(Input { name: name.to_owned(), args: Some(args), ..Input::default() }),
                request_id: crate::new_request_id(),
                ..Request::default()
            }),
            ..Default::default()
        });
        Self { chain, start: None, request, types: PhantomData }
    }

    pub(super) fn with_start(
        client: &Client,
        start: Result<StartWorkflowExecutionRequest, CodecError>,
        name: &str,
        args: Result<Payloads, CodecError>,
    ) -> Self {
        match start {
            Ok(start) => {
                let chain = Chain::unbound(client, start.workflow_id.clone());
                Self { start: Some(start), ..Self::new(chain, name, args) }
            }
            Err(error) => Self::new(Chain::unbound(client, String::new()), name, Err(error)),
        }
    }

    /// Sets the update id. A run executes updates with the same id once, and every caller gets that
    /// result. After continue-as-new, the next run treats the id as new.
    #[doc = example!(r#"let total = handle.update(order::add, 250).id("click-31").await?;"#)]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        if let Ok(request) = &mut self.request {
            let body = request.request.get_or_insert_default();
            body.meta.get_or_insert_default().update_id = id.into();
            // This builder may be a clone.
            body.request_id = crate::new_request_id();
        }
        self
    }

    /// Sends the update and waits only until the workflow has accepted it. It is then durable.
    ///
    /// # Errors
    /// [`UpdateError::Failed`] if the update was rejected, or has already failed.
    #[doc = example!(
        "let accepted = handle.update(order::add, 250).start().await?;",
        "let total = accepted.result().await?;"
    )]
    pub async fn start(self) -> Result<UpdateHandle<T>, UpdateError> {
        let chain = self.chain.clone();
        let (UpdateRef { workflow_execution, update_id }, mut outcome) =
            self.send(Plan::long_poll()).await?;
        let run_id = workflow_execution.unwrap_or_default().run_id;

        // That failure is not final after a reset, which the handle follows.
        if outcome.as_ref().is_some_and(is_abandoned)
            && chain.run_after_reset(&run_id).await?.is_some()
        {
            outcome = None;
        }

        let result = outcome.map(result_of).transpose()?;
        Ok(UpdateHandle::new(chain, run_id, update_id, result))
    }

    /// Sends the update to one run, and waits for its result there, whatever follows that run.
    pub(super) async fn result_in(mut self, run_id: &str) -> Result<T, UpdateError>
    where
        T: DeserializeOwned,
    {
        let chain = self.chain.clone();
        if let Ok(request) = &mut self.request {
            request.workflow_execution = Some(chain.execution(run_id));
        }

        let plan = Plan::long_poll().unless_closing();
        let (UpdateRef { update_id, .. }, outcome) = self.send(plan).await?;
        let accepted = UpdateHandle::<T>::new(chain, run_id.to_owned(), update_id, None);
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => accepted.outcome_in(run_id).await?,
        };
        Ok(codec::decode_one(Some(&result_of(outcome)?)).map_err(ClientError::from)?)
    }

    /// Sends the update until it is accepted or rejected.
    async fn send(self, plan: Plan) -> Result<(UpdateRef, Option<Outcome>), ClientError> {
        let mut request = self.request?;
        let mut start = self.start;
        let interceptors = &self.chain.client.pool.interceptors;
        if let Some(start) = &mut start {
            interceptors.request(interceptor::Request::Start(start));
        }
        interceptors.request(interceptor::Request::Update(&mut request));

        let pool = &self.chain.client.pool;
        let mut chain = self.chain.clone();
        let mut lost_tasks = 0;
        loop {
            let response = match &start {
                Some(start) => {
                    start_and_update(&mut chain, plan, start.clone(), request.clone()).await
                }
                None => {
                    request.first_execution_run_id = chain.first_run().await?;
                    rpc!(pool, plan, update_workflow_execution, request.clone())
                        .map(|response| (response.outcome, response.stage, response.update_ref))
                }
            };

            if response.as_ref().is_err_and(was_lost_with_task) && lost_tasks < LOST_TASKS_MAX {
                lost_tasks += 1;
                continue;
            }

            // The start has bound the chain. A repetition sends only the update.
            start = None;
            match response? {
                (Some(Outcome { value: Some(outcome::Value::Failure(failure)), .. }), ..)
                    if failure::remote(&failure).kind == failure::DEFERRED =>
                {
                    tokio::time::sleep(DEFERRAL_DELAY).await;
                }
                (outcome, stage, update_ref)
                    if outcome.is_some() || stage >= Stage::Accepted as i32 =>
                {
                    return Ok((update_ref.unwrap_or_default(), outcome));
                }
                // Not accepted yet. Resending is safe: the server deduplicates by update id.
                _ => {}
            }
        }
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for Update<T> {
    type Output = Result<T, UpdateError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.start().await?.result().await })
    }
}

/// An accepted update. Dropping the handle does not affect it.
#[derive(Clone)]
pub struct UpdateHandle<T> {
    chain: Chain,
    /// Empty for the latest run.
    run_id: String,
    id: String,
    /// The result, if it came with the acceptance.
    result: Option<Payloads>,
    types: PhantomData<fn() -> T>,
}

impl<T> UpdateHandle<T> {
    pub(super) fn new(chain: Chain, run_id: String, id: String, result: Option<Payloads>) -> Self {
        Self { chain, run_id, id, result, types: PhantomData }
    }

    /// The update id, for [`Handle::update_handle`](super::Handle::update_handle).
    #[doc = example!(r#"println!("{}", handle.update(order::add, 250).start().await?.id());"#)]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The id of the run that accepted the update; empty if the handle was created from the update
    /// id alone.
    #[doc = example!(
        "let accepted = handle.update(order::add, 250).start().await?;",
        "let same = handle.run(accepted.run_id()).update_handle(order::add, accepted.id());"
    )]
    pub fn run_id(&self) -> &str {
        &self.run_id
    }

    /// Waits for the result. It remains available for as long as the run is retained. If a reset
    /// interrupts the update and reapplies it, this is its result in the new run.
    #[doc = example!("let total = handle.update(order::add, 250).start().await?.result().await?;")]
    pub async fn result(&self) -> Result<T, UpdateError>
    where
        T: DeserializeOwned,
    {
        let result = match &self.result {
            Some(result) => result.clone(),
            None => result_of(self.outcome().await?)?,
        };
        Ok(codec::decode_one(Some(&result)).map_err(ClientError::from)?)
    }

    /// Waits for the outcome, in the run that has accepted the update or in one to which a reset
    /// has reapplied it.
    async fn outcome(&self) -> Result<Outcome, ClientError> {
        let mut run_id = match self.run_id.as_str() {
            "" => self.chain.latest().await?.execution.run_id,
            known => known.to_owned(),
        };
        let mut outcome = self.outcome_in(&run_id).await?;

        while is_abandoned(&outcome)
            && let Some(next) = self.chain.run_after_reset(&run_id).await?
        {
            run_id = next;
            match self.outcome_in(&run_id).await {
                // The reset has excluded the update, or this run has been reset too.
                Err(ClientError::NotFound(_)) => {}
                other => outcome = other?,
            }
        }
        Ok(outcome)
    }

    async fn outcome_in(&self, run_id: &str) -> Result<Outcome, ClientError> {
        let pool = &self.chain.client.pool;
        let request = PollWorkflowExecutionUpdateRequest {
            namespace: self.chain.client.namespace().to_owned(),
            update_ref: Some(UpdateRef {
                workflow_execution: Some(self.chain.execution(run_id)),
                update_id: self.id.clone(),
            }),
            identity: pool.identity.clone(),
            wait_policy: wait_for(Stage::Completed),
        };

        loop {
            let response =
                rpc!(pool, Plan::long_poll(), poll_workflow_execution_update, request.clone())?;
            if let Some(outcome) = response.outcome {
                return Ok(outcome);
            }
        }
    }
}

/// Whether the run has closed between accepting the update and answering it.
fn is_abandoned(outcome: &Outcome) -> bool {
    matches!(&outcome.value, Some(outcome::Value::Failure(failure)) if failure::remote(failure).kind == ABANDONED)
}

/// Whether the server dropped the update with a workflow task, as it does when a signal arrives
/// while a run closes.
fn was_lost_with_task(error: &ClientError) -> bool {
    error.code() == Some(Code::FailedPrecondition)
        && error.to_string().contains("unexpected workflow task failure")
}

fn result_of(outcome: Outcome) -> Result<Payloads, UpdateError> {
    match outcome.value {
        Some(outcome::Value::Failure(failure)) => {
            Err(UpdateError::Failed(Error::of_remote(&failure::remote(&failure))))
        }
        Some(outcome::Value::Success(value)) => Ok(value),
        None => Ok(Payloads::default()),
    }
}

fn wait_for(stage: Stage) -> Option<WaitPolicy> {
    Some(WaitPolicy { lifecycle_stage: stage as i32 })
}

/// Sends an update-with-start, and binds `chain` to the workflow that it reached.
async fn start_and_update(
    chain: &mut Chain,
    plan: Plan,
    start: StartWorkflowExecutionRequest,
    update: UpdateWorkflowExecutionRequest,
) -> Result<(Option<Outcome>, i32, Option<UpdateRef>), ClientError> {
    let client = chain.client.clone();
    let id = start.workflow_id.clone();
    let operations =
        [operation::Operation::StartWorkflow(start), operation::Operation::UpdateWorkflow(update)];
    let request = ExecuteMultiOperationRequest {
        namespace: client.namespace().to_owned(),
        operations: operations.map(|operation| Operation { operation: Some(operation) }).into(),
        resource_id: format!("workflow:{id}"),
    };

    let responses = match rpc!(client.pool, plan, execute_multi_operation, request) {
        Ok(response) => response.responses,
        Err(error) => return Err(name_conflict(first_rejection(error), id)),
    };

    let mut updated = UpdateWorkflowExecutionResponse::default();
    for response in responses.into_iter().filter_map(|response| response.response) {
        match response {
            response::Response::StartWorkflow(run) => {
                *chain = Chain::started(
                    &client,
                    id.clone(),
                    run.run_id,
                    run.first_execution_run_id,
                    run.started,
                );
            }
            response::Response::UpdateWorkflow(response) => updated = response,
        }
    }
    Ok((updated.outcome, updated.stage, updated.update_ref))
}

/// The error of the operation that caused a multi-operation to abort.
fn first_rejection(error: ClientError) -> ClientError {
    let ClientError::Rejected(status) = &error else { return error };
    let statuses = detail::<MultiOperationExecutionFailure>(status).unwrap_or_default().statuses;
    let rejected = |code: i32| !matches!(Code::from_i32(code), Code::Ok | Code::Aborted);
    match statuses.into_iter().find(|status| rejected(status.code)) {
        Some(rejection) => {
            let details = everlog_proto::rpc::Status {
                code: rejection.code,
                message: rejection.message.clone(),
                details: rejection.details,
            };
            let details = prost::Message::encode_to_vec(&details).into();
            tonic::Status::with_details(Code::from_i32(rejection.code), rejection.message, details)
                .into()
        }
        None => error,
    }
}
