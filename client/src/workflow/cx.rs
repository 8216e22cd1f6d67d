//! The workflow context: the only interface between workflow code and the outside.
//!
//! It is a facade: the futures and receivers that it creates work on the state of the run, and do
//! not know it.

use std::future::{Future, IntoFuture};
use std::panic::Location;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::condition::{WAITS_FOR_ITSELF, wait_for_handlers};
use super::{
    Branch, Call, Child, Each, INBOX_SIGNAL, Info, JoinAll, Local, NextRun, Operation, Saga,
    SelectAll, Shielded, Signals, Sleep, State, Timeout, Untyped, Updates, WaitCancelled,
    WaitUntil, Workflow,
};
use crate::activity::{Activity, ActivityOptions};
use crate::codec::{self, Argument, CodecError, Payload};
use crate::error::{AppError, CallError, Error, Result};
use crate::replay::meaning::{Encoded, Reread};
use crate::replay::run::STATE_QUERY;
use crate::replay::state::{FIRST_EVENT_ID, Recorded, RunState};

/// History length at which [`Cx::continue_as_new_if_long`] continues as new even without the
/// server's suggestion.
const HISTORY_EVENTS_LONG: i64 = 4_096;

/// The workflow context: activities, child workflows, timers, signals, updates and queries. It is
/// not `Send`.
#[derive(Clone)]
pub struct Cx {
    pub(super) state: Rc<RunState>,
}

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
    pub(super) fn new(state: Rc<RunState>) -> Self {
        Self { state }
    }

    /// Schedules an activity immediately, with the options of its `#[activity]` attribute. The
    /// methods of [`Call`] override them.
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
        Call::schedule(
            &self.state,
            A::NAME,
            self.activity_input::<A>(input),
            activity().options(),
            Location::caller(),
        )
    }

    /// Schedules an activity by type name, for example one implemented in another language. `input`
    /// is `()`, one argument, or a tuple of several. Set a start-to-close or schedule-to-close
    /// timeout.
    #[doc = example!(
        r#"let text: String = cx.call_named("translate", "tea").start_to_close(MINUTE).await?;"#
    )]
    #[track_caller]
    pub fn call_named<Out: DeserializeOwned>(
        &self,
        name: &str,
        input: impl Serialize,
    ) -> Call<Out> {
        Call::schedule(
            &self.state,
            name,
            self.state.encode(None, || codec::encode_args(&input)),
            ActivityOptions::default(),
            Location::caller(),
        )
    }

    /// Runs a local activity: on this worker, within the current workflow task. It bypasses the
    /// task queue and records one event instead of three. Use it for short operations; it is
    /// repeated if the worker crashes.
    #[doc = example!("let paid = cx.local(charge, 500).await?;")]
    #[track_caller]
    pub fn local<A: Activity>(
        &self,
        activity: impl FnOnce() -> A,
        input: impl Argument<A::Input>,
    ) -> Local<A::Output, A::Error> {
        Local::start(
            &self.state,
            A::NAME,
            self.activity_input::<A>(input),
            activity().options(),
            Location::caller(),
        )
    }

    fn activity_input<A: Activity>(
        &self,
        input: impl Argument<A::Input>,
    ) -> Result<Encoded, CodecError> {
        let reread: Reread = |recorded| A::encode(&A::decode(Some(recorded)).ok()?).ok();
        self.state.encode(Some(reread), || input.with(A::encode))
    }

    /// Starts a child workflow. See [`Child`] for the options; `.await` waits for its result.
    #[doc = example!("let paid = cx.child(order, 500).await?;")]
    #[track_caller]
    pub fn child<W: Workflow>(
        &self,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Child<W::Output, W::Error> {
        let reread: Reread = |recorded| W::encode(&W::decode(Some(recorded)).ok()?).ok();
        let input = self.state.encode(Some(reread), || input.with(W::encode));
        Child::start(&self.state, W::NAME, input, Location::caller())
    }

    /// Starts a child workflow by type name, for example one implemented in another language.
    /// `input` is `()`, one argument, or a tuple of several.
    #[doc = example!(r#"let text: String = cx.child_named("Greeting", "Ada").queue("python").await?;"#)]
    #[track_caller]
    pub fn child_named<Out: DeserializeOwned>(
        &self,
        name: &str,
        input: impl Serialize,
    ) -> Child<Out> {
        let input = self.state.encode(None, || codec::encode_args(&input));
        Child::start(&self.state, name, input, Location::caller())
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
        Operation::schedule(
            &self.state,
            [endpoint, service, operation],
            self.state.encode(None, || codec::encode_one(&input)),
            Location::caller(),
        )
    }

    /// Maps items to futures and runs at most `window` of them concurrently. Results are in the
    /// order of the items.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[activity(start_to_close = "5s")] async fn count(page: u64) -> Result<u64> { Ok(page) }
    /// # #[workflow] async fn pages(cx: &Cx) -> Result<u64> {
    /// let words = cx.each(0..10_000, 100, |page| cx.call(count, page)).try_fold(0, |sum, words| sum + words).await?;
    /// # Ok(words) }
    /// ```
    #[track_caller]
    pub fn each<I, F, T>(&self, items: I, window: usize, begin: F) -> Each<I::IntoIter, F, T>
    where
        I: IntoIterator,
        F: FnMut(I::Item) -> T,
        T: IntoFuture,
    {
        Each::new(&self.state, items.into_iter(), window, begin)
    }

    /// Limits the time spent waiting for a future. On expiry, returns `Err(Elapsed)` and cancels
    /// the future.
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

    /// Starts a durable timer. The server tracks it, so it survives worker restarts and may last
    /// for years.
    #[doc = example!("cx.sleep(30 * MINUTE).await?;")]
    #[track_caller]
    pub fn sleep(&self, duration: Duration) -> Sleep {
        Sleep::start(&self.state, duration, Location::caller())
    }

    /// Starts a durable timer that fires at `until`, measured against [`Cx::now`].
    #[doc = example!("cx.sleep_until(cx.info().start_time + 30 * MINUTE).await?;")]
    #[track_caller]
    pub fn sleep_until(&self, until: SystemTime) -> Sleep {
        self.sleep(until.duration_since(self.now()).unwrap_or_default())
    }

    /// A receiver of the signal `inbox`, which clients send with `handle.send(..)`.
    ///
    /// Written as `cx.inbox::<M>()` in the workflow function itself, it [declares](super::message)
    /// the signal, as the parameter `inbox: Signals<M>` would.
    #[doc = example!("let message = cx.inbox::<String>().recv().await?;")]
    pub fn inbox<M: DeserializeOwned>(&self) -> Signals<M> {
        self.signals(INBOX_SIGNAL)
    }

    /// A receiver of signals that are not [declared](super::message), including those that arrived
    /// before this call. Only untyped calls can send them.
    #[doc = example!(r#"let percent: u32 = cx.signals(&format!("vote-{token}")).recv().await?;"#)]
    pub fn signals<M: DeserializeOwned>(&self, name: &str) -> Signals<M> {
        Signals::new(&self.state, name)
    }

    /// A receiver of updates that are not [declared](super::message). Only untyped calls can send
    /// them, and only while a receiver exists. All receivers of a name share its queue and its
    /// validators.
    #[doc = example!(
        r#"let (cents, reply) = cx.updates::<u64>(&format!("bid-{token}")).recv().await?;"#,
        "reply.send(cents + 500);"
    )]
    pub fn updates<In: DeserializeOwned + 'static>(&self, name: &str) -> Updates<In, Untyped> {
        Updates::new(&self.state, name)
    }

    /// Sets the result of the untyped query `state`, for the CLI, the Web UI and `handle.state()`.
    /// A [`State`] parameter is the typed alternative.
    ///
    /// # Panics
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is
    /// fixed.
    #[doc = example!(r#"cx.publish(&["ordered", "paid"]);"#)]
    pub fn publish<S: Serialize + ?Sized>(&self, state: &S) {
        let state = codec::encode_one(state).unwrap_or_else(|error| panic!("cx.publish: {error}"));
        self.state.add_query(STATE_QUERY.to_owned(), Rc::new(move |_| Ok(state.clone())));
    }

    /// Creates a variable that concurrent branches, validators and queries share.
    #[doc = example!("let items = cx.state(Vec::new());", r#"items.modify(|items| items.push("tea"));"#)]
    pub fn state<T>(&self, value: T) -> State<T> {
        State::new(&self.state, value)
    }

    /// Waits until `condition` holds. It is evaluated at once, and again whenever other code of the
    /// workflow has run. The passing of time alone does not evaluate it; use [`Cx::timeout`] for a
    /// deadline.
    #[doc = example!("cx.wait_until(|| total.get() >= 500).await?;")]
    #[track_caller]
    pub fn wait_until<F: Fn() -> bool>(&self, condition: F) -> WaitUntil<F> {
        WaitUntil::new(&self.state, condition, Location::caller())
    }

    /// Waits until every update that the workflow has received is answered, and no other branch
    /// handles a signal or runs a saga. A branch handles a signal until it asks for the next one of
    /// that name, or ends.
    ///
    /// New messages are held back meanwhile, so that steady senders do not prolong the wait. A
    /// cancellation does not end it.
    ///
    /// # Panics
    /// Inside a handler, which would wait for itself.
    #[doc = example!("cx.all_handlers_finished().await;")]
    #[track_caller]
    pub fn all_handlers_finished(&self) -> impl Future<Output = ()> {
        wait_for_handlers(&self.state, Location::caller())
    }

    /// Runs a side effect: computes a small value once and records it in the history. A replay
    /// returns the recorded value without calling `compute`. Use it for quick, infallible code, and
    /// an activity for anything else.
    ///
    /// # Panics
    /// If the value cannot be converted to and from JSON. The workflow task then fails until the
    /// code is fixed.
    #[doc = example!(r#"let first_process = cx.run("process", std::process::id).await;"#)]
    pub async fn run<T: Recordable>(&self, name: &str, compute: impl FnOnce() -> T) -> T {
        let what = || format!("the value of run({name:?})");
        let value = match self.state.value(name) {
            (_, Some(Recorded::Known { event_id, data })) => {
                self.state.decode(event_id, what, || codec::decode(&data))
            }
            (seq, Some(Recorded::Compute)) => {
                let data = codec::encode(&self.state.compute(seq, compute));
                if let Ok(data) = &data {
                    self.state.record_value(seq, name, data.clone());
                }

                // Decode on the first execution too, so that a lossy encoding gives the same value
                // as in a replay.
                let value = data.and_then(|data| codec::decode(&data));
                Some(value.unwrap_or_else(|error| panic!("cx.run({name:?}): {error}")))
            }
            (_, None) => None,
        };

        match value {
            Some(value) => value,
            // The task has failed, and the workflow must not proceed.
            None => std::future::pending().await,
        }
    }

    /// Closes this run and starts a new one with the same workflow id and an empty history. Never
    /// returns.
    ///
    /// Unread signals and a cancellation request carry over. So do the memo, search attributes and
    /// retry policy, which [`NextRun`] can override.
    ///
    /// The run first waits for [running handlers](Cx::all_handlers_finished) and detached calls;
    /// new updates wait for the next run. If accepted updates are still queued, or more than 2 MiB
    /// of signals are unread, the workflow function starts again with the new input within the
    /// current run, and can receive them. That is impossible for a different workflow type: its
    /// queued updates fail with the kind `Rejected`. As the run id does not always change, make ids
    /// unique with [`Cx::uuid`] instead. Such a restart cancels the children that a close would
    /// terminate.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// #[workflow]
    /// async fn countdown(cx: &Cx, from: u32) -> Result<()> {
    ///     match from {
    ///         0 => Ok(()),
    ///         n => cx.continue_as_new(countdown, n - 1).await,
    ///     }
    /// }
    /// ```
    ///
    /// # Panics
    /// If the input cannot be serialized as JSON, or if it may be outdated because a handler
    /// changed a [`State`] during the wait. The workflow task then fails until the code is fixed.
    #[track_caller]
    pub fn continue_as_new<W: Workflow>(
        &self,
        _: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> NextRun {
        match self.state.encode(None, || input.with(W::encode)) {
            Ok(input) => NextRun::new(&self.state, W::NAME, input),
            Err(error) => panic!("cx.continue_as_new: {error}"),
        }
    }

    /// Calls [`Cx::continue_as_new`] if [`Cx::is_history_long`]. Call it in every iteration of a
    /// long-running loop.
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
        assert!(!self.state.in_handler.get(), "{WAITS_FOR_ITSELF}");
        if self.is_history_long() {
            self.continue_as_new(workflow, input).await
        }
    }

    /// Whether the workflow should continue as new: the server suggests it, or the history has
    /// 4,096 events or more.
    ///
    /// False while accepted updates are unanswered, another branch handles a signal, a saga is
    /// unfinished, or more than 2 MiB of signals are unread. From then on, new updates wait for the
    /// next run, unless the workflow needs them to proceed or has answered none for 30 seconds.
    #[doc = example!(
        "while !cx.is_history_long() {",
        "    cx.call(charge, 500).await?;",
        "}"
    )]
    pub fn is_history_long(&self) -> bool {
        let (events, _, suggested) = self.state.history();
        (suggested || events >= HISTORY_EVENTS_LONG) && self.prepare_to_continue()
    }

    /// Whether this run is pinned, and its deployment has another current version. The server
    /// reports that with the next workflow task. Like [`Cx::is_history_long`], it is false until
    /// the run can continue as new.
    #[doc = example!(
        "if cx.should_upgrade() || cx.is_history_long() {",
        "    cx.continue_as_new(order, 500).upgrade().await;",
        "}"
    )]
    pub fn should_upgrade(&self) -> bool {
        self.state.has_new_version() && self.prepare_to_continue()
    }

    /// Drains the run. Returns whether it could continue as new without waiting.
    fn prepare_to_continue(&self) -> bool {
        self.state.drain_until_closed();
        self.state.poll_handlers_finished()
            && self.state.can_carry_unread()
            && !self.state.has_queued_updates()
            && !self.state.has_saga()
    }

    /// The length of the history, in events. It counts from 0 again after [`Cx::continue_as_new`],
    /// also if that starts the workflow function again within the current run.
    #[doc = example!("cx.publish(&cx.history_length());")]
    pub fn history_length(&self) -> u64 {
        self.state.events_since_start()
    }

    /// Runs `work` in a scope that workflow cancellation does not affect, for cleanup. It covers
    /// every future that is awaited in it, wherever that was created.
    ///
    /// A `select!` that the cancellation interrupts waits for the cleanup in all its branches.
    /// [`Cx::timeout`] cancels it. Any other drop after its first call is reported as an error.
    #[doc = example!(
        "if cx.sleep(MINUTE).await.is_err() {",
        "    cx.shielded(cx.call(charge, 50)).await?;",
        "}"
    )]
    #[track_caller]
    pub fn shielded<F: IntoFuture>(&self, work: F) -> Shielded<F::IntoFuture> {
        Shielded::new(&self.state, work.into_future())
    }

    /// Runs steps that take effect together or not at all; see [`Saga::step`].
    ///
    /// If `steps` returns an error, or this future is dropped, the steps in flight are cancelled.
    /// Once they have ended, all compensations run, one at a time and in reverse order. A
    /// cancellation does not stop them. A saga that succeeds within the `steps` of another becomes
    /// a part of it, and is undone if that one fails.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[activity(start_to_close = "5s")] async fn book(_part: String) -> Result<()> { Ok(()) }
    /// # #[activity(start_to_close = "5s")] async fn release(_part: String) -> Result<()> { Ok(()) }
    /// # #[workflow] async fn trip(cx: &Cx) -> Result<()> {
    /// cx.saga(async |saga| {
    ///     for part in ["flight", "hotel"] {
    ///         saga.step(cx.call(book, part), cx.call(release, part)).await?;
    ///     }
    ///     Ok(())
    /// })
    /// .await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `steps`. If a compensation fails permanently, the others still run, and the
    /// error has the kind `CompensationFailed`.
    pub async fn saga<T>(&self, steps: impl AsyncFnOnce(&Saga) -> Result<T>) -> Result<T> {
        Saga::run(&self.state, steps).await
    }

    /// Like [`Cx::saga`], for steps that fail with an error type of your own. A cancellation and a
    /// failed compensation reach it as a [`CallError`], like the failure of any call.
    ///
    /// ```
    /// # use everlog_client::prelude::*;
    /// # #[activity(start_to_close = "5s")] async fn book(_seat: u32) -> Result<bool> { Ok(true) }
    /// # #[activity(start_to_close = "5s")] async fn release(_seat: u32) -> Result<()> { Ok(()) }
    /// #[derive(Debug, thiserror::Error, AppError, Serialize, Deserialize)]
    /// enum SeatError {
    ///     #[error("the seat is taken")]
    ///     Taken,
    ///     #[error(transparent)]
    ///     Call(#[from] CallError<Error>),
    /// }
    ///
    /// #[workflow]
    /// async fn reserve(cx: &Cx, seat: u32) -> Result<(), SeatError> {
    ///     cx.saga_with_error(async |saga| {
    ///         let is_booked = saga.step(cx.call(book, seat), cx.call(release, seat)).await?;
    ///         if is_booked { Ok(()) } else { Err(SeatError::Taken) }
    ///     })
    ///     .await
    /// }
    /// ```
    pub async fn saga_with_error<T, E: AppError + From<CallError<Error>>>(
        &self,
        steps: impl AsyncFnOnce(&Saga) -> Result<T, E>,
    ) -> Result<T, E> {
        Saga::run(&self.state, steps).await
    }

    /// Declares that `work` may be dropped unfinished. That is then not reported, and
    /// continue-as-new does not wait for the signals that it handles.
    #[doc = example!(
        "let _background = cx.cancellable(cx.call(charge, 0));",
        "cx.sleep(MINUTE).await?;"
    )]
    #[track_caller]
    pub fn cancellable<F: IntoFuture>(&self, work: F) -> Branch<F::IntoFuture> {
        let mut branch = Branch::new(work);
        branch.options.is_cancellable = true;
        branch
    }

    /// Waits until cancellation of the workflow is requested.
    #[doc = example!("cx.cancelled().await;")]
    #[track_caller]
    pub fn cancelled(&self) -> WaitCancelled {
        WaitCancelled::new(&self.state)
    }

    /// Whether cancellation of the workflow has been requested.
    #[doc = example!("let fee = if cx.is_cancelled() { 50 } else { 0 };")]
    pub fn is_cancelled(&self) -> bool {
        self.state.is_cancelled()
    }

    /// Runs futures concurrently and returns all their results, in input order.
    #[doc = example!("let outcomes = cx.join_all([100, 200].map(|cents| cx.call(charge, cents))).await;")]
    #[track_caller]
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
    #[track_caller]
    pub fn select_all<I>(&self, futures: I) -> SelectAll<<I::Item as IntoFuture>::IntoFuture>
    where
        I: IntoIterator,
        I::Item: IntoFuture,
    {
        SelectAll::new(futures)
    }

    /// The workflow's deterministic time: the start of the current workflow task. It does not
    /// advance between awaits.
    #[doc = example!("let due = cx.now() + 30 * MINUTE;")]
    pub fn now(&self) -> SystemTime {
        self.state.now()
    }

    /// A random number, which stays the same in every replay; see [`Cx::uuid`].
    #[doc = example!("let ticket = cx.random();")]
    #[track_caller]
    pub fn random(&self) -> u64 {
        self.state.random(Location::caller())
    }

    /// A random number in `[0, bound)`, which stays the same in every replay; see [`Cx::uuid`].
    /// Another bound would give another number, so changing it needs [`Cx::patched`].
    #[doc = example!("cx.sleep(Duration::from_secs(cx.random_below(60))).await?;")]
    #[track_caller]
    pub fn random_below(&self, bound: u64) -> u64 {
        self.state.random_below(bound, Location::caller())
    }

    /// A random UUID, which stays the same in every replay.
    ///
    /// This method, [`Cx::random`] and [`Cx::random_below`] have a sequence each. A new release may
    /// add a draw after those that a run has made of the same method. Adding one before them, or
    /// removing one, fails the workflow task unless [`Cx::patched`] guards it.
    #[doc = example!(r#"let invoice = format!("invoice-{}", cx.uuid());"#)]
    #[track_caller]
    pub fn uuid(&self) -> uuid::Uuid {
        self.state.new_uuid(Location::caller())
    }

    /// Whether this run takes the new branch of the code change `id` (patching). False only when
    /// replaying a run that passed this point before the change was deployed.
    #[doc = example!(
        r#"if cx.patched("fee") {"#,
        "    cx.call(charge, 50).await?;",
        "}"
    )]
    pub fn patched(&self, id: &str) -> bool {
        self.state.patched(id, false)
    }

    /// Deprecates a patch, once no run on the old branch remains. Remove the old branch with it;
    /// remove this call too once no run has the original patch marker.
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
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is
    /// fixed.
    #[doc = example!(r#"cx.set_search_attribute("Region", "eu");"#)]
    pub fn set_search_attribute(&self, name: &str, value: impl Serialize) {
        match codec::encode_attribute(&value) {
            Ok(payload) => self.state.upsert_search_attributes([(name.to_owned(), payload)].into()),
            Err(error) => panic!("cx.set_search_attribute: {error}"),
        }
    }

    /// A search attribute of the workflow. The task fails if it is present and not a `T`.
    #[doc = example!(r#"let region: Option<String> = cx.search_attribute("Region");"#)]
    pub fn search_attribute<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        self.decode_field("search attribute", name, &self.state.search_attribute(name)?)
    }

    /// A header field that the workflow was started with. The task fails if it is present and not a
    /// `T`.
    #[doc = example!(r#"let tenant: Option<String> = cx.header("tenant");"#)]
    pub fn header<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        self.decode_field("header", name, &self.state.header(name)?)
    }

    /// Upserts a memo field: metadata that lists return but cannot filter by. `()` removes the
    /// field.
    ///
    /// # Panics
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is
    /// fixed.
    #[doc = example!(r#"cx.set_memo("note", "paid twice");"#)]
    pub fn set_memo(&self, key: &str, value: impl Serialize) {
        match codec::encode(&value) {
            Ok(payload) => self.state.upsert_memo([(key.to_owned(), payload)].into()),
            Err(error) => panic!("cx.set_memo: {error}"),
        }
    }

    /// A memo field of the workflow. The task fails if it is present and not a `T`.
    #[doc = example!(r#"let note: Option<String> = cx.memo("note");"#)]
    pub fn memo<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        self.decode_field("memo", key, &self.state.memo(key)?)
    }

    fn decode_field<T: DeserializeOwned>(
        &self,
        kind: &str,
        name: &str,
        value: &Payload,
    ) -> Option<T> {
        self.state
            .decode(FIRST_EVENT_ID, || format!("the {kind} {name:?}"), || codec::decode(value))
            .flatten()
    }

    /// Information about this run.
    #[doc = example!("let is_retry = cx.info().attempt > 1;")]
    pub fn info(&self) -> &Info {
        &self.state.info
    }

    /// Whether the code is being replayed. Use it only to suppress output or metrics; branching on
    /// it breaks determinism. The events of `tracing` are suppressed automatically.
    #[doc = example!(
        "if !cx.is_replaying() {",
        r#"    println!("paid");"#,
        "}"
    )]
    pub fn is_replaying(&self) -> bool {
        self.state.is_replaying()
    }
}
