//! Large memos, which list rows do not contain. They are read only for the rows that a page
//! returns.

use bytes::Bytes;
use everlog_api::backend::{LIST_BYTES_MAX, ListKind};
use everlog_engine::{
    schedule::ScheduleKey,
    visibility::{MEMO_TAG, Row},
};
use everlog_raft_store::Tables;
use everlog_state::{
    base::{
        codec::{self, CodecError},
        overflow,
        reject::Reject,
        rows::{self, StoredState},
    },
    schedule::{self, state::ScheduleState},
    workflow::execution::Execution,
};
use everlog_types::{
    id::{NamespaceId, SlotId},
    key::{RunKey, WorkflowKey},
};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use crate::drivers::{
    context::NodeContext,
    decoded::read_state,
    lookup,
    retry::Retry,
    rpc::{Handlers, rpcs},
};

/// Maximum number of memos that one page reads at a time.
const CONCURRENCY_MAX: usize = 16;
/// Larger memos are read one at a time, so that those in flight take no more than a page.
const CONCURRENT_BYTES_MAX: usize = LIST_BYTES_MAX / CONCURRENCY_MAX;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Owner {
    Run(RunKey),
    Schedule(ScheduleKey),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ReadMemo {
    owner: Owner,
    bytes_max: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum Memo {
    Encoded(Bytes),
    TooLarge,
    Deleted,
}

rpcs! { ReadMemo => Memo; }

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ReadMemo { owner, bytes_max }| {
        let (slot, namespace_id) = owner.location();
        let shard = context.router.shard_of_slot(slot);
        let read = move |tables: &Tables| {
            let encoded = match &owner {
                Owner::Run(run) => {
                    read(tables, &rows::execution_key(run), |run: &Execution| &run.visible.memo)
                }
                Owner::Schedule(key) => {
                    read(tables, &schedule::rows::state_key(key), |it: &ScheduleState| &it.memo)
                }
            };
            encoded.map(|encoded| match encoded {
                Some(encoded) if encoded.len() as u64 > bytes_max => Memo::TooLarge,
                Some(encoded) => Memo::Encoded(encoded),
                None => Memo::Deleted,
            })
        };
        lookup::on_leader(&context, shard, &namespace_id, read).await?.map_err(unreadable)
    });
}

impl Owner {
    fn of(kind: ListKind, row: &Row) -> Owner {
        let Row { namespace_id, workflow_id, run_id, .. } = row;
        match kind {
            ListKind::Schedules => Owner::Schedule(ScheduleKey::new(namespace_id, workflow_id)),
            _ => Owner::Run(WorkflowKey::new(namespace_id, workflow_id).run(run_id)),
        }
    }

    /// The slot and the namespace id.
    fn location(&self) -> (SlotId, NamespaceId) {
        match self {
            Owner::Run(run) => (run.workflow.slot(), run.workflow.namespace_id.clone()),
            Owner::Schedule(key) => (key.slot(), key.namespace_id().clone()),
        }
    }
}

fn read<S: StoredState, M: Serialize>(
    tables: &Tables,
    key: &[u8],
    memo: fn(&S) -> &M,
) -> Result<Option<Bytes>, CodecError> {
    if let Some(row) = tables.get(&overflow::field_key(key, MEMO_TAG)) {
        return Ok(Some(row.to_bytes()));
    }

    // The memo has shrunk since it was listed, or is gone.
    let Some(state) = read_state(tables, key)? else { return Ok(None) };
    let mut encoded = Vec::new();
    codec::append(&mut encoded, memo(&state));
    Ok(Some(encoded.into()))
}

/// Completes rows, each given with its size, until the page is full, and drops those that turn out
/// to be deleted. Also returns how many of `rows` that has consumed.
pub(super) async fn add(
    context: &NodeContext,
    kind: ListKind,
    rows: Vec<(Row, usize)>,
) -> Result<(Vec<Row>, usize), Reject> {
    if !rows.iter().any(|(row, _)| row.has_large_memo) {
        let consumed = rows.len();
        return Ok((rows.into_iter().map(|(row, _)| row).collect(), consumed));
    }

    let mut page = Vec::new();
    let mut consumed = 0;
    let mut page_bytes = 0;
    // A chunk is read to its end. A read that is not polled would keep its turn among the readers.
    let mut rows = rows.into_iter();
    while page_bytes < LIST_BYTES_MAX && rows.len() > 0 {
        let chunk: Vec<_> = rows.by_ref().take(CONCURRENCY_MAX).collect();
        let mut reads = Vec::new();
        for (row, _) in &chunk {
            reads.push(fetch(context, kind, row, CONCURRENT_BYTES_MAX));
        }
        let memos = try_join_all(reads).await?;

        for ((mut row, row_bytes), mut memo) in chunk.into_iter().zip(memos) {
            if page_bytes >= LIST_BYTES_MAX {
                break;
            }
            if matches!(memo, Some(Memo::TooLarge)) {
                memo = fetch(context, kind, &row, usize::MAX).await?;
            }

            consumed += 1;
            match memo {
                Some(Memo::Encoded(memo)) => {
                    row.add_memo(&memo).map_err(unreadable)?;
                    page_bytes += memo.len();
                }
                Some(Memo::Deleted) => continue,
                Some(Memo::TooLarge) => unreachable!("the second read has no limit"),
                None => {}
            }
            page.push(row);
            page_bytes += row_bytes;
        }
    }
    Ok((page, consumed))
}

/// `None` if the row has its whole memo.
async fn fetch(
    context: &NodeContext,
    kind: ListKind,
    row: &Row,
    bytes_max: usize,
) -> Result<Option<Memo>, Reject> {
    if !row.has_large_memo {
        return Ok(None);
    }

    let request = ReadMemo { owner: Owner::of(kind, row), bytes_max: bytes_max as u64 };
    let shard = context.router.shard_of_slot(request.owner.location().0);
    Retry::LEADER_CHANGE.run(|| context.rpc.call_leader(shard, request.clone())).await.map(Some)
}

fn unreadable(error: CodecError) -> Reject {
    Reject::Internal(format!("a memo is unreadable: {error}"))
}
