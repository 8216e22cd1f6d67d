//! Bugs that are planted on purpose, to prove that the power-cut tests would find them.
//!
//! Only the test program of this crate has them. Elsewhere every question here is answered by a constant
//! `false`, so that the path of a write has no branch for them.

/// A mistake that the store makes when it is told to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// The log is written and not synced.
    NoSync,
    /// A write is acknowledged before its sync.
    EarlyAck,
    /// A new segment's name is not synced.
    NoDirSync,
    /// A checkpoint does not wait until its rows are durable.
    NoTableFlush,
    /// A new segment does not repeat the votes of the groups.
    ForgottenVote,
    /// Segments go before it is durable that their entries were purged.
    EarlyPurge,
}

#[cfg(not(test))]
pub(crate) const fn is(_: Bug) -> bool {
    false
}

/// Whether the environment names this bug: `EVERLOG_MUTANT=NoSync`.
#[cfg(test)]
pub(crate) fn is(bug: Bug) -> bool {
    use std::sync::LazyLock;

    static CHOSEN: LazyLock<Option<Bug>> = LazyLock::new(|| {
        let name = std::env::var("EVERLOG_PLANTED").ok()?;
        let bugs = [
            Bug::NoSync,
            Bug::EarlyAck,
            Bug::NoDirSync,
            Bug::NoTableFlush,
            Bug::ForgottenVote,
            Bug::EarlyPurge,
        ];
        let bug = bugs.into_iter().find(|bug| format!("{bug:?}") == name);
        Some(bug.unwrap_or_else(|| panic!("there is no planted bug {name}; there are {bugs:?}")))
    });
    *CHOSEN == Some(bug)
}
