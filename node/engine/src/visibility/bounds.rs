//! Tests that the number of rows read for a page hardly grows with the number of runs, and that its
//! memory grows neither with them nor with the literals of its query.

use std::{cell::Cell, collections::BTreeMap, fmt::Write, sync::LazyLock};

use everlog_proto::encode_ordered;
use everlog_state::base::{payload, rows::Kind};
use everlog_types::{
    id::{BlockId, NamespaceId, SlotId},
    key::slot,
};
use expect_test::{Expect, expect};

use super::{row::Bytes, *};
use crate::{derived::scenarios::replace_row, testing::MemoryTables, visibility::ValueType};

static NAMESPACE: LazyLock<NamespaceId> = LazyLock::new(|| "n".into());
const PAGE: usize = 100;
/// Allows some reads in every block, plus tallies and index rows in addition to the returned rows.
const READS_MAX: u64 = 40 * 64 + 20 * PAGE as u64;

pub(crate) struct Counted<'a> {
    pub tables: &'a MemoryTables,
    pub reads: Cell<u64>,
}

impl Stored for Counted<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.reads.set(self.reads.get() + 1);
        Stored::get(self.tables, key)
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        Box::new(self.tables.scan(from, to).inspect(|_| self.reads.set(self.reads.get() + 1)))
    }

    fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        Box::new(self.tables.scan_back(from, to).inspect(|_| self.reads.set(self.reads.get() + 1)))
    }
}

/// Panics if a visibility row is read.
struct WithoutRows<'a>(&'a MemoryTables);

impl Stored for WithoutRows<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        panic!("read the row {}", key.escape_ascii())
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        assert_ne!(from[size_of::<u16>()], Kind::Visibility as u8, "scanned the rows");
        self.0.scan(from, to)
    }

    fn scan_back(&self, _: Vec<u8>, _: Vec<u8>) -> Rows<'_> {
        panic!("a count has no order")
    }
}

/// One in ten is open, one in a thousand has failed, one in a hundred is of the rarer type. The
/// oldest twenty have rare attributes.
fn load(runs: u64) -> MemoryTables {
    let mut tables = MemoryTables::default();
    for number in 0..runs {
        let is_rare = number < 20;
        let attributes = [
            ("Customer", "Keyword", format!("\"customer-{}\"", number % (runs / 50))),
            ("Region", "Keyword", format!("\"{}\"", ["eu", "us"][number as usize % 2])),
            ("Number", "Int", number.to_string()),
            ("Amount", "Double", format!("{}.5", if is_rare { 9_500 } else { number % 800 })),
            ("Flagged", "Bool", is_rare.to_string()),
            ("Title", "Text", format!("\"an {}\"", if is_rare { "error" } else { "order" })),
        ];
        let attribute = |(name, kind, json): (&str, &str, String)| {
            (name.to_owned(), Bytes::from(encode_ordered(&payload::attribute(kind, json))))
        };
        let (is_open, start) = (number % 10 == 0, 1_000_000 * number as i64);
        let row = Row {
            namespace_id: NAMESPACE.clone(),
            workflow_id: format!("order-{number}"),
            root_workflow_id: format!("order-{number}"),
            run_id: format!("{number:036}"),
            workflow_type: if number % 100 == 7 { "Refund" } else { "Order" }.to_owned(),
            task_queue: if is_rare { "rare" } else { "q" }.to_owned(),
            status: if is_open { 1 } else { 2 + i32::from(number % 1_000 == 5) },
            start_time: start,
            execution_time: start,
            close_time: (!is_open).then_some(start + 500_000),
            closed: (!is_open).then(Closed::default),
            search_attributes: attributes.map(attribute).into(),
            ..Row::default()
        };
        replace_row(&mut tables, slot(&NAMESPACE, &row.workflow_id), None, Some(&row));
    }
    tables
}

