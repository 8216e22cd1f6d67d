//! Random queries on changing runs: the index must find what a plain scan does.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use everlog_proto::{
    api::enums::v1::WorkflowExecutionStatus::{Completed, Failed, Paused, Running},
    encode_ordered,
};
use everlog_state::base::payload;
use everlog_types::{id::BlockId, key::slot, time::Time};

use super::{Dice, NAMESPACE, OPERATORS, search};
use crate::{
    base::{context::DecisionContext, limits::Limits},
    derived::scenarios::replace_row,
    testing::MemoryTables,
    visibility::{
        Closed, Counts, ExecutionKind, Filter, NAMESPACE_DIVISION, Parent, Purpose, Row,
        SearchError, ValueType, merge, order,
    },
};

const SEEDS: Range<u64> = 0..2;
const MORE_SEEDS: Range<u64> = SEEDS.end..20;
const QUERIES: usize = 60;
const RUNS: usize = 90;

const ATTRIBUTES: [(&str, ValueType); 7] = [
    ("Kw", ValueType::Keyword),
    ("List", ValueType::KeywordList),
    ("Txt", ValueType::Text),
    ("Num", ValueType::Int),
    ("Dbl", ValueType::Double),
    ("Flag", ValueType::Bool),
    ("At", ValueType::Datetime),
];
const SYSTEM_KEYWORDS: [&str; 6] =
    ["WorkflowId", "RootWorkflowId", "ParentWorkflowId", "RunId", "WorkflowType", "TaskQueue"];
const SYSTEM_NUMBERS: [&str; 5] =
    ["StartTime", "CloseTime", "ExecutionTime", "ExecutionDuration", "HistoryLength"];

const TEXTS: [&str; 8] = ["", "a", "a", "ab", "a b", "B-a c", "ü", "2024-01-01T00:00:00Z"];
const NUMBERS: [&str; 10] =
    ["0", "0", "0", "-1", "2", "2.0", "1.5", "9007199254740992", "9007199254740993", "1e19"];
const SMALL_NUMBERS: [&str; 4] = ["0", "1", "2", "3"];
const DATETIMES: [&str; 3] =
    ["2024-01-01T00:00:00Z", "2024-01-01T01:00:00+01:00", "2025-06-01T00:00:00.000000001Z"];
const STATUSES: [&str; 4] = ["Running", "Paused", "Completed", "Failed"];

/// Two shards of two blocks each, and their runs as plain rows.
struct World<'a> {
    dice: Dice<'a>,
    tables: MemoryTables,
    blocks: Vec<BlockId>,
    /// Workflow ids that belong to those blocks.
    ids: Vec<String>,
    /// By run id.
    runs: BTreeMap<String, Row>,
    started: usize,
}

