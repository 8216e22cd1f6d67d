//! Type checking of queries.

use std::collections::BTreeMap;

use everlog_proto::api::enums::v1::WorkflowExecutionStatus;
use everlog_state::base::reject::Reject;
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{
    QUERY_ORDER_FIELDS_MAX,
    condition::{Comparison, Condition, Test},
    datetime,
    error::FilterError,
    fields::Field,
    order::Order,
    pattern::{PATTERN_CHARS_MAX, Pattern},
    plan,
    row::Row,
    sort_key::SortKeys,
    syntax::{self, Expr, Statement},
    value::{Phrases, Value},
};
use crate::{base::go_duration, visibility::ValueType};

/// A parsed and type-checked query.
#[derive(Clone, Debug)]
pub struct Filter {
    pub(super) condition: Option<Condition>,
    /// Whether runs with a namespace division are included. By default they are only if the query
    /// mentions it.
    pub(super) all_divisions: bool,
    pub(super) group_by: Option<Field>,
    /// Empty for the default list order.
    pub(super) order_by: Vec<Order>,
    pub(super) limit: Option<u64>,
}

/// The use of a query. Clauses that this use would ignore are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Selects all matching rows.
    Match,
    /// Lists rows. Allows `ORDER BY` and `LIMIT`.
    List,
    /// Counts rows. Allows `GROUP BY` on any keyword.
    Count,
}

/// The kind of execution that a query ranges over, which determines its field names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutionKind {
    Workflows,
    Activities,
    Operations,
    Schedules,
}

/// The cost for one row, in comparisons, up to which reading the row takes most of the time.
const USUAL_COST: usize = 1024;
/// Maximum total size of the words that a query seeks in `Text` attributes. A query with more gets
/// `INVALID_ARGUMENT`.
const WORD_BYTES_MAX: usize = 256 << 10;

impl Filter {
    /// Parses a query over workflows for [`Purpose::Match`], without relative times. `custom` holds
    /// the namespace's custom search attributes.
    pub fn parse(query: &str, custom: &BTreeMap<String, ValueType>) -> Result<Filter, FilterError> {
        Filter::parse_of(ExecutionKind::Workflows, query, custom)
    }

    /// Like [`parse`](Self::parse), for any kind of execution.
    pub fn parse_of(
        kind: ExecutionKind,
        query: &str,
        custom: &BTreeMap<String, ValueType>,
    ) -> Result<Filter, FilterError> {
        Filter::parse_for(Purpose::Match, kind, query, custom, None)
    }

    /// Like [`parse_of`](Self::parse_of), for any purpose. Relative times count from `now`, and are
    /// rejected without it.
    pub fn parse_for(
        purpose: Purpose,
        kind: ExecutionKind,
        query: &str,
        custom: &BTreeMap<String, ValueType>,
        now: Option<Time>,
    ) -> Result<Filter, FilterError> {
        Filter::of_statement(purpose, kind, &syntax::parse(query)?, custom, now)
    }

    pub(super) fn of_statement(
        purpose: Purpose,
        kind: ExecutionKind,
        statement: &Statement,
        custom: &BTreeMap<String, ValueType>,
        now: Option<Time>,
    ) -> Result<Filter, FilterError> {
        let limit = statement.limit.as_deref().map(|limit| limit_of(limit, purpose)).transpose()?;

        let all_divisions = matches!(kind, ExecutionKind::Activities | ExecutionKind::Operations);
        let mut resolver = Resolver {
            purpose,
            kind,
            custom,
            now,
            all_divisions,
            fields: Vec::new(),
            word_bytes: 0,
        };
        let condition =
            statement.condition.as_ref().map(|expr| resolver.condition(expr)).transpose()?;

        let condition = condition.and_then(without_all_divisions);
        let group_by = resolver.group_by(&statement.group_by)?;
        let order_by = resolver.order_by(&statement.order_by)?;
        let mut filter =
            Filter { condition, all_divisions: resolver.all_divisions, group_by, order_by, limit };
        if filter.is_list_order() {
            filter.order_by.clear();
        }
        Ok(filter)
    }