/// Checks the number of reads for pages and counts over this many runs.
fn check(runs: u64, expected: Expect) {
    let tables = load(runs);
    let blocks: Vec<BlockId> = BlockId::all().collect();
    let attributes = [
        ("Customer", ValueType::Keyword),
        ("Region", ValueType::Keyword),
        ("Number", ValueType::Int),
        ("Amount", ValueType::Double),
        ("Flagged", ValueType::Bool),
        ("Title", ValueType::Text),
    ];
    let attributes = attributes.map(|(name, value_type)| (name.to_owned(), value_type)).into();
    let parse = |purpose, query: &str| {
        Filter::parse_for(purpose, ExecutionKind::Workflows, query, &attributes, None).unwrap()
    };
    let at = |run: u64| 1_000_000 * run;
    let queries = [
        String::new(),
        "ExecutionStatus = 'Running'".to_owned(),
        "ExecutionStatus = 'Completed'".to_owned(),
        "ExecutionStatus = 'Failed'".to_owned(),
        "WorkflowType = 'Order'".to_owned(),
        "WorkflowType = 'Refund'".to_owned(),
        "WorkflowType = 'Refund' AND ExecutionStatus = 'Running'".to_owned(),
        "WorkflowType STARTS_WITH 'Ref' AND ExecutionStatus != 'Running'".to_owned(),
        "Customer = 'customer-7'".to_owned(),
        "Customer = 'customer-7' AND ExecutionStatus = 'Running'".to_owned(),
        format!("CloseTime < {}", at(runs / 3)),
        format!("StartTime BETWEEN {} AND {}", at(runs - 500), at(runs)),
        format!("StartTime >= {} AND StartTime < {}", at(100), at(150)),
        "Number = 77".to_owned(),
        "Amount > 9000".to_owned(),
        "Amount > 100".to_owned(),
        "Title = 'error'".to_owned(),
        "TaskQueue != 'q'".to_owned(),
        "Customer STARTS_WITH 'customer-7' AND Number < 300".to_owned(),
        "Region = 'eu' AND Flagged = true".to_owned(),
        "Flagged = true AND Region = 'eu'".to_owned(),
        "Customer = 'customer-7' OR WorkflowId = 'order-5' OR Amount > 9000".to_owned(),
        "RootWorkflowId = 'order-5'".to_owned(),
        "ORDER BY Amount DESC".to_owned(),
        "ORDER BY Region DESC".to_owned(),
        "ORDER BY StartTime, Amount".to_owned(),
        "Number > 1000 ORDER BY Number".to_owned(),
        "Flagged = true ORDER BY Number DESC".to_owned(),
    ];
    let mut report = format!("{runs} runs, {} rows\n", tables.rows().len());
    let mut note = |reads: u64, found: usize, query: &str| {
        assert!(reads <= READS_MAX, "{reads} rows read for {query}");
        let _ = writeln!(report, "{reads:5} read for {found:7} of: {query}");
    };
    for query in &queries {
        let filter = parse(Purpose::List, query);
        let stored = Counted { tables: &tables, reads: Cell::default() };
        let found = search(&filter, &blocks).list(&stored, PAGE).unwrap().rows.len();
        note(stored.reads.get(), found, query);
    }
    for query in [
        "",
        "GROUP BY ExecutionStatus",
        "WorkflowType = 'Refund' AND ExecutionStatus != 'Running'",
        "Amount > 9000",
        "Region = 'eu' AND Flagged = true",
    ] {
        let filter = parse(Purpose::Count, query);
        let stored = Counted { tables: &tables, reads: Cell::default() };
        let (counts, read_to) = search(&filter, &blocks).count(&stored).unwrap();
        assert_eq!(read_to, None);
        note(stored.reads.get(), counts.total as usize, &format!("the count of {query}"));
    }
    expected.assert_eq(&report);

    for query in
        ["Amount > 100", "Region = 'eu' AND Flagged = false", "CloseTime > 0", "Title = 'order'"]
    {
        let filter = parse(Purpose::Count, &format!("{query} GROUP BY ExecutionStatus"));
        let (counts, _) = search(&filter, &blocks).count(&WithoutRows(&tables)).unwrap();
        assert!(counts.total as u64 > runs / 3, "{query}");
    }
}

