//! Lookups: the parts of the [index](super::index) in which the matches of a test lie.
//!
//! The spans of a lookup only bound what is read. Each entry in them is then tested by its own
//! value, so `LIKE '%-eu'` reads a whole section, but no row.

use everlog_state::base::rows::end_of;
use everlog_types::{
    id::{BlockId, NamespaceId},
    key,
};

use super::{
    ValueType,
    attributes::QUEUED_TASK,
    condition::{Comparison, Test},
    encoding::{self, END},
    fields::{Field, Source},
    index::{Entry, Section},
    value::Value,
};

/// Maximum number of `IN (...)` values that are looked up one by one. More are read as one range.
const VALUES_MAX: usize = 64;
/// The same for workflow ids, each of which is in only one block.
const IDS_MAX: usize = 4_096;
/// Maximum number of tests on one field that are joined into one lookup.
const TESTS_MAX: usize = 8;
/// Maximum length of a string in the bounds of a scan, of which each block and section has copies.
/// A longer one is looked up as the range of its prefix.
pub(super) const BOUND_BYTES_MAX: usize = 1 << 10;
/// Every integer of a smaller magnitude is a double.
const EXACT_DOUBLES_END: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// The answer of the index to whether a run matches, strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The index was not read up to here, so any run from here on may match.
    Unread,
    Yes,
    /// The run's row decides.
    Maybe,
    No,
}

#[derive(Clone, Debug)]
pub(super) struct Lookup<'a> {
    /// The name of the field in the index.
    pub(super) field: &'a str,
    value_type: ValueType,
    /// A run has at most one value.
    pub(super) is_scalar: bool,
    /// Empty if every entry in the spans matches.
    tests: Vec<&'a Test>,
    /// Disjoint, and in key order.
    pub(super) spans: Vec<Span>,
}

/// A range of encoded values in a section.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    pub(super) section: Section,
    pub(super) from: Vec<u8>,
    /// Exclusive.
    pub(super) to: Vec<u8>,
    /// It has only the value `from`, so its entries are in list order.
    pub(super) is_one_value: bool,
    /// The only block that can have entries in it.
    pub(super) block: Option<BlockId>,
}

/// A span without its section.
struct Bounds {
    from: Vec<u8>,
    to: Vec<u8>,
    is_one_value: bool,
}

impl Bounds {
    fn all() -> Bounds {
        Bounds::between(Vec::new(), END.to_vec())
    }

    fn between(from: Vec<u8>, to: Vec<u8>) -> Bounds {
        Bounds { from, to, is_one_value: false }
    }

    fn prefix(prefix: Vec<u8>) -> Bounds {
        let to = if prefix.is_empty() { END.to_vec() } else { end_of(&prefix) };
        Bounds::between(prefix, to)
    }

    fn text_prefix(text: &str) -> Bounds {
        Bounds::prefix(encoding::text_prefix(text).take(BOUND_BYTES_MAX).collect())
    }

    fn one_value(encoded: Vec<u8>) -> Bounds {
        Bounds { is_one_value: true, ..Bounds::prefix(encoded) }
    }

    /// The stored values that may equal `value`. If that is one value, it does.
    fn equal(value_type: ValueType, value: &Value) -> Bounds {
        let double = match value {
            Value::Text(text) if text.len() > BOUND_BYTES_MAX => return Bounds::text_prefix(text),
            Value::Double(double) => Some(*double),
            Value::Int(int) if value_type == ValueType::Double => Some(*int as f64),
            _ => None,
        };
        match double.filter(|double| double.abs() >= EXACT_DOUBLES_END) {
            Some(large) => Bounds::prefix(encoding::double_prefix(large).to_vec()),
            None => Bounds::one_value(encoding::encode(value)),
        }
    }

    fn of_comparison(comparison: Comparison, equal: Bounds) -> Vec<Bounds> {
        let below = |to: &Vec<u8>| Bounds::between(Vec::new(), to.clone());
        let above = |from: &Vec<u8>| Bounds::between(from.clone(), END.to_vec());
        match comparison {
            Comparison::Equal => vec![equal],
            Comparison::NotEqual if equal.is_one_value => {
                vec![below(&equal.from), above(&equal.to)]
            }
            Comparison::NotEqual => vec![Bounds::all()],
            Comparison::Less if equal.is_one_value => vec![below(&equal.from)],
            Comparison::Greater if equal.is_one_value => vec![above(&equal.to)],
            Comparison::Less | Comparison::LessOrEqual => vec![below(&equal.to)],
            Comparison::Greater | Comparison::GreaterOrEqual => vec![above(&equal.from)],
        }
    }

