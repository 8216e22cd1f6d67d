//! What a kind of entity says of itself, so that entries can change it and an operator can set it apart.

use std::{
    any::Any,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
};

use super::rows::{ApplyError, Rows};

/// Names an entity. Each kind implements it beside its rows.
pub trait EntityKey: Clone + Ord + fmt::Debug {
    /// What an entry says of one entity.
    type Change;

    fn of_change(change: &Self::Change) -> Self;
    /// What it is, its namespace's id, and its own.
    fn named(&self) -> (&'static str, &str, &str);
    /// If the change does not fit, some of it may be written.
    fn apply(rows: &mut impl Rows, change: &Self::Change) -> Result<(), ApplyError>;
    /// Removes all its rows. Those in lists are found by way of its state, if that is readable.
    fn remove(&self, rows: &mut impl Rows);

    /// The rows by which a leader finds out that it wants something. An unreadable state names none.
    fn waking(&self, _rows: &impl Rows) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// The entities with this id that an operator may set apart.
    fn with_id(_namespace_id: &str, _id: &str) -> Vec<Self> {
        Vec::new()
    }

    fn slot(&self) -> u16 {
        let (_, namespace_id, id) = self.named();
        super::key::slot(namespace_id, id)
    }
}

/// Runs what may fail or panic. Its rows are taken back then, so it leaves nothing half done.
pub fn guarded<T, E: fmt::Display>(work: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(done) => done.map_err(|error| error.to_string()),
        Err(panic) => Err(format!("panicked: {}", text_of(&*panic))),
    }
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("for no reason given")
}