    /// Parses a query over schedules, rejecting fields that schedules do not have.
    pub fn parse_for_schedules(
        purpose: Purpose,
        query: &str,
        custom: &BTreeMap<String, ValueType>,
        now: Option<Time>,
    ) -> Result<Filter, Reject> {
        let statement = syntax::parse(query)?;
        let kind = ExecutionKind::Schedules;
        let mut resolver = Resolver {
            purpose,
            kind,
            custom,
            now,
            all_divisions: false,
            fields: Vec::new(),
            word_bytes: 0,
        };

        if let Some(expr) = &statement.condition {
            resolver.condition(expr)?;
        }
        for expr in statement.group_by.iter().chain(statement.order_by.iter().map(|(expr, _)| expr))
        {
            resolver.field(expr)?;
        }

        match resolver.fields.iter().find(|field| !field.is_of_schedules(custom)) {
            Some(field) => Err(Reject::InvalidArgument(format!(
                "invalid query filter for schedules: cannot filter on {:?}",
                field.alias
            ))),
            None => Ok(Filter::parse_for(purpose, kind, query, custom, now)?),
        }
    }

    /// Whether `ORDER BY` is equivalent to the default list order.
    fn is_list_order(&self) -> bool {
        let is_open_only = || {
            plan::within(&plan::conjuncts(self.condition.as_ref())).iter().all(SortKeys::is_open)
        };
        match &self.order_by[..] {
            [by] => {
                by.is_latest_first("CloseTime") || by.is_latest_first("StartTime") && is_open_only()
            }
            [first, then] => {
                first.is_latest_first("CloseTime") && then.is_latest_first("StartTime")
            }
            _ => false,
        }
    }

    pub fn matches(&self, row: &Row) -> bool {
        (self.all_divisions
            || !row.search_attributes.contains_key(super::fields::NAMESPACE_DIVISION))
            && self.condition.as_ref().is_none_or(|condition| condition.holds(row) == Some(true))
    }

    /// Scales down the number of rows that are read at once, so that a long query takes no longer
    /// than a usual one.
    pub fn scale_reads(&self, usual_reads: usize) -> usize {
        usual_reads.div_ceil(self.condition.as_ref().map_or(1, |it| it.cost().div_ceil(USUAL_COST)))
    }

    /// The name of the `GROUP BY` field.
    pub fn group_by(&self) -> Option<&str> {
        self.group_by.as_ref().map(|field| field.alias.as_str())
    }
}

/// Resolves names and checks types, turning a syntax tree into conditions.
struct Resolver<'a> {
    purpose: Purpose,
    kind: ExecutionKind,
    custom: &'a BTreeMap<String, ValueType>,
    now: Option<Time>,
    all_divisions: bool,
    /// All fields that the query mentions.
    fields: Vec<Field>,
    /// The size of the words that it seeks.
    word_bytes: usize,
}

/// Removes the conjunct [`ALL_DIVISIONS`](super::ALL_DIVISIONS). Every run matches it, and it would
/// keep a count from using the tallies.
fn without_all_divisions(mut condition: Condition) -> Option<Condition> {
    let is_always_true = |condition: &Condition| {
        let Condition::Or(operands) = condition else { return false };
        [false, true].into_iter().all(|wanted| {
            operands.iter().any(|it| {
                matches!(it, Condition::Test(field, Test::IsNull { not })
                    if *not == wanted && field.is_namespace_division())
            })
        })
    };

    if let Condition::And(operands) = &mut condition {
        operands.retain(|it| !is_always_true(it));
        return (!operands.is_empty()).then_some(condition);
    }
    (!is_always_true(&condition)).then_some(condition)
}

