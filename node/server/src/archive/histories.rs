//! The histories of a batch, from this node's replicas, or else from the leaders.

use anyhow::Result;
use everlog_api::backend::{HistoryRead, Order};
use everlog_engine::visibility::Row;
use everlog_raft_store::threads::block_on;
use everlog_runtime::drivers::{context::NodeContext, history};
use everlog_state::base::reject::Reject;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use super::{
    batch::Histories,
    waiting::{error_of, key_of},
};

/// The runs whose first page is read ahead, and the sizes of that page and of later ones.
const READ_AHEAD_RUNS: usize = 16;
const FIRST_PAGE_BYTES: usize = 256 << 10;
const PAGE_BYTES: usize = 2 << 20;
const PAGE_ROWS: usize = 4_096;

pub(super) struct StoredHistories<'a> {
    context: &'a NodeContext,
    rows: &'a [Row],
    /// The first page of each run from the position `next` on. Most runs have no other.
    first_pages: BoxStream<'a, Result<Vec<u8>, Reject>>,
    next: Option<usize>,
    /// The error of a run that could not be read.
    pub outcome: Result<()>,
}

impl<'a> StoredHistories<'a> {
    pub(super) fn new(context: &'a NodeContext, rows: &'a [Row]) -> StoredHistories<'a> {
        let first_pages = stream::empty().boxed();
        StoredHistories { context, rows, first_pages, next: None, outcome: Ok(()) }
    }

    fn first_page(&mut self, position: usize) -> Result<Vec<u8>, Reject> {
        // A repeated batch skips the runs that it has written.
        if self.next.replace(position + 1) != Some(position) {
            let StoredHistories { context, rows, .. } = *self;
            let read = move |at: usize| read_page(context, &rows[at], 1);
            let pages = stream::iter(position..rows.len()).map(read);
            self.first_pages = pages.buffered(READ_AHEAD_RUNS).boxed();
        }
        block_on(self.first_pages.next()).expect("each run has a first page")
    }
}

impl Histories for StoredHistories<'_> {
    fn page(&mut self, position: usize, row: &Row, from: i64) -> Option<Vec<u8>> {
        let page = if from == 1 {
            self.first_page(position)
        } else {
            block_on(read_page(self.context, row, from))
        };

        match page {
            Ok(events) => return Some(events),
            // The run was deleted meanwhile.
            Err(Reject::NotFound(_)) => {}
            Err(reject) => {
                let run = format!("cannot read workflow {:?}, run {}", row.workflow_id, row.run_id);
                self.outcome = Err(error_of(reject).context(run));
            }
        }
        None
    }
}

async fn read_page(context: &NodeContext, row: &Row, from: i64) -> Result<Vec<u8>, Reject> {
    let read = HistoryRead {
        from,
        to: row.closed.unwrap_or_default().history_length,
        order: Order::Forward,
        rows_max: PAGE_ROWS,
        bytes_max: if from == 1 { FIRST_PAGE_BYTES } else { PAGE_BYTES },
        is_urgent: false,
    };
    Ok(history::read(context, &key_of(row), read).await?.concat())
}
