//! The workflow context: the only interface between workflow code and the outside.

use std::future::{Future, IntoFuture};
use std::panic::Location;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use everlog_proto::api::common::v1::{Payload, Payloads};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    Call, Child, Each, External, INBOX_SIGNAL, Inbox, Info, JoinAll, Local, NextRun, Operation, SelectAll,
    Shielded, Sleep, Timeout, Updates, WaitCancelled, Workflow,
};
use crate::activity::{Activity, ActivityOptions};
use crate::codec::{self, Argument};
use crate::replay::state::{QueryHandler, Recorded, RunState};

/// History length at which [`Cx::continue_as_new_if_long`] continues as new even without the server's suggestion.
const HISTORY_EVENTS_LONG: i64 = 4_096;

/// The workflow context: activities, child workflows, timers, signals, updates and queries. It is not `Send`.
#[derive(Clone)]
pub struct Cx {
    pub(crate) state: Rc<RunState>,
}

/// The output of a future that never returns; `match` it with no arms.
pub type Never = std::convert::Infallible;

/// A value that [`Cx::run`] can record in the history.
#[diagnostic::on_unimplemented(
    message = "`cx.run` cannot record `{Self}` in the history",
    note = "its value needs `Serialize` and `Deserialize`",
    note = "its closure cannot await: make async work an activity, and call that with `cx.local` or `cx.call`"
)]
pub trait Recordable: Serialize + DeserializeOwned {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned> Recordable for T {}

impl Cx {
    pub(crate) fn new(state: Rc<RunState>) -> Self {
        Self { state }
    }

    /// Schedules an activity immediately, with the options of its `#[activity]` attribute. The methods of [`Call`]
    /// override them.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[activity(start_to_close = "5s")] async fn charge(cents: u64) -> Result<String> { Ok(cents.to_string()) }
    /// # #[workflow] async fn pay(cx: &Cx) -> Result<String> {
    /// let receipt = cx.call(charge, 500).start_to_close(Duration::from_secs(60)).await?;
    /// # Ok(receipt) }
    /// ```
    #[track_caller]
    pub fn call<A: Activity>(
        &self,
        activity: impl FnOnce() -> A,
        input: impl Argument<A::Input>,
    ) -> Call<A::Output, A::Error> {
        Call::schedule(self, A::NAME, input.with(A::encode), activity().options(), Location::caller())
    }

