//! Property tests: random queries against an oracle that uses neither the parser nor stored rows,
//! and random pages against a sorted list.

mod indexed;

use std::{cmp::Ordering, collections::BTreeMap, sync::LazyLock};

use everlog_proto::{
    api::{
        common::v1::Payload,
        enums::v1::WorkflowExecutionStatus::{Completed, Failed, Paused, Running},
    },
    encode_ordered,
};
use everlog_state::workflow::execution::Execution;
use everlog_types::{
    id::{BlockId, NamespaceId, SLOTS_PER_BLOCK, SlotId},
    key::WorkflowKey,
    time::Time,
};

use super::{bounds::Counted, row::Bytes, *};
use crate::{
    base::{context::DecisionContext, limits::Limits},
    derived::{Version, scenarios::replace_row},
    testing::MemoryTables,
    visibility::ValueType,
};
use everlog_state::base::json;

const SEEDS: u64 = 400;
const ROWS: usize = 40;

struct Dice<'a>(DecisionContext<'a>);

impl Dice<'_> {
    fn below(&self, bound: usize) -> usize {
        (self.0.rng() % bound as u64) as usize
    }

    fn pick<'t, T>(&self, choices: &'t [T]) -> &'t T {
        &choices[self.below(choices.len())]
    }

    fn often(&self) -> bool {
        self.below(3) > 0
    }
}

/// A row as the evaluator sees it.
#[derive(Clone, Default)]
struct Plain {
    workflow_id: String,
    history_length: Option<i64>,
    keyword: Option<String>,
    number: Option<i64>,
    flag: Option<bool>,
    list: Option<Vec<String>>,
}

