//! Updates. A completed update takes effect once, even across leader changes; a rejected one has no
//! effect.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use everlog_proto::api::{
    command::v1::{
        Command, ProtocolMessageCommandAttributes, command::Attributes as CommandAttributes,
    },
    enums::v1::{CommandType, UpdateWorkflowExecutionLifecycleStage as Stage},
    history::v1::history_event::Attributes,
    protocol::v1::Message,
    update::v1::{Input, Meta, Outcome, Request, WaitPolicy, outcome::Value},
    workflowservice::v1::{UpdateWorkflowExecutionRequest, UpdateWorkflowExecutionResponse},
};
use futures::future::BoxFuture;
use prost::Message as _;
use tonic::{Response, Status};

use super::{
    client::{Client, RETRY_TIMEOUT},
    feature::{Answer, Expected, Feature, WorkflowState},
};
use crate::{
    api::{self, Answer as ApiAnswer, NAMESPACE, execution, number, payloads},
    messages::{acceptance, rejection, response},
    program::{command, complete, signal_value},
    unique::{Rng, unique},
};

const TYPE: &str = "ledger";
/// The worker rejects updates of this name, and accepts all others.
const UNWANTED: &str = "unwanted";
const UNWANTED_ONE_IN: u64 = 4;
/// An update's result is its argument times this, which exposes a result delivered to the wrong
/// caller.
const ANSWER_FACTOR: u64 = 2;
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(50);

pub(super) struct Updates;

impl Feature for Updates {
    fn name(&self) -> &'static str {
        "updates"
    }

    fn types(&self) -> &'static [&'static str] {
        &[TYPE]
    }

    /// The input is the number of updates to accept.
    fn answer(&self, workflow: &WorkflowState<'_>, messages: &[Message]) -> Answer {
        let (mut answer, taken) = take(workflow, messages);
        if workflow.numbers().first().is_some_and(|wanted| taken.len() as u64 >= *wanted) {
            answer.commands.push(complete(taken.values().sum()));
        }
        answer
    }

    fn round<'a>(
        &'a self,
        client: &'a Client,
        rng: &'a mut Rng,
    ) -> BoxFuture<'a, Result<Vec<Expected>>> {
        Box::pin(async move {
            let count = 1 + rng.below(6);
            let id = client.id();
            client.start(TYPE, &id, &count.to_string()).await?;
            for index in 0..count {
                if rng.below(UNWANTED_ONE_IN) == 0 {
                    let outcome = update(client, &id, UNWANTED, signal_value(index)).await?;
                    ensure!(
                        matches!(outcome.value, Some(Value::Failure(_))),
                        "{id}: an unwanted update was answered with {outcome:?}"
                    );
                }
                let value = signal_value(index);
                let outcome = update(client, &id, "add", value).await?;
                let answer = match &outcome.value {
                    Some(Value::Success(result)) => number(Some(result)),
                    other => anyhow::bail!("{id}: an update was answered with {other:?}"),
                };
                ensure!(
                    answer == value * ANSWER_FACTOR,
                    "{id}: {answer} answers the update with {value}"
                );
            }
            Ok(vec![Expected::new(&id, (0..count).map(signal_value).sum())])
        })
    }
}

/// The responses to a task's updates, and the values of all updates accepted so far, by update id.
pub(super) fn take(
    workflow: &WorkflowState<'_>,
    messages: &[Message],
) -> (Answer, BTreeMap<String, u64>) {
    let (admitted, mut taken) = history(workflow);
    let mut answer = Answer::default();
    for (id, name, value) in messages.iter().filter_map(request_of).chain(admitted) {
        // An update that is accepted in the history already has its response.
        if taken.contains_key(&id) {
            continue;
        }
        let replies = if name == UNWANTED {
            vec![rejection(&id, UNWANTED)]
        } else {
            taken.insert(id.clone(), value);
            vec![acceptance(&id), response(&id, value * ANSWER_FACTOR)]
        };
        answer.commands.extend(replies.iter().map(message_command));
        answer.messages.extend(replies);
    }
    (answer, taken)
}

