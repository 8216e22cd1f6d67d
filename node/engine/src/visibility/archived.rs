//! Queries of `ListArchivedWorkflowExecutions`.
//!
//! They are list filters, which may also use the two words of Temporal's [S3 archiver]:
//! `WorkflowTypeName`, and `SearchPrecision`, which widens a time to its day, hour, minute or
//! second.
//!
//! [S3 archiver]: https://github.com/temporalio/temporal/blob/v1.32.0/common/archiver/s3store/README.md

use std::{collections::BTreeMap, ops::RangeInclusive};

use everlog_types::time::Time;

use super::{
    ValueType,
    condition::{Comparison, Condition, Test},
    error::FilterError,
    filter::{ExecutionKind, Filter, Purpose},
    plan,
    row::Row,
    syntax::{self, Expr},
    value::Value,
};

const SECOND_NANOS: i64 = 1_000_000_000;
const PRECISIONS_SECONDS: [(&str, i64); 4] =
    [("Day", 86_400), ("Hour", 3_600), ("Minute", 60), ("Second", 1)];

#[derive(Debug)]
pub struct ArchiveQuery(Filter);

impl ArchiveQuery {
    /// `custom` holds the namespace's custom search attributes. Relative times count from `now`.
    pub fn parse(
        query: &str,
        custom: &BTreeMap<String, ValueType>,
        now: Time,
    ) -> Result<ArchiveQuery, FilterError> {
        let mut statement = syntax::parse(query)?;
        let mut precision = None;
        if let Some(condition) = &mut statement.condition {
            translate(condition, &mut precision)?;
        }

        let kind = ExecutionKind::Workflows;
        let mut filter = Filter::of_statement(Purpose::Match, kind, &statement, custom, Some(now))?;
        filter.all_divisions = true;
        if let Some((condition, nanos)) = filter.condition.as_mut().zip(precision) {
            widen_times(condition, nanos);
        }
        Ok(ArchiveQuery(filter))
    }

    pub fn matches(&self, row: &Row) -> bool {
        self.0.matches(row)
    }

    /// The close times that a match can have.
    pub fn close_times(&self) -> RangeInclusive<Time> {
        let nanos = plan::close_times(&plan::conjuncts(self.0.condition.as_ref()));
        Time(*nanos.start())..=Time(*nanos.end())
    }

    /// The workflow id that every match has, if the query names one.
    pub fn workflow_id(&self) -> Option<&str> {
        plan::conjuncts(self.0.condition.as_ref()).into_iter().find_map(|conjunct| match conjunct {
            Condition::Test(
                field,
                Test::Compare { comparison: Comparison::Equal, value: Value::Text(id) },
            ) if field.is_system("WorkflowId") => Some(id.as_str()),
            _ => None,
        })
    }
}

/// Replaces the words of the S3 archiver in a conjunction, and finds its precision in nanoseconds.
fn translate(expr: &mut Expr, precision: &mut Option<i64>) -> Result<(), FilterError> {
    match expr {
        Expr::Paren(inner) => translate(inner, precision),
        Expr::And(operands) => operands.iter_mut().try_for_each(|it| translate(it, precision)),
        Expr::Compare { operator, left, right } => {
            match &mut **left {
                Expr::Column(name) if name == "WorkflowTypeName" => *name = "WorkflowType".into(),
                Expr::Column(name) if name == "SearchPrecision" => {
                    *precision = Some(precision_nanos(operator, right)?);
                    // An empty conjunction holds for every run.
                    *expr = Expr::And(Vec::new());
                }
                _ => {}
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn precision_nanos(operator: &str, value: &Expr) -> Result<i64, FilterError> {
    let named = PRECISIONS_SECONDS
        .iter()
        .find(|(name, _)| operator == "=" && matches!(value, Expr::Text(text) if text == name));
    named.map(|(_, seconds)| seconds * SECOND_NANOS).ok_or_else(|| {
        FilterError::invalid("SearchPrecision must be 'Day', 'Hour', 'Minute' or 'Second'".into())
    })
}

/// Turns each equality of a start or close time into the period that contains that time.
fn widen_times(condition: &mut Condition, period_nanos: i64) {
    match condition {
        Condition::And(operands) => {
            for operand in operands {
                widen_times(operand, period_nanos);
            }
        }
        Condition::Test(field, test)
            if field.is_system("StartTime") || field.is_system("CloseTime") =>
        {
            if let Test::Compare { comparison: Comparison::Equal, value: Value::Int(time) } = *test
            {
                let from = time.saturating_sub(time.rem_euclid(period_nanos));
                let to = from.saturating_add(period_nanos - 1);
                *test = Test::Between { not: false, from: Value::Int(from), to: Value::Int(to) };
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_NANOS: i64 = 86_400 * SECOND_NANOS;

    fn parse(query: &str) -> Result<ArchiveQuery, FilterError> {
        ArchiveQuery::parse(query, &BTreeMap::new(), Time(0))
    }

    #[test]
    fn a_precision_widens_a_time() {
        let query = parse(
            "WorkflowTypeName = 'Order' AND CloseTime = '1970-01-02T07:00:00Z' AND SearchPrecision = 'Day'",
        );
        let query = query.unwrap();
        let row = |nanos| Row {
            workflow_type: "Order".into(),
            close_time: Some(nanos),
            ..Row::default()
        };

        assert_eq!(query.close_times(), Time(DAY_NANOS)..=Time(2 * DAY_NANOS - 1));
        let closes = [DAY_NANOS - 1, DAY_NANOS, 2 * DAY_NANOS - 1, 2 * DAY_NANOS];
        assert_eq!(closes.map(|nanos| query.matches(&row(nanos))), [false, true, true, false]);
        assert!(parse("CloseTime = 5 AND SearchPrecision = 'Week'").is_err());
    }

    #[test]
    fn only_an_id_that_every_match_has_is_looked_up() {
        let id = |query| parse(query).unwrap().workflow_id().map(str::to_owned);
        assert_eq!(id("(WorkflowId = 'a') AND HistoryLength > 1").as_deref(), Some("a"));
        assert_eq!(id("WorkflowId = 'a' OR WorkflowId = 'b'"), None);
        assert_eq!(id("WorkflowId != 'a'"), None);
    }
}
