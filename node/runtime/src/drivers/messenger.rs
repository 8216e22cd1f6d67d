//! Delivers messages between entities: child starts, signals, cancellations, Nexus calls and
//! callbacks.
//!
//! This is the relay of a transactional outbox. The sender's state holds each pending message, and
//! its shard repeats it until the outcome has been recorded. So delivery is at least once, and a
//! message may be dropped at any point here.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use everlog_admission::{Priority, Work};
use everlog_api::SystemEndpoint;
use everlog_common::{
    audit,
    tenant::{SharedBudget, Tenant},
};
use everlog_engine::{
    cluster::EndpointTarget,
    standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    typed::{self, Typed},
    workflow::{
        message::{Body, Message, MessageKey, Outcome, external_completion},
        nexus::{
            Call as NexusCall, CallOf, Outcome as Called, SYSTEM_ENDPOINT,
            callback::{self, Completion},
        },
    },
};
use everlog_proto::api::enums::v1::{
    CancelExternalWorkflowExecutionFailedCause, SignalExternalWorkflowExecutionFailedCause,
    StartChildWorkflowExecutionFailedCause,
};
use everlog_state::{
    base::{
        audit::AuditedCall,
        codec::{self, Proto},
        reject::Reject,
    },
    semaphore::TicketMessage,
};
use serde::{Deserialize, Serialize};

use super::{
    context::NodeContext,
    namespace_limits::NamespaceLimits,
    nexus::{self, call::OutboundHttp, worker_commands::WorkerCommands},
    overrides,
    permits::PermitPool,
    rpc::{Handlers, rpcs},
};

/// Maximum number of Nexus calls to workers in flight from one node. Others wait for a permit.
const CALLS_IN_FLIGHT_MAX: usize = 6144;
/// The memory of a message and of its waiting task, besides its encoded size.
const MESSAGE_BYTES: usize = 2 << 10;
/// Timeout for the reply of the receiver's shard.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
struct DeliverMessage(Message, Option<Box<AuditedCall>>);

rpcs! { DeliverMessage => Outcome; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, DeliverMessage(message, audited)| {
        audit::on_behalf(audited, receive(&context, message)).await
    });
}

#[derive(Clone)]
pub struct Messenger {
    context: NodeContext,
    limits: Arc<NamespaceLimits>,
    call_permits: Arc<PermitPool>,
    /// The memory of the messages that wait or are in flight, and apart from it that of calls.
    bytes: SharedBudget,
    call_bytes: SharedBudget,
    outbound: Option<Arc<dyn OutboundHttp>>,
    worker_commands: Arc<WorkerCommands>,
    /// Set later, because the API is created after the shards.
    system: Arc<OnceLock<SystemEndpoint>>,
}

impl Messenger {
    pub fn new(
        context: NodeContext,
        limits: Arc<NamespaceLimits>,
        outbound: Option<Arc<dyn OutboundHttp>>,
        bytes_max: usize,
    ) -> Messenger {
        let call_permits = Arc::new(PermitPool::for_namespaces(CALLS_IN_FLIGHT_MAX));
        Messenger {
            context,
            limits,
            call_permits,
            bytes: SharedBudget::new(bytes_max),
            call_bytes: SharedBudget::new(bytes_max),
            outbound,
            worker_commands: Arc::default(),
            system: Arc::default(),
        }
    }

    pub fn install(&self, system: SystemEndpoint) {
        self.system.get_or_init(|| system);
    }

    /// Delivers a message in the background, reports the outcome to its sender, and continues with
    /// any follow-up. Drops it if its namespace has too many.
    pub fn send(&self, message: Message) {
        let budget = if message.key.is_call() { &self.call_bytes } else { &self.bytes };
        let bytes = codec::size(&message).saturating_add(MESSAGE_BYTES);
        let Some(bytes_permit) =
            budget.try_acquire(&Tenant::named(&message.from.workflow.namespace_id), bytes)
        else {
            return;
        };

        let messenger = self.clone();
        tokio::spawn(async move {
            let _bytes_permit = bytes_permit;
            let mut next = Some(message);
            while let Some(message) = next {
                next = messenger.relay_in_turn(message).await;
            }
        });
    }

