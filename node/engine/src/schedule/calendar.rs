//! One calendar: sets of seconds, minutes, hours, days, months, weekdays and years.
//!
//! A moment matches if its civil time in the zone is in every set. Where clocks are set back a civil time
//! comes twice and matches twice; where they are set forward the skipped times match never.
//! A calendar with `dst=once` in its comment matches the first of the two, and for skipped times the moment of
//! the change.

use everlog_proto::api::schedule::v1::{Range, StructuredCalendarSpec};

pub(super) const YEAR_MIN: i32 = 2000;
/// Later times are never searched for.
pub(super) const YEAR_MAX: i32 = 2100;
const DAY_SECONDS: i64 = 24 * 60 * 60;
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
        let days = i32::try_from(second.div_euclid(DAY_SECONDS)).unwrap_or(i32::MAX);
        let in_day = second.rem_euclid(DAY_SECONDS) as i32;
        let (year, month, day) = from_days(days);
        Civil { year, month, day, hour: in_day / 3600, minute: in_day / 60 % 60, second: in_day % 60 }
    }

    pub(super) fn seconds(&self) -> i64 {
        let days = i64::from(to_days(self.year, self.month, self.day));
        days * DAY_SECONDS + i64::from(self.hour * 3600 + self.minute * 60 + self.second)
    }

    fn start_of_year(year: i32) -> Civil {
        Civil { year, month: 1, day: 1, hour: 0, minute: 0, second: 0 }
    }

    /// Sunday is 0. The epoch was a Thursday.
    fn weekday(&self) -> i32 {
        (to_days(self.year, self.month, self.day) + 4).rem_euclid(7)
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

/// Days from the start of March of the year 0 to the epoch.
const EPOCH_DAYS: i32 = 719_468;

/// Days since the epoch. Years that begin in March have their leap day at the end.
fn to_days(year: i32, month: i32, day: i32) -> i32 {
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    days_before(year) + (153 * month + 2) / 5 + day - 1 - EPOCH_DAYS
}

fn from_days(days: i32) -> (i32, i32, i32) {
    let days = days.saturating_add(EPOCH_DAYS);
    let mut year = (i64::from(days) * 400).div_euclid(146_097) as i32;
    while days_before(year + 1) <= days {
        year += 1;
    }
    while days_before(year) > days {
        year -= 1;
    }
    let in_year = days - days_before(year);
    let month = (5 * in_year + 2) / 153;
    let day = in_year - (153 * month + 2) / 5 + 1;
    if month < 10 { (year, month + 3, day) } else { (year + 1, month - 9, day) }
}

/// Days before a year that begins in March.
fn days_before(year: i32) -> i32 {
    365 * year + year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400)
}

pub(super) fn days_in_month(year: i32, month: i32) -> i32 {
    let leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    match month {
        2 if leap => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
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
}