fn search<'a>(filter: &'a Filter, blocks: &'a [BlockId]) -> Search<'a> {
    Search {
        namespace_id: &NAMESPACE,
        filter,
        blocks,
        after: &[],
        reads_max: usize::MAX,
        bytes_max: usize::MAX,
    }
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_page_reads_few_rows_among_thousands() {
    check(
        3_000,
        expect![[r#"
            3000 runs, 61589 rows
              163 read for     100 of: 
              156 read for     100 of: ExecutionStatus = 'Running'
              263 read for     100 of: ExecutionStatus = 'Completed'
                6 read for       3 of: ExecutionStatus = 'Failed'
              263 read for     100 of: WorkflowType = 'Order'
               60 read for      30 of: WorkflowType = 'Refund'
                0 read for       0 of: WorkflowType = 'Refund' AND ExecutionStatus = 'Running'
              137 read for      30 of: WorkflowType STARTS_WITH 'Ref' AND ExecutionStatus != 'Running'
              100 read for      50 of: Customer = 'customer-7'
                0 read for       0 of: Customer = 'customer-7' AND ExecutionStatus = 'Running'
             1933 read for     100 of: CloseTime < 1000000000
             1137 read for     100 of: StartTime BETWEEN 2500000000 AND 3000000000
              184 read for      50 of: StartTime >= 100000000 AND StartTime < 150000000
                2 read for       1 of: Number = 77
               40 read for      20 of: Amount > 9000
              199 read for     100 of: Amount > 100
               40 read for      20 of: Title = 'error'
               40 read for      20 of: TaskQueue != 'q'
              707 read for       5 of: Customer STARTS_WITH 'customer-7' AND Number < 300
              488 read for      10 of: Region = 'eu' AND Flagged = true
               40 read for      10 of: Flagged = true AND Region = 'eu'
              140 read for      69 of: Customer = 'customer-7' OR WorkflowId = 'order-5' OR Amount > 9000
                2 read for       1 of: RootWorkflowId = 'order-5'
              593 read for     100 of: ORDER BY Amount DESC
             1930 read for     100 of: ORDER BY Region DESC
              529 read for     100 of: ORDER BY StartTime, Amount
              555 read for     100 of: Number > 1000 ORDER BY Number
               40 read for      20 of: Flagged = true ORDER BY Number DESC
               89 read for    3000 of: the count of 
               89 read for    3000 of: the count of GROUP BY ExecutionStatus
               89 read for      30 of: the count of WorkflowType = 'Refund' AND ExecutionStatus != 'Running'
               20 read for      20 of: the count of Amount > 9000
              478 read for      10 of: the count of Region = 'eu' AND Flagged = true
        "#]],
    );
    check(
        12_000,
        expect![[r#"
            12000 runs, 246119 rows
              163 read for     100 of: 
              163 read for     100 of: ExecutionStatus = 'Running'
              263 read for     100 of: ExecutionStatus = 'Completed'
               24 read for      12 of: ExecutionStatus = 'Failed'
              263 read for     100 of: WorkflowType = 'Order'
              217 read for     100 of: WorkflowType = 'Refund'
                0 read for       0 of: WorkflowType = 'Refund' AND ExecutionStatus = 'Running'
             2787 read for     100 of: WorkflowType STARTS_WITH 'Ref' AND ExecutionStatus != 'Running'
              100 read for      50 of: Customer = 'customer-7'
                0 read for       0 of: Customer = 'customer-7' AND ExecutionStatus = 'Running'
              189 read for     100 of: CloseTime < 4000000000
             1113 read for     100 of: StartTime BETWEEN 11500000000 AND 12000000000
              184 read for      50 of: StartTime >= 100000000 AND StartTime < 150000000
                2 read for       1 of: Number = 77
               40 read for      20 of: Amount > 9000
              199 read for     100 of: Amount > 100
               40 read for      20 of: Title = 'error'
               40 read for      20 of: TaskQueue != 'q'
             2228 read for      12 of: Customer STARTS_WITH 'customer-7' AND Number < 300
              666 read for      10 of: Region = 'eu' AND Flagged = true
               40 read for      10 of: Flagged = true AND Region = 'eu'
              140 read for      69 of: Customer = 'customer-7' OR WorkflowId = 'order-5' OR Amount > 9000
                2 read for       1 of: RootWorkflowId = 'order-5'
              599 read for     100 of: ORDER BY Amount DESC
             2577 read for     100 of: ORDER BY Region DESC
              529 read for     100 of: ORDER BY StartTime, Amount
              555 read for     100 of: Number > 1000 ORDER BY Number
               40 read for      20 of: Flagged = true ORDER BY Number DESC
              119 read for   12000 of: the count of 
              119 read for   12000 of: the count of GROUP BY ExecutionStatus
              119 read for     120 of: the count of WorkflowType = 'Refund' AND ExecutionStatus != 'Running'
               20 read for      20 of: the count of Amount > 9000
              656 read for      10 of: the count of Region = 'eu' AND Flagged = true
        "#]],
    );
}

#[test]
fn a_run_has_few_short_index_rows_and_is_found_by_every_keyword() {
    let names: Vec<String> =
        (0..13).map(|number| format!("a{number}{}", "n".repeat(900))).collect();
    let list = |words: usize| {
        let words = (0..words).map(|word| format!("w{word}"));
        Bytes::from(encode_ordered(&payload::keywords(words)))
    };
    let mut tables = MemoryTables::default();
    // No list of the first run overflows, some of the second do, and all of the third.
    for words in [10, 100, 400] {
        let row = Row {
            namespace_id: NAMESPACE.clone(),
            run_id: words.to_string(),
            search_attributes: names.iter().map(|name| (name.clone(), list(words))).collect(),
            ..Row::default()
        };
        let keys = index::keys(BlockId::FIRST, &row);
        assert!(keys.len() <= 6 + index::INDEXED_TEXTS_MAX + names.len(), "{} rows", keys.len());
        assert!(keys.iter().all(|key| key.len() < 100));
        replace_row(&mut tables, SlotId::FIRST, None, Some(&row));
    }
    let attributes = names.iter().map(|name| (name.clone(), ValueType::KeywordList)).collect();
    for name in &names {
        for (condition, runs) in
            [("= 'w9'", 3), ("IN ('w98', 'w99')", 2), ("= 'w399'", 1), ("= 'w400'", 0)]
        {
            let filter = Filter::parse(&format!("{name} {condition}"), &attributes).unwrap();
            let listed = search(&filter, &[BlockId::FIRST]).list(&tables, PAGE).unwrap().rows.len();
            let counted = search(&filter, &[BlockId::FIRST]).count(&tables).unwrap().0.total;
            assert_eq!((listed, counted), (runs, runs as i64), "{condition}");
        }
    }
}

/// One run starts each hour. All close at once, except one that closes last.
#[test]
fn a_sorted_page_reads_few_rows_or_is_rejected() {
    const HOUR: i64 = 3_600_000_000_000;
    let mut tables = MemoryTables::default();
    for number in 0..500 {
        let row = Row {
            namespace_id: NAMESPACE.clone(),
            run_id: number.to_string(),
            workflow_type: if number % 100 == 7 { "Refund" } else { "Order" }.to_owned(),
            status: 2,
            start_time: number * HOUR,
            close_time: Some(if number == 3 { 600 } else { number } * HOUR),
            ..Row::default()
        };
        replace_row(&mut tables, SlotId::FIRST, None, Some(&row));
    }
    let first = |query: &str| {
        let filter = Filter::parse_for(
            Purpose::List,
            ExecutionKind::Workflows,
            query,
            &BTreeMap::new(),
            None,
        )
        .unwrap();
        let run_id = |found: &Found| Row::decode(&found.row).unwrap().run_id;
        let list = |after: &[u8]| {
            Search { reads_max: 10, after, ..search(&filter, &[BlockId::FIRST]) }.list(&tables, 3)
        };
        let listed = list(&[]).and_then(|part| match &part.read_to {
            Some(after) if part.rows.is_empty() => list(after),
            _ => Ok(part),
        });
        match listed {
            Ok(part) => part.rows.iter().map(run_id).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        }
    };
    assert_eq!(first("ORDER BY CloseTime DESC"), "3 499 498");
    assert_eq!(first("ORDER BY StartTime DESC"), "499 498 497");
    assert_eq!(first("WorkflowType = 'Refund' ORDER BY StartTime"), "7 107 207");
    assert_eq!(first("ORDER BY StartTime"), "0 1 2");
    assert_eq!(
        first("ORDER BY ExecutionStatus, StartTime"),
        "'ORDER BY' would read more than 10 rows of a shard: narrow the query"
    );
}

#[test]
fn a_list_by_two_fields_ends_if_its_filter_requires_the_first() {
    let mut tables = MemoryTables::default();
    for number in 0..100 {
        let row = Row {
            namespace_id: NAMESPACE.clone(),
            run_id: number.to_string(),
            status: 2,
            close_time: Some(number + 1),
            ..Row::default()
        };
        replace_row(&mut tables, SlotId::FIRST, None, Some(&row));
    }

    let query = "ExecutionDuration > 0 ORDER BY ExecutionDuration, RunId";
    let filter =
        Filter::parse_for(Purpose::List, ExecutionKind::Workflows, query, &BTreeMap::new(), None);
    let filter = filter.unwrap();
    let mut listed = 0;
    let mut next = Some(Vec::new());
    while let Some(after) = &next {
        let search = Search { reads_max: 20, after, ..search(&filter, &[BlockId::FIRST]) };
        let part = search.list(&tables, 3).unwrap();
        listed += part.rows.len();
        next = part.read_to;
    }
    assert_eq!(listed, 100);
}

/// Remembers the longest bound of a scan.
struct LongestBound<'a>(&'a MemoryTables, Cell<usize>);

impl Stored for LongestBound<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        Stored::get(self.0, key)
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        self.1.update(|longest| longest.max(from.len()).max(to.len()));
        self.0.scan(from, to)
    }

    fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        self.1.update(|longest| longest.max(from.len()).max(to.len()));
        self.0.scan_back(from, to)
    }
}

#[test]
fn a_long_literal_finds_its_runs_with_short_bounds() {
    const MAX: usize = lookup::BOUND_BYTES_MAX;
    let mut texts = [1, MAX - 1, MAX, MAX + 1, 3 * MAX].map(|length| "x".repeat(length)).to_vec();
    texts.push(format!("{}a", texts[4]));

    let types =
        [("Kw", ValueType::Keyword), ("List", ValueType::KeywordList), ("Txt", ValueType::Text)];
    let row = |(number, text): (usize, &String)| {
        let attribute = |(name, kind): (&str, ValueType)| {
            let value = payload::attribute(kind.name(), format!("[{text:?}]"));
            (name.to_owned(), Bytes::from(encode_ordered(&value)))
        };
        Row {
            namespace_id: NAMESPACE.clone(),
            run_id: number.to_string(),
            search_attributes: types.map(attribute).into(),
            ..Row::default()
        }
    };
    let rows: Vec<Row> = texts.iter().enumerate().map(row).collect();
    let mut tables = MemoryTables::default();
    for row in &rows {
        replace_row(&mut tables, SlotId::FIRST, None, Some(row));
    }

    let attributes = types.map(|(name, kind)| (name.to_owned(), kind)).into();
    let stored = LongestBound(&tables, Cell::default());
    let operators = ["=", "!=", "<", "<=", ">", ">=", "STARTS_WITH", "CONTAINS"];
    for text in &texts {
        let others = [
            format!("Kw IN ('{text}', '{}', '{text}a')", texts[2]),
            format!("Kw BETWEEN '{}' AND '{text}'", texts[3]),
            format!("List = '{text}'"),
            format!("Txt = '{text}'"),
            format!("Txt = 'x-{text}'"),
        ];
        for query in operators.map(|it| format!("Kw {it} '{text}'")).into_iter().chain(others) {
            let filter = Filter::parse(&query, &attributes).unwrap();
            let search = search(&filter, &[BlockId::FIRST]);
            let listed = search.list(&stored, PAGE).unwrap().rows.len();
            let counted = search.count(&stored).unwrap().0.total as usize;
            let expected = rows.iter().filter(|row| filter.matches(row)).count();
            assert_eq!([listed, counted], [expected; 2], "{query:.20} of {} bytes", text.len());
        }
    }

    let filter = Filter::parse("", &attributes).unwrap();
    let after = &vec![0; 3 * MAX];
    let resumed = Search { after, ..search(&filter, &[BlockId::FIRST]) }.list(&stored, PAGE);
    assert_eq!(resumed.unwrap().rows.len(), rows.len());
    assert!(stored.1.get() < 2 * MAX, "a bound has {} bytes", stored.1.get());
}

#[test]
fn a_page_ends_at_its_size_and_the_next_continues() {
    const BYTES_MAX: usize = 2_000;
    let tables = load(50);
    let blocks: Vec<BlockId> = BlockId::all().collect();
    for query in ["", "ORDER BY WorkflowId DESC"] {
        let kind = ExecutionKind::Workflows;
        let filter = Filter::parse_for(Purpose::List, kind, query, &BTreeMap::new(), None).unwrap();
        let mut listed = Vec::new();
        let mut next = Some(Vec::new());
        while let Some(after) = &next {
            let search = Search { after, bytes_max: BYTES_MAX, ..search(&filter, &blocks) };
            let part = search.list(&tables, PAGE).unwrap();
            assert!(part.bytes() < 2 * BYTES_MAX, "{query}");

            let part = part.fit(BYTES_MAX / 2);
            assert!(part.bytes() < BYTES_MAX, "{query}");
            listed.extend(part.rows);
            next = part.read_to;
        }
        assert_eq!(listed, search(&filter, &blocks).list(&tables, PAGE).unwrap().rows, "{query}");
    }
}
