//! Runs parts concurrently, because many of them mostly wait.
//!
//! The loads of the running parts add up to at most that of a part that runs alone. A part may
//! start before an earlier one that does not fit yet, but never before one that runs alone: that
//! may be the build that it needs.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::mpsc,
    thread,
};

use super::parts::{Load, Part};

const CAPACITY: usize = Load::Alone as usize;

/// Calls `work` for each part, and returns the results in the order of the parts.
pub fn run<T: Send>(parts: &[&Part], is_serial: bool, work: impl Fn(&Part) -> T + Sync) -> Vec<T> {
    let loads =
        Vec::from_iter(parts.iter().map(|it| if is_serial { Load::Alone } else { it.load }));
    let mut pending = Vec::from_iter(0..parts.len());
    let mut free = CAPACITY;
    let mut results = Vec::new();
    let (sender, finished) = mpsc::channel();

    thread::scope(|scope| {
        while results.len() < parts.len() {
            while let Some(position) = next(pending.iter().map(|&index| loads[index]), free) {
                let index = pending.remove(position);
                free -= loads[index] as usize;

                // `process::stream` marks each line with the name of its thread.
                let mut thread = thread::Builder::new();
                if loads[index] != Load::Alone {
                    thread = thread.name(parts[index].name.to_owned());
                }
                let (sender, work) = (sender.clone(), &work);
                let job = move || {
                    let result = catch_unwind(AssertUnwindSafe(|| work(parts[index])));
                    sender.send((index, result)).expect("the receiver outlives the scope");
                };
                thread.spawn_scoped(scope, job).expect("cannot start a thread");
            }

            let (index, result) = finished.recv().expect("this function holds a sender");
            free += loads[index] as usize;
            results.push((index, result.unwrap_or_else(|panic| resume_unwind(panic))));
        }
    });

    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// The position of the first pending part that can start.
fn next(pending: impl IntoIterator<Item = Load>, free: usize) -> Option<usize> {
    for (position, load) in pending.into_iter().enumerate() {
        if load as usize <= free {
            return Some(position);
        }
        if load == Load::Alone {
            break;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::{
        super::parts::PARTS,
        Load::{Alone, Busy, Light},
        *,
    };

    #[test]
    fn a_part_overtakes_only_parts_that_share_the_machine() {
        assert_eq!(next([Alone, Light], CAPACITY), Some(0));
        assert_eq!(next([Busy, Light], 1), Some(1));
        assert_eq!(next([Busy, Alone, Light], 1), None);
        assert_eq!(next([Light], 0), None);
    }

    #[test]
    fn every_part_runs_once_within_the_capacity() {
        let (parts, in_use) = (Vec::from_iter(PARTS), AtomicUsize::new(0));
        let names = run(&parts, false, |part| {
            let load = part.load as usize;
            assert!(in_use.fetch_add(load, SeqCst) + load <= CAPACITY, "{}", part.name);
            thread::yield_now();
            in_use.fetch_sub(load, SeqCst);
            part.name
        });
        assert_eq!(names, Vec::from_iter(PARTS.iter().map(|part| part.name)));
    }
}