/// A query as the evaluator sees it.
enum Query {
    Id(&'static str, String),
    Length(&'static str, i64),
    Keyword(&'static str, String),
    KeywordIn(bool, Vec<String>),
    KeywordStarts(bool, String),
    KeywordLike(bool, String),
    KeywordContains(bool, String),
    ListLike(bool, String),
    Number(&'static str, f64),
    NumberBetween(bool, i64, i64),
    Flag(&'static str, bool),
    ListHas(bool, Vec<String>),
    IsNull(&'static str, bool),
    Not(Box<Query>),
    And(Box<Query>, Box<Query>),
    Or(Box<Query>, Box<Query>),
}

const OPERATORS: [&str; 6] = ["=", "!=", "<", "<=", ">", ">="];
const WORDS: [&str; 8] = ["", "a", "ab", "a%b", "ü", "B", "it's", "\"q\\"];

fn query(dice: &Dice, depth: usize) -> Query {
    let word = || (*dice.pick(&WORDS)).to_owned();
    let words = || (0..1 + dice.below(3)).map(|_| word()).collect();
    let number = || dice.below(9) as i64 - 4;
    let operator = *dice.pick(&OPERATORS);
    let not = dice.below(2) == 0;
    if depth > 0 && dice.often() {
        let inner = || Box::new(query(dice, depth - 1));
        return match dice.below(3) {
            0 => Query::Not(inner()),
            1 => Query::And(inner(), inner()),
            _ => Query::Or(inner(), inner()),
        };
    }
    let pattern = || {
        (0..dice.below(4))
            .map(|_| *dice.pick(&["%", "%", "_", "a", "b", "'", "\\\\", "\\%"]))
            .collect()
    };
    match dice.below(13) {
        9 => Query::KeywordLike(not, pattern()),
        10 => Query::KeywordContains(not, word()),
        11 => Query::ListLike(not, pattern()),
        0 => Query::Id(operator, word()),
        1 => Query::Length(operator, number()),
        2 => Query::Keyword(operator, word()),
        3 => Query::KeywordIn(not, words()),
        4 => Query::KeywordStarts(not, word()),
        5 => Query::Number(operator, number() as f64 / 2.0),
        6 => Query::NumberBetween(not, number(), number()),
        7 => Query::Flag(operator, dice.below(2) == 0),
        8 => Query::ListHas(not, words()),
        _ => Query::IsNull(
            dice.pick::<&str>(&["Kw", "Num", "Flag", "List", "HistoryLength", "WorkflowId"]),
            not,
        ),
    }
}

/// Writes a query in one of its many spellings.
fn written(query: &Query, dice: &Dice) -> String {
    let case = |keyword: &str| match dice.below(3) {
        0 => keyword.to_lowercase(),
        1 => keyword.to_uppercase(),
        _ => {
            keyword.chars().map(|c| if dice.often() { c } else { c.to_ascii_uppercase() }).collect()
        }
    };
    let name = |name: &str| if dice.often() { name.to_owned() } else { format!("`{name}`") };
    let space = || *dice.pick(&[" ", "  ", "\n", " /* x */ "]);
    let text = |text: &str| {
        let escaped = text.replace('\\', "\\\\");
        match dice.below(3) {
            0 => format!("'{}'", escaped.replace('\'', "''")),
            1 => format!("'{}'", escaped.replace('\'', "\\'")),
            _ => format!("\"{}\"", escaped.replace('"', "\\\"")),
        }
    };
    let texts = |values: &[String]| {
        let values: Vec<_> = values.iter().map(|value| text(value)).collect();
        format!("({})", values.join(*dice.pick(&[",", " , "])))
    };
    let maybe_not =
        |not: bool| if not { format!("{}{}", case("not"), space()) } else { String::new() };
    let inner = |query: &Query| format!("({})", written(query, dice));
    let spelled =
        |operator: &str| if operator == "!=" && dice.often() { "<>" } else { operator }.to_owned();
    let compared = |field: &str, operator: &str, value: String| {
        format!("{}{}{value}", name(field), spelled(operator))
    };
    let worded = |field: &str, not: bool, word: &str, value: &str| {
        format!("{}{}{}{}{}", name(field), space(), maybe_not(not), case(word), text(value))
    };
    match query {
        Query::KeywordLike(not, pattern) => worded("Kw", *not, "like", pattern),
        Query::KeywordContains(not, part) => worded("Kw", *not, "contains", part),
        Query::ListLike(not, pattern) => worded("List", *not, "like", pattern),
        Query::Id(operator, value) => compared("WorkflowId", operator, text(value)),
        Query::Length(operator, value) => compared("HistoryLength", operator, value.to_string()),
        Query::Keyword(operator, value) => compared("Kw", operator, text(value)),
        Query::KeywordIn(not, values) => {
            format!("{}{}{}{}{}", name("Kw"), space(), maybe_not(*not), case("in"), texts(values))
        }
        Query::KeywordStarts(not, prefix) => worded("Kw", *not, "starts_with", prefix),
        Query::Number(operator, value) => compared("Num", operator, format!("{value:?}")),
        Query::NumberBetween(not, from, to) => {
            let words = format!("{}{}", maybe_not(*not), case("between"));
            format!("{}{}{words} {from} {} {to}", name("Num"), space(), case("and"))
        }
        Query::Flag(operator, value) => compared("Flag", operator, case(&value.to_string())),
        Query::ListHas(not, values) if values.len() == 1 && dice.often() => {
            compared("List", if *not { "!=" } else { "=" }, text(&values[0]))
        }
        Query::ListHas(not, values) => {
            format!("{}{}{}{}{}", name("List"), space(), maybe_not(*not), case("in"), texts(values))
        }
        Query::IsNull(field, not) => {
            format!("{}{}{} {}{}", name(field), space(), case("is"), maybe_not(*not), case("null"))
        }
        Query::Not(query) => format!("{} {}", case("not"), inner(query)),
        Query::And(left, right) => format!("{} {} {}", inner(left), case("and"), inner(right)),
        Query::Or(left, right) => {
            format!("{}{}{}", inner(left), dice.pick(&[" or ", "||"]), inner(right))
        }
    }
}

/// The oracle for `LIKE`, by backtracking.
fn is_like(text: &str, pattern: &str) -> bool {
    let (mut text_rest, mut rest) = (text.chars(), pattern.chars());
    let first = text_rest.next();
    let fits = match rest.next() {
        None => return first.is_none(),
        Some('%') => {
            return is_like(text, rest.as_str())
                || first.is_some() && is_like(text_rest.as_str(), pattern);
        }
        Some('_') => first.is_some(),
        Some('\\') => first == rest.next(),
        plain => first == plain,
    };
    fits && is_like(text_rest.as_str(), rest.as_str())
}

/// True, false, or not known: SQL's logic as 2, 0 and 1.
fn truth(query: &Query, row: &Plain) -> u8 {
    let known = |holds: Option<bool>| holds.map_or(1, |holds| u8::from(holds) * 2);
    let by = |operator: &str, ordering: Option<Ordering>| {
        known(ordering.map(|ordering| match operator {
            "=" => ordering.is_eq(),
            "!=" => ordering.is_ne(),
            "<" => ordering.is_lt(),
            "<=" => ordering.is_le(),
            ">" => ordering.is_gt(),
            _ => ordering.is_ge(),
        }))
    };
    match query {
        Query::Id(operator, value) => by(operator, Some(row.workflow_id.cmp(value))),
        Query::Length(operator, value) => {
            by(operator, row.history_length.map(|length| length.cmp(value)))
        }
        Query::Keyword(operator, value) => {
            by(operator, row.keyword.as_ref().map(|keyword| keyword.cmp(value)))
        }
        Query::KeywordIn(not, values) => {
            known(row.keyword.as_ref().map(|k| values.contains(k) != *not))
        }
        Query::KeywordStarts(not, prefix) => {
            known(row.keyword.as_ref().map(|keyword| keyword.starts_with(prefix.as_str()) != *not))
        }
        Query::KeywordLike(not, pattern) => {
            known(row.keyword.as_ref().map(|k| is_like(k, pattern) != *not))
        }
        Query::KeywordContains(not, part) => {
            known(row.keyword.as_ref().map(|k| k.contains(part.as_str()) != *not))
        }
        Query::ListLike(not, pattern) => {
            known(Some(row.list.iter().flatten().any(|item| is_like(item, pattern)) != *not))
        }
        Query::Number(operator, value) => {
            by(operator, row.number.and_then(|number| (number as f64).partial_cmp(value)))
        }
        Query::NumberBetween(not, from, to) => {
            known(row.number.map(|number| (*from <= number && number <= *to) != *not))
        }
        Query::Flag(operator, value) => by(operator, row.flag.map(|flag| flag.cmp(value))),
        Query::ListHas(not, values) => {
            let has = row.list.iter().flatten().any(|item| values.contains(item));
            known(Some(has != *not))
        }
        Query::IsNull(field, not) => {
            let is_null = match *field {
                "Kw" => row.keyword.is_none(),
                "Num" => row.number.is_none(),
                "Flag" => row.flag.is_none(),
                "List" => row.list.is_none(),
                "HistoryLength" => row.history_length.is_none(),
                _ => false,
            };
            known(Some(is_null != *not))
        }
        Query::Not(query) => 2 - truth(query, row),
        Query::And(left, right) => truth(left, row).min(truth(right, row)),
        Query::Or(left, right) => truth(left, row).max(truth(right, row)),
    }
}

fn plain(dice: &Dice) -> Plain {
    let word = || (*dice.pick(&WORDS)).to_owned();
    Plain {
        workflow_id: word(),
        history_length: dice.often().then(|| dice.below(5) as i64),
        keyword: dice.often().then(word),
        number: dice.often().then(|| dice.below(9) as i64 - 4),
        flag: dice.often().then(|| dice.below(2) == 0),
        list: dice.often().then(|| (0..1 + dice.below(3)).map(|_| word()).collect()),
    }
}

/// The plain row as it is stored.
fn stored(plain: &Plain, number: usize, dice: &Dice) -> Row {
    let quoted = |text: &String| everlog_state::base::payload::quoted(text);
    let listed = |list: &Vec<String>| {
        format!("[{}]", list.iter().map(quoted).collect::<Vec<_>>().join(", "))
    };
    let values = [
        ("Kw", plain.keyword.as_ref().map(quoted)),
        ("Num", plain.number.map(|number| number.to_string())),
        ("Dbl", plain.number.map(|number| format!("{:?}", number as f64 / -2.0))),
        ("Flag", plain.flag.map(|flag| flag.to_string())),
        ("List", plain.list.as_ref().map(listed)),
    ];
    let payload = |json: String| {
        Bytes::from(encode_ordered(&Payload { data: json.into_bytes(), ..Payload::default() }))
    };
    Row {
        workflow_id: plain.workflow_id.clone(),
        run_id: format!("{number:04}"),
        start_time: dice.below(4) as i64,
        close_time: plain.history_length.map(|_| dice.below(4) as i64),
        closed: plain
            .history_length
            .map(|history_length| Closed { history_length, ..Closed::default() }),
        search_attributes: values
            .into_iter()
            .filter_map(|(name, json)| Some((name.to_owned(), payload(json?))))
            .collect(),
        ..Row::default()
    }
}

fn attributes() -> BTreeMap<String, ValueType> {
    let types = [
        ("Kw", ValueType::Keyword),
        ("Num", ValueType::Int),
        ("Dbl", ValueType::Double),
        ("Flag", ValueType::Bool),
        ("List", ValueType::KeywordList),
    ];
    types.into_iter().map(|(name, value_type)| (name.to_owned(), value_type)).collect()
}

#[test]
fn filters_agree_with_a_plain_evaluator() {
    let limits = Limits::default();
    let (mut found, mut missed) = (0, 0);
    for seed in 0..SEEDS {
        let dice = Dice(DecisionContext::new(Time(0), seed, &limits));
        let query = query(&dice, 4);
        let text = written(&query, &dice);
        let filter = Filter::parse(&text, &attributes())
            .unwrap_or_else(|e| panic!("seed {seed}: {text}: {e}"));
        for number in 0..ROWS {
            let plain = plain(&dice);
            let row = Row::decode(&stored(&plain, number, &dice).encode()).unwrap();
            let expected = truth(&query, &plain) == 2;
            assert_eq!(filter.matches(&row), expected, "seed {seed}: {text}: {row:?}");
            *(if expected { &mut found } else { &mut missed }) += 1;
        }
    }
    let all = SEEDS as usize * ROWS;
    assert!(
        found > all / 10 && missed > all / 10,
        "{found} found, {missed} missed: too much alike"
    );
}

static NAMESPACE: LazyLock<NamespaceId> = LazyLock::new(|| "n".into());

impl Stored for MemoryTables {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.rows().get(key).cloned()
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        let rows = if from < to { Some(self.rows().range(from..to)) } else { None };
        Box::new(rows.into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())))
    }

    fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        let rows = if from < to { Some(self.rows().range(from..to).rev()) } else { None };
        Box::new(rows.into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())))
    }
}