impl<'a> World<'a> {
    fn new(dice: Dice<'a>) -> World<'a> {
        let blocks: Vec<BlockId> = BlockId::all().take(4).collect();
        let ids = (0..).map(|number| format!("{}{number}", ["a", "ab", "B"][number % 3]));
        let ids =
            ids.filter(|id| blocks.contains(&slot(&NAMESPACE, id).block())).take(30).collect();
        let (tables, runs) = Default::default();

        let mut world = World { dice, tables, blocks, ids, runs, started: 0 };
        (0..RUNS).for_each(|_| world.start());
        (0..RUNS).for_each(|_| world.change());
        world
    }

    /// Usually a value of the attribute's type, and sometimes of any other.
    fn json(&self, value_type: ValueType) -> String {
        let dice = &self.dice;
        let text = || payload::quoted(dice.pick::<&str>(&TEXTS));
        let list = |items: Vec<String>| format!("[{}]", items.join(","));
        match (dice.below(40), value_type) {
            (0, _) => list((0..300).map(|n| format!("\"w{n}\"")).chain([text()]).collect()),
            (1, _) => {
                format!("\"a {}\"", Vec::from_iter((0..300).map(|n| n.to_string())).join(" "))
            }
            (2..6, _) => self.json(dice.pick(&ATTRIBUTES).1),
            (6, ValueType::Int | ValueType::Double) => format!("[{}]", dice.pick(&NUMBERS)),
            (_, ValueType::KeywordList) => list((0..dice.below(4)).map(|_| text()).collect()),
            (_, ValueType::Keyword | ValueType::Text) => text(),
            (_, ValueType::Int | ValueType::Double) => dice.pick(&NUMBERS).to_string(),
            (_, ValueType::Bool) => dice.often().to_string(),
            (_, ValueType::Datetime) => payload::quoted(dice.pick::<&str>(&DATETIMES)),
        }
    }

    fn set_attribute(&self, row: &mut Row, (name, value_type): (&str, ValueType)) {
        let claimed = if self.dice.often() { value_type } else { self.dice.pick(&ATTRIBUTES).1 };
        let value = payload::attribute(claimed.name(), self.json(value_type));
        row.search_attributes.insert(name.to_owned(), encode_ordered(&value).into());
    }

    fn start(&mut self) {
        let dice = &self.dice;
        let id = || dice.pick(&self.ids).clone();
        let workflow_id = id();
        let start_time = dice.below(4) as i64;
        let parent = (!dice.often()).then(|| Parent { workflow_id: id(), ..Parent::default() });
        let mut row = Row {
            namespace_id: NAMESPACE.clone(),
            root_workflow_id: if parent.is_some() { id() } else { workflow_id.clone() },
            workflow_id,
            run_id: format!("a{}", self.started),
            workflow_type: dice.pick(&TEXTS).to_string(),
            task_queue: dice.pick(&TEXTS).to_string(),
            status: *dice.pick(&[Running, Running, Paused]) as i32,
            start_time,
            execution_time: start_time + i64::from(!dice.often()),
            parent,
            ..Row::default()
        };
        for attribute in ATTRIBUTES.into_iter().filter(|_| dice.below(5) > 0) {
            self.set_attribute(&mut row, attribute);
        }
        if dice.below(10) == 0 {
            self.set_attribute(&mut row, (NAMESPACE_DIVISION, ValueType::Keyword));
        }

        self.started += 1;
        self.replace(None, Some(row));
    }

    fn change(&mut self) {
        let dice = &self.dice;
        let old = self.runs.values().nth(dice.below(self.runs.len())).unwrap().clone();
        let mut new = old.clone();
        match dice.below(10) {
            0 => return self.replace(Some(old), None),
            1 => return self.start(),
            2 => self.set_attribute(&mut new, *dice.pick(&ATTRIBUTES)),
            _ if old.close_time.is_some() => return,
            _ => {
                new.status = *dice.pick(&[Completed, Completed, Failed]) as i32;
                new.close_time = Some(old.start_time + dice.below(3) as i64);
                new.closed =
                    Some(Closed { history_length: dice.below(4) as i64, ..Closed::default() });
            }
        }
        self.replace(Some(old), Some(new));
    }

    fn replace(&mut self, old: Option<Row>, new: Option<Row>) {
        let Row { workflow_id, run_id, .. } = old.as_ref().or(new.as_ref()).unwrap();
        replace_row(&mut self.tables, slot(&NAMESPACE, workflow_id), old.as_ref(), new.as_ref());
        self.runs.remove(run_id);
        self.runs.extend(new.map(|row| (row.run_id.clone(), row)));
    }

    fn field(&self) -> (&'static str, ValueType) {
        match self.dice.below(12) {
            0 | 1 => (*self.dice.pick(&SYSTEM_KEYWORDS), ValueType::Keyword),
            2..5 => (*self.dice.pick(&SYSTEM_NUMBERS), ValueType::Int),
            5 => ("ExecutionStatus", ValueType::Keyword),
            _ => *self.dice.pick(&ATTRIBUTES),
        }
    }

    fn test(&self, (name, value_type): (&str, ValueType)) -> String {
        let dice = &self.dice;
        let value = || match value_type {
            _ if name == "ExecutionStatus" => format!("'{}'", dice.pick(&STATUSES)),
            _ if name.ends_with("WorkflowId") && dice.often() => {
                format!("'{}'", dice.pick(&self.ids))
            }
            _ if SYSTEM_NUMBERS.contains(&name) => dice.pick(&SMALL_NUMBERS).to_string(),
            ValueType::Int | ValueType::Double => dice.pick(&NUMBERS).to_string(),
            ValueType::Bool => dice.often().to_string(),
            ValueType::Datetime => format!("'{}'", dice.pick(&DATETIMES)),
            ValueType::Text => format!("'{}'", dice.pick(&["a", "C", "b-a", "a-b 7", "w7 -"])),
            _ => format!("'{}'", dice.pick(&TEXTS)),
        };

        let not = if dice.below(5) == 0 { "NOT " } else { "" };
        match dice.below(12) {
            0 => format!("{name} IS {}NULL", if dice.often() { "NOT " } else { "" }),
            1 => format!("{name} {not}BETWEEN {} AND {}", value(), value()),
            2 => format!("{name} {not}STARTS_WITH {}", value()),
            3 => format!("{name} {not}LIKE '{}'", dice.pick(&["a%", "%b", "_", "B%c"])),
            4 | 5 => {
                let values = (0..*dice.pick(&[1, 2, 3, 70])).map(|_| value());
                format!("{name} {not}IN ({})", Vec::from_iter(values).join(","))
            }
            6..9 => format!("{name} = {}", value()),
            _ => format!("{name} {} {}", dice.pick(&OPERATORS), value()),
        }
    }

    fn condition(&self, depth: usize) -> String {
        let inner = || self.condition(depth - 1);
        let field = self.field();
        match self.dice.below(12) {
            0..4 if depth > 0 => format!("({} AND {})", inner(), inner()),
            4..6 if depth > 0 => format!("({} OR {})", inner(), inner()),
            6 if depth > 0 => format!("NOT ({})", inner()),
            7 => format!("({} AND {})", self.test(field), self.test(field)),
            8 if depth > 0 && !self.dice.often() => {
                format!("({} AND {NAMESPACE_DIVISION} IS NOT NULL)", inner())
            }
            _ => self.test(field),
        }
    }

    /// A valid query. Not every operator and clause suits every type.
    fn query(&self, purpose: Purpose) -> (String, Filter) {
        let dice = &self.dice;
        let attributes = ATTRIBUTES.map(|(name, value_type)| (name.to_owned(), value_type)).into();
        let order = || format!("{} {}", self.field().0, dice.pick(&["ASC", "DESC"]));
        loop {
            let condition = if dice.below(8) == 0 { String::new() } else { self.condition(2) };
            let clause = match (purpose, dice.below(6)) {
                (Purpose::List, 0..3) => format!("ORDER BY {}", order()),
                (Purpose::List, 3) => format!("ORDER BY {}, {}", order(), order()),
                (Purpose::Count, 0) => "GROUP BY ExecutionStatus".to_owned(),
                (Purpose::Count, 1) => format!("GROUP BY {}", self.field().0),
                _ => String::new(),
            };

            let text = format!("{condition} {clause}");
            let kind = ExecutionKind::Workflows;
            if let Ok(filter) = Filter::parse_for(purpose, kind, &text, &attributes, None) {
                return (text, filter);
            }
        }
    }

    /// The plain scan: the matching rows by their key in the order.
    fn matches(&self, filter: &Filter) -> BTreeMap<Vec<u8>, Row> {
        let matches = self.runs.values().filter(|row| filter.matches(row));
        matches.map(|row| (order::sort_key(&filter.order_by, row), row.clone())).collect()
    }

    fn reads_max(&self) -> usize {
        *self.dice.pick(&[1, 3, 10, 30, 1_000])
    }

    /// Reads all pages, and calls `between` after each.
    fn list(
        &mut self,
        filter: &Filter,
        mut between: impl FnMut(&mut World<'a>),
    ) -> Result<Vec<Row>, SearchError> {
        let size = *self.dice.pick(&[1, 4, 20]);
        let reads_max = self.reads_max();
        let mut listed = Vec::new();
        let mut next = Some(Vec::new());
        while let Some(after) = next {
            let list = |blocks| search(filter, blocks, &after, reads_max).list(&self.tables, size);
            let page = merge(self.blocks.chunks(2).map(list).collect::<Result<_, _>>()?, size);
            assert!(page.read_to.as_ref().is_none_or(|read_to| *read_to > after), "no progress");

            listed.extend(page.rows.iter().map(|found| Row::decode(&found.row).unwrap()));
            next = page.read_to;
            between(self);
        }
        Ok(listed)
    }

    fn count(&self, filter: &Filter) -> Counts {
        let reads_max = self.reads_max();
        let mut counts = Counts::default();
        for blocks in self.blocks.chunks(2) {
            let mut next = Some(Vec::new());
            while let Some(after) = next {
                let counted = search(filter, blocks, &after, reads_max).count(&self.tables);
                let (part, read_to) = counted.unwrap();
                counts.merge(&part).unwrap();
                next = read_to;
            }
        }
        counts
    }
}

fn for_each_query(
    seeds: Range<u64>,
    purpose: Purpose,
    mut check: impl FnMut(&mut World<'_>, &Filter, &str),
) {
    let limits = Limits::default();
    for seed in seeds {
        let mut world = World::new(Dice(DecisionContext::new(Time(0), seed, &limits)));
        for _ in 0..QUERIES {
            let (text, filter) = world.query(purpose);
            check(&mut world, &filter, &format!("seed {seed}: {text}"));
            world.change();
        }
    }
}

fn run_ids<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Vec<String> {
    rows.into_iter().map(|row| row.run_id.clone()).collect()
}

#[test]
fn the_pages_of_a_list_are_those_of_a_plain_scan() {
    check_pages(SEEDS);
}

#[test]
fn a_count_is_that_of_a_plain_scan() {
    check_counts(SEEDS);
}

#[test]
fn a_list_has_every_run_that_matches_throughout() {
    check_pages_during_changes(SEEDS);
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn lists_and_counts_with_more_seeds() {
    check_pages(MORE_SEEDS);
    check_counts(MORE_SEEDS);
    check_pages_during_changes(MORE_SEEDS);
}

fn check_pages(seeds: Range<u64>) {
    let lists = seeds.clone().count() * QUERIES;
    let mut found = 0;
    for_each_query(seeds, Purpose::List, |world, filter, case| match world.list(filter, |_| {}) {
        Ok(listed) => {
            assert_eq!(run_ids(&listed), run_ids(world.matches(filter).values()), "{case}");
            found += usize::from(!listed.is_empty());
        }
        Err(error) => assert!(filter.order_by.len() > 1, "{case}: {error}"),
    });
    assert!(found > lists / 2, "only {found} lists had a run");
}

fn check_counts(seeds: Range<u64>) {
    for_each_query(seeds, Purpose::Count, |world, filter, case| {
        let mut expected = Counts::default();
        world.runs.values().for_each(|row| expected.add(filter, row));
        assert_eq!(world.count(filter), expected, "{case}");
    });
}

/// A run may close meanwhile, but the values that it is sorted by must stay.
fn check_pages_during_changes(seeds: Range<u64>) {
    for_each_query(seeds, Purpose::List, |world, filter, case| {
        let ranked = |world: &World<'_>| -> BTreeSet<(String, Vec<Vec<u8>>)> {
            let rank = |row: &Row| filter.order_by.iter().map(|by| by.key(row)).collect();
            let matches = world.runs.values().filter(|row| filter.matches(row));
            matches.map(|row| (row.run_id.clone(), rank(row))).collect()
        };

        let mut lasting = ranked(world);
        let mut changes_left = 3;
        let listed = world.list(filter, |world| {
            if changes_left > 0 && !world.dice.often() {
                changes_left -= 1;
                world.start();
                world.change();
                world.change();
                lasting = &lasting & &ranked(world);
            }
        });

        let Ok(listed) = listed.map(|listed| run_ids(&listed)) else { return };
        assert!(lasting.iter().all(|(run_id, _)| listed.contains(run_id)), "{case}");
        while world.runs.len() > RUNS {
            world.replace(world.runs.values().next().cloned(), None);
        }
    });
}