impl Resolver<'_> {
    fn condition(&mut self, expr: &Expr) -> Result<Condition, FilterError> {
        match expr {
            Expr::Paren(inner) => self.condition(inner),
            Expr::Not(inner) => self.condition(inner).map(Box::new).map(Condition::Not),
            Expr::And(operands) => self.conditions(operands).map(Condition::And),
            Expr::Or(operands) => self.conditions(operands).map(Condition::Or),
            _ => self.test(expr),
        }
    }

    fn conditions(&mut self, exprs: &[Expr]) -> Result<Vec<Condition>, FilterError> {
        // A loop takes less stack than `collect`, and this recurses for each level of nesting.
        let mut conditions = Vec::with_capacity(exprs.len());
        for expr in exprs {
            conditions.push(self.condition(expr)?);
        }
        Ok(conditions)
    }

    fn test(&mut self, expr: &Expr) -> Result<Condition, FilterError> {
        Ok(match expr {
            Expr::Compare { operator, left, right } => self.comparison(operator, left, right)?,
            Expr::Between { not, left, from, to } => self.between(*not, left, from, to)?,
            Expr::Is { left, not, is_null } => {
                let field = self.field(left)?;
                if !is_null {
                    return Err(FilterError::invalid(
                        "'IS' operator can only be used as 'IS NULL' or 'IS NOT NULL'".to_owned(),
                    ));
                }
                Condition::Test(field, Test::IsNull { not: *not })
            }
            Expr::Now(_) | Expr::Function => {
                return Err(FilterError::unsupported("function expression".to_owned()));
            }
            Expr::Column(_) => {
                return Err(FilterError::invalid("incomplete expression".to_owned()));
            }
            other => {
                return Err(FilterError::unsupported(format!(
                    "expression of type {}",
                    other.type_name()
                )));
            }
        })
    }

    fn comparison(
        &mut self,
        operator: &str,
        left: &Expr,
        right: &Expr,
    ) -> Result<Condition, FilterError> {
        let field = self.field(left)?;
        let values = match right {
            Expr::Tuple(values) => values
                .iter()
                .map(|value| self.value(&field, value))
                .collect::<Result<Vec<_>, _>>()?,
            value => vec![self.value(&field, value)?],
        };

        let is_in = matches!(operator, "IN" | "NOT IN");
        let not = operator.starts_with("NOT ") || operator == "!=";
        let is_like = operator.ends_with("LIKE");
        let is_contains = operator.ends_with("CONTAINS");
        let supported = match field.value_type {
            ValueType::Keyword | ValueType::KeywordList | ValueType::Text
                if is_like || is_contains =>
            {
                true
            }
            ValueType::KeywordList => is_in || matches!(operator, "=" | "!="),
            ValueType::Text => matches!(operator, "=" | "!="),
            ValueType::Keyword => {
                is_in || operator.ends_with("STARTS_WITH") || Comparison::parse(operator).is_some()
            }
            _ => is_in || Comparison::parse(operator).is_some(),
        };
        if !supported {
            return Err(FilterError::unsupported(format!(
                "operator '{operator}' not supported for {} type search attribute '{}'",
                field.value_type, field.alias
            )));
        }
        if !is_in && matches!(right, Expr::Tuple(_)) {
            return Err(FilterError::invalid(format!(
                "unexpected value type {}",
                right.type_name()
            )));
        }

        let test = match (field.value_type, values.first(), Comparison::parse(operator)) {
            (_, Some(Value::Text(text)), _) if is_like => {
                Test::Like { not, pattern: pattern_of(text)? }
            }
            (ValueType::KeywordList, ..) => {
                Test::ListHas { not, values: texts(values).into_iter().collect() }
            }
            (_, Some(Value::Text(part)), _) if is_contains => {
                Test::Contains { not, part: part.clone() }
            }
            (ValueType::Text, Some(Value::Text(words)), _) => {
                Test::TextHas { not, phrases: self.phrases(words)? }
            }
            (_, Some(value), Some(comparison)) => {
                Test::Compare { comparison, value: value.clone() }
            }
            (_, Some(Value::Text(prefix)), _) if !is_in => {
                Test::StartsWith { not, prefix: prefix.clone() }
            }
            // A status is stored as a number, so `STARTS_WITH` and a full status name means
            // equality.
            _ => Test::is_in(not, values),
        };
        Ok(Condition::Test(field, test))
    }

    /// Checks the size first, because a split query takes many times as much.
    fn phrases(&mut self, words: &str) -> Result<Phrases, FilterError> {
        self.word_bytes += words.len();
        if self.word_bytes > WORD_BYTES_MAX {
            return Err(FilterError::invalid(format!(
                "query seeks more than {WORD_BYTES_MAX} bytes of words"
            )));
        }
        Ok(Phrases::new(words))
    }

    fn between(
        &mut self,
        not: bool,
        left: &Expr,
        from: &Expr,
        to: &Expr,
    ) -> Result<Condition, FilterError> {
        let field = self.field(left)?;
        if matches!(field.value_type, ValueType::Bool | ValueType::KeywordList | ValueType::Text) {
            return Err(FilterError::invalid(format!(
                "cannot do range condition on search attribute '{}' of type {}",
                field.alias, field.value_type
            )));
        }

        let from = self.value(&field, from)?;
        let to = self.value(&field, to)?;
        Ok(Condition::Test(field, Test::Between { not, from, to }))
    }

    fn value(&self, field: &Field, expr: &Expr) -> Result<Value, FilterError> {
        let relative = match (field.value_type, expr, self.now) {
            (ValueType::Datetime, Expr::Text(text), Some(now)) => {
                datetime::parse_relative(text, now)
            }
            (ValueType::Datetime, Expr::Now(shift), Some(now)) => {
                Some(now.0.saturating_add(*shift))
            }
            _ => None,
        };
        relative.map_or_else(|| value_of(field, expr), |nanos| Ok(Value::Int(nanos)))
    }

    fn group_by(&mut self, exprs: &[Expr]) -> Result<Option<Field>, FilterError> {
        let expr = match exprs {
            [] => return Ok(None),
            [expr] => expr,
            _ => {
                return Err(FilterError::unsupported(
                    "'GROUP BY' clause supports only a single field".to_owned(),
                ));
            }
        };

        let field = self.field(expr)?;
        // Temporal accepts these for any purpose.
        let is_usual = field.is_system("ExecutionStatus")
            || field.is_status_name()
            || field.is_namespace_division();
        if is_usual || self.purpose == Purpose::Count && field.value_type == ValueType::Keyword {
            Ok(Some(field))
        } else {
            Err(FilterError::unsupported(format!(
                "'GROUP BY' clause is not supported for search attribute {}",
                field.alias
            )))
        }
    }

    fn order_by(&mut self, exprs: &[(Expr, bool)]) -> Result<Vec<Order>, FilterError> {
        let mut order = Vec::new();
        for (expr, descending) in exprs {
            let field = self.field(expr)?;
            if matches!(field.value_type, ValueType::Text | ValueType::KeywordList) {
                let value_type = field.value_type;
                return Err(FilterError::unsupported(format!(
                    "unable to sort by search attribute type {value_type}"
                )));
            }
            order.push(Order { field, descending: *descending });
        }

        if self.purpose != Purpose::List && !order.is_empty() {
            return Err(FilterError::unsupported("'ORDER BY' clause".to_owned()));
        }
        if order.len() > QUERY_ORDER_FIELDS_MAX {
            return Err(FilterError::invalid(format!(
                "'ORDER BY' has more than {QUERY_ORDER_FIELDS_MAX} fields"
            )));
        }
        Ok(order)
    }

    fn field(&mut self, expr: &Expr) -> Result<Field, FilterError> {
        let Expr::Column(name) = expr else {
            return Err(FilterError::invalid(format!(
                "must be a column name but was {}",
                expr.type_name()
            )));
        };

        let resolve = match self.kind {
            ExecutionKind::Workflows => Field::resolve,
            ExecutionKind::Activities => Field::resolve_of_activity,
            ExecutionKind::Operations => Field::resolve_of_operation,
            ExecutionKind::Schedules => Field::resolve_of_schedule,
        };
        // Temporal's SQL parser folds this keyword to lower case.
        let folded = if name.eq_ignore_ascii_case("status") { "status" } else { name.as_str() };
        let field = resolve(name, self.custom).or_else(|| resolve(folded, self.custom));
        let field = field.ok_or_else(|| FilterError::unknown_attribute(folded))?;

        self.all_divisions |= field.is_namespace_division();
        self.fields.push(field.clone());
        Ok(field)
    }
}

