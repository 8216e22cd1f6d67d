//! The query planner: turns a condition into lookups of the index, and into ranges of the list.
//!
//! A plan has no statistics, and does not choose among its lookups. An `AND` intersects all of
//! them, and [reading](super::candidates) costs about what the most selective one does.

use std::ops::RangeInclusive;

use everlog_proto::api::enums::v1::WorkflowExecutionStatus;
use everlog_types::id::NamespaceId;

use super::{
    attributes::QUEUED_TASK,
    condition::{Comparison, Condition, Test},
    fields::{Field, Source},
    index::{Entry, usually_equal},
    lookup::{BOUND_BYTES_MAX, Lookup},
    row::Row,
    sort_key::{SortKeys, after_close, after_start, is_closed, times},
    value::Value,
};

const TYPE: &str = "WorkflowType";
const STATUS: &str = "ExecutionStatus";
/// The fields that every entry of the index has.
const IN_EVERY_ENTRY: [&str; 3] = [STATUS, "StartTime", "CloseTime"];

/// Maximum number of scans that a plan keeps open in one block. Further conditions are checked on
/// the rows.
pub(super) const SCANS_MAX: usize = 256;
/// Maximum number of words of a phrase that are looked up. The rows confirm the others.
const PHRASE_LOOKUPS_MAX: usize = 8;

/// The assumed maximum clock skew between two leaders.
const CLOCK_SKEW_MAX_NANOS: i64 = 60 * 60 * 1_000_000_000;

/// An access path: a way to find a superset of the runs that match a condition.
#[derive(Debug)]
pub(super) enum Path<'a> {
    /// No index helps.
    Scan,
    Lookup(Lookup<'a>),
    /// The runs that have a task in one of these queues.
    QueuedTasks(Vec<String>),
    /// A run matches if it matches all `parts`. The `hints` only reduce what is read.
    Intersection {
        parts: Vec<Path<'a>>,
        hints: Vec<Path<'a>>,
    },
    Union(Vec<Path<'a>>),
}

#[derive(Debug)]
pub(super) struct Plan<'a> {
    /// It leaves out the conjuncts that [`admits`](Self::admits) checks.
    pub(super) path: Path<'a>,
    /// The ranges of sort keys that can contain matches, in list order.
    pub(super) within: Vec<SortKeys>,
    /// The conjuncts that any entry can decide.
    by_entry: Vec<&'a Condition>,
    all_divisions: bool,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        condition: Option<&'a Condition>,
        all_divisions: bool,
        namespace_id: &NamespaceId,
    ) -> Plan<'a> {
        let all = conjuncts(condition);
        let (by_entry, others): (Vec<_>, Vec<_>) =
            all.iter().copied().partition(|it| depends_only_on(it, &IN_EVERY_ENTRY));

        let planner = Planner { namespace_id };
        let mut scans_left = SCANS_MAX;
        let parts = planner.conjunction(&others, &mut scans_left);
        let of_times = by_entry.iter().copied().filter(|it| !depends_only_on(it, &[STATUS]));
        let mut hints = planner.conjunction(&Vec::from_iter(of_times), &mut scans_left);
        hints.extend(status_hint(&allowed_statuses(&all)));

        let path = Path::Intersection { parts, hints };
        Plan { path, within: within(&all), by_entry, all_divisions }
    }

    /// Whether the run of an entry passes the conditions that the path leaves out.
    pub(super) fn admits(&self, entry: &Entry<'_>) -> bool {
        if entry.has_division() && !self.all_divisions {
            return false;
        }
        if self.by_entry.is_empty() {
            return true;
        }

        let Some((start_time, close_time)) = times(entry.sort_key) else { return false };
        let row = Row { status: entry.status, start_time, close_time, ..Row::default() };
        self.by_entry.iter().all(|conjunct| conjunct.holds(&row) == Some(true))
    }

    /// The lookups that every match is in.
    pub(super) fn lookups(&self) -> impl Iterator<Item = &Lookup<'a>> {
        self.path.children().filter_map(Path::as_lookup)
    }

    /// A lookup with a range whose entries decide the whole condition, if there is one.
    pub(super) fn deciding_range(&self) -> Option<&Lookup<'a>> {
        let Path::Intersection { parts, hints } = &self.path else { return None };
        let deciding = match &parts[..] {
            [] => hints,
            [_] => parts,
            _ => return None,
        };
        deciding.iter().filter_map(Path::as_lookup).find(|lookup| lookup.has_range())
    }

    /// Whether more than one path or range of the list narrows the search.
    pub(super) fn has_choice(&self) -> bool {
        let is_narrowed = self.within.iter().all(SortKeys::is_open);
        is_narrowed || self.path.children().count() > 1
    }
}

