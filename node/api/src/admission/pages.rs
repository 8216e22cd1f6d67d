//! Buffers for the intermediate pages of workflow task completions.
//!
//! Pages are soft state on the leader of the workflow's shard, and stay encoded until the final
//! page arrives. A worker whose pages are missing then sends them all again.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use everlog_engine::shard::REQUEST_RECORDS_BYTES_MAX;
use everlog_proto::{api::command::v1::Command, prost::Message};
use everlog_state::base::token::TaskToken;
use everlog_types::{budget::Budget, key::RunKey};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::decoded_size;
use crate::checks::dynamic_config::ApiLimits;

/// Maximum number of pages of a completion, as in Temporal. A further one gets `INVALID_ARGUMENT`.
pub(crate) const PAGES_MAX: i32 = 1024;
/// Maximum size of the buffered commands of a task. With the final page, they must fit into one log
/// entry. A task that exceeds this or the next two maximums terminates its workflow.
const TASK_BYTES_MAX: usize = 56 << 20;
const _: () = assert!(TASK_BYTES_MAX + (8 << 20) <= REQUEST_RECORDS_BYTES_MAX);
/// Maximum number of the buffered commands of a task. A decoded command takes a kilobyte, however
/// short it is.
const TASK_COMMANDS_MAX: usize = 1 << 16;
/// Maximum memory that decoding those commands adds. An empty payload takes two bytes, but 120 when
/// it is decoded.
const TASK_DECODED_BYTES_MAX: usize = 192 << 20;
/// The smallest budget of a node. Half of it, the default share of a namespace, holds the largest
/// completion. A page beyond the budget gets `ABORTED`, and the worker sends its pages again.
const NODE_BYTES_MIN: usize = 128 << 20;
/// The memory that is charged in addition to the encoded commands.
const PAGE_OVERHEAD_BYTES: usize = 2048;
const COMMAND_OVERHEAD_BYTES: usize = 64;

/// The effective limit on the buffered commands of one task.
pub(crate) fn task_bytes_max(limits: &ApiLimits) -> usize {
    capped(limits.completion_bytes_max, TASK_BYTES_MAX)
}

/// Applies a maximum to a limit for which zero means unlimited.
fn capped(limit: usize, maximum: usize) -> usize {
    if limit == 0 { maximum } else { limit.min(maximum) }
}

/// The buffers of one node, at most one for each run.
pub struct PageBuffers {
    bytes_max: usize,
    buffers: Arc<Mutex<HashMap<RunKey, Buffer>>>,
    usage: Arc<Mutex<Budget>>,
}

/// The pages of one started task. Their memory is charged until the buffer is dropped.
pub(crate) struct Buffer {
    token: TaskToken,
    /// The encoded commands, by page number.
    pages: BTreeMap<i32, Vec<Vec<u8>>>,
    command_count: usize,
    /// The memory that [`Buffer::take_commands`] adds.
    pub(crate) decoded_bytes: usize,
    command_bytes: usize,
    charged_bytes: usize,
    usage: Arc<Mutex<Budget>>,
    expiry: AbortHandle,
}

/// The reason why a page was not buffered. The task's earlier pages are dropped too.
#[derive(Debug, PartialEq)]
pub(crate) enum Overflow {
    /// The completion is too large, so sending it again cannot help.
    Task,
    /// The budget of the node or of the namespace is in use.
    Budget,
}

impl PageBuffers {
    pub fn new(bytes_max: usize) -> PageBuffers {
        let bytes_max = bytes_max.max(NODE_BYTES_MIN);
        PageBuffers {
            bytes_max,
            buffers: Arc::default(),
            usage: Arc::new(Mutex::new(Budget::new(bytes_max))),
        }
    }

    /// Buffers a page of a started task, which times out after `timeout`. A repeated page is
    /// ignored.
    pub(crate) fn add(
        &self,
        token: &TaskToken,
        timeout: Duration,
        number: i32,
        commands: &[Command],
        limits: &ApiLimits,
    ) -> Result<(), Overflow> {
        let page: Vec<Vec<u8>> = commands.iter().map(Message::encode_to_vec).collect();
        let decoded_bytes: usize =
            page.iter().map(|command| decoded_size::of_encoded::<Command>(command)).sum();

        let mut buffers = self.buffers.lock();
        // The buffer is taken out of the map, so that an overflow drops the earlier pages too.
        let existing = buffers.remove(&token.run).filter(|buffer| buffer.token == *token);
        let mut buffer = existing.unwrap_or_else(|| self.create(token, timeout));
        if !buffer.pages.contains_key(&number) {
            buffer.decoded_bytes += decoded_bytes;
            buffer.insert(
                number,
                page,
                limits,
                capped(limits.all_completions_bytes_max, self.bytes_max),
            )?;
        }
        buffers.insert(token.run.clone(), buffer);
        Ok(())
    }

    /// Removes the buffer of a started task.
    pub(crate) fn take(&self, token: &TaskToken) -> Option<Buffer> {
        self.buffers.lock().remove(&token.run).filter(|buffer| buffer.token == *token)
    }