    /// Relays a message once it is admitted. The relay is boxed, so that a task is small while it
    /// waits.
    async fn relay_in_turn(&self, message: Message) -> Option<Message> {
        let namespace_id = message.from.workflow.namespace_id.clone();
        match &message.body {
            Body::NexusCall(call) if !self.is_external(call) => {
                let _permit = self.call_permits.acquire(&namespace_id).await;
                Box::pin(self.relay(message, false)).await
            }
            // Requests to other servers and to control queues have permits for each destination.
            Body::NexusCall(_) | Body::Post(_) | Body::WorkerCommands(_) => {
                Box::pin(self.relay(message, false)).await
            }
            _ => {
                let seats = self
                    .context
                    .admission
                    .admit(Work::new(&namespace_id, Priority::Continue))
                    .await;
                seats.hold(Box::pin(self.relay(message, true))).await
            }
        }
    }

    fn is_external(&self, call: &NexusCall) -> bool {
        let cluster = self.context.cluster.borrow();
        let endpoint = cluster.endpoint(&call.endpoint_id, &call.endpoint);
        endpoint
            .is_some_and(|endpoint| matches!(endpoint.spec.target, EndpointTarget::External { .. }))
    }

    fn leaves_the_cluster(&self, body: &Body) -> bool {
        match body {
            Body::NexusCall(call) => self.is_external(call),
            body => matches!(body, Body::Post(_)),
        }
    }

    async fn relay(&self, mut message: Message, is_admitted: bool) -> Option<Message> {
        // Delivered even in a deleted namespace, so that its semaphores drain.
        if let Body::Ticket(kind, _) = message.body {
            return match deliver(&self.context, &message).await {
                Ok(outcome) => message.follow_up(&outcome),
                _ if kind == TicketMessage::Acquire => {
                    self.context.offer_again(&message.from);
                    None
                }
                _ => None,
            };
        }

        let known = self.context.cluster.borrow().clone();
        let from = known.namespace_by_id(&message.from.workflow.namespace_id).ok()?;
        if known.ownership.is_copy() && self.leaves_the_cluster(&message.body) {
            // It stays pending, and its sender repeats it.
            return None;
        }
        message.from_namespace = from.name.clone();
        let to = known.namespace_by_id(&message.to.namespace_id).ok();

        let began = tokio::time::Instant::now();
        let outcome = if let Some(outcome) = self.call_handler(&message).await {
            Ok(outcome)
        } else if let Body::WorkerCommands(commands) = &message.body {
            let is_sent =
                Box::pin(self.worker_commands.send(&self.context, &from.id, commands)).await;
            if !is_sent {
                return None;
            }
            Ok(Outcome::Done)
        } else if to.is_some() {
            deliver(&self.context, &message).await
        } else {
            Ok(without_namespace(&message.body))
        };
        let Ok(outcome) = outcome else {
            self.context.offer_again(&message.from);
            return None;
        };

        if let (Body::Post(_) | Body::NexusCompletion(_), Outcome::Nexus(called)) =
            (&message.body, &outcome)
        {
            let took = matches!(message.body, Body::Post(_)).then(|| began.elapsed());
            self.context.metrics.callback_attempted(&from.name, called, took);
        }
        if matches!(message.body, Body::ReleaseChild) {
            return None;
        }

        let to = to.map(|namespace| namespace.name.clone()).unwrap_or_default();
        let report = self.report(message, outcome, to);
        if is_admitted {
            report.await
        } else {
            self.context.admission.run(&from.id, Priority::Continue, report).await
        }
    }

    /// Reports the outcome of a message to its sender. `to` is the name of the receiver's
    /// namespace.
    async fn report(&self, message: Message, outcome: Outcome, to: String) -> Option<Message> {
        if let Some((kind, request)) = for_standalone(&message, &outcome) {
            // If this fails, the message stays pending and is repeated.
            let _ = self
                .context
                .call((StandaloneKey { kind, named: message.from.workflow }, request))
                .await;
            return None;
        }

        let delivered =
            typed::workflow::delivered(message.from.run_id.to_string(), message.key, outcome, to);
        let next = self.context.ask(delivered.to(message.from.workflow)).await.ok()?;
        next.map(|next| *next)
    }

    /// Makes a Nexus call or posts a callback, which may be slow. `None` if the message is for an
    /// entity instead.
    async fn call_handler(&self, message: &Message) -> Option<Outcome> {
        let outcome = match &message.body {
            Body::NexusCall(call) if call.endpoint == SYSTEM_ENDPOINT => {
                match (&call.what, self.system.get()) {
                    (CallOf::Start { callback, input, .. }, Some(system)) => {
                        system.start(&message.from_namespace, callback, input.as_deref()).await
                    }
                    _ => {
                        let failure =
                            callback::rejection("UNAVAILABLE", "the node is starting", true);
                        Called::Error { failure: Box::new(Proto(failure)), retryable: true }
                    }
                }
            }
            Body::NexusCall(call) => {
                let limits = self.limits.of(&message.from.workflow.namespace_id);
                nexus::call::make(&self.context, self.outbound.as_deref(), &limits, message, call)
                    .await
            }
            Body::NexusCompletion(completion) if completion.operation.is_none() => {
                let failure = callback::rejection("BAD_REQUEST", "invalid callback token", false);
                Called::Error { failure: Box::new(Proto(failure)), retryable: false }
            }
            Body::Post(posted) => match &self.outbound {
                Some(http) => http.post(&message.from_namespace, posted).await,
                None => nexus::call::without_http(false),
            },
            _ => return None,
        };
        Some(Outcome::Nexus(Box::new(outcome)))
    }
}