impl<'a> Path<'a> {
    fn children(&self) -> impl Iterator<Item = &Path<'a>> {
        let (first, second): (&[_], &[_]) = match self {
            Path::Intersection { parts, hints } => (parts, hints),
            Path::Union(paths) => (paths, &[]),
            Path::Scan | Path::Lookup(_) | Path::QueuedTasks(_) => (&[], &[]),
        };
        first.iter().chain(second)
    }

    fn as_lookup(&self) -> Option<&Lookup<'a>> {
        if let Path::Lookup(lookup) = self { Some(lookup) } else { None }
    }

    fn scans(&self) -> usize {
        match self {
            Path::Lookup(lookup) => lookup.scans().max(1),
            Path::QueuedTasks(_) => 1,
            _ => self.children().map(Path::scans).sum(),
        }
    }

    /// The number of lookups whose entries have to be sorted into list order.
    pub(super) fn ranges(&self) -> usize {
        match self {
            Path::Lookup(lookup) => lookup.has_range().into(),
            _ => self.children().map(Path::ranges).sum(),
        }
    }

    /// The runs that are in all of some paths, each of which the row has to confirm.
    fn unconfirmed(hints: Vec<Path<'a>>) -> Path<'a> {
        Path::Intersection { parts: vec![Path::Scan], hints }
    }

    fn of_lookup(lookup: Lookup<'a>) -> Path<'a> {
        let Some(other) = usually_equal(lookup.field) else { return Path::Lookup(lookup) };
        let usual = Path::unconfirmed(vec![Path::Lookup(lookup.in_field(other))]);
        Path::Union(vec![Path::Lookup(lookup), usual])
    }
}

struct Planner<'a> {
    namespace_id: &'a NamespaceId,
}

impl Planner<'_> {
    /// The paths of some conjuncts. A scan stands for all those that do not fit into `scans_left`.
    fn conjunction<'a>(
        &self,
        conjuncts: &[&'a Condition],
        scans_left: &mut usize,
    ) -> Vec<Path<'a>> {
        let mut lookups: Vec<Lookup<'a>> = Vec::new();
        let mut paths = Vec::new();
        let mut is_complete = true;
        for conjunct in conjuncts {
            let path = self.path(conjunct, scans_left);
            match path {
                Path::Scan => is_complete = false,
                Path::Lookup(lookup) if lookups.iter_mut().any(|it| it.join(&lookup)) => {}
                Path::Lookup(lookup) => lookups.push(lookup),
                path => paths.push(path),
            }
        }

        paths.extend(lookups.into_iter().map(Path::of_lookup));
        paths.extend((!is_complete).then_some(Path::Scan));
        paths
    }

    /// The path of a condition, or a scan if it would need more than `scans_left`. The caller
    /// completes a lookup with [`Path::of_lookup`].
    fn path<'a>(&self, condition: &'a Condition, scans_left: &mut usize) -> Path<'a> {
        let mut left = *scans_left;
        let path = match condition {
            _ if left == 0 => Path::Scan,
            _ if depends_only_on(condition, &[STATUS]) => {
                Path::Lookup(Lookup::statuses(&allowed_statuses(&[condition])))
            }
            Condition::Not(_) => Path::Scan,
            Condition::Test(field, test) => self.test(field, test),
            Condition::And(_) => {
                let parts = self.conjunction(&conjuncts(Some(condition)), &mut left);
                Path::Intersection { parts, hints: Vec::new() }
            }
            Condition::Or(operands) => self.disjunction(operands, &mut left),
        };

        let Some(left) = scans_left.checked_sub(path.scans()) else { return Path::Scan };
        *scans_left = left;
        path
    }

    fn disjunction<'a>(&self, operands: &'a [Condition], scans_left: &mut usize) -> Path<'a> {
        let mut paths = Vec::new();
        for operand in operands {
            match self.path(operand, scans_left) {
                Path::Scan => return Path::Scan,
                Path::Lookup(lookup) => paths.push(Path::of_lookup(lookup)),
                path => paths.push(path),
            }
        }
        Path::Union(paths)
    }

    fn test<'a>(&self, field: &'a Field, test: &'a Test) -> Path<'a> {
        let lookup = Lookup::of_test(field, test, self.namespace_id);
        match (&field.source, test, lookup) {
            (Source::Attribute(name), Test::ListHas { not: false, values }, _)
                if name == QUEUED_TASK =>
            {
                Path::QueuedTasks(values.iter().cloned().collect())
            }
            (_, Test::TextHas { phrases, .. }, Some(lookup)) => {
                let phrases = phrases.iter().take(SCANS_MAX + 1);
                let phrases = phrases.map(|phrase| phrase_path(lookup.field, phrase));
                Path::Union(phrases.chain([Path::Lookup(lookup.clone())]).collect())
            }
            (.., lookup) => lookup.map_or(Path::Scan, Path::Lookup),
        }
    }
}

