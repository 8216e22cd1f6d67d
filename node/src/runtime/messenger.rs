//! Messages between workflows, carried from one shard to another.
//!
//! Nothing is kept here: the sender's state says what it owes, and its shard asks again for what was not
//! answered. So a message may be dropped at any point, and is when a node or its leadership goes.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use everlog_engine::{
    base::{codec::Proto, reject::Reject},
    cluster::EndpointTarget,
    semaphore::Verb,
    standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    workflow::{
        message::{Body, Entity, Message, Outcome, completion_from_elsewhere},
        nexus::{
            CallOf, Outcome as Called, SYSTEM_ENDPOINT,
            callback::{self, Completion, OperationRef},
        },
        reply::Reply,
        request::Request,
    },
};
use everlog_proto::api::enums::v1::{
    CancelExternalWorkflowExecutionFailedCause, SignalExternalWorkflowExecutionFailedCause,
    StartChildWorkflowExecutionFailedCause,
};
use tokio::sync::Semaphore;

use crate::runtime::{
    context::NodeContext,
    nexus::{self, external::External},
    rpc::{self, NodeMessage, NodeReply, misfit},
    shard::LimitsOf,
};
use everlog_api::{SystemEndpoint, checks::dynamic_config::DynamicConfig};
use everlog_common::audit;

/// Messages that one node carries at a time; the rest wait their turn.
const UNDER_WAY_MAX: usize = 1024;
/// Calls to handlers in this cluster, who may take their time: these have room of their own.
const CALLS_UNDER_WAY_MAX: usize = 4096;
/// The receiver's shard has answered by then, or is asked again later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct Messenger {
    context: NodeContext,
    limits: LimitsOf,
    room: Arc<Semaphore>,
    room_for_calls: Arc<Semaphore>,
    external: Arc<External>,
    /// The API comes to be after the shards.
    system: Arc<OnceLock<SystemEndpoint>>,
}

impl Messenger {
    pub fn new(context: NodeContext, limits: LimitsOf, dynamic: Arc<DynamicConfig>) -> Messenger {
        let room = Arc::new(Semaphore::new(UNDER_WAY_MAX));
        let room_for_calls = Arc::new(Semaphore::new(CALLS_UNDER_WAY_MAX));
        let external = Arc::new(External::new(dynamic));
        Messenger { context, limits, room, room_for_calls, external, system: Arc::default() }
    }

    pub fn install(&self, system: SystemEndpoint) {
        self.system.get_or_init(|| system);
    }

    /// Takes a message to its receiver, what became of it back to its sender, and goes on with what follows.
    pub fn send(&self, message: Message) {
        let messenger = self.clone();
        tokio::spawn(async move {
            let room = match messenger.room_for(&message.body) {
                Some(room) => room.acquire().await.ok(),
                None => None,
            };
            let mut next = Some(message);
            while let Some(message) = next {
                next = messenger.carry(message, room.is_some()).await;
            }
        });
    }

    /// None for a request to another server: [`External`] has room for each destination.
    fn room_for(&self, body: &Body) -> Option<&Semaphore> {
        match body {
            Body::Post(_) => None,
            Body::NexusCall(call) => {
                let cluster = self.context.cluster.borrow().clone();
                let is_external = cluster
                    .endpoint(&call.endpoint_id, &call.endpoint)
                    .is_some_and(|endpoint| matches!(endpoint.spec.target, EndpointTarget::External { .. }));
                (!is_external).then_some(&*self.room_for_calls)
            }
            _ => Some(&*self.room),
        }
    }

    async fn carry(&self, mut message: Message, has_room: bool) -> Option<Message> {
        // Also in a namespace that was deleted: its semaphores empty themselves so.
        if let Body::Ticket(verb, _) = message.body {
            return match tokio::time::timeout(ANSWER_TIMEOUT, ask(&self.context, &message)).await {
                Ok(Ok(outcome)) => message.sequel(&outcome),
                _ if verb == Verb::Acquire => {
                    self.context.offer_rejected(&message.from);
                    None
                }
                _ => None,
            };
        }
        let known = self.context.cluster.borrow().clone();
        let from = known.namespace_by_id(&message.from.workflow.namespace_id).ok()?;
        message.from_namespace = from.name.clone();
        let to = known.namespace_by_id(&message.to.namespace_id).ok();
        let outcome = if let Some(outcome) = self.tell_stranger(&message).await {
            Ok(Ok(outcome))
        } else if to.is_some() {
            tokio::time::timeout(ANSWER_TIMEOUT, ask(&self.context, &message)).await
        } else {
            Ok(Ok(without_namespace(&message.body)))
        };
        let Ok(Ok(outcome)) = outcome else {
            self.context.offer_rejected(&message.from);
            return None;
        };
        if matches!(message.body, Body::ReleaseChild) {
            return None;
        }
        // What another server has answered is a message like any other from here on.
        let _room = if has_room { None } else { self.room.acquire().await.ok() };
        if let Some((kind, answer)) = for_standalone(&message, &outcome) {
            // An answer that is lost is asked for again: the sender still owes its message.
            let _ = self.context.call((StandaloneKey { kind, named: message.from.workflow }, answer)).await;
            return None;
        }
        let delivered = Request::Delivered {
            run_id: message.from.run_id.to_string(),
            entity: message.entity,
            outcome,
            namespace: to.map(|namespace| namespace.name.clone()).unwrap_or_default(),
        };
        match self.context.call((message.from.workflow, delivered)).await {
            Ok(Reply::Noted(next)) => next.map(|next| *next),
            _ => None,
        }
    }

