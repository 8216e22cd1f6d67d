//! Reading the stream of a workflow.
//!
//! A reader follows one run at a time. It catches up with queries, which add nothing to the history
//! and also work in closed runs. Those have the items that did not carry over continue-as-new. At
//! the end of an open run, it waits for new items with updates.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll as TaskPoll, ready};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use serde::de::DeserializeOwned;
use tonic::{Code, Status};

use super::chain::{Chain, next_run};
use super::execution::ExecutionStatus;
use super::query::Query;
use super::update::{ABANDONED, Update};
use crate::codec;
use crate::error::{AppError as _, ClientError, UpdateError};
use crate::stream::{DRAINING, Item, POLL, Page, Poll, TRUNCATED};

/// The pause before an open run is asked again that could not make a poll wait.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The items of a topic, each once and in order; see
/// [`Handle::subscribe`](super::Handle::subscribe).
#[must_use = "nothing is sent until `next` is awaited"]
pub struct Subscription<T> {
    items: BoxStream<'static, Result<Item, ClientError>>,
    types: PhantomData<fn() -> T>,
}

/// An item of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamItem<T> {
    /// The position among the items of all topics of the workflow. To go on after this item,
    /// subscribe from `offset + 1`.
    pub offset: u64,
    /// The published value.
    pub value: T,
}

impl<T: DeserializeOwned> Subscription<T> {
    pub(super) fn new(chain: Chain, topic: &str, offset: u64) -> Self {
        let reader = Reader {
            chain,
            topic: topic.to_owned(),
            offset,
            run_id: String::new(),
            exhausted_run_id: String::new(),
            is_truncated: false,
            step: Step::Start,
            items: VecDeque::new(),
        };
        let items = stream::try_unfold(reader, async |mut reader| {
            Ok(reader.next().await?.map(|item| (item, reader)))
        });
        Self { items: items.fuse().boxed(), types: PhantomData }
    }

    /// Waits for the next item, like `StreamExt::next`. No item is lost if the future is dropped.
    #[doc = example!("let first = handle.subscribe(order::news, 0).next().await.transpose()?;")]
    pub async fn next(&mut self) -> Option<Result<StreamItem<T>, ClientError>> {
        stream::StreamExt::next(self).await
    }
}

impl<T: DeserializeOwned> Stream for Subscription<T> {
    type Item = Result<StreamItem<T>, ClientError>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> TaskPoll<Option<Self::Item>> {
        let decode = |item: Result<Item, ClientError>| {
            let Item { entry, offset } = item?;
            Ok(StreamItem { offset, value: codec::decode(&entry.payload()?)? })
        };
        TaskPoll::Ready(ready!(self.items.poll_next_unpin(context)).map(decode))
    }
}

struct Reader {
    chain: Chain,
    topic: String,
    /// The first offset that has not been read.
    offset: u64,
    run_id: String,
    /// The last closed run that was read to its end.
    exhausted_run_id: String,
    /// An update has shown that the run no longer has the item at `offset`.
    is_truncated: bool,
    step: Step,
    /// Read, and not yet returned.
    items: VecDeque<Item>,
}

enum Step {
    Start,
    Update,
    Query,
    End,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Item>, ClientError> {
        while self.items.is_empty() {
            self.step = match self.step {
                Step::Start => {
                    self.run_id = self.chain.latest().await?.execution.run_id;
                    Step::Query
                }
                Step::Update => self.update().await?,
                Step::Query => self.query().await?,
                Step::End => return self.check_not_reset().await.map(|()| None),
            };
        }
        Ok(self.items.pop_front())
    }