    /// Schedules an activity by type name, for example one implemented in another language. `input` is `()`, one
    /// argument, or a tuple of several. Set a start-to-close or schedule-to-close timeout.
    #[doc = example!(
        r#"let text: String = cx.call_named("translate", "tea").start_to_close(MINUTE).await?;"#
    )]
    #[track_caller]
    pub fn call_named<Out: DeserializeOwned>(&self, name: &str, input: impl Serialize) -> Call<Out> {
        Call::schedule(self, name, codec::encode_args(&input), ActivityOptions::default(), Location::caller())
    }

    /// Runs a local activity: on this worker, within the current workflow task. It bypasses the task queue and records
    /// one event instead of three. Use it for short operations; it is repeated if the worker crashes.
    #[doc = example!("let paid = cx.local(charge, 500).await?;")]
    #[track_caller]
    pub fn local<A: Activity>(
        &self,
        activity: impl FnOnce() -> A,
        input: impl Argument<A::Input>,
    ) -> Local<A::Output, A::Error> {
        Local::start(self, A::NAME, input.with(A::encode), activity().options(), Location::caller())
    }

    /// Starts a child workflow. See [`Child`] for the options; `.await` waits for its result.
    #[doc = example!("let paid = cx.child(order, 500).await?;")]
    #[track_caller]
    pub fn child<W: Workflow>(
        &self,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Child<W::Output, W::Error> {
        Child::start(self, W::NAME, input.with(W::encode), Location::caller())
    }

    /// Starts a child workflow by type name, for example one implemented in another language. `input` is `()`, one
    /// argument, or a tuple of several.
    #[doc = example!(r#"let text: String = cx.child_named("Greeting", "Ada").queue("python").await?;"#)]
    #[track_caller]
    pub fn child_named<Out: DeserializeOwned>(&self, name: &str, input: impl Serialize) -> Child<Out> {
        Child::start(self, name, codec::encode_args(&input), Location::caller())
    }

    /// A handle for signalling or cancelling an external workflow.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[workflow] async fn stop(cx: &Cx) -> Result<()> {
    /// cx.workflow("subscription-42").send("stop").await?;
    /// # Ok(()) }
    /// ```
    pub fn workflow(&self, id: impl Into<String>) -> External<'_> {
        External::new(self, id.into())
    }

    /// Starts a Nexus operation of a service at an endpoint.
    #[doc = example!(r#"let price: u64 = cx.nexus("store", "shop", "price", "tea").await?;"#)]
    #[track_caller]
    pub fn nexus<Out: DeserializeOwned>(
        &self,
        endpoint: &str,
        service: &str,
        operation: &str,
        input: impl Serialize,
    ) -> Operation<Out> {
        Operation::schedule(self, [endpoint, service, operation], codec::encode(&input), Location::caller())
    }

    /// Maps items to futures and runs at most `window` of them concurrently. Results are in the order of the items.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[activity(start_to_close = "5s")] async fn count(page: u64) -> Result<u64> { Ok(page) }
    /// # #[workflow] async fn pages(cx: &Cx) -> Result<u64> {
    /// let words = cx.each(0..10_000, 100, |page| cx.call(count, page)).try_fold(0, |sum, words| sum + words).await?;
    /// # Ok(words) }
    /// ```
    pub fn each<I, F, T>(&self, items: I, window: usize, begin: F) -> Each<I::IntoIter, F, T>
    where
        I: IntoIterator,
        F: FnMut(I::Item) -> T,
        T: IntoFuture,
    {
        Each::new(items.into_iter(), window, begin)
    }

    /// Limits the time spent waiting for a future. On expiry, returns `Err(Elapsed)` and cancels the future.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[activity(start_to_close = "5s")] async fn think(about: String) -> Result<String> { Ok(about) }
    /// # #[workflow] async fn ask(cx: &Cx) -> Result<String> {
    /// let answer = cx.timeout(Duration::from_secs(30), cx.call(think, "life")).await??;
    /// # Ok(answer) }
    /// ```
    #[track_caller]
    pub fn timeout<T: IntoFuture>(&self, after: Duration, future: T) -> Timeout<T::IntoFuture> {
        Timeout::new(future.into_future(), self.sleep(after))
    }

    /// Starts a durable timer. The server tracks it, so it survives worker restarts and may last for years.
    #[doc = example!("cx.sleep(30 * MINUTE).await?;")]
    #[track_caller]
    pub fn sleep(&self, duration: Duration) -> Sleep {
        Sleep::start(self, duration, Location::caller())
    }

    /// Starts a durable timer that fires at `until`, measured against [`Cx::now`].
    #[doc = example!("cx.sleep_until(cx.info().start_time + 30 * MINUTE).await?;")]
    #[track_caller]
    pub fn sleep_until(&self, until: SystemTime) -> Sleep {
        self.sleep(until.duration_since(self.now()).unwrap_or_default())
    }

    /// The default signal channel, which receives what clients send with `handle.send(..)`.
    #[doc = example!("let message: String = cx.inbox().recv().await?;")]
    pub fn inbox<M: DeserializeOwned>(&self) -> Inbox<M> {
        self.signal(INBOX_SIGNAL)
    }

    /// The channel of the signals named `name`, including those that arrived before this call.
    #[doc = example!(r#"let percent: u32 = cx.signal("discount").recv().await?;"#)]
    pub fn signal<M: DeserializeOwned>(&self, name: &str) -> Inbox<M> {
        Inbox::new(self, name)
    }

    /// The channel of the updates named `name`, which clients send with `handle.update(..)`.
    #[doc = example!(
        r#"let (cents, reply) = cx.updates::<u64>("add").recv().await?;"#,
        "reply.send(cents + 500);"
    )]
    pub fn updates<M: DeserializeOwned + 'static>(&self, name: &str) -> Updates<M> {
        Updates::new(self, name)
    }

    /// Publishes the workflow's state for queries. It is the result of the built-in query `state`, and the first
    /// argument of every [`Cx::on_query`] handler.
    ///
    /// # Panics
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is fixed.
    #[doc = example!(r#"cx.publish(&["ordered", "paid"]);"#)]
    pub fn publish<S: Serialize + ?Sized>(&self, state: &S) {
        match codec::encode(state) {
            Ok(payload) => self.state.publish(payload),
            Err(error) => panic!("cx.publish: {error}"),
        }
    }

    /// Registers a handler for the query `name`. It receives the last published state.
    #[doc = example!(r#"cx.on_query("total", |prices: &Vec<u64>| prices.iter().sum::<u64>());"#)]
    pub fn on_query<S, Out>(&self, name: &str, answer: impl Fn(&S) -> Out + 'static)
    where
        S: DeserializeOwned,
        Out: Serialize,
    {
        self.on_query_with(name, move |state: &S, (): ()| answer(state));
    }

    /// Registers a handler for the query `name`. It receives the last published state and the query's argument.
    #[doc = example!(r#"cx.on_query_with("price", |prices: &Vec<u64>, at: usize| prices.get(at).copied());"#)]
    pub fn on_query_with<S, In, Out>(&self, name: &str, answer: impl Fn(&S, In) -> Out + 'static)
    where
        S: DeserializeOwned,
        In: DeserializeOwned,
        Out: Serialize,
    {
        let handler: QueryHandler = Rc::new(move |args: Option<&Payloads>, published: Option<&Payload>| {
            let published = published.ok_or("the workflow has not published its state (yet)")?;
            let state = codec::decode(published).map_err(|error| error.to_string())?;
            let args = codec::decode_one(args).map_err(|error| error.to_string())?;
            codec::encode_one(&answer(&state, args)).map_err(|error| error.to_string())
        });
        self.state.add_query(name.to_owned(), handler);
    }

    /// Runs a side effect: computes a small value once and records it in the history. A replay returns the recorded
    /// value without calling `compute`. Use it for quick, infallible code, and an activity for anything else.
    ///
    /// # Panics
    /// If the value cannot be converted to and from JSON. The workflow task then fails until the code is fixed.
    #[doc = example!(r#"let first_process = cx.run("process", std::process::id).await;"#)]
    pub async fn run<T: Recordable>(&self, name: &str, compute: impl FnOnce() -> T) -> T {
        let data = match self.state.value(name) {
            (_, Some(Recorded::Known(data))) => Ok(data),
            (seq, Some(Recorded::Compute)) => {
                codec::encode(&compute()).inspect(|data| self.state.record_value(seq, name, data.clone()))
            }
            // The engine reports the non-determinism; the workflow must not proceed.
            (_, None) => std::future::pending().await,
        };
        // Decode on the first execution too, so that a lossy encoding gives the same value as in a replay.
        data.and_then(|data| codec::decode(&data)).unwrap_or_else(|error| panic!("cx.run({name:?}): {error}"))
    }

    /// Closes this run and starts a new one with the same workflow id and an empty history. Never returns.
    ///
    /// Unread signals and a cancellation request carry over. So do the memo, search attributes and retry policy, which
    /// [`NextRun`] can override.
    ///
    /// If more than 2 MiB of signals are unread, the workflow function restarts within the current run instead.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// #[workflow]
    /// async fn countdown(cx: &Cx, from: u32) -> Result<()> {
    ///     match from {
    ///         0 => Ok(()),
    ///         n => match cx.continue_as_new(countdown, n - 1).await {},
    ///     }
    /// }
    /// ```
    ///
    /// # Panics
    /// If the input cannot be serialized as JSON. The workflow task then fails until the code is fixed.
    pub fn continue_as_new<W: Workflow>(
        &self,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> NextRun {
        match input.with(W::encode) {
            Ok(input) => NextRun::new(self, W::NAME, input),
            Err(error) => panic!("cx.continue_as_new: {error}"),
        }
    }

    /// Calls [`Cx::continue_as_new`] if [`Cx::is_history_long`]. Call it in every iteration of a long-running loop.
    #[doc = example!(
        "loop {",
        "    cx.continue_as_new_if_long(order, 500).await;",
        "    cx.sleep(MINUTE).await?;",
        "}"
    )]
    pub async fn continue_as_new_if_long<W: Workflow>(
        &self,
        workflow: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) {
        if self.is_history_long() {
            match self.continue_as_new(workflow, input).await {}
        }
    }

    /// Whether the workflow should continue as new: the server suggests it, or the history has 4,096 events or more.
    /// False while more than 2 MiB of signals are unread, because they could not carry over.
    #[doc = example!(
        "while !cx.is_history_long() {",
        "    cx.call(charge, 500).await?;",
        "}"
    )]
    pub fn is_history_long(&self) -> bool {
        let (events, _, suggested) = self.state.history();
        (suggested || events >= HISTORY_EVENTS_LONG) && self.state.can_carry_unread()
    }

    /// The length of the history, in events.
    #[doc = example!("cx.publish(&cx.history_length());")]
    pub fn history_length(&self) -> u64 {
        self.state.history().0.unsigned_abs()
    }

    /// Runs `work` in a scope that workflow cancellation does not affect, for cleanup.
    #[doc = example!(
        "if cx.sleep(MINUTE).await.is_err() {",
        "    cx.shielded(async { cx.call(charge, 50).await }).await?;",
        "}"
    )]
    pub fn shielded<F: Future>(&self, work: F) -> Shielded<F> {
        Shielded::new(self, work)
    }

    /// Waits until cancellation of the workflow is requested.
    #[doc = example!("cx.cancelled().await;")]
    pub fn cancelled(&self) -> WaitCancelled {
        WaitCancelled::new(self)
    }

    /// Whether cancellation of the workflow has been requested.
    #[doc = example!("let fee = if cx.is_cancelled() { 50 } else { 0 };")]
    pub fn is_cancelled(&self) -> bool {
        self.state.is_cancelled()
    }

    /// Runs futures concurrently and returns all their results, in input order.
    #[doc = example!("let outcomes = cx.join_all([100, 200].map(|cents| cx.call(charge, cents))).await;")]
    pub fn join_all<I>(&self, futures: I) -> JoinAll<<I::Item as IntoFuture>::IntoFuture>
    where
        I: IntoIterator,
        I::Item: IntoFuture,
    {
        JoinAll::new(futures)
    }

    /// Returns the index and result of the first future to finish, and cancels the others.
    #[doc = example!(
        r#"let (first, paid) = cx.select_all(["eu", "us"].map(|at| cx.call(charge, 1).queue(at))).await;"#
    )]
    pub fn select_all<I>(&self, futures: I) -> SelectAll<<I::Item as IntoFuture>::IntoFuture>
    where
        I: IntoIterator,
        I::Item: IntoFuture,
    {
        SelectAll::new(futures)
    }

    /// The workflow's deterministic time: the start of the current workflow task. It does not advance between awaits.
    #[doc = example!("let due = cx.now() + 30 * MINUTE;")]
    pub fn now(&self) -> SystemTime {
        self.state.now()
    }

    /// A deterministic random number, the same in every replay.
    #[doc = example!("let ticket = cx.random();")]
    pub fn random(&self) -> u64 {
        self.state.with_random(|random| random.next_u64())
    }

    /// A deterministic random number in `[0, bound)`, the same in every replay.
    #[doc = example!("cx.sleep(Duration::from_secs(cx.random_below(60))).await?;")]
    pub fn random_below(&self, bound: u64) -> u64 {
        self.state.with_random(|random| random.below(bound))
    }

    /// A deterministic random UUID, the same in every replay.
    #[doc = example!(r#"let invoice = format!("invoice-{}", cx.uuid());"#)]
    pub fn uuid(&self) -> uuid::Uuid {
        self.state.with_random(|random| random.uuid())
    }

    /// Whether this run takes the new branch of the code change `id` (patching). False only when replaying a run that
    /// passed this point before the change was deployed.
    #[doc = example!(
        r#"if cx.patched("fee") {"#,
        "    cx.call(charge, 50).await?;",
        "}"
    )]
    pub fn patched(&self, id: &str) -> bool {
        self.state.patched(id, false)
    }

    /// Deprecates a patch, once no run on the old branch remains. Remove the old branch with it; remove this call too
    /// once no run has the original patch marker.
    #[doc = example!(
        r#"cx.deprecate_patch("fee");"#,
        "cx.call(charge, 50).await?;"
    )]
    pub fn deprecate_patch(&self, id: &str) {
        self.state.patched(id, true);
    }

    /// Upserts a search attribute, which list filters can match.
    ///
    /// # Panics
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is fixed.
    #[doc = example!(r#"cx.set_search_attribute("Region", "eu");"#)]
    pub fn set_search_attribute(&self, name: &str, value: impl Serialize) {
        match codec::encode_attribute(&value) {
            Ok(payload) => self.state.upsert_search_attributes([(name.to_owned(), payload)].into()),
            Err(error) => panic!("cx.set_search_attribute: {error}"),
        }
    }

    /// A search attribute of the workflow. `None` if it is absent or not a `T`.
    #[doc = example!(r#"let region: Option<String> = cx.search_attribute("Region");"#)]
    pub fn search_attribute<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        codec::decode(&self.state.search_attribute(name)?).ok()
    }

    /// A header field that the workflow was started with. `None` if it is absent or not a `T`.
    #[doc = example!(r#"let tenant: Option<String> = cx.header("tenant");"#)]
    pub fn header<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        codec::decode(&self.state.header(name)?).ok()
    }

    /// Upserts a memo field: metadata that lists return but cannot filter by. `()` removes the field.
    ///
    /// # Panics
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is fixed.
    #[doc = example!(r#"cx.set_memo("note", "paid twice");"#)]
    pub fn set_memo(&self, key: &str, value: impl Serialize) {
        match codec::encode(&value) {
            Ok(payload) => self.state.upsert_memo([(key.to_owned(), payload)].into()),
            Err(error) => panic!("cx.set_memo: {error}"),
        }
    }

    /// A memo field of the workflow. `None` if it is absent or not a `T`.
    #[doc = example!(r#"let note: Option<String> = cx.memo("note");"#)]
    pub fn memo<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        codec::decode(&self.state.memo(key)?).ok()
    }

    /// Information about this run.
    #[doc = example!("let is_retry = cx.info().attempt > 1;")]
    pub fn info(&self) -> &Info {
        &self.state.info
    }

    /// Whether the code is being replayed. Use it only to suppress logs; branching on it breaks determinism.
    #[doc = example!(
        "if !cx.is_replaying() {",
        r#"    println!("paid");"#,
        "}"
    )]
    pub fn is_replaying(&self) -> bool {
        self.state.is_replaying()
    }
}