fn search<'a>(
    filter: &'a Filter,
    blocks: &'a [BlockId],
    after: &'a [u8],
    reads_max: usize,
) -> Search<'a> {
    Search { namespace_id: &NAMESPACE, filter, blocks, after, reads_max, bytes_max: usize::MAX }
}

/// Random rows in several blocks of several shards, some updated or deleted after their first
/// write.
fn tables(dice: &Dice, shards: usize) -> (Vec<(MemoryTables, Vec<BlockId>)>, Vec<Row>) {
    let mut tables: Vec<(MemoryTables, Vec<BlockId>)> = (0..shards)
        .map(|shard| {
            let blocks =
                (0..1 + dice.below(4)).map(|block| BlockId::all().nth(shard * 4 + block).unwrap());
            (MemoryTables::default(), blocks.collect())
        })
        .collect();
    let mut rows = Vec::new();
    for number in 0..ROWS {
        let shard = dice.below(shards);
        let (tables, blocks) = &mut tables[shard];
        let slot = dice.pick(blocks).slots().nth(dice.below(usize::from(SLOTS_PER_BLOCK))).unwrap();
        let in_namespace = |mut row: Row| {
            row.namespace_id = NAMESPACE.clone();
            row.workflow_type = (*dice.pick(&["T", "U", "V", "W", "X"])).to_owned();
            row.status = match row.close_time {
                None => *dice.pick(&[Running, Running, Paused]),
                Some(_) => *dice.pick(&[Completed, Completed, Failed]),
            } as i32;
            row
        };
        let mut before = None;
        for _ in 0..1 + dice.below(3) {
            let row = in_namespace(stored(&plain(dice), number, dice));
            replace_row(tables, slot, before.as_ref(), Some(&row));
            before = Some(row);
        }
        match before {
            Some(row) if dice.below(10) == 0 => replace_row(tables, slot, Some(&row), None),
            row => rows.extend(row),
        }
    }
    (tables, rows)
}