fn pattern_of(text: &str) -> Result<Pattern, FilterError> {
    let too_long = || {
        FilterError::invalid(format!("LIKE pattern has more than {PATTERN_CHARS_MAX} characters"))
    };
    Pattern::new(text).ok_or_else(too_long)
}

fn limit_of(exprs: &[Expr], purpose: Purpose) -> Result<u64, FilterError> {
    if purpose != Purpose::List {
        return Err(FilterError::unsupported("'LIMIT' clause".to_owned()));
    }
    let rows = if let [Expr::Number(rows)] = exprs { rows.parse().ok() } else { None };
    rows.ok_or_else(|| {
        FilterError::invalid("'LIMIT' takes one whole number that is not negative".to_owned())
    })
}

fn texts(values: Vec<Value>) -> Vec<String> {
    let text = |value| if let Value::Text(text) = value { Some(text) } else { None };
    values.into_iter().filter_map(text).collect()
}

/// Converts the right side of a comparison to a value of the field's type.
fn value_of(field: &Field, expr: &Expr) -> Result<Value, FilterError> {
    match expr {
        Expr::Text(text) => typed(field, Value::Text(text.clone())),
        Expr::Number(number) => typed(field, number_of(number)?),
        Expr::Bool(value) if field.value_type == ValueType::Bool => Ok(Value::Bool(*value)),
        Expr::Bool(value) => Err(wrong_type(field, &Value::Bool(*value))),
        Expr::Unary(operator @ ("~" | "!"), _) => {
            Err(FilterError::unsupported(format!("unary operator {operator:?}")))
        }
        Expr::Unary(operator, operand) => {
            let operand = match &**operand {
                Expr::Text(text) => format!("'{text}'"),
                Expr::Column(name) => name.clone(),
                other => other.type_name().to_owned(),
            };
            Err(FilterError::invalid(format!(
                "unary operator not supported in \"{operator}{operand}\""
            )))
        }
        Expr::Now(_) | Expr::Function => Err(FilterError::unsupported("nested func".to_owned())),
        Expr::Column(name) => Err(FilterError::unsupported(format!(
            "column name on the right side of comparison expression (did you forget to quote {name:?}?)"
        ))),
        other => Err(FilterError::invalid(format!("unexpected value type {}", other.type_name()))),
    }
}