    async fn update(&mut self) -> Result<Step, ClientError> {
        // A run takes offset 0 for its oldest item. Only the items of all topics show whether that
        // is the first one.
        let topics = if self.offset == 0 { Vec::new() } else { vec![self.topic.clone()] };
        let poll = codec::encode_one(&Poll { topics, from_offset: self.offset });
        let update = Update::<Page>::new(self.chain.clone(), POLL, poll);

        match update.result_in(&self.run_id).await {
            Ok(page) if self.offset == 0 && self.has_gap_before(&page) => {
                self.is_truncated = true;
                return Ok(Step::Query);
            }
            Ok(page) => {
                let next = if page.more_ready { Step::Query } else { Step::Update };
                self.accept(page);
                return Ok(next);
            }
            Err(UpdateError::Failed(error)) => match error.kind().as_str() {
                TRUNCATED => {
                    self.is_truncated = true;
                    return Ok(Step::Query);
                }
                DRAINING | ABANDONED => {}
                _ => {
                    let message = format!("cannot read the stream of {:?}: {error}", self.chain.id);
                    return Err(Status::failed_precondition(message).into());
                }
            },
            // The run is closing or closed, or has reached a limit on its updates.
            Err(UpdateError::Client(error)) => match error.code() {
                Some(Code::NotFound | Code::FailedPrecondition | Code::ResourceExhausted) => {}
                _ => return Err(error),
            },
        }

        match self.chain.describe(&self.run_id).await?.execution.status {
            // The next run usually has the missing items, and needs no replay to answer.
            ExecutionStatus::ContinuedAsNew => self.enter_next_run().await?,
            ExecutionStatus::Running => tokio::time::sleep(RETRY_DELAY).await,
            _ => {}
        }
        Ok(Step::Query)
    }

    async fn query(&mut self) -> Result<Step, ClientError> {
        // First, because only a run that had closed before the query has shown all its items.
        let run = self.chain.describe(&self.run_id).await?.execution;
        if run.status == ExecutionStatus::Paused {
            tokio::time::sleep(RETRY_DELAY).await;
            return Ok(Step::Query);
        }

        let poll = codec::encode_one(&Poll { topics: Vec::new(), from_offset: self.offset });
        let query = Query::<Page>::new(self.chain.clone(), POLL, poll).of_run(&self.run_id);
        let page = match query.await {
            Ok(page) => page,
            // No worker runs yet, the run is stalled, or its SDK lacks the query. An update waits.
            Err(_) if run.close_time.is_none() && !self.is_truncated => return Ok(Step::Update),
            Err(error) => return Err(error),
        };
        self.is_truncated = false;

        if self.has_gap_before(&page) {
            let previous = self.chain.continued_from(&self.run_id).await?;
            if let Some(previous) = previous.filter(|run_id| *run_id != self.exhausted_run_id) {
                self.run_id = previous;
                return Ok(Step::Query);
            }
            if self.offset > 0 {
                return Err(ClientError::NotFound(format!(
                    "the stream of {:?} no longer has the item at offset {}",
                    self.chain.id, self.offset
                )));
            }
        }

        let has_more = page.more_ready;
        self.accept(page);
        if has_more {
            return Ok(Step::Query);
        }
        if run.close_time.is_none() {
            return Ok(Step::Update);
        }
        if run.status != ExecutionStatus::ContinuedAsNew {
            return Ok(Step::End);
        }

        self.exhausted_run_id.clone_from(&self.run_id);
        self.enter_next_run().await?;
        Ok(Step::Query)
    }

    /// Whether a page with all topics begins after the offset that was asked for.
    fn has_gap_before(&self, page: &Page) -> bool {
        page.items.first().map_or(page.next_offset, |item| item.offset) > self.offset
    }

    fn accept(&mut self, page: Page) {
        self.items.extend(page.items.into_iter().filter(|item| item.entry.topic == self.topic));
        self.offset = self.offset.max(page.next_offset);
    }

    async fn enter_next_run(&mut self) -> Result<(), ClientError> {
        let next = next_run(&self.chain.close_event(&self.run_id).await?);
        self.run_id = next.ok_or_else(|| Status::internal("continue-as-new names no next run"))?;
        Ok(())
    }

    /// The run of a reset gives the same offsets to other items, so a reader cannot follow it.
    async fn check_not_reset(&self) -> Result<(), ClientError> {
        if self.chain.run_after_reset(&self.run_id).await?.is_none() {
            return Ok(());
        }
        let message = format!(
            "workflow {:?} was reset, and its stream was rewound; subscribe again",
            self.chain.id
        );
        Err(Status::aborted(message).into())
    }
}
