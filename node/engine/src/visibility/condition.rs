//! The evaluation of a type-checked condition for a row.
//!
//! It uses SQL's three-valued logic: a comparison with a missing attribute is unknown, and so is
//! its negation. As in Temporal, `KeywordList` and `Text` are exceptions: a missing one is treated
//! as empty.

use std::{cmp::Ordering, collections::BTreeSet};

use super::{
    ValueType,
    fields::{Field, Source},
    pattern::Pattern,
    row::Row,
    value::{Phrases, Value},
};

/// The cost of a test that reads a whole text or list, relative to a comparison.
const SCAN_COST: usize = 16;

#[derive(Clone, Debug)]
pub(super) enum Condition {
    And(Vec<Condition>),
    Or(Vec<Condition>),
    Not(Box<Condition>),
    Test(Field, Test),
}

/// A test of one field's value.
#[derive(Clone, Debug)]
pub(super) enum Test {
    Compare {
        comparison: Comparison,
        value: Value,
    },
    /// The values are sorted.
    In {
        not: bool,
        values: Vec<Value>,
    },
    Between {
        not: bool,
        from: Value,
        to: Value,
    },
    StartsWith {
        not: bool,
        prefix: String,
    },
    Like {
        not: bool,
        pattern: Pattern,
    },
    Contains {
        not: bool,
        part: String,
    },
    IsNull {
        not: bool,
    },
    ListHas {
        not: bool,
        values: BTreeSet<String>,
    },
    TextHas {
        not: bool,
        phrases: Phrases,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// The fields of one row that have been decoded. A long query tests the same few many times.
type Decoded<'a> = Vec<(&'a Source, Option<Value>)>;

impl Condition {
    /// Evaluates the condition. `None` is SQL's unknown.
    pub(super) fn holds(&self, row: &Row) -> Option<bool> {
        self.evaluate(row, &mut Decoded::new())
    }

    fn evaluate<'a>(&'a self, row: &Row, decoded: &mut Decoded<'a>) -> Option<bool> {
        match self {
            Condition::And(operands) | Condition::Or(operands) => {
                let decisive = matches!(self, Condition::Or(_));
                let mut result = Some(!decisive);
                for operand in operands {
                    match operand.evaluate(row, decoded) {
                        Some(holds) if holds == decisive => return Some(decisive),
                        Some(_) => {}
                        None => result = None,
                    }
                }
                result
            }
            Condition::Not(inner) => inner.evaluate(row, decoded).map(|holds| !holds),
            Condition::Test(field, test) => {
                let at = decoded
                    .iter()
                    .position(|(source, _)| **source == field.source)
                    .unwrap_or_else(|| {
                        decoded.push((&field.source, field.value(row)));
                        decoded.len() - 1
                    });
                test.holds(field.value_type, decoded[at].1.as_ref())
            }
        }
    }

    /// The estimated work for one row, in comparisons.
    pub(super) fn cost(&self) -> usize {
        match self {
            Condition::And(operands) | Condition::Or(operands) => {
                operands.iter().map(Condition::cost).sum()
            }
            Condition::Not(inner) => inner.cost(),
            Condition::Test(_, Test::TextHas { phrases, .. }) => {
                SCAN_COST * phrases.iter().map(<[String]>::len).max().unwrap_or(1)
            }
            Condition::Test(
                _,
                Test::Like { .. } | Test::Contains { .. } | Test::ListHas { .. },
            ) => SCAN_COST,
            Condition::Test(..) => 1,
        }
    }
}

impl Test {
    pub(super) fn is_in(not: bool, mut values: Vec<Value>) -> Test {
        // They have the type of one field, and a query cannot spell NaN, so the order is total.
        values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
        Test::In { not, values }
    }

    pub(super) fn holds(&self, value_type: ValueType, found: Option<&Value>) -> Option<bool> {
        if let (ValueType::Keyword, Some(Value::List(items))) = (value_type, found) {
            return Some(self.holds_for_several(items));
        }

        // Whether the string, or any string of the list, passes.
        let any_text = |passes: &dyn Fn(&str) -> bool| match found {
            Some(Value::Text(text)) => Some(passes(text)),
            Some(Value::List(list)) => Some(list.iter().any(|text| passes(text))),
            _ => (value_type != ValueType::Keyword).then_some(false),
        };

        Some(match self {
            Test::Compare { comparison, value } => comparison.holds(found?.compare(value)?),
            Test::In { not, values } => {
                let found = found?;
                values
                    .binary_search_by(|value| value.compare(found).unwrap_or(Ordering::Less))
                    .is_ok()
                    != *not
            }
            Test::Between { not, from, to } => {
                (found?.compare(from)?.is_ge() && found?.compare(to)?.is_le()) != *not
            }
            Test::StartsWith { not, prefix } => {
                any_text(&|text| text.starts_with(prefix.as_str()))? != *not
            }
            Test::Like { not, pattern } => any_text(&|text| pattern.matches(text))? != *not,
            Test::Contains { not, part } => any_text(&|text| text.contains(part.as_str()))? != *not,
            Test::IsNull { not } => found.is_none() != *not,
            Test::ListHas { not, values } => any_text(&|text| values.contains(text))? != *not,
            Test::TextHas { not, phrases } => any_text(&|text| phrases.occur_in(text))? != *not,
        })
    }

    /// Tests a Keyword with several values as Elasticsearch does: one has to match, and for a
    /// negation none.
    fn holds_for_several(&self, items: &[String]) -> bool {
        let holds = |item: &String| {
            self.holds(ValueType::Keyword, Some(&Value::Text(item.clone()))) == Some(true)
        };
        if self.is_negation() { items.iter().all(holds) } else { items.iter().any(holds) }
    }

    pub(super) fn is_negation(&self) -> bool {
        match self {
            Test::Compare { comparison, .. } => *comparison == Comparison::NotEqual,
            Test::In { not, .. }
            | Test::Between { not, .. }
            | Test::StartsWith { not, .. }
            | Test::Like { not, .. }
            | Test::Contains { not, .. }
            | Test::IsNull { not }
            | Test::ListHas { not, .. }
            | Test::TextHas { not, .. } => *not,
        }
    }
}

impl Comparison {
    pub(super) fn parse(operator: &str) -> Option<Comparison> {
        Some(match operator {
            "=" => Comparison::Equal,
            "!=" => Comparison::NotEqual,
            "<" => Comparison::Less,
            "<=" => Comparison::LessOrEqual,
            ">" => Comparison::Greater,
            ">=" => Comparison::GreaterOrEqual,
            _ => return None,
        })
    }

    fn holds(self, ordering: Ordering) -> bool {
        match self {
            Comparison::Equal => ordering.is_eq(),
            Comparison::NotEqual => ordering.is_ne(),
            Comparison::Less => ordering.is_lt(),
            Comparison::LessOrEqual => ordering.is_le(),
            Comparison::Greater => ordering.is_gt(),
            Comparison::GreaterOrEqual => ordering.is_ge(),
        }
    }
}
