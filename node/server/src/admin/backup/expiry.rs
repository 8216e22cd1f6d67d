//! Decides which backups the schedule deletes.

use std::collections::{BTreeMap, BTreeSet};

use super::file::Header;

/// The scheduled backups that are not needed, the newest first, so that every remaining chain is
/// complete at each step. `backups` are those of the cluster, the oldest first, and `losses` tell
/// what each lacks. Fails with the name of a missing file, on which one of the last `keep` builds.
///
/// Needed are the last `keep`, those that an operator has taken, the last with a history that has
/// been lost since, and their chains.
pub(super) fn expired(
    backups: &[Header],
    losses: &BTreeMap<String, String>,
    keep: usize,
) -> Result<Vec<String>, String> {
    let bases: BTreeMap<_, _> = backups.iter().map(|it| (it.name(), it.base.as_ref())).collect();
    let (scheduled, manual): (Vec<_>, Vec<_>) =
        backups.iter().rev().partition(|it| it.is_scheduled);
    let scheduled: Vec<String> = scheduled.into_iter().map(Header::name).collect();

    // Once a backup lacks nothing again, each loss has been repaired, or its run deleted.
    let before_losses = scheduled.array_windows().take_while(|[new, _]| losses.contains_key(new));
    let before_losses = before_losses.filter(|[new, old]| losses.get(new) != losses.get(old));

    let mut needed = BTreeSet::new();
    let mut add_chain = |last: &String| {
        let mut next = Some(last);
        while let Some(name) = next.filter(|name| needed.insert((*name).clone())) {
            next = *bases.get(name).ok_or_else(|| name.clone())?;
        }
        Ok::<(), String>(())
    };
    scheduled.iter().take(keep).try_for_each(&mut add_chain)?;
    for name in before_losses.map(|[_, old]| old.clone()).chain(manual.iter().map(|it| it.name())) {
        // What is left of such a chain stays, but it replaces no other backup.
        let _incomplete = add_chain(&name);
    }
    Ok(scheduled.iter().filter(|name| !needed.contains(*name)).cloned().collect())
}

#[cfg(test)]
mod tests {
    use everlog_types::time::Time;

    use super::*;

    /// Each word is a backup: `F` is full and `i` incremental, `m` is manual, `?` has been deleted,
    /// and a digit is a loss. Returns the words that remain.
    fn after_expiry(words: &str, keep: usize) -> Result<String, String> {
        let mut backups: Vec<(Header, &str)> = Vec::new();
        for (word, time) in words.split(' ').zip(1..) {
            let header = Header {
                time: Time(time),
                base: backups.last().filter(|_| word.starts_with('i')).map(|(it, _)| it.name()),
                is_scheduled: !word.contains('m'),
                ..Header::default()
            };
            backups.push((header, word));
        }
        backups.retain(|(_, word)| !word.contains('?'));

        let loss = |word: &str| word.matches(char::is_numeric).next().map(str::to_owned);
        let losses = backups.iter().filter_map(|(it, word)| Some((it.name(), loss(word)?)));
        let headers: Vec<_> = backups.iter().map(|(header, _)| header.clone()).collect();
        let expired = expired(&headers, &losses.collect(), keep)?;
        let left = backups.iter().filter(|(it, _)| !expired.contains(&it.name()));
        Ok(left.map(|(_, word)| *word).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn the_schedule_deletes_only_what_it_has_replaced() {
        for (before, after) in [
            ("F i F i i", "F i i"),
            ("F i i F", "F i i F"),
            ("Fm F Fm F F", "Fm Fm F F"),
            ("F i im F F", "F i im F F"),
            ("F? im F F F", "im F F"),
            ("F F i F1 F1 F1", "F i F1 F1"),
            ("F F1 F1 F2 F2 F2", "F F1 F2 F2"),
            ("F F1 F1 F F", "F F"),
        ] {
            assert_eq!(after_expiry(before, 2).unwrap(), after, "{before}");
        }
        assert!(after_expiry("F F? i i", 2).is_err());
    }
}