    fn create(&self, token: &TaskToken, timeout: Duration) -> Buffer {
        let buffers = self.buffers.clone();
        let run = token.run.clone();
        let expiry = tokio::spawn(async move {
            tokio::time::sleep(timeout).await;
            buffers.lock().remove(&run);
        });

        Buffer {
            token: token.clone(),
            pages: BTreeMap::new(),
            command_count: 0,
            decoded_bytes: 0,
            command_bytes: 0,
            charged_bytes: 0,
            usage: self.usage.clone(),
            expiry: expiry.abort_handle(),
        }
    }
}

impl Buffer {
    fn insert(
        &mut self,
        number: i32,
        page: Vec<Vec<u8>>,
        limits: &ApiLimits,
        budget: usize,
    ) -> Result<(), Overflow> {
        let bytes: usize = page.iter().map(Vec::len).sum();
        self.command_count += page.len();
        self.command_bytes += bytes;
        if self.command_bytes > task_bytes_max(limits)
            || self.command_count > TASK_COMMANDS_MAX
            || self.decoded_bytes > TASK_DECODED_BYTES_MAX
        {
            return Err(Overflow::Task);
        }

        let charge = bytes + PAGE_OVERHEAD_BYTES + page.len() * COMMAND_OVERHEAD_BYTES;
        let share = capped((budget as f64 * limits.completions_namespace_ratio) as usize, budget);
        let mut usage = self.usage.lock();
        let namespace = &self.token.workflow().namespace_id;
        let is_within_settings =
            usage.total() + charge <= budget && usage.held(namespace) + charge <= share;
        if !(is_within_settings && usage.try_acquire(namespace, charge)) {
            return Err(Overflow::Budget);
        }

        self.charged_bytes += charge;
        self.pages.insert(number, page);
        Ok(())
    }

    /// Takes the commands of the first `count` pages, in order. The error is the number of a
    /// missing page.
    pub(crate) fn take_commands(&mut self, count: i32) -> Result<Vec<Command>, i32> {
        let mut commands = Vec::new();
        for number in 0..count {
            for encoded in self.pages.remove(&number).ok_or(number)? {
                commands.push(Command::decode(encoded.as_slice()).map_err(|_| number)?);
            }
        }
        Ok(commands)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.expiry.abort();
        self.usage.lock().release(&self.token.workflow().namespace_id, self.charged_bytes);
    }
}

#[cfg(test)]
mod tests {
    use everlog_state::base::token::TokenTask;
    use everlog_types::key::WorkflowKey;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn token(namespace: &str, run_id: &str) -> TaskToken {
        let task = TokenTask::Workflow {
            scheduled_event_id: 2,
            started_event_id: 3,
            attempt: 1,
            nonce: 7,
            request_id: String::new(),
            start: Default::default(),
        };
        TaskToken { run: WorkflowKey::new(&namespace.into(), "w").run(run_id), task }
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_has_a_share_of_the_budget_until_its_tasks_time_out() {
        let four_pages = 4 * (PAGE_OVERHEAD_BYTES + COMMAND_OVERHEAD_BYTES);
        let limits = ApiLimits { all_completions_bytes_max: four_pages, ..ApiLimits::default() };
        let buffers = PageBuffers::new(0);
        let add = |(namespace, run_id)| {
            buffers
                .add(&token(namespace, run_id), TIMEOUT, 0, &[Command::default()], &limits)
                .is_ok()
        };
        let runs = [("a", "1"), ("a", "2"), ("a", "3"), ("b", "1"), ("b", "2"), ("c", "1")];
        assert_eq!(runs.map(add), [true, true, false, true, true, false]);
        let completing = buffers.take(&token("a", "1"));
        assert!(!add(("c", "1")));
        drop(completing);
        assert!(add(("c", "1")));
        tokio::time::sleep(2 * TIMEOUT).await;
        assert_eq!(buffers.usage.lock().total(), 0);
    }

    #[tokio::test]
    async fn empty_payloads_are_limited_by_their_number() {
        use everlog_proto::api::{
            command::v1::{
                CompleteWorkflowExecutionCommandAttributes as Complete, command::Attributes,
            },
            common::v1::{Payload, Payloads},
        };
        let result = Some(Payloads {
            payloads: vec![Payload::default(); TASK_DECODED_BYTES_MAX / 8 / size_of::<Payload>()],
            ..Payloads::default()
        });
        let attributes =
            Some(Attributes::CompleteWorkflowExecutionCommandAttributes(Complete { result }));
        let (buffers, page) = (PageBuffers::new(0), [Command { attributes, ..Command::default() }]);
        let add =
            |number| buffers.add(&token("a", "1"), TIMEOUT, number, &page, &ApiLimits::default());
        assert_eq!(((0..7).try_for_each(add), add(7)), (Ok(()), Err(Overflow::Task)));
    }

    #[tokio::test]
    async fn empty_commands_are_limited_by_their_number() {
        let (buffers, page) =
            (PageBuffers::new(0), vec![Command::default(); TASK_COMMANDS_MAX / 64]);
        let add =
            |number| buffers.add(&token("a", "1"), TIMEOUT, number, &page, &ApiLimits::default());
        assert_eq!(((0..64).try_for_each(add), add(64)), (Ok(()), Err(Overflow::Task)));
    }
}