    /// Takes sorted values.
    fn of_values(value_type: ValueType, values: &[Value], values_max: usize) -> Vec<Bounds> {
        let equal = |value| Bounds::equal(value_type, value);
        let mut each: Vec<Bounds> = match values {
            [first, .., last] if values.len() > values_max => {
                return vec![Bounds::between(equal(first).from, equal(last).to)];
            }
            _ => values.iter().map(equal).collect(),
        };

        // The bounds of a large double or a long string include those of the values near it.
        each.sort_by(|one, other| one.from.cmp(&other.from));
        each.dedup_by(|next, last| next.from < last.to);
        each
    }

    /// The values that may pass a test, or `None` if a run without a value passes it too.
    fn of_test(field: &Field, test: &Test) -> Option<Vec<Bounds>> {
        let value_type = field.value_type;
        let equal = |value| Bounds::equal(value_type, value);
        let is_missing_empty = matches!(value_type, ValueType::Text | ValueType::KeywordList);

        Some(match test {
            Test::IsNull { not: false } => return None,
            Test::IsNull { not: true } => vec![Bounds::all()],
            _ if is_missing_empty && test.is_negation() => return None,
            Test::Compare { comparison, value } => Bounds::of_comparison(*comparison, equal(value)),
            _ if test.is_negation() => vec![Bounds::all()],
            Test::In { values, .. } => {
                let values_max = if field.is_system("WorkflowId") { IDS_MAX } else { VALUES_MAX };
                Bounds::of_values(value_type, values, values_max)
            }
            Test::ListHas { values, .. } => {
                let values = Vec::from_iter(values.iter().cloned().map(Value::Text));
                Bounds::of_values(value_type, &values, VALUES_MAX)
            }
            Test::Between { from, to, .. } => vec![Bounds::between(equal(from).from, equal(to).to)],
            Test::StartsWith { prefix, .. } => vec![Bounds::text_prefix(prefix)],
            Test::Like { pattern, .. } => vec![Bounds::text_prefix(&pattern.prefix)],
            Test::Contains { .. } | Test::TextHas { .. } => vec![Bounds::all()],
        })
    }

    fn span(&self, section: Section) -> Span {
        let Bounds { from, to, is_one_value } = self;
        Span {
            section,
            from: from.clone(),
            to: to.clone(),
            is_one_value: *is_one_value,
            block: None,
        }
    }
}

impl<'a> Lookup<'a> {
    /// All values of a field, or `None` if it is not indexed.
    pub(super) fn all(field: &'a Field) -> Option<Lookup<'a>> {
        Lookup::new(field, &[Bounds::all()])
    }

    /// The runs that pass a test, or `None` if the index cannot find them. Of those that pass a
    /// search for words, it has only the ones whose [words](Self::word) are not indexed.
    pub(super) fn of_test(
        field: &'a Field,
        test: &'a Test,
        namespace_id: &NamespaceId,
    ) -> Option<Lookup<'a>> {
        let mut lookup = Lookup::new(field, &Bounds::of_test(field, test)?)?;
        lookup.tests.push(test);

        if matches!(test, Test::TextHas { .. }) {
            lookup.spans.retain(|span| span.section != Section::Text);
        }
        if field.is_system("WorkflowId") {
            for span in lookup.spans.iter_mut().filter(|span| span.is_one_value) {
                let id = encoding::decode_text(&span.from);
                span.block = id.map(|id| key::slot(namespace_id, &id).block());
            }
        }
        Some(lookup)
    }

    /// The runs whose Text attribute has a word.
    pub(super) fn word(attribute: &'a str, word: String) -> Lookup<'a> {
        Lookup::exactly(attribute, Section::Word, [Value::Text(word)])
    }

    /// The runs with one of these statuses, which ascend.
    pub(super) fn statuses(statuses: &[i32]) -> Lookup<'a> {
        let values = statuses.iter().map(|status| Value::Int((*status).into()));
        Lookup::exactly("ExecutionStatus", Section::Number, values)
    }