/// The updates in the history: id, name and value of those reapplied by a reset, which arrive
/// without a message, and the values of the accepted ones.
fn history(workflow: &WorkflowState<'_>) -> (Vec<(String, String, u64)>, BTreeMap<String, u64>) {
    let (mut admitted, mut accepted) = (Vec::new(), BTreeMap::new());
    for event in workflow.events {
        match &event.attributes {
            Some(Attributes::WorkflowExecutionUpdateAdmittedEventAttributes(it)) => {
                admitted.extend(it.request.clone().and_then(parts_of));
            }
            Some(Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(it)) => {
                let id = &it.protocol_instance_id;
                // The request of a reapplied update is only in its Admitted event.
                let again = admitted
                    .iter()
                    .find(|(admitted, ..)| admitted == id)
                    .map(|(_, _, value)| *value);
                let own = it.accepted_request.clone().and_then(parts_of).map(|(_, _, value)| value);
                accepted.insert(id.clone(), own.or(again).unwrap_or_default());
            }
            _ => {}
        }
    }
    (admitted, accepted)
}

/// Retries an update until it has an outcome.
async fn update(client: &Client, workflow_id: &str, name: &str, value: u64) -> Result<Outcome> {
    let request = request(workflow_id, name, value);
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let answer = client.call(&request, send).await;
        if is_not_ready(&answer) && Instant::now() < deadline {
            tokio::time::sleep(ASK_AGAIN_AFTER).await;
            continue;
        }

        // A response without an outcome means that the server's long poll expired.
        if let Some(outcome) = client.acknowledged("an update", answer)?.outcome {
            return Ok(outcome);
        }
    }
}

/// Whether an update was rejected because two attempts of a workflow task have failed, as Temporal
/// does. A partition can make both time out. Updates are accepted again once an attempt completes.
fn is_not_ready<T>(answer: &ApiAnswer<T>) -> bool {
    let (ApiAnswer::Rejected(status) | ApiAnswer::Unknown(_, status)) = answer else {
        return false;
    };
    status.message().ends_with("due to Workflow Task in failed state.")
}

/// Like [`update`], for a workflow that is being reset. A reset fails the old run's pending
/// updates, so they are retried on the new run.
pub(super) async fn update_through_resets(
    client: &Client,
    workflow_id: &str,
    value: u64,
) -> Result<()> {
    let request = request(workflow_id, "add", value);
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let replies = match client.call(&request, send).await {
            ApiAnswer::Done(answer) => match answer.outcome.and_then(|outcome| outcome.value) {
                Some(Value::Success(result)) => {
                    let answer = number(Some(&result));
                    ensure!(
                        answer == value * ANSWER_FACTOR,
                        "{workflow_id}: {answer} answers {value}"
                    );
                    return Ok(());
                }
                replies => format!("{replies:?}"),
            },
            replies => format!("{replies:?}"),
        };
        ensure!(Instant::now() < deadline, "{workflow_id}: an update was answered with {replies}");
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    }
}

/// Builds an update request. Retries reuse its id, so they get the first attempt's outcome.
fn request(workflow_id: &str, name: &str, value: u64) -> UpdateWorkflowExecutionRequest {
    UpdateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution(workflow_id, "")),
        wait_policy: Some(WaitPolicy { lifecycle_stage: Stage::Completed as i32 }),
        request: Some(Request {
            meta: Some(Meta {
                update_id: unique("update"),
                identity: "client".into(),
                ..Default::default()
            }),
            input: Some(Input {
                name: name.into(),
                args: Some(payloads(&value.to_string())),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

async fn send(
    mut client: api::Client,
    request: tonic::Request<UpdateWorkflowExecutionRequest>,
) -> Result<Response<UpdateWorkflowExecutionResponse>, Status> {
    client.update_workflow_execution(request).await
}

/// Id, name and value of the update that a message requests.
fn request_of(message: &Message) -> Option<(String, String, u64)> {
    parts_of(Request::decode(message.body.as_ref()?.value.as_slice()).ok()?)
}

fn parts_of(request: Request) -> Option<(String, String, u64)> {
    let input = request.input?;
    Some((request.meta?.update_id, input.name, number(input.args.as_ref())))
}

/// The command that orders a protocol message among the other commands.
fn message_command(message: &Message) -> Command {
    command(
        CommandType::ProtocolMessage,
        CommandAttributes::ProtocolMessageCommandAttributes(ProtocolMessageCommandAttributes {
            message_id: message.id.clone(),
        }),
    )
}