fn number_of(text: &str) -> Result<Value, FilterError> {
    let int = text.parse().map(Value::Int);
    int.or_else(|_| text.parse().map(Value::Double))
        .map_err(|_| FilterError::invalid(format!("unable to parse value {text:?}")))
}

fn typed(field: &Field, value: Value) -> Result<Value, FilterError> {
    if field.is_system("ExecutionStatus") {
        return status(field, value);
    }
    if field.is_system("ExecutionDuration") {
        return duration(field, value);
    }
    match (field.value_type, value) {
        (ValueType::Int | ValueType::Double, value @ (Value::Int(_) | Value::Double(_))) => {
            Ok(value)
        }
        (ValueType::Keyword | ValueType::KeywordList, value @ Value::Text(_)) => Ok(value),
        (ValueType::Datetime, Value::Int(nanos)) => Ok(Value::Int(nanos)),
        (ValueType::Datetime, Value::Text(text)) => datetime::parse(&text)
            .map(Value::Int)
            .ok_or_else(|| FilterError::invalid(format!("unable to parse datetime '{text}'"))),
        (ValueType::Text, Value::Text(text)) if text.trim().is_empty() => {
            Err(FilterError::invalid(format!(
                "no tokens found filtering on Text type search attribute {}",
                field.alias
            )))
        }
        (ValueType::Text, value @ Value::Text(_)) => Ok(value),
        (_, value) => Err(wrong_type(field, &value)),
    }
}