/// The runs whose words are indexed, and that have those of a phrase next to each other.
fn phrase_path<'a>(attribute: &'a str, phrase: &[String]) -> Path<'a> {
    let lookup = |word: &String| Path::Lookup(Lookup::word(attribute, word.clone()));
    let short = phrase.iter().filter(|word| word.len() <= BOUND_BYTES_MAX);
    let mut paths: Vec<Path<'a>> = short.take(PHRASE_LOOKUPS_MAX).map(lookup).collect();
    match paths.len() {
        0 => Path::Scan,
        1 if phrase.len() == 1 => paths.remove(0),
        _ => Path::unconfirmed(paths),
    }
}

/// The lookup of some statuses, unless a range of the list finds those runs as well.
fn status_hint<'a>(statuses: &[i32]) -> Option<Path<'a>> {
    let has_running = statuses.contains(&(WorkflowExecutionStatus::Running as i32));
    let is_open = has_running && !statuses.iter().any(|status| is_closed(*status));
    let is_any = statuses.len() == all_statuses().count();
    (!is_open && !is_any).then(|| Path::Lookup(Lookup::statuses(statuses)))
}

/// The conditions that are joined by a top-level `AND`.
pub(super) fn conjuncts(condition: Option<&Condition>) -> Vec<&Condition> {
    let mut conjuncts = Vec::new();
    let mut left = Vec::from_iter(condition);
    while let Some(condition) = left.pop() {
        match condition {
            Condition::And(operands) => left.extend(operands.iter().rev()),
            conjunct => conjuncts.push(conjunct),
        }
    }
    conjuncts
}

/// Whether a condition depends only on a run's *class*: its workflow type and status.
pub(super) fn depends_on_class(condition: &Condition) -> bool {
    depends_only_on(condition, &[TYPE, STATUS])
}

pub(super) fn is_of_class(field: &Field) -> bool {
    field.is_system(TYPE) || field.is_system(STATUS)
}

/// A representative row for all runs of a type and status.
pub(super) fn row_of_class(workflow_type: &str, status: i32) -> Row {
    Row { workflow_type: workflow_type.to_owned(), status, ..Row::default() }
}

fn depends_only_on(condition: &Condition, fields: &[&str]) -> bool {
    match condition {
        Condition::And(operands) | Condition::Or(operands) => {
            operands.iter().all(|it| depends_only_on(it, fields))
        }
        Condition::Not(inner) => depends_only_on(inner, fields),
        Condition::Test(field, _) => fields.iter().any(|name| field.is_system(name)),
    }
}

