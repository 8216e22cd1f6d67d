//! The search for the next second that a calendar or an interval names and no calendar excludes.
//!
//! All calendars are looked at together, and each look leads to a later second: the next month, day, hour or
//! minute in which anything may change. So a search goes forward whatever it is asked for, but it may be long.
//! That is why it is paid for in [`Steps`], and says how far it came when they are used up.

use super::{
    calendar::{Calendar, Civil, next_free, next_named},
    zone::Zone,
};

/// Bounds the computing of searches: a step is a look at one calendar or interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Steps {
    taken: usize,
    most: usize,
}

impl Steps {
    pub const fn new(most: usize) -> Steps {
        Steps { taken: 0, most }
    }

    pub fn taken(&self) -> usize {
        self.taken
    }

    pub fn used_up(&self) -> bool {
        self.taken >= self.most
    }

    pub(super) fn take(&mut self, count: usize) {
        self.taken += count;
    }
}

/// Named times, in seconds since the epoch.
#[derive(Clone, Debug)]
pub(super) struct Named {
    pub(super) zone: Zone,
    pub(super) calendars: Vec<Calendar>,
    /// Interval and phase.
    pub(super) intervals: Vec<(i64, i64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    At(i64),
    /// Nothing up to the end of the search.
    Nothing,
    /// Nothing before this second, where the steps were used up.
    Unfinished(i64),
}

/// A span of constant offset: within it, all is done in civil time.
#[derive(Clone, Copy, Debug, Default)]
struct Stretch {
    offset: i64,
    /// Not included.
    end: i64,
    /// The clocks were set back, and show these civil times for the second time.
    is_repeated: bool,
    /// The clocks were set forward at this second, over a time that has to come once.
    made_up_at: Option<i64>,
}

impl Named {
    /// The first named second in a span that is not excluded.
    pub(super) fn next(&self, from: i64, until: i64, excluded: &[Calendar], steps: &mut Steps) -> Found {
        let mut at = from;
        let mut hit = i64::MIN;
        let mut stretch = Stretch { end: i64::MIN, ..Stretch::default() };
        while at <= until {
            if steps.used_up() {
                return Found::Unfinished(at);
            }
            steps.take(1 + self.calendars.len());
            if at >= stretch.end {
                stretch = self.stretch(at, steps);
            }
            let Stretch { offset, end, is_repeated, made_up_at } = stretch;
            if hit < at {
                steps.take(self.intervals.len());
                hit = self.next_hit(at);
            }
            let civil = Civil::at(at + offset);
            let mut next = if made_up_at == Some(at) { at } else { hit };
            if next > at && !self.calendars.is_empty() {
                let calendars = self.calendars.iter().filter(|calendar| !(is_repeated && calendar.once));
                next = next.min(next_named(calendars, civil).seconds() - offset);
            }
            if next == at {
                steps.take(excluded.len());
                next = next_free(excluded, civil).seconds() - offset;
                if next == at {
                    return Found::At(at);
                }
            }
            at = next.min(end);
        }
        Found::Nothing
    }

    /// The stretch that begins at a second.
    fn stretch(&self, at: i64, steps: &mut Steps) -> Stretch {
        let (offset, end) = (self.zone.offset(at), self.zone.next_change(at).unwrap_or(i64::MAX));
        let plain = Stretch { offset, end, ..Stretch::default() };
        let once = || self.calendars.iter().filter(|calendar| calendar.once);
        let Some(change) = once().next().and_then(|_| self.zone.last_change(at)) else { return plain };
        // The first civil time that the clocks did not show before the change.
        let mut civil = change + self.zone.offset(change - 1);
        if civil > at + offset {
            return Stretch { end: end.min(civil - offset), is_repeated: true, ..plain };
        }
        while at == change && civil < at + offset {
            steps.take(self.calendars.len());
            let next = next_named(once(), Civil::at(civil)).seconds();
            if next == civil {
                return Stretch { made_up_at: Some(at), ..plain };
            }
            civil = next;
        }
        plain
    }

    /// The first second from this one on at which an interval ends.
    fn next_hit(&self, from: i64) -> i64 {
        let hits = self.intervals.iter().map(|(interval, phase)| {
            // Rounds towards zero, as Temporal does around the epoch.
            let ended = from.saturating_sub(1).saturating_sub(*phase) / interval;
            (ended + 1).saturating_mul(*interval).saturating_add(*phase)
        });
        hits.min().unwrap_or(i64::MAX)
    }
}
