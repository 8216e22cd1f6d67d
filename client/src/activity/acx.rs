//! The context of an activity.

use std::any::{Any, TypeId, type_name};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use everlog_proto::api::common::v1::{Payload, Payloads};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::outbox::Outbox;
use crate::codec;
use crate::error::{Cancelled, Error, Result};
use crate::stream::Entry;

/// The activity context: task information, heartbeats, cancellation and dependencies.
#[derive(Clone)]
pub struct Acx {
    task: Arc<Task>,
    heartbeats: Arc<HeartbeatState>,
    deps: Arc<Deps>,
    outbox: watch::Sender<Outbox>,
}

/// One attempt of an activity.
#[derive(Debug, Clone)]
pub(crate) struct Task {
    pub(crate) name: String,
    pub(crate) activity_id: String,
    pub(crate) workflow_id: String,
    pub(crate) run_id: String,
    pub(crate) attempt: u32,
    pub(crate) scheduled: SystemTime,
    pub(crate) heartbeat_timeout: Option<Duration>,
    pub(crate) start_to_close: Option<Duration>,
    pub(crate) last_details: Option<Payloads>,
    pub(crate) header: HashMap<String, Payload>,
    /// The task token; empty for local activities and unit tests.
    pub(crate) token: Vec<u8>,
}

/// State shared between an activity and its heartbeat reporter.
#[derive(Debug)]
pub(crate) struct HeartbeatState {
    pub(crate) details: watch::Sender<Option<Payloads>>,
    pub(crate) stop: watch::Sender<Stop>,
    completes_async: watch::Sender<bool>,
}

/// Whether, and why, an activity should stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    No,
    /// The workflow requested cancellation.
    Requested,
    /// The task no longer exists on the server, the activity was paused or reset, or the worker is
    /// shutting down.
    Gone,
}

/// The dependencies of activities, by type.
#[derive(Clone, Default)]
pub(crate) struct Deps {
    by_type: HashMap<TypeId, Arc<dyn Any + Send + Sync>>,
}

impl Deps {
    /// Returns false if it replaced a value of the same type.
    pub(crate) fn insert<T: Send + Sync + 'static>(&mut self, value: T) -> bool {
        self.by_type.insert(TypeId::of::<T>(), Arc::new(value)).is_none()
    }
}

impl HeartbeatState {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            details: watch::Sender::new(None),
            stop: watch::Sender::new(Stop::No),
            completes_async: watch::Sender::new(false),
        })
    }

    /// Waits until the activity opts for asynchronous completion.
    pub(crate) async fn wait_for_async_completion(&self) {
        // `self` owns the sender, so the wait cannot fail.
        let _ = self.completes_async.subscribe().wait_for(|completes_async| *completes_async).await;
    }

    pub(crate) fn set_stop(&self, stop: Stop) {
        self.stop.send_if_modified(|now| {
            let changes = *now == Stop::No;
            if changes {
                *now = stop;
            }
            changes
        });
    }
}

impl Acx {
    pub(crate) fn new(task: Task, heartbeats: Arc<HeartbeatState>, deps: Arc<Deps>) -> Self {
        Self { task: Arc::new(task), heartbeats, deps, outbox: watch::Sender::default() }
    }

    /// An idempotency key for external systems: the same for every attempt of this activity, and
    /// unique to it.
    #[doc = example!(r#"let header = ("Idempotency-Key", acx.idempotency_key());"#)]
    pub fn idempotency_key(&self) -> String {
        format!("{}/{}", self.task.run_id, self.task.activity_id)
    }