    /// What is for nobody of this cluster goes out of it; the answer may take a while.
    async fn tell_stranger(&self, message: &Message) -> Option<Outcome> {
        let outcome = match &message.body {
            Body::NexusCall(call) if call.endpoint == SYSTEM_ENDPOINT => {
                match (&call.what, self.system.get()) {
                    (CallOf::Start { callback, input, .. }, Some(system)) => {
                        system.start(&message.from_namespace, callback, input.as_deref()).await
                    }
                    _ => {
                        let failure = callback::rejection("UNAVAILABLE", "the node is starting", true);
                        Called::Error { failure: Box::new(Proto(failure)), retryable: true }
                    }
                }
            }
            Body::NexusCall(call) => {
                let limits = (self.limits)(&message.from.workflow.namespace_id);
                nexus::call::make(&self.context, &self.external, &limits, message, call).await
            }
            Body::NexusCompletion(completion) if completion.operation.is_none() => {
                let failure = callback::rejection("BAD_REQUEST", "invalid callback token", false);
                Called::Error { failure: Box::new(Proto(failure)), retryable: false }
            }
            Body::Post(posted) => Box::pin(self.external.post(&message.from_namespace, posted)).await,
            _ => return None,
        };
        Some(Outcome::Nexus(Box::new(outcome)))
    }
}

async fn ask(context: &NodeContext, message: &Message) -> Result<Outcome, Reject> {
    let shard = context.router.shard_of(&message.to.namespace_id, &message.to.workflow_id);
    match rpc::send(context, shard, NodeMessage::Message(message.clone(), audit::attempt())).await? {
        NodeReply::Message(outcome) => Ok(outcome),
        _ => Err(misfit()),
    }
}

/// Takes a completion that another server has sent to its operation.
pub async fn complete(context: &NodeContext, completion: Completion) -> Result<Called, Reject> {
    let message = completion_from_elsewhere(completion).ok_or_else(misfit)?;
    match tokio::time::timeout(ANSWER_TIMEOUT, ask(context, &message)).await {
        Ok(Ok(Outcome::Nexus(outcome))) => Ok(*outcome),
        Ok(Ok(_)) => Err(misfit()),
        Ok(Err(reject)) => Err(reject),
        Err(_) => Err(Reject::Unavailable("the operation's shard does not answer".into())),
    }
}

/// What became of a message whose sender is no workflow.
fn for_standalone(message: &Message, outcome: &Outcome) -> Option<(Kind, StandaloneRequest)> {
    let Outcome::Nexus(outcome) = outcome else { return None };
    let run_id = message.from.run_id.to_string();
    match message.entity {
        Entity::Operation(call) => Some((
            Kind::Operation,
            StandaloneRequest::OperationCalled { run_id, call, outcome: outcome.clone() },
        )),
        Entity::ActivityCallback(delivery) => Some((
            Kind::Activity,
            StandaloneRequest::CallbackDelivered { run_id, delivery, outcome: outcome.clone() },
        )),
        _ => None,
    }
}

/// A message for a workflow, or for an operation that runs on its own, whose shard this node leads.
pub async fn hear(context: &NodeContext, message: Message) -> Result<Outcome, Reject> {
    if let Body::NexusCompletion(completion) = &message.body
        && let Some(run) = completion.operation.as_ref().and_then(OperationRef::standalone)
    {
        let told = StandaloneRequest::CompleteOperation {
            run_id: run.run.run_id.to_string(),
            completion: completion.clone(),
            by_run: message.from.run_id.to_string(),
            from_namespace: message.from_namespace,
        };
        return match context.call((run.key(), told)).await {
            Ok(Reply::Message(outcome)) => Ok(outcome),
            Ok(_) => Err(Reject::Internal("a completion is answered with its outcome".into())),
            Err(Reject::NotFound(why)) => {
                let failure = Box::new(Proto(callback::rejection("NOT_FOUND", &why, false)));
                Ok(Outcome::Nexus(Box::new(Called::Error { failure, retryable: false })))
            }
            Err(reject) => Err(reject),
        };
    }
    match context.call(message).await? {
        Reply::Message(outcome) => Ok(outcome),
        _ => Err(Reject::Internal("a message is answered with its outcome".into())),
    }
}

/// The receiver's namespace has been deleted.
fn without_namespace(body: &Body) -> Outcome {
    let cause = match body {
        Body::StartChild(_) => StartChildWorkflowExecutionFailedCause::NamespaceNotFound as i32,
        Body::Signal { .. } => SignalExternalWorkflowExecutionFailedCause::NamespaceNotFound as i32,
        Body::Cancel { .. } => CancelExternalWorkflowExecutionFailedCause::NamespaceNotFound as i32,
        Body::IsChildKnown { .. } | Body::HasChildClosed { .. } => return Outcome::Unknown,
        Body::NexusCompletion(_) => {
            let failure = Box::new(Proto(callback::rejection("NOT_FOUND", "namespace not found", false)));
            return Outcome::Nexus(Box::new(Called::Error { failure, retryable: false }));
        }
        _ => return Outcome::Done,
    };
    Outcome::Failed { cause }
}
