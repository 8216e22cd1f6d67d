//! One calendar: sets of seconds, minutes, hours, days, months, weekdays and years.
//!
//! A moment matches if its civil time in the zone is in every set. Where clocks are set back a civil time
//! comes twice and matches twice; where they are set forward the skipped times match never.
//! A calendar with `dst=once` in its comment matches the first of the two, and for skipped times the moment of
//! the change.

use everlog_proto::api::schedule::v1::{Range, StructuredCalendarSpec};
use jiff::{civil::Date, tz::Offset};

use super::zone::timestamp;

pub(super) const YEAR_MIN: i32 = 2000;
/// Later times are never searched for.
pub(super) const YEAR_MAX: i32 = 2100;
const EPOCH: Date = jiff::civil::date(1970, 1, 1);
/// A word in a comment: every SDK can set one, and keeps it through an update.
const ONCE: &str = "dst=once";
/// Sets of all seconds or minutes, and of all hours.
const ALL_60: u64 = (1 << 60) - 1;
const ALL_24: u64 = (1 << 24) - 1;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Calendar {
    second: u64,
    minute: u64,
    hour: u64,
    day: u64,
    month: u64,
    weekday: u64,
    /// From [`YEAR_MIN`] on; none means every year.
    year: Option<u128>,
    /// Each of its civil times comes once, whatever the clocks do.
    pub(super) once: bool,
}

impl Calendar {
    /// None if it names no time at all.
    pub(super) fn new(spec: &StructuredCalendarSpec) -> Option<Calendar> {
        let calendar = Calendar {
            second: bits(&spec.second, 59),
            minute: bits(&spec.minute, 59),
            hour: bits(&spec.hour, 23),
            day: bits(&spec.day_of_month, 31),
            month: bits(&spec.month, 12),
            weekday: bits(&spec.day_of_week, 6),
            year: (!spec.year.is_empty()).then(|| years(&spec.year)),
            once: spec.comment.split(|c: char| !c.is_alphanumeric() && c != '=').any(|word| word == ONCE),
        };
        let Calendar { second, minute, hour, day, month, weekday, year, .. } = &calendar;
        let sets = [second, minute, hour, day, month, weekday];
        let names_some = sets.into_iter().all(|set| *set != 0) && *year != Some(0);
        names_some.then_some(calendar)
    }

    fn has_year(&self, year: i32) -> bool {
        let Some(years) = self.year else { return true };
        (YEAR_MIN..=YEAR_MAX).contains(&year) && years >> (year - YEAR_MIN) & 1 == 1
    }
}

/// The first civil time at or after this one that a calendar may name: it does if this is the time asked about.
pub(super) fn next_named<'a>(calendars: impl Iterator<Item = &'a Calendar>, civil: Civil) -> Civil {
    let weekday = civil.weekday();
    let mut named = Sets::default();
    for calendar in calendars.filter(|calendar| calendar.has_year(civil.year)) {
        named.month |= calendar.month;
        if has(calendar.month, civil.month) && has(calendar.day, civil.day) && has(calendar.weekday, weekday)
        {
            named.hour |= calendar.hour;
            if has(calendar.hour, civil.hour) {
                named.minute |= calendar.minute;
                if has(calendar.minute, civil.minute) {
                    named.second |= calendar.second;
                }
            }
        }
    }
    named.next(civil)
}

/// The first civil time at or after this one that no calendar may name: none does if this is the time asked about.
pub(super) fn next_free(calendars: &[Calendar], civil: Civil) -> Civil {
    let weekday = civil.weekday();
    let mut taken = Sets::default();
    for calendar in calendars.iter().filter(|calendar| calendar.has_year(civil.year)) {
        if has(calendar.month, civil.month) && has(calendar.day, civil.day) && has(calendar.weekday, weekday)
        {
            if (calendar.minute, calendar.second) == (ALL_60, ALL_60) {
                taken.hour |= calendar.hour;
            }
            if has(calendar.hour, civil.hour) {
                if calendar.second == ALL_60 {
                    taken.minute |= calendar.minute;
                }
                if has(calendar.minute, civil.minute) {
                    taken.second |= calendar.second;
                }
            }
        }
    }
    let Sets { hour, minute, second, .. } = taken;
    Sets { month: !0, hour: ALL_24 & !hour, minute: ALL_60 & !minute, second: ALL_60 & !second }.next(civil)
}

/// Months of a year, hours of a day, minutes of an hour, seconds of a minute: those in which a civil time lies.
#[derive(Clone, Copy, Debug, Default)]
struct Sets {
    month: u64,
    hour: u64,
    minute: u64,
    second: u64,
}

impl Sets {
    /// The first civil time at or after this one that may be in the sets. They say nothing of what lies behind the
    /// current month, day, hour or minute, so the search for another one ends at its beginning.
    fn next(&self, civil: Civil) -> Civil {
        if !has(self.month, civil.month) {
            return civil.next_month();
        }
        match next_in(self.hour, civil.hour) {
            None => return civil.next_day(),
            Some(hour) if hour > civil.hour => return Civil { hour, minute: 0, second: 0, ..civil },
            Some(_) => {}
        }
        match next_in(self.minute, civil.minute) {
            None => return civil.next_hour(),
            Some(minute) if minute > civil.minute => return Civil { minute, second: 0, ..civil },
            Some(_) => {}
        }
        match next_in(self.second, civil.second) {
            None => civil.next_minute(),
            Some(second) => Civil { second, ..civil },
        }
    }
}