    fn exactly(
        field: &'a str,
        section: Section,
        values: impl IntoIterator<Item = Value>,
    ) -> Lookup<'a> {
        let span = |value| Bounds::one_value(encoding::encode(&value)).span(section);
        let spans = values.into_iter().map(span).collect();
        Lookup { field, value_type: ValueType::Keyword, is_scalar: false, tests: Vec::new(), spans }
    }

    fn new(field: &'a Field, bounds: &[Bounds]) -> Option<Lookup<'a>> {
        let value_type = field.value_type;
        let (name, is_system) = match &field.source {
            Source::System(name) => (*name, true),
            Source::Attribute(name) if name != QUEUED_TASK => (name.as_str(), false),
            _ => return None,
        };
        let sections: &[Section] = match value_type {
            ValueType::Bool => &[Section::Bool],
            ValueType::Datetime => &[Section::Datetime],
            ValueType::Int | ValueType::Double => &[Section::Number],
            _ if field.is_system("ExecutionStatus") => &[Section::Number],
            _ if is_system => &[Section::Keyword],
            _ => &[Section::Keyword, Section::Text],
        };

        let bounds = bounds.iter().filter(|bounds| bounds.from < bounds.to);
        let mut spans: Vec<Span> = bounds
            .flat_map(|bounds| sections.iter().map(|section| bounds.span(*section)))
            .collect();
        let is_scalar = sections.len() == 1;
        if !is_scalar {
            spans.push(Bounds::one_value(Vec::new()).span(Section::Overflow));
        }
        spans.sort();
        Some(Lookup { field: name, value_type, is_scalar, tests: Vec::new(), spans })
    }

    /// The same values in another field.
    pub(super) fn in_field(&self, field: &'a str) -> Lookup<'a> {
        Lookup { field, ..self.clone() }
    }

    /// Narrows this lookup to the runs that also match another, as the two ends of a range do.
    /// Returns false if that is not possible.
    pub(super) fn join(&mut self, other: &Lookup<'a>) -> bool {
        // Two items of a list may pass one test each.
        let is_same_value = self.field == other.field && self.is_scalar && other.is_scalar;
        if !is_same_value || self.tests.len() >= TESTS_MAX || other.spans.len() > VALUES_MAX {
            return false;
        }

        let overlap = |one: &Span, other: &Span| Span {
            section: one.section,
            from: one.from.clone().max(other.from.clone()),
            to: one.to.clone().min(other.to.clone()),
            is_one_value: one.is_one_value || other.is_one_value,
            block: one.block.or(other.block),
        };
        let pairs = self.spans.iter().flat_map(|one| other.spans.iter().map(move |it| (one, it)));
        let pairs = pairs.filter(|(one, other)| one.from < other.to && other.from < one.to);
        self.spans = pairs.map(|(one, other)| overlap(one, other)).collect();
        self.tests.extend(&other.tests);
        true
    }

    /// Whether some entries are not in list order.
    pub(super) fn has_range(&self) -> bool {
        self.spans.iter().any(|span| !span.is_one_value)
    }

    /// The number of scans that it needs in a block.
    pub(super) fn scans(&self) -> usize {
        let in_one_block = self.spans.iter().filter(|span| span.block.is_some()).count();
        self.spans.len() - in_one_block + in_one_block.div_ceil(BlockId::all().count())
    }

    /// Judges an entry of its spans.
    pub(super) fn judge(&self, entry: &Entry<'_>) -> Verdict {
        if entry.section == Section::Overflow {
            return Verdict::Maybe;
        }
        if self.tests.is_empty() {
            return Verdict::Yes;
        }

        let Some(value) = entry.decode(self.value_type) else { return Verdict::No };
        if !self.tests.iter().all(|test| test.holds(self.value_type, Some(&value)) == Some(true)) {
            return Verdict::No;
        }
        // All items have to pass a negation.
        let needs_other_items = entry.is_item() && self.tests.iter().any(|test| test.is_negation());
        if needs_other_items { Verdict::Maybe } else { Verdict::Yes }
    }
}