fn all_statuses() -> impl Iterator<Item = i32> {
    (0..).take_while(|status| WorkflowExecutionStatus::try_from(*status).is_ok())
}

/// The statuses that pass those conjuncts which depend on nothing else.
fn allowed_statuses(conjuncts: &[&Condition]) -> Vec<i32> {
    let of_status = Vec::from_iter(conjuncts.iter().filter(|it| depends_only_on(it, &[STATUS])));
    let is_allowed = |status: &i32| {
        let row = row_of_class("", *status);
        of_status.iter().all(|conjunct| conjunct.holds(&row) == Some(true))
    };
    all_statuses().filter(is_allowed).collect()
}

/// The close times that a closed match can have, in nanoseconds.
pub(super) fn close_times(conjuncts: &[&Condition]) -> RangeInclusive<i64> {
    let mut start = Period::ALWAYS;
    let mut close = Period::ALWAYS;
    for conjunct in conjuncts {
        start.narrow(conjunct, "StartTime");
        close.narrow(conjunct, "CloseTime");
    }

    // A run closes after it starts, up to clock skew.
    close.from.max(start.from.saturating_sub(CLOCK_SKEW_MAX_NANOS))..=close.to
}

/// An inclusive range of times.
#[derive(Clone, Copy, Debug)]
struct Period {
    from: i64,
    to: i64,
}

impl Period {
    const ALWAYS: Period = Period { from: i64::MIN, to: i64::MAX };

    fn is_always(self) -> bool {
        (self.from, self.to) == (i64::MIN, i64::MAX)
    }

    /// Intersects the period with the bounds that a conjunct sets for a field.
    fn narrow(&mut self, conjunct: &Condition, name: &str) {
        let (from, to) = match conjunct {
            Condition::Test(field, Test::Compare { comparison, value: Value::Int(value) })
                if field.is_system(name) =>
            {
                match comparison {
                    Comparison::Equal => (*value, *value),
                    Comparison::Less | Comparison::LessOrEqual => (i64::MIN, *value),
                    Comparison::Greater | Comparison::GreaterOrEqual => (*value, i64::MAX),
                    Comparison::NotEqual => return,
                }
            }
            Condition::Test(
                field,
                Test::Between { not: false, from: Value::Int(from), to: Value::Int(to) },
            ) if field.is_system(name) => (*from, *to),
            _ => return,
        };

        self.from = self.from.max(from);
        self.to = self.to.min(to);
    }
}

/// The ranges of sort keys to scan: open runs by start time, then closed runs by close time.
pub(super) fn within(conjuncts: &[&Condition]) -> Vec<SortKeys> {
    let mut start = Period::ALWAYS;
    let mut close = Period::ALWAYS;
    let statuses = allowed_statuses(conjuncts);
    let mut open = statuses.iter().any(|status| !is_closed(*status));
    let mut closed = statuses.iter().any(|status| is_closed(*status));
    for conjunct in conjuncts {
        start.narrow(conjunct, "StartTime");
        close.narrow(conjunct, "CloseTime");
        if let Condition::Test(field, Test::IsNull { not }) = conjunct
            && field.is_system("CloseTime")
        {
            open &= !not;
            closed &= *not;
        }
        // A run's tasks leave their queues when it closes.
        if let Condition::Test(field, Test::ListHas { not: false, .. }) = conjunct
            && matches!(&field.source, Source::Attribute(name) if name == QUEUED_TASK)
        {
            closed = false;
        }
    }

    // An open run has no close time, so any bound on that excludes it.
    open &= close.is_always();
    if open && closed && start.is_always() {
        return vec![SortKeys::all()];
    }

    let mut within = Vec::new();
    if open {
        within.push(SortKeys {
            from: after_start(start.to),
            to: after_start(start.from.saturating_sub(1)),
        });
    }
    if closed {
        let times = close_times(conjuncts);
        within.push(SortKeys {
            from: after_close(*times.end()),
            to: after_close(times.start().saturating_sub(1)),
        });
    }
    within.retain(|keys| keys.from < keys.to);
    within
}