    /// Records a heartbeat with progress details. The next attempt can read the last details that
    /// reached the server.
    ///
    /// Does not block: heartbeats are throttled to a rate derived from the heartbeat timeout.
    /// Cancellation is delivered in heartbeat responses, so an activity that never heartbeats does
    /// not receive it.
    #[doc = example!(
        "for page in 0..100 {",
        "    acx.heartbeat(&page);",
        "}"
    )]
    pub fn heartbeat<T: Serialize + ?Sized>(&self, details: &T) {
        match codec::encode_one(details) {
            Ok(details) => {
                self.heartbeats.details.send_replace(Some(details));
            }
            Err(error) => {
                tracing::error!(activity = self.task.name, %error, "heartbeat details were dropped")
            }
        }
    }

    /// The last heartbeat details of the previous attempt. `None` if there are none or they are not
    /// a `T`.
    #[doc = example!("let first_page: u32 = acx.last_heartbeat().unwrap_or(0);")]
    pub fn last_heartbeat<T: DeserializeOwned>(&self) -> Option<T> {
        codec::decode_one(Some(self.task.last_details.as_ref()?)).ok()
    }

    /// Like [`Acx::publish`], but names the topic without checks at compile time, for example for a
    /// workflow in another language.
    #[doc = example!(r#"acx.publish_named("news", "half done")?;"#)]
    pub fn publish_named(&self, topic: &str, item: impl Serialize) -> Result<()> {
        let entry = codec::encode(&item).and_then(|payload| Entry::new(topic, &payload));
        let entry =
            entry.map_err(|error| Error::permanent(error.to_string()).with_kind("Codec"))?;
        if self.outbox.send_if_modified(|outbox| outbox.push(entry)) {
            return Ok(());
        }

        Err(Error::permanent(format!(
            "cannot publish to {topic:?}: the attempt has ended, or it is of a local or a standalone \
             activity. Call the activity with `cx.call`"
        )))
    }

    /// A header field propagated from the calling workflow; see
    /// [`Start::header`](crate::client::Start::header).
    #[doc = example!(r#"let tenant: Option<String> = acx.header("tenant");"#)]
    pub fn header<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        codec::decode(self.task.header.get(name)?).ok()
    }

    /// Whether the activity should stop: it was cancelled, paused or reset, its task no longer
    /// exists, or the worker is shutting down.
    #[doc = example!(
        "if acx.is_cancelled() {",
        "    return Err(Cancelled.into());",
        "}"
    )]
    pub fn is_cancelled(&self) -> bool {
        *self.heartbeats.stop.borrow() != Stop::No
    }

    /// Waits until [`Acx::is_cancelled`] is true. The activity should then return `Err(Cancelled)`,
    /// through `?` or `into()`.
    #[doc = example!(
        "tokio::select! {",
        "    stop = acx.cancelled() => return Err(stop.into()),",
        "    () = tokio::time::sleep(MINUTE) => {}",
        "}"
    )]
    pub async fn cancelled(&self) -> Cancelled {
        let mut stop = self.heartbeats.stop.subscribe();
        // The context owns the sender, so the wait cannot fail.
        let _ = stop.wait_for(|stop| *stop != Stop::No).await;
        Cancelled
    }

    /// The task token, in URL-safe Base64, for asynchronous completion through
    /// [`Client::activity`](crate::Client::activity).
    #[doc = example!(r#"let link = format!("https://example.com/approve/{}", acx.token());"#)]
    pub fn token(&self) -> String {
        URL_SAFE_NO_PAD.encode(&self.task.token)
    }

    /// Stops the function without completing the activity (asynchronous completion). Any process
    /// that has its [`Acx::token`] can complete it later. Its timeouts keep running. Never returns.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # async fn mail(link: String) -> Result<()> { Ok(()) }
    /// #[activity(start_to_close = "72h")]
    /// async fn confirm(acx: &Acx, address: String) -> Result<bool> {
    ///     mail(format!("{address}: https://example.com/confirm/{}", acx.token())).await?;
    ///     acx.leave_open().await
    /// }
    ///
    /// async fn confirmed(client: &Client, token: &str) -> std::result::Result<(), ClientError> {
    ///     client.activity(token).complete(true).await
    /// }
    /// ```
    pub async fn leave_open(&self) -> ! {
        self.heartbeats.completes_async.send_replace(true);
        std::future::pending().await
    }

    /// A dependency registered with [`Worker::dep`](crate::Worker::dep).
    ///
    /// # Panics
    /// If the worker has no dependency of this type. The attempt then fails, and can be retried on
    /// a worker that has it.
    #[doc = example!(
        "struct Bank;",
        "let bank: &Bank = acx.dep();"
    )]
    pub fn dep<T: Send + Sync + 'static>(&self) -> &T {
        let found =
            self.deps.by_type.get(&TypeId::of::<T>()).and_then(|value| value.downcast_ref());
        match found {
            Some(value) => value,
            None => {
                panic!(
                    "the worker has no dependency of type {}; register one with .dep(..)",
                    type_name::<T>()
                )
            }
        }
    }

    /// The attempt number, starting at 1.
    #[doc = example!("let is_retry = acx.attempt() > 1;")]
    pub fn attempt(&self) -> u32 {
        self.task.attempt
    }

    /// The id of the calling workflow; empty in a standalone activity.
    #[doc = example!(r#"client.handle::<order>(acx.workflow_id()).send("half done").await?;"#)]
    pub fn workflow_id(&self) -> &str {
        &self.task.workflow_id
    }

    /// The run id of the calling workflow, or of the standalone activity.
    #[doc = example!("let caller = client.handle_untyped(acx.workflow_id()).run(acx.run_id());")]
    pub fn run_id(&self) -> &str {
        &self.task.run_id
    }

    /// The activity id, unique within the run.
    #[doc = example!(r#"println!("call {} of {}", acx.activity_id(), acx.workflow_id());"#)]
    pub fn activity_id(&self) -> &str {
        &self.task.activity_id
    }

    /// The time at which the activity was scheduled.
    #[doc = example!("let waited = acx.scheduled().elapsed()?;")]
    pub fn scheduled(&self) -> SystemTime {
        self.task.scheduled
    }

    /// Waits until the activity opts for asynchronous completion.
    #[doc(hidden)]
    pub async fn completes_async(&self) {
        self.heartbeats.wait_for_async_completion().await;
    }

    pub(crate) fn outbox(&self) -> &watch::Sender<Outbox> {
        &self.outbox
    }

    pub(crate) fn name(&self) -> &str {
        &self.task.name
    }

    pub(crate) fn is_cancel_requested(&self) -> bool {
        *self.heartbeats.stop.borrow() == Stop::Requested
    }
}
