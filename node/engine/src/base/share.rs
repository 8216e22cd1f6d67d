//! Weighted max-min fair sharing of a memory budget between task queues.
//!
//! A short queue keeps all its tasks, and the longest are cut to a common length. A queue that is draining gets a
//! larger share than a stalled one, whose tasks would only occupy the memory.

/// The share of a draining queue relative to that of a stalled one.
const DRAINING_WEIGHT: usize = 16;

/// The number of tasks that each queue may keep in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    stalled: usize,
    draining: usize,
}

impl Default for Share {
    /// No limit.
    fn default() -> Share {
        Share::with(usize::MAX)
    }
}

impl Share {
    /// The smallest share. Every queue keeps a task, even if the budget is exceeded.
    pub(crate) const MIN: Share = Share::with(DRAINING_WEIGHT);

    const fn with(draining: usize) -> Share {
        Share { stalled: draining / DRAINING_WEIGHT, draining }
    }

    /// The largest share with which `queues` keep at most `tasks_max` tasks in total. Each queue is given as its length
    /// and whether it is draining.
    pub(crate) fn fit(queues: &[(usize, bool)], tasks_max: usize) -> Share {
        let (mut low, mut high) = (DRAINING_WEIGHT, tasks_max.saturating_mul(DRAINING_WEIGHT));
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            let kept = queues.iter().map(|(len, is_draining)| Share::with(middle).of(*is_draining).min(*len));
            if kept.sum::<usize>() <= tasks_max { low = middle } else { high = middle - 1 }
        }
        Share::with(low)
    }

    pub(crate) fn of(self, is_draining: bool) -> usize {
        if is_draining { self.draining } else { self.stalled }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_queues_keep_everything_and_draining_queues_keep_more() {
        let share = Share::fit(&[(5, false), (9_000, false), (9_000, true)], 1_705);
        assert_eq!((share.of(false), share.of(true)), (100, 1_600));
        assert_eq!(Share::fit(&[(9_000, false); 2], 1_000).of(false), 500);
        assert_eq!(Share::fit(&[(2, false); 100], 10), Share::MIN);
    }
}
