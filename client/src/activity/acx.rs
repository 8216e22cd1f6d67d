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

use crate::codec;
use crate::error::Cancelled;
use crate::workflow::Never;

/// What an activity knows of its task, and how it reports.
#[derive(Clone)]
pub struct Acx {
    task: Arc<Task>,
    beats: Arc<Beats>,
    deps: Arc<Deps>,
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
    /// The key to this attempt; empty for one that the server does not know.
    pub(crate) token: Vec<u8>,
}

/// What passes between an activity and the task that reports its heartbeats.
#[derive(Debug)]
pub(crate) struct Beats {
    pub(crate) details: watch::Sender<Option<Payloads>>,
    pub(crate) stop: watch::Sender<Stop>,
    is_left_open: watch::Sender<bool>,
}

/// Whether, and why, an activity should stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    No,
    /// The workflow asked for it.
    Requested,
    /// The server does not know the task any more, or the worker shuts down.
    Gone,
}

/// The dependencies of activities, by type.
#[derive(Clone, Default)]
pub(crate) struct Deps {
    by_type: HashMap<TypeId, Arc<dyn Any + Send + Sync>>,
}

impl Deps {
    /// False if there was one of this type already.
    pub(crate) fn insert<T: Send + Sync + 'static>(&mut self, value: T) -> bool {
        self.by_type.insert(TypeId::of::<T>(), Arc::new(value)).is_none()
    }
}

impl Beats {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            details: watch::Sender::new(None),
            stop: watch::Sender::new(Stop::No),
            is_left_open: watch::Sender::new(false),
        })
    }

    /// Returns when somebody else is to complete the activity.
    pub(crate) async fn are_left_open(&self) {
        // The sender lives as long as this, so the wait cannot fail.
        let _ = self.is_left_open.subscribe().wait_for(|is_left_open| *is_left_open).await;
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
    pub(crate) fn new(task: Task, beats: Arc<Beats>, deps: Arc<Deps>) -> Self {
        Self { task: Arc::new(task), beats, deps }
    }

    /// The same text for every attempt of this call, and for no other call: give it to whatever must not
    /// act twice.
    #[doc = example!(r#"let header = ("Idempotency-Key", acx.idempotency_key());"#)]
    pub fn idempotency_key(&self) -> String {
        format!("{}/{}", self.task.run_id, self.task.activity_id)
    }

    /// Says that the activity is alive, and how far it is. The next attempt finds the last details that
    /// reached the server. It does not wait: reports are gathered and sent at a rate that fits the timeout.
    /// Only a heartbeat tells an activity that it was cancelled.
    #[doc = example!(
        "for page in 0..100 {",
        "    acx.heartbeat(&page);",
        "}"
    )]
    pub fn heartbeat<T: Serialize + ?Sized>(&self, details: &T) {
        match codec::encode_one(details) {
            Ok(details) => {
                self.beats.details.send_replace(Some(details));
            }
            Err(error) => {
                tracing::error!(activity = self.task.name, %error, "heartbeat details were dropped")
            }
        }
    }

    /// The details of the last heartbeat of the attempt before this one.
    #[doc = example!("let first_page: u32 = acx.last_heartbeat().unwrap_or(0);")]
    pub fn last_heartbeat<T: DeserializeOwned>(&self) -> Option<T> {
        codec::decode_one(Some(self.task.last_details.as_ref()?)).ok()
    }

    /// A header field of the workflow that called; see [`Start::header`](crate::client::Start::header).
    #[doc = example!(r#"let tenant: Option<String> = acx.header("tenant");"#)]
    pub fn header<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        codec::decode(self.task.header.get(name)?).ok()
    }

    /// Whether the activity should stop.
    #[doc = example!(
        "if acx.is_cancelled() {",
        "    return Err(Cancelled.into());",
        "}"
    )]
    pub fn is_cancelled(&self) -> bool {
        *self.beats.stop.borrow() != Stop::No
    }

    /// Returns when the activity should stop. Then return `Err(Cancelled)`, through `?` or `into()`.
    #[doc = example!(
        "tokio::select! {",
        "    stop = acx.cancelled() => return Err(stop.into()),",
        "    () = tokio::time::sleep(MINUTE) => {}",
        "}"
    )]
    pub async fn cancelled(&self) -> Cancelled {
        let mut stop = self.beats.stop.subscribe();
        // The sender lives as long as this context, so the wait cannot fail.
        let _ = stop.wait_for(|stop| *stop != Stop::No).await;
        Cancelled
    }

    /// The key with which somebody else completes this attempt, through [`Client::activity`](crate::Client::activity).
    #[doc = example!(r#"let link = format!("https://example.com/approve/{}", acx.token());"#)]
    pub fn token(&self) -> String {
        URL_SAFE_NO_PAD.encode(&self.task.token)
    }

    /// Ends the work here, and leaves the activity open: whoever has its [`Acx::token`] completes it. Its timeouts go
    /// on. It never returns.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # async fn mail(link: String) -> Result<()> { Ok(()) }
    /// #[activity(start_to_close = "72h")]
    /// async fn confirm(acx: &Acx, address: String) -> Result<bool> {
    ///     mail(format!("{address}: https://example.com/confirm/{}", acx.token())).await?;
    ///     match acx.leave_open().await {}
    /// }
    ///
    /// async fn confirmed(client: &Client, token: &str) -> std::result::Result<(), ClientError> {
    ///     client.activity(token).complete(true).await
    /// }
    /// ```
    pub async fn leave_open(&self) -> Never {
        self.beats.is_left_open.send_replace(true);
        std::future::pending().await
    }

    /// A dependency that the worker was given with `.dep(..)`.
    ///
    /// # Panics
    /// If the worker was not given one of this type. The attempt then fails, and can be repeated on a
    /// worker that has it.
    #[doc = example!(
        "struct Bank;",
        "let bank: &Bank = acx.dep();"
    )]
    pub fn dep<T: Send + Sync + 'static>(&self) -> &T {
        let found = self.deps.by_type.get(&TypeId::of::<T>()).and_then(|value| value.downcast_ref());
        match found {
            Some(value) => value,
            None => {
                panic!("the worker has no dependency of type {}; give it with .dep(..)", type_name::<T>())
            }
        }
    }

    /// The attempt, from 1.
    #[doc = example!("let is_retry = acx.attempt() > 1;")]
    pub fn attempt(&self) -> u32 {
        self.task.attempt
    }

    /// The workflow that called.
    #[doc = example!(r#"client.handle_untyped(acx.workflow_id()).send("half done").await?;"#)]
    pub fn workflow_id(&self) -> &str {
        &self.task.workflow_id
    }

    /// The run of the workflow that called.
    #[doc = example!("let caller = client.handle_untyped(acx.workflow_id()).run(acx.run_id());")]
    pub fn run_id(&self) -> &str {
        &self.task.run_id
    }

    /// The id of the call within the run.
    #[doc = example!(r#"println!("call {} of {}", acx.activity_id(), acx.workflow_id());"#)]
    pub fn activity_id(&self) -> &str {
        &self.task.activity_id
    }

    /// When the call was made.
    #[doc = example!("let waited = acx.scheduled().elapsed()?;")]
    pub fn scheduled(&self) -> SystemTime {
        self.task.scheduled
    }

    /// Returns when the activity is left to somebody else.
    #[doc(hidden)]
    pub async fn is_left_open(&self) {
        self.beats.are_left_open().await;
    }

    pub(crate) fn name(&self) -> &str {
        &self.task.name
    }

    pub(crate) fn is_cancel_requested(&self) -> bool {
        *self.beats.stop.borrow() == Stop::Requested
    }
}
