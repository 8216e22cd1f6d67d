//! Tests of the datasets in a store that counts its requests, and that fails on demand.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use everlog_engine::{
    cluster::Dataset,
    visibility::{ArchiveQuery, Closed, Parent, Row},
};
use everlog_proto::{
    api::history::v1::{
        History, HistoryEvent, WorkflowExecutionTerminatedEventAttributes,
        history_event::Attributes,
    },
    encode_ordered,
};
use everlog_state::base::payload;
use everlog_types::time::Time;
use flate2::read::MultiGzDecoder;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;

use super::{
    batch::{self, Histories},
    deletion,
    index::{Entry, Index},
    object::{Files, Frames},
    read::{self, Position},
    removal::{self, Removal},
};
use crate::store::{self, Contents, Stoppable, Store};

const EPOCH: Time = Time(1_800_000_000_000_000_000);
const PAGE_EVENTS: i64 = 4;

#[derive(Default)]
struct Memory(Mutex<State>);

#[derive(Default)]
struct State {
    files: BTreeMap<String, Bytes>,
    requests: usize,
    written_bytes: usize,
    /// Every request fails from the one with this number on.
    fails_at: Option<usize>,
}

impl Memory {
    /// The number of lines in all objects, as any other tool reads them.
    fn lines(&self) -> usize {
        let state = self.0.lock();
        let objects = state.files.iter().filter(|(path, _)| path.ends_with(".gz"));
        let text = |bytes: &[u8]| io::read_to_string(MultiGzDecoder::new(bytes)).unwrap();
        objects.map(|(_, bytes)| text(bytes).lines().count()).sum()
    }

    fn request(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.0.lock();
        state.requests += 1;
        if state.fails_at.is_some_and(|at| state.requests >= at) {
            return Err(io::Error::other("the store is down"));
        }
        Ok(state)
    }
}

impl Store for Memory {
    fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        let child = |(path, bytes): (&String, &Bytes)| {
            let rest = path.strip_prefix(dir)?.strip_prefix('/')?;
            Some(match rest.split_once('/') {
                Some((name, _)) => (name.to_owned(), None),
                None => (rest.to_owned(), Some(bytes.len() as u64)),
            })
        };
        let children: BTreeSet<_> = self.request()?.files.iter().filter_map(child).collect();
        Ok(children.into_iter().collect())
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        let file = self.request()?.files.get(path).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(file.slice(range.start as usize..range.end as usize))
    }

    fn create(&self, path: &str, _: u64, contents: Contents<'_>) -> io::Result<()> {
        let mut bytes = Vec::new();
        contents(&mut bytes)?;

        let mut state = self.request()?;
        state.written_bytes += bytes.len();
        let size = bytes.len();
        let replaced = state.files.insert(path.to_owned(), bytes.into());
        assert!(replaced.is_none_or(|it| it.len() == size), "no file changes its size");
        Ok(())
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.request()?.files.remove(path).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }
}

/// Every history consists of numbered events, except that of the workflow `lost`.
struct Numbered;

impl Histories for Numbered {
    fn page(&mut self, _: usize, row: &Row, from: i64) -> Option<Vec<u8>> {
        let last = row.closed?.history_length.min(from + PAGE_EVENTS - 1);
        let events = (from..=last).map(|event_id| HistoryEvent { event_id, ..Default::default() });
        (row.workflow_id != "lost" || from == 1)
            .then(|| History { events: events.collect() }.encode_to_vec())
    }
}

struct Datasets {
    history: Files,
    visibility: Files,
    batches: u32,
}

impl Datasets {
    fn new(store: Arc<dyn Store>) -> Datasets {
        let files = |dir: &str| Files { store: store.clone(), dir: dir.to_owned() };
        Datasets { history: files("n/history"), visibility: files("n/visibility"), batches: 0 }
    }

    /// Each batch takes a second.
    fn now(&self) -> Time {
        EPOCH + Duration::from_hours(1_000) + Duration::from_secs(self.batches.into())
    }

