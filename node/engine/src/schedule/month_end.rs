//! `L` in cron: days that are counted from the end of the month.
//!
//! Among the days of the month `L` is the last and `L-2` two before it; among weekdays `5L` or `friL` is the last
//! Friday. The API has no field for them, so they become plain calendars, one for each length that a month has.
//! Every SDK reads those, and sends them back in an update.

use everlog_proto::api::schedule::v1::{Range, StructuredCalendarSpec};

use super::calendar::{YEAR_MAX, YEAR_MIN, days_in_month, values};

const DAYS_MAX: i32 = 31;
const WEEK_DAYS: i32 = 7;
const LEAP_YEARS_APART: i32 = 4;

/// The parts of a calendar's two fields of days that have an `L`.
#[derive(Debug, Default)]
pub(super) struct MonthEnd {
    /// Bit n stands for the day that is n days before the last.
    days_before: u32,
    weekdays: Vec<Range>,
}

impl MonthEnd {
    /// Reads the days of the month. `parse` reads the parts without an `L`, whose ranges are returned.
    pub(super) fn days<E>(
        &mut self,
        field: &str,
        parse: impl Fn(&str) -> Result<Vec<Range>, E>,
    ) -> Result<Vec<Range>, E> {
        let rest = without(field, |part| {
            let before = match part.strip_prefix(['L', 'l'])? {
                "" => 0,
                before => before
                    .strip_prefix('-')?
                    .parse::<i32>()
                    .ok()
                    .filter(|days| (0..DAYS_MAX).contains(days))?,
            };
            self.days_before |= 1 << before;
            Some(())
        });
        rest.map_or(Ok(Vec::new()), |rest| parse(&rest))
    }

    /// The same for the days of the week.
    pub(super) fn weekdays<E>(
        &mut self,
        field: &str,
        parse: impl Fn(&str) -> Result<Vec<Range>, E>,
    ) -> Result<Vec<Range>, E> {
        let rest = without(field, |part| {
            let day = part.strip_suffix(['L', 'l'])?;
            let is_single = !day.is_empty() && day.chars().all(char::is_alphanumeric);
            self.weekdays.extend(is_single.then(|| parse(day).ok())??);
            Some(())
        });
        rest.map_or(Ok(Vec::new()), |rest| parse(&rest))
    }

    /// The calendars that mean `plain` with these days added to its two fields.
    pub(super) fn calendars(&self, plain: StructuredCalendarSpec) -> Vec<StructuredCalendarSpec> {
        if self.days_before == 0 && self.weekdays.is_empty() {
            return vec![plain];
        }
        let has =
            |ranges: &[Range], value| ranges.iter().any(|range| values(range, value, value).count() > 0);
        let mut calendars = Vec::new();
        for length in 28..=DAYS_MAX {
            let is_as_long =
                |month: &i32| [2000, 2001].iter().any(|year| days_in_month(*year, *month) == length);
            let month = ranges((1..=12).filter(is_as_long).filter(|month| has(&plain.month, *month)), 1);
            let mut year = plain.year.clone();
            if length < 30 {
                let years = (0..LEAP_YEARS_APART)
                    .flat_map(|first| (YEAR_MIN + first..=YEAR_MAX).step_by(LEAP_YEARS_APART as usize))
                    .filter(|year| days_in_month(*year, 2) == length)
                    .filter(|year| plain.year.is_empty() || has(&plain.year, *year));
                year = ranges(years, LEAP_YEARS_APART);
                if year.is_empty() {
                    continue;
                }
            }
            let is_named =
                |day: &i32| has(&plain.day_of_month, *day) || self.days_before >> (length - day) & 1 == 1;
            for (first, weekdays) in [(1, &plain.day_of_week), (length - WEEK_DAYS + 1, &self.weekdays)] {
                let day_of_month = ranges((first..=length).filter(is_named), 1);
                if !month.is_empty() && !day_of_month.is_empty() && !weekdays.is_empty() {
                    let (month, year, day_of_week) = (month.clone(), year.clone(), weekdays.clone());
                    calendars.push(StructuredCalendarSpec {
                        day_of_month,
                        month,
                        year,
                        day_of_week,
                        ..plain.clone()
                    });
                }
            }
        }
        calendars
    }
}

/// A field without the parts that `take` takes; none if it takes all.
fn without(field: &str, mut take: impl FnMut(&str) -> Option<()>) -> Option<String> {
    let rest: Vec<&str> = field.trim().split(',').filter(|part| take(part).is_none()).collect();
    (!rest.is_empty()).then(|| rest.join(","))
}

/// Values that follow each other by `step` share a range.
fn ranges(values: impl Iterator<Item = i32>, step: i32) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    for value in values {
        match ranges.last_mut() {
            Some(last) if last.end + step == value => last.end = value,
            _ => ranges.push(Range { start: value, end: value, step }),
        }
    }
    ranges
}