fn status(field: &Field, value: Value) -> Result<Value, FilterError> {
    let found = match &value {
        Value::Int(number) => {
            i32::try_from(*number).ok().and_then(|n| WorkflowExecutionStatus::try_from(n).ok())
        }
        Value::Text(name) => status_of(name),
        other => return Err(unexpected_type(field, other)),
    };

    match (found, value) {
        (Some(status), _) => Ok(Value::Int(status as i64)),
        (None, Value::Text(name)) => {
            Err(FilterError::invalid(format!("invalid {} value '{name}'", field.alias)))
        }
        (None, value) => {
            Err(FilterError::invalid(format!("invalid {} value {}", field.alias, in_go(&value))))
        }
    }
}

/// Parses a status by its short name or its protobuf name.
fn status_of(name: &str) -> Option<WorkflowExecutionStatus> {
    let named = |status: &WorkflowExecutionStatus| {
        status_name(*status) == name || status.as_str_name() == name
    };
    (0..=i32::from(u8::MAX)).map_while(|n| WorkflowExecutionStatus::try_from(n).ok()).find(named)
}

/// The name of a status in queries.
pub(super) fn status_name(status: WorkflowExecutionStatus) -> &'static str {
    match status {
        WorkflowExecutionStatus::Unspecified => "Unspecified",
        WorkflowExecutionStatus::Running => "Running",
        WorkflowExecutionStatus::Completed => "Completed",
        WorkflowExecutionStatus::Failed => "Failed",
        WorkflowExecutionStatus::Canceled => "Canceled",
        WorkflowExecutionStatus::Terminated => "Terminated",
        WorkflowExecutionStatus::ContinuedAsNew => "ContinuedAsNew",
        WorkflowExecutionStatus::TimedOut => "TimedOut",
        WorkflowExecutionStatus::Paused => "Paused",
    }
}

fn duration(field: &Field, value: Value) -> Result<Value, FilterError> {
    match value {
        Value::Int(nanos) => Ok(Value::Int(nanos)),
        Value::Text(text) => text
            .parse()
            .ok()
            .or_else(|| go_duration::parse(&text))
            .or_else(|| go_duration::parse_clock(&text))
            .map(Value::Int)
            .ok_or_else(|| {
                FilterError::invalid(format!(
                    "invalid duration value for search attribute {}: {text}",
                    field.alias
                ))
            }),
        other => Err(unexpected_type(field, &other)),
    }
}

fn unexpected_type(field: &Field, value: &Value) -> FilterError {
    FilterError::invalid(format!(
        "unexpected value type {} for search attribute {}",
        go_type(value),
        field.alias
    ))
}

fn wrong_type(field: &Field, value: &Value) -> FilterError {
    FilterError::invalid(format!(
        "invalid value type for search attribute {} of type {}: {} (type: {})",
        field.alias,
        field.value_type,
        in_go(value),
        go_type(value)
    ))
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Text(_) => "string",
        Value::Int(_) => "int64",
        Value::Double(_) => "float64",
        Value::Bool(_) => "bool",
        Value::List(_) => "[]string",
    }
}

/// Formats a value as in Temporal's error messages.
fn in_go(value: &Value) -> String {
    const EXPONENT_FROM: f64 = 1e21;
    const EXPONENT_BELOW: f64 = 1e-4;
    match value {
        Value::Text(text) => format!("{text:?}"),
        Value::Int(int) => int.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::List(list) => format!("{list:?}"),
        Value::Double(double) if *double == 0.0 => "0".to_owned(),
        Value::Double(double) if (EXPONENT_BELOW..EXPONENT_FROM).contains(&double.abs()) => {
            double.to_string()
        }
        Value::Double(double) => {
            let text = format!("{double:e}");
            match text.split_once('e') {
                Some((digits, exponent)) => {
                    let (sign, exponent) = exponent
                        .strip_prefix('-')
                        .map_or(('+', exponent), |exponent| ('-', exponent));
                    format!("{digits}e{sign}{exponent:0>2}")
                }
                None => text,
            }
        }
    }
}