    fn write(&mut self, rows: &[Row]) -> io::Result<Vec<bool>> {
        self.batches += 1;
        let batch = self.now();
        batch::write(rows, &mut Numbered, [Some(&self.history), Some(&self.visibility)], batch)
    }

    fn remove(&self, rows: &[Row]) -> io::Result<()> {
        let mut may_close_later = false;
        for (files, dataset) in [&self.history, &self.visibility].into_iter().zip(Dataset::ALL) {
            deletion::remove_rows(files, dataset, rows, &mut may_close_later, self.now())?;
        }
        Ok(())
    }

    fn repeat_deletions(&self) {
        for files in [&self.history, &self.visibility] {
            removal::repeat(files, EPOCH..=self.now()).unwrap();
        }
    }

    /// The ids of a run's events, read page by page.
    fn events(&self, row: &Row) -> Vec<i64> {
        let mut ids: Vec<i64> = Vec::new();
        loop {
            let next = ids.last().map_or(1, |last| last + 1);
            let page = read::history(&self.history, &row.workflow_id, &row.run_id, next).unwrap();
            let Some(page) = page.filter(|page| next <= page.history_length) else { return ids };
            ids.extend(
                History::decode(&page.events[..]).unwrap().events.iter().map(|it| it.event_id),
            );
        }
    }

    fn list(&self, query: &str, page_size: usize) -> Vec<Row> {
        let query = ArchiveQuery::parse(query, &BTreeMap::new(), EPOCH).unwrap();
        let mut all = Vec::new();
        let mut next = Some(Position::before(Time::NEVER));
        while let Some(after) = next {
            let (rows, following) =
                read::list(&self.visibility, &query, after.clone(), page_size).unwrap();
            assert!(rows.len() <= page_size && following.as_ref().is_none_or(|it| *it > after));
            all.extend(rows);
            next = following;
        }
        all
    }
}

/// Three runs close at the same time, every 50 minutes.
fn run(number: i64) -> Row {
    let closed = EPOCH + Duration::from_mins(50) * (number / 3) as u32;
    Row {
        workflow_id: format!("order-{}", number % 2),
        run_id: format!("{number:06}"),
        workflow_type: if number % 50 == 0 { "Rare" } else { "Order" }.into(),
        status: 2,
        start_time: closed.0 - 1_234_567_891,
        close_time: Some(closed.0),
        closed: Some(Closed { history_length: 3 + number % 8, ..Closed::default() }),
        ..Row::default()
    }
}

/// A run with a real run id, whose removal frees enough of its frame.
fn unique(number: i64) -> Row {
    let run_id = format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&number.to_be_bytes()));
    Row { run_id, ..run(number) }
}

fn all_events(row: &Row) -> Vec<i64> {
    (1..=row.closed.unwrap().history_length).collect()
}

/// The number of lines that the runs have in both datasets.
fn lines_of(rows: &[Row]) -> usize {
    rows.iter().map(|row| 1 + all_events(row).len().div_ceil(PAGE_EVENTS as usize)).sum()
}