fn has(set: u64, value: i32) -> bool {
    set >> value & 1 == 1
}

/// The first value of a set from this one on.
fn next_in(set: u64, value: i32) -> Option<i32> {
    let rest = set >> value;
    (rest != 0).then(|| value + rest.trailing_zeros() as i32)
}

/// The values up to `max` that lie in one of the ranges, whatever nonsense the ranges say.
fn bits(ranges: &[Range], max: i32) -> u64 {
    ranges.iter().flat_map(|range| values(range, 0, max)).fold(0, |set, value| set | 1 << value)
}

fn years(ranges: &[Range]) -> u128 {
    let years = ranges.iter().flat_map(|range| values(range, YEAR_MIN, YEAR_MAX));
    years.fold(0, |set, year| set | 1 << (year - YEAR_MIN))
}

/// The values of a range between two others.
pub(super) fn values(range: &Range, min: i32, max: i32) -> impl Iterator<Item = i32> {
    let step = range.step.max(1);
    let (start, end) = (i64::from(range.start), range.end.max(range.start).min(max));
    let skipped = (i64::from(min) - start).max(0);
    let step_wide = i64::from(step);
    let first = start + (skipped + step_wide - 1) / step_wide * step_wide;
    let first = i32::try_from(first).unwrap_or(i32::MAX);
    (first..=end).step_by(step as usize)
}

/// A civil time, of whatever zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Civil {
    year: i32,
    month: i32,
    day: i32,
    hour: i32,
    minute: i32,
    second: i32,
}

impl Civil {
    /// Of seconds since the epoch, as if in UTC.
    pub(super) fn at(second: i64) -> Civil {
        let civil = Offset::UTC.to_datetime(timestamp(second));
        Civil {
            year: civil.year().into(),
            month: civil.month().into(),
            day: civil.day().into(),
            hour: civil.hour().into(),
            minute: civil.minute().into(),
            second: civil.second().into(),
        }
    }

    pub(super) fn seconds(&self) -> i64 {
        let midnight = date(self.year, self.month, self.day).duration_since(EPOCH).as_secs();
        midnight + i64::from(self.hour * 3600 + self.minute * 60 + self.second)
    }

    fn start_of_year(year: i32) -> Civil {
        Civil { year, month: 1, day: 1, hour: 0, minute: 0, second: 0 }
    }

    /// Sunday is 0.
    fn weekday(&self) -> i32 {
        date(self.year, self.month, self.day).weekday().to_sunday_zero_offset().into()
    }

    fn next_month(self) -> Civil {
        match self.month {
            12 => Civil::start_of_year(self.year + 1),
            month => Civil { month: month + 1, ..Civil::start_of_year(self.year) },
        }
    }

    fn next_day(self) -> Civil {
        if self.day >= days_in_month(self.year, self.month) {
            return self.next_month();
        }
        Civil { day: self.day + 1, hour: 0, minute: 0, second: 0, ..self }
    }

    fn next_hour(self) -> Civil {
        if self.hour >= 23 {
            self.next_day()
        } else {
            Civil { hour: self.hour + 1, minute: 0, second: 0, ..self }
        }
    }

    fn next_minute(self) -> Civil {
        if self.minute >= 59 {
            self.next_hour()
        } else {
            Civil { minute: self.minute + 1, second: 0, ..self }
        }
    }
}

/// The last date there is for a year beyond 9999, which no search reaches.
fn date(year: i32, month: i32, day: i32) -> Date {
    Date::new(year as i16, month as i8, day as i8).unwrap_or(Date::MAX)
}

pub(super) fn days_in_month(year: i32, month: i32) -> i32 {
    date(year, month, 1).days_in_month().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn civil_times_and_seconds_are_one_to_one() {
        let mut second = -86_400 * 365 * 3;
        while second < 86_400 * 365 * 140 {
            let civil = Civil::at(second);
            assert_eq!(civil.seconds(), second, "{civil:?}");
            assert!((1..=days_in_month(civil.year, civil.month)).contains(&civil.day), "{civil:?}");
            second += 86_400 * 7 + 12_345;
        }
        let known = Civil { year: 2026, month: 11, day: 23, hour: 17, minute: 31, second: 0 };
        assert_eq!((known.seconds(), known.weekday()), (1_795_455_060, 1));
    }

    #[test]
    fn no_second_is_too_far_away() {
        // The first and the last second of a `Time`.
        for second in [i64::MIN / 1_000_000_000 - 1, i64::MAX / 1_000_000_000] {
            assert_eq!(Civil::at(second).seconds(), second);
        }
        for civil in [Civil::at(i64::MIN), Civil::at(i64::MAX)] {
            assert!(civil.next_month().seconds() > civil.seconds(), "{civil:?}");
        }
    }
}
