//! Listing workflows.

use std::collections::VecDeque;

use everlog_proto::api::workflowservice::v1::ListWorkflowExecutionsRequest;
use futures_util::stream::{self, Stream};

use super::pool::{Plan, rpc};
use super::{Client, Execution};
use crate::error::ClientError;

const PAGE_ROWS: i32 = 200;

/// A paginated list of the workflows that match a filter.
pub struct List {
    client: Client,
    filter: String,
    page_rows: i32,
}

impl List {
    pub(super) fn new(client: &Client, filter: String) -> Self {
        Self { client: client.clone(), filter, page_rows: PAGE_ROWS }
    }

    /// Sets the page size. Defaults to 200.
    #[doc = example!(r#"let all = client.list("").page_rows(1_000).collect().await?;"#)]
    pub fn page_rows(mut self, rows: u16) -> Self {
        self.page_rows = rows.max(1).into();
        self
    }

    /// Streams the rows, fetching pages on demand.
    #[doc = example!(
        "use futures_util::TryStreamExt;",
        r#"let mut rows = std::pin::pin!(client.list("").stream());"#,
        "while let Some(row) = rows.try_next().await? {",
        r#"    println!("{}", row.id);"#,
        "}"
    )]
    pub fn stream(self) -> impl Stream<Item = Result<Execution, ClientError>> + Send {
        stream::try_unfold(Pages::new(self), |mut pages| async move {
            Ok(pages.next().await?.map(|row| (row, pages)))
        })
    }

    /// Fetches all rows.
    #[doc = example!(r#"let orders = client.list("WorkflowType = 'order'").collect().await?;"#)]
    pub async fn collect(self) -> Result<Vec<Execution>, ClientError> {
        let mut pages = Pages::new(self);
        let mut rows = Vec::new();
        while let Some(row) = pages.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }
}

struct Pages {
    list: List,
    rows: VecDeque<Execution>,
    /// The next page token; `None` after the last page.
    token: Option<Vec<u8>>,
}

impl Pages {
    fn new(list: List) -> Self {
        Self { list, rows: VecDeque::new(), token: Some(Vec::new()) }
    }

    async fn next(&mut self) -> Result<Option<Execution>, ClientError> {
        loop {
            if let Some(row) = self.rows.pop_front() {
                return Ok(Some(row));
            }
            let Some(next_page_token) = self.token.take() else { return Ok(None) };
            let request = ListWorkflowExecutionsRequest {
                namespace: self.list.client.namespace().to_owned(),
                page_size: self.list.page_rows,
                next_page_token,
                query: self.list.filter.clone(),
            };
            let response = rpc!(self.list.client.pool, Plan::quick(), list_workflow_executions, request)?;
            self.rows = response.executions.into_iter().map(Execution::from_wire).collect();
            self.token = Some(response.next_page_token).filter(|token| !token.is_empty());
        }
    }
}