#[test]
fn a_run_reads_back_from_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let mut datasets =
        Datasets::new(store::open(&format!("file://{}", root.path().display())).unwrap());
    assert!(datasets.write(&[run(8)]).is_err(), "it may be an empty mount point");
    datasets.history.store.allow_writes().unwrap();
    let json = |text: &str| encode_ordered(&payload::json(text)).into();
    let row = Row {
        memo: [("note".to_owned(), json(r#""ü""#))].into(),
        search_attributes: [("Amount".to_owned(), json("9007199254740993"))].into(),
        parent: Some(Parent {
            namespace_id: "n".into(),
            workflow_id: "p".into(),
            run_id: "r".into(),
        }),
        ..run(7)
    };

    assert_eq!(datasets.write(std::slice::from_ref(&row)).unwrap(), [true]);
    assert_eq!(datasets.events(&row), all_events(&row));
    assert_eq!(datasets.events(&run(9)), [0; 0]);
    assert_eq!(datasets.list("", 10), [row]);

    drop(root);
    assert!(datasets.write(&[run(8)]).is_err(), "the root is never created");
    assert!(
        read::history(&datasets.history, "order-1", "000007", 1).is_err(),
        "nor taken for empty"
    );
}

#[test]
fn every_list_has_each_match_once_and_in_order() {
    let mut datasets = Datasets::new(Arc::new(Memory::default()));
    let runs: Vec<_> = (0..400).map(run).collect();
    // The batches overlap in time, and one is repeated.
    for chunk in runs.chunks(10) {
        for batch in [0, 1, 1] {
            datasets.write(&Vec::from_iter(chunk.iter().skip(batch).step_by(2).cloned())).unwrap();
        }
    }

    let mut sorted = runs;
    sorted.sort_by_key(|row| std::cmp::Reverse(row.close_time));
    let middle = Time(sorted[200].close_time.unwrap()).proto();
    for query in [
        String::new(),
        "WorkflowType = 'Rare'".into(),
        "WorkflowId = 'order-1'".into(),
        "WorkflowId = 'order-0' AND WorkflowType = 'Rare'".into(),
        "WorkflowId = 'none'".into(),
        format!("CloseTime <= '{middle}'"),
        format!("WorkflowId = 'order-1' AND CloseTime > '{middle}'"),
        format!("CloseTime = '{middle}' AND SearchPrecision = 'Day'"),
        format!("CloseTime > '{middle}' AND CloseTime < '1999-01-01T00:00:00Z'"),
    ] {
        let parsed = ArchiveQuery::parse(&query, &BTreeMap::new(), EPOCH).unwrap();
        let expected: Vec<_> = sorted.iter().filter(|row| parsed.matches(row)).cloned().collect();
        for page_size in [1, 7, 1_000] {
            assert!(
                datasets.list(&query, page_size) == expected,
                "{query}, in pages of {page_size}"
            );
        }
    }
}

#[test]
fn a_batch_that_fails_at_any_request_loses_and_doubles_nothing() {
    let runs: Vec<_> = (0..120).map(run).collect();
    for failing in 1.. {
        let store = Arc::new(Memory::default());
        let mut datasets = Datasets::new(store.clone());
        datasets.write(&runs[..60]).unwrap();

        store.0.lock().requests = 0;
        store.0.lock().fails_at = Some(failing);
        let has_failed = datasets.write(&runs[60..]).is_err();
        store.0.lock().fails_at = None;
        assert_eq!(datasets.events(&runs[7]), all_events(&runs[7]), "request {failing}");

        if has_failed {
            datasets.write(&runs[60..]).unwrap();
        }
        assert_eq!(datasets.events(&runs[119]), all_events(&runs[119]), "request {failing}");
        assert_eq!(datasets.list("", 50).len(), runs.len(), "request {failing}");
        assert_eq!(store.lines(), lines_of(&runs), "request {failing}");
        if !has_failed {
            return assert!(failing > 10);
        }
    }
}

#[test]
fn a_history_that_is_partly_lost_is_not_archived() {
    let store = Arc::new(Memory::default());
    let mut datasets = Datasets::new(store.clone());
    let rows = [Row { workflow_id: "lost".into(), ..run(6) }, run(7)];

    assert_eq!(datasets.write(&rows).unwrap(), [false, true]);
    assert_eq!(datasets.write(&rows[..1]).unwrap(), [false]);
    assert_eq!(store.lines(), lines_of(&rows[1..]) + 1, "its first page is written once");
    assert_eq!(datasets.events(&rows[0]), [0; 0]);
    assert_eq!(datasets.list("", 10), rows[1..]);
}

#[test]
fn the_latest_copy_of_a_run_wins() {
    let mut datasets = Datasets::new(Arc::new(Memory::default()));
    let shorter = Row { closed: run(1).closed, ..run(7) };
    datasets.write(&[run(7)]).unwrap();
    datasets.write(std::slice::from_ref(&shorter)).unwrap();

    assert_eq!(datasets.events(&shorter), all_events(&shorter));
    let last = read::history(&datasets.history, "order-1", "000007", i64::MAX).unwrap();
    assert_eq!(last.unwrap().history_length, 4);
}

fn entry(number: u64) -> Entry {
    let key = (number.wrapping_mul(0x9E37_79B9_7F4A_7C15), number);
    Entry { key, first_event_id: 1, frame: Frames::default() }
}

#[test]
fn a_lookup_takes_a_few_requests_at_any_size() {
    const BATCH: u64 = 3_000;
    const BATCHES: u64 = 50;
    let store = Arc::new(Memory::default());
    let files = Datasets::new(store.clone()).history;

    for batch in 0..BATCHES {
        let numbers = batch * BATCH..(batch + 1) * BATCH;
        Index::open(&files).unwrap().add(numbers.clone().map(entry).collect()).unwrap();
        assert!(store.0.lock().files.len() <= 3);

        for wanted in [0, numbers.end / 2, numbers.end - 1].map(entry) {
            store.0.lock().requests = 0;
            assert_eq!(Index::find(&files, wanted.key..=wanted.key, 1).unwrap().entries, [wanted]);
            // Two listings, and two reads of each level; three for the first key of a page.
            assert!(store.0.lock().requests <= 9);
        }
    }

    let state = store.0.lock();
    let stored_bytes: usize = state.files.values().map(Bytes::len).sum();
    assert!(state.written_bytes < 10 * stored_bytes, "{}", state.written_bytes / stored_bytes);
}

#[test]
fn two_writers_lose_no_entry() {
    let files = Datasets::new(Arc::new(Memory::default())).history;
    let [one, other] = [(); 2].map(|()| Index::open(&files).unwrap());
    one.add(vec![entry(1)]).unwrap();
    other.add(vec![entry(2)]).unwrap();

    // The second finds that its inputs are gone, and its runs stay in the cluster.
    let [one, other] = [(); 2].map(|()| Index::open(&files).unwrap());
    one.add(vec![entry(3)]).unwrap();
    assert!(other.add(vec![entry(4)]).is_err());

    let all = Index::find(&files, (0, 0)..=(u64::MAX, u64::MAX), usize::MAX).unwrap();
    assert_eq!(BTreeSet::from_iter(all.entries), [1, 2, 3].map(entry).into());
}

#[test]
fn damage_is_an_error_and_not_a_missing_run() {
    for damaged_dir in ["n/history/", "n/history-index/"] {
        let store = Arc::new(Memory::default());
        let mut datasets = Datasets::new(store.clone());
        datasets.write(&[run(1)]).unwrap();

        for (_, file) in
            store.0.lock().files.iter_mut().filter(|(it, _)| it.starts_with(damaged_dir))
        {
            let mut bytes = file.to_vec();
            bytes[30] ^= 1;
            *file = bytes.into();
        }
        assert_eq!(datasets.write(&[run(2)]).unwrap(), [true], "archival goes on");
        let error = read::history(&datasets.history, "order-1", "000001", 1).unwrap_err();
        assert!(error.to_string().contains("is damaged"), "{error}");
        assert_eq!(datasets.events(&run(2)), all_events(&run(2)), "it hides no later run");
    }
}

#[test]
fn an_index_that_is_cut_anywhere_is_damaged() {
    for entries in [1, 3, 4_097] {
        let store = Arc::new(Memory::default());
        let files = Datasets::new(store.clone()).history;
        Index::open(&files).unwrap().add((0..entries).map(entry).collect()).unwrap();
        let (path, whole) = store.0.lock().files.pop_first().unwrap();

        let ends = (0..whole.len()).step_by(32);
        for end in ends.filter(|end| *end < 300 || *end > whole.len().saturating_sub(300)) {
            store.0.lock().files = [(path.clone(), whole.slice(..end))].into();
            Index::open(&files).unwrap().add(vec![entry(entries)]).unwrap();
            for key in [(0, 0), entry(entries - 1).key] {
                let found = Index::find(&files, key..=key, 1).unwrap();
                assert!(found.damage.is_some(), "{entries} entries, cut at {end}");
            }
        }
    }
}

#[test]
fn a_deeply_nested_attribute_is_listed() {
    let mut datasets = Datasets::new(Arc::new(Memory::default()));
    let nested = encode_ordered(&payload::json("[".repeat(127) + &"]".repeat(127))).into();
    let rows = [Row { search_attributes: [("Odd".to_owned(), nested)].into(), ..run(0) }, run(1)];
    datasets.write(&rows).unwrap();
    assert_eq!(datasets.list("", 10), rows);
}

#[test]
fn a_very_large_event_is_cut_into_lines() {
    struct Large(Vec<u8>);
    impl Histories for Large {
        fn page(&mut self, _: usize, _: &Row, _: i64) -> Option<Vec<u8>> {
            Some(self.0.clone())
        }
    }

    let store = Arc::new(Memory::default());
    let files = Datasets::new(store.clone()).history;
    let reason = "x".repeat(9 << 20);
    let attributes = Attributes::WorkflowExecutionTerminatedEventAttributes(
        WorkflowExecutionTerminatedEventAttributes { reason, ..Default::default() },
    );
    let event = HistoryEvent { event_id: 3, attributes: Some(attributes), ..Default::default() };
    let mut page = Large(History { events: vec![event] }.encode_to_vec());

    for _attempt in 0..2 {
        assert_eq!(
            batch::write(&[run(0)], &mut page, [Some(&files), None], EPOCH).unwrap(),
            [true]
        );
    }
    assert_eq!(store.lines(), 2);
    assert!(read::history(&files, "order-0", "000000", 1).unwrap().unwrap().events == page.0);
}

#[test]
fn a_removal_that_fails_at_any_request_harms_no_other_run() {
    // The last run is alone in its objects.
    let runs: Vec<_> = (0..20).chain([300]).map(unique).collect();
    let (gone, kept): (Vec<_>, Vec<_>) =
        runs.iter().cloned().partition(|row| [&runs[7], &runs[20]].contains(&row));

    for failing in 1.. {
        let store = Arc::new(Memory::default());
        let mut datasets = Datasets::new(store.clone());
        datasets.write(&runs).unwrap();

        store.0.lock().requests = 0;
        store.0.lock().fails_at = Some(failing);
        let has_failed = datasets.remove(&gone).is_err();
        store.0.lock().fails_at = None;
        datasets.remove(&gone).unwrap();

        assert!(gone.iter().all(|row| datasets.events(row).is_empty()), "request {failing}");
        assert_eq!(datasets.events(&runs[8]), all_events(&runs[8]), "request {failing}");
        assert_eq!(datasets.list("", 100).len(), kept.len(), "request {failing}");
        assert_eq!(store.lines(), lines_of(&kept), "request {failing}");
        if !has_failed {
            return assert!(failing > 6);
        }
    }
}

#[test]
fn a_deletion_finds_the_other_close_of_a_run() {
    let early = unique(7);
    let late = Row { close_time: run(90).close_time, ..early.clone() };
    // After a recovery or an import, the shard can have either close.
    for (archived, deleted) in [(&early, &late), (&late, &early)] {
        for failing in 1.. {
            let store = Arc::new(Memory::default());
            let mut datasets = Datasets::new(store.clone());
            datasets.write(&[unique(1), archived.clone()]).unwrap();

            store.0.lock().requests = 0;
            store.0.lock().fails_at = Some(failing);
            let has_failed = datasets.remove(std::slice::from_ref(deleted)).is_err();
            store.0.lock().fails_at = None;
            datasets.remove(std::slice::from_ref(deleted)).unwrap();

            assert_eq!(datasets.events(archived), [0; 0], "request {failing}");
            assert_eq!(datasets.list("", 10), [unique(1)], "request {failing}");
            assert_eq!(store.lines(), lines_of(&[unique(1)]), "request {failing}");
            if !has_failed {
                break;
            }
        }
    }
}

#[test]
fn a_deletion_costs_the_same_for_any_number_of_later_runs() {
    let requests = |later: i64| {
        let store = Arc::new(Memory::default());
        let mut datasets = Datasets::new(store.clone());
        // The runs of one workflow id, each in objects of its own.
        for number in 0..=later {
            datasets.write(&[unique(6 * number)]).unwrap();
        }

        store.0.lock().requests = 0;
        datasets.remove(&[unique(0)]).unwrap();
        let requests = store.0.lock().requests;
        assert_eq!(datasets.list("", 100).len(), later as usize);
        requests
    };
    assert_eq!(requests(40), requests(2));
}

#[test]
fn a_repeated_deletion_undoes_a_late_batch() {
    let runs = [1, 3, 5].map(unique);
    let store = Arc::new(Memory::default());
    let mut datasets = Datasets::new(store.clone());

    // The files of the former leader arrive after its successor has dealt with the same runs.
    datasets.write(&runs).unwrap();
    let late = std::mem::take(&mut store.0.lock().files);
    datasets.write(&runs[1..]).unwrap();
    datasets.remove(&runs[..1]).unwrap();
    store.0.lock().files.extend(late);
    assert_eq!(datasets.list("", 10).len(), 3);

    datasets.repeat_deletions();
    assert_eq!(datasets.events(&runs[0]), [0; 0]);
    assert_eq!(datasets.events(&runs[1]), all_events(&runs[1]));
    assert_eq!(store.lines(), 2 * lines_of(&runs[1..]));
    for query in ["", "WorkflowId = 'order-1'"] {
        assert_eq!(datasets.list(query, 1).len(), 2, "each of the others is listed once");
    }
}

#[test]
fn a_repeated_deletion_undoes_a_late_rewrite_and_spares_an_imported_run() {
    let runs = [1, 3, 5].map(unique);
    let store = Arc::new(Memory::default());
    let mut datasets = Datasets::new(store.clone());
    datasets.write(&runs).unwrap();

    // The former leader's objects lack only the first run.
    datasets.remove(&runs[..1]).unwrap();
    let mut late = store.0.lock().files.clone();
    late.retain(|path, _| path.ends_with(".gz"));
    datasets.remove(&runs).unwrap();
    store.0.lock().files.extend(late);
    datasets.write(&runs[..1]).unwrap();
    assert_eq!(datasets.events(&runs[1]), all_events(&runs[1]));

    datasets.repeat_deletions();
    assert_eq!(datasets.events(&runs[1]), [0; 0]);
    assert_eq!(datasets.events(&runs[0]), all_events(&runs[0]));
    assert_eq!(datasets.list("", 10), runs[..1]);
    assert_eq!(store.lines(), lines_of(&runs[..1]));
}

#[test]
fn a_run_that_closes_again_is_listed_once() {
    let mut datasets = Datasets::new(Arc::new(Memory::default()));
    let again = Row { close_time: run(90).close_time, ..run(7) };
    datasets.write(&[run(7)]).unwrap();
    datasets.write(std::slice::from_ref(&again)).unwrap();

    let mut removal = Removal::new(&datasets.visibility, Dataset::Visibility);
    removal.look_up(("order-1", "000007"), Time(0)..=Time::NEVER, Some(&again)).unwrap();
    removal.finish().unwrap();
    assert_eq!(datasets.list("", 10), [again]);
}

#[test]
fn a_list_stops_when_it_is_no_longer_wanted() {
    let store = Arc::new(Memory::default());
    Datasets::new(store.clone()).write(&Vec::from_iter((0..400).map(run))).unwrap();

    store.0.lock().requests = 0;
    let counted = store.clone();
    let is_wanted = move || counted.0.lock().requests < 3;
    let files = Datasets::new(Arc::new(Stoppable { store: store.clone(), is_wanted })).visibility;
    let query = ArchiveQuery::parse("", &BTreeMap::new(), EPOCH).unwrap();
    assert!(read::list(&files, &query, Position::before(Time::NEVER), 1_000).is_err());
    assert_eq!(store.0.lock().requests, 3);
}