/// A stored value in comparable form, or `None` if the row has none.
fn stored_value(row: &Row, name: &str) -> Option<(i64, String)> {
    Some(match name {
        "StartTime" => (row.start_time, String::new()),
        "CloseTime" => (row.close_time.unwrap_or(i64::MAX), String::new()),
        "HistoryLength" => (row.closed?.history_length, String::new()),
        "WorkflowType" => (0, row.workflow_type.clone()),
        "WorkflowId" => (0, row.workflow_id.clone()),
        _ => match json::parse(&row.search_attribute(name)?.data)? {
            json::Json::Text(text) => (0, text),
            json::Json::Bool(flag) => (flag.into(), String::new()),
            json::Json::Number(number) => {
                ((number.parse::<f64>().ok()? * 2.0) as i64, String::new())
            }
            _ => return None,
        },
    })
}

/// A condition that reads rows in list order, and the rows of several shards that match it.
fn shards_and_matches(dice: &Dice) -> (&'static str, Vec<(MemoryTables, Vec<BlockId>)>, Vec<Row>) {
    let conditions = [
        "",
        "",
        "ExecutionStatus = 'Running'",
        "WorkflowType NOT LIKE 'T'",
        "Kw IN ('a', 'ab', 'B')",
        "Num > -2",
    ];
    let condition = *dice.pick(&conditions);
    let filter = Filter::parse(condition, &attributes()).unwrap();
    let (tables, mut rows) = tables(dice, 1 + dice.below(4));
    rows.retain(|row| filter.matches(row));
    (condition, tables, rows)
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn concatenated_sorted_pages_are_the_sorted_list_up_to_its_limit() {
    let limits = Limits::default();
    let names = [
        "StartTime",
        "CloseTime",
        "HistoryLength",
        "WorkflowType",
        "WorkflowId",
        "Kw",
        "Flag",
        "Num",
        "Dbl",
    ];
    for seed in 0..SEEDS / 2 {
        let dice = Dice(DecisionContext::new(Time(0), seed, &limits));
        let (condition, tables, mut expected) = shards_and_matches(&dice);
        let order: Vec<(&str, &str)> = (0..1 + dice.below(2))
            .map(|_| (*dice.pick(&names), *dice.pick(&["", "asc", "DESC", "desc"])))
            .collect();
        let list_order = [("StartTime", "desc"), ("CloseTime", "desc")];
        for (name, direction) in list_order.iter().chain(order.iter().rev()) {
            let is_descending = direction.eq_ignore_ascii_case("desc");
            expected.sort_by(|a, b| match (stored_value(a, name), stored_value(b, name)) {
                (Some(a), Some(b)) if is_descending => b.cmp(&a),
                (Some(a), Some(b)) => a.cmp(&b),
                (a, b) => a.is_none().cmp(&b.is_none()),
            });
        }
        let order: Vec<String> =
            order.iter().map(|(name, direction)| format!("{name} {direction}")).collect();
        let mut text = format!("{condition} ORDER BY {}", order.join(", "));
        if dice.often() {
            let limit = 1 + dice.below(ROWS);
            text += &format!(" LIMIT {limit}");
            expected.truncate(limit);
        }
        let filter =
            Filter::parse_for(Purpose::List, ExecutionKind::Workflows, &text, &attributes(), None)
                .unwrap();
        let size = 1 + dice.below(10);
        let (mut listed, mut next) = (Vec::new(), Some(PageToken::first(Time(7))));
        while let Some(token) = next {
            assert!(listed.len() <= ROWS && token.now == Time(7), "seed {seed}: {text}");
            let limit = token.rows_max(&filter, size);
            let part_of = |(tables, blocks): &(MemoryTables, Vec<BlockId>)| {
                search(&filter, blocks, &token.after, ROWS).list(tables, limit).unwrap()
            };
            let page = merge(tables.iter().map(part_of).collect(), limit);
            listed.extend(page.rows.iter().map(|found| Row::decode(&found.row).unwrap()));
            next = token
                .next(&filter, size, &page)
                .and_then(|next| PageToken::decode(&next.encode()).unwrap());
        }
        assert_eq!(listed, expected, "seed {seed}: {text}");
    }
}

#[test]
fn merged_groups_are_the_groups_of_all_rows() {
    let limits = Limits::default();
    for seed in 0..SEEDS / 4 {
        let dice = Dice(DecisionContext::new(Time(0), seed, &limits));
        let (condition, tables, rows) = shards_and_matches(&dice);
        let name = *dice.pick(&["WorkflowType", "WorkflowId", "Kw"]);
        let mut expected = BTreeMap::new();
        for row in &rows {
            *expected.entry(stored_value(row, name).unwrap_or_default().1).or_insert(0) += 1;
        }
        let text = format!("{condition} GROUP BY {name}");
        let filter =
            Filter::parse_for(Purpose::Count, ExecutionKind::Workflows, &text, &attributes(), None)
                .unwrap();
        let mut counts = Counts::default();
        for (tables, blocks) in &tables {
            let mut next = Some(Vec::new());
            while let Some(after) = next {
                let (part, read_to) = search(&filter, blocks, &after, 3).count(tables).unwrap();
                counts.merge(&part).unwrap();
                next = read_to;
            }
        }
        let groups: BTreeMap<_, _> =
            counts.groups.into_iter().map(|((_, name), runs)| (name, runs)).collect();
        assert_eq!((counts.total, groups), (rows.len() as i64, expected), "seed {seed}: {text}");
    }
}

#[test]
fn malformed_tokens_are_rejected() {
    assert_eq!(PageToken::decode(b""), Ok(None));
    assert!(PageToken::decode(b"zz").is_err());
    let mut bytes = PageToken::first(Time(1)).encode();
    bytes.push(0);
    assert!(PageToken::decode(&bytes).is_err());
}

/// Lookups by workflow id and by id prefix, among ids of every length.
#[test]
fn runs_are_found_by_workflow_id() {
    let mut tables = MemoryTables::default();
    let mut add = |workflow_id: &str, runs: usize| {
        for run in 0..runs {
            let key =
                WorkflowKey::new(&NAMESPACE, workflow_id).run(&format!("{workflow_id}-{run}"));
            let (slot, start_time) = (key.workflow.slot(), Time(run as i64));
            let execution = Execution { key: Some(key), start_time, ..Execution::default() };
            replace_row(&mut tables, slot, None, Some(&Row::of(&execution, Version::FIRST)));
        }
    };
    for number in 0..300 {
        add(&format!("order-{number}"), 1);
        add(&format!("or{number}"), 1);
        add(&"x".repeat(number), 1);
    }
    add("order-", 7);
    add("order", 2);
    let blocks: Vec<BlockId> = BlockId::all().collect();
    let found = |text: &str, size: usize| {
        let filter =
            Filter::parse_for(Purpose::List, ExecutionKind::Workflows, text, &attributes(), None)
                .unwrap();
        let mut after = Vec::new();
        let mut found = Vec::new();
        loop {
            let search = search(&filter, &blocks, &after, 700);
            assert_eq!(search.count(&tables).unwrap().1, None);
            let part = search.list(&tables, size).unwrap();
            found.extend(part.rows.iter().map(|found| Row::decode(&found.row).unwrap().run_id));
            let Some(read_to) = part.read_to else { return found };
            after = read_to;
        }
    };
    let runs = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
    assert_eq!(found("WorkflowId = 'order'", 10), runs(&["order-1", "order-0"]).as_slice());
    assert_eq!(
        found("WorkflowId IN ('order', 'or7', 'or7') AND StartTime = 0", 1),
        runs(&["or7-0", "order-0"])
    );
    assert_eq!(found("WorkflowId = 'orde'", 10), runs(&[]));
    assert_eq!(
        found("WorkflowId STARTS_WITH 'order-' AND StartTime > 4", 10),
        runs(&["order--6", "order--5"])
    );
    assert_eq!(found("WorkflowId STARTS_WITH 'order-'", 100).len(), 307);
    assert_eq!(found("WorkflowId STARTS_WITH 'or'", 50).len(), 609);
    assert_eq!(found("WorkflowId STARTS_WITH 'xxxx'", 50).len(), 296);
    assert_eq!(found(&format!("WorkflowId STARTS_WITH '{}'", "x".repeat(200)), 50).len(), 100);
    assert_eq!(
        found("WorkflowId LIKE 'or%29_' AND WorkflowId LIKE '%9' ORDER BY WorkflowId DESC", 1),
        runs(&["order-299-0", "or299-0"])
    );
    assert_eq!(found("WorkflowId STARTS_WITH 'y'", 50).len(), 0);
}

#[test]
fn a_keyword_is_found_whatever_type_its_payload_claims() {
    let mut tables = MemoryTables::default();
    let claims = ["Keyword", "Text", "Datetime", "KeywordList", ""];
    for claim in claims {
        let key = Some(WorkflowKey::new(&NAMESPACE, &format!("id-{claim}")).run("run"));
        let mut execution = Execution { key, ..Execution::default() };
        let value = everlog_state::base::codec::Proto(everlog_state::base::payload::attribute(
            claim,
            "\"nightly\"",
        ));
        execution.visible.search_attributes.insert("TemporalScheduledById".into(), value);
        replace_row(&mut tables, SlotId::FIRST, None, Some(&Row::of(&execution, Version::FIRST)));
    }
    let filter = Filter::parse("TemporalScheduledById = 'nightly'", &attributes()).unwrap();
    assert_eq!(
        search(&filter, &[BlockId::FIRST], &[], 1_000).list(&tables, 10).unwrap().rows.len(),
        claims.len()
    );
}

/// The newest 100 runs have one prefix, and the 300 before them another.
#[test]
fn a_count_of_all_divisions_reads_only_the_tallies() {
    let mut tables = MemoryTables::default();
    for number in 0..100 {
        let key = Some(WorkflowKey::new(&NAMESPACE, &format!("order-{number}")).run("run"));
        let mut row = Row::of(&Execution { key, ..Execution::default() }, Version::FIRST);
        if number < 10 {
            row.search_attributes.insert(super::NAMESPACE_DIVISION.to_owned(), Vec::new().into());
        }
        replace_row(&mut tables, SlotId::FIRST, None, Some(&row));
    }

    let query = format!("ExecutionStatus != 'Failed' AND ({})", super::ALL_DIVISIONS);
    let filter = Filter::parse(&query, &attributes()).unwrap();
    let counting = Counted { tables: &tables, reads: Default::default() };
    let (counts, _) = search(&filter, &[BlockId::FIRST], &[], 1_000).count(&counting).unwrap();
    assert_eq!(counts.total, 100);
    assert!(counting.reads.get() < 10, "{} rows were read", counting.reads.get());
}

#[test]
fn a_page_by_a_common_prefix_does_not_read_all_its_matches() {
    const PAGE_RUNS: usize = 5;
    let mut tables = MemoryTables::default();
    let id = |number: i64| format!("{}-{number}", if number < 300 { "old" } else { "new" });
    for number in 0..400 {
        let key = Some(WorkflowKey::new(&NAMESPACE, &id(number)).run("run"));
        let execution = Execution { key, start_time: Time(number), ..Execution::default() };
        replace_row(&mut tables, SlotId::FIRST, None, Some(&Row::of(&execution, Version::FIRST)));
    }
    for (prefix, numbers) in [("old", 0..300), ("new", 300..400)] {
        let filter =
            Filter::parse(&format!("WorkflowId STARTS_WITH '{prefix}'"), &attributes()).unwrap();
        let (counting, mut next, mut found) =
            (Counted { tables: &tables, reads: Default::default() }, Some(Vec::new()), Vec::new());
        while let Some(after) = next {
            let part = search(&filter, &[BlockId::FIRST], &after, 1_000)
                .list(&counting, PAGE_RUNS)
                .unwrap();
            found
                .extend(part.rows.iter().map(|found| Row::decode(&found.row).unwrap().workflow_id));
            next = part.read_to;
        }
        assert_eq!(found, Vec::from_iter(numbers.rev().map(id)));
        let reads = counting.reads.get();
        assert!(reads < 20 * found.len() as u64, "{prefix}: {reads} rows were read");
    }
}