async fn deliver(context: &NodeContext, message: &Message) -> Result<Outcome, Reject> {
    let shard = context.router.shard_of(&message.to.namespace_id, &message.to.workflow_id);
    let outcome =
        context.rpc.call_leader(shard, DeliverMessage(message.clone(), audit::current_call()));
    let timed_out =
        |_| Err(Reject::Unavailable("the receiver's shard did not reply in time".into()));
    tokio::time::timeout(DELIVERY_TIMEOUT, outcome).await.unwrap_or_else(timed_out)
}

/// Delivers a completion callback from another server to its Nexus operation.
pub async fn complete(context: &NodeContext, completion: Completion) -> Result<Called, Reject> {
    let unknown =
        || Reject::Unavailable("the completion does not belong to a Nexus operation".into());
    match deliver(context, &external_completion(completion).ok_or_else(unknown)?).await? {
        Outcome::Nexus(outcome) => Ok(*outcome),
        _ => Err(unknown()),
    }
}

/// The request that reports an outcome to a standalone sender. `None` if the sender is a workflow.
fn for_standalone(message: &Message, outcome: &Outcome) -> Option<(Kind, StandaloneRequest)> {
    if message.key == MessageKey::CancelStandaloneActivity {
        let run_id = message.from.run_id.to_string();
        return Some((Kind::Activity, StandaloneRequest::CancelCommandSent { run_id }));
    }

    let Outcome::Nexus(outcome) = outcome else { return None };
    let run_id = message.from.run_id.to_string();
    match message.key {
        MessageKey::Operation(call) => Some((
            Kind::Operation,
            StandaloneRequest::OperationCalled { run_id, call, outcome: outcome.clone() },
        )),
        MessageKey::ActivityCallback(delivery) => Some((
            Kind::Activity,
            StandaloneRequest::CallbackDelivered { run_id, delivery, outcome: outcome.clone() },
        )),
        _ => None,
    }
}

/// Handles a message for a workflow or a standalone Nexus operation, on the leader of its shard.
async fn receive(context: &NodeContext, message: Message) -> Result<Outcome, Reject> {
    if let Body::NexusCompletion(completion) = &message.body
        && let Some(operation) = completion.operation.as_ref().filter(|it| it.is_standalone())
    {
        let key = StandaloneKey { kind: Kind::Operation, named: operation.run.workflow.clone() };
        let request = typed::standalone::complete_operation(
            operation.run.run_id.to_string(),
            completion.clone(),
            message.from.run_id.to_string(),
            message.from_namespace,
        );
        return match context.ask(request.to(key)).await {
            Ok(outcome) => Ok(outcome),
            Err(Reject::NotFound(why)) => {
                let failure = Box::new(Proto(callback::rejection("NOT_FOUND", &why, false)));
                Ok(Outcome::Nexus(Box::new(Called::Error { failure, retryable: false })))
            }
            Err(reject) => Err(reject),
        };
    }

    let Typed { request, expected } = typed::workflow::message(message);
    expected.extract(overrides::call(context, request).await?)
}

/// The outcome of a message to a namespace that has been deleted.
fn without_namespace(body: &Body) -> Outcome {
    let cause = match body {
        Body::StartChild(_) => StartChildWorkflowExecutionFailedCause::NamespaceNotFound as i32,
        Body::Signal { .. } => SignalExternalWorkflowExecutionFailedCause::NamespaceNotFound as i32,
        Body::Cancel { .. } => CancelExternalWorkflowExecutionFailedCause::NamespaceNotFound as i32,
        Body::IsChildKnown { .. } | Body::HasChildClosed { .. } => return Outcome::Unknown,
        Body::NexusCompletion(_) => {
            let failure =
                Box::new(Proto(callback::rejection("NOT_FOUND", "namespace not found", false)));
            return Outcome::Nexus(Box::new(Called::Error { failure, retryable: false }));
        }
        _ => return Outcome::Done,
    };
    Outcome::Failed { cause }
}
