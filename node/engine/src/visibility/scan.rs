//! Scans of the rows that are stored by block and namespace.

use std::collections::BTreeSet;

use everlog_state::base::rows::{self, Kind};
use everlog_types::id::{BlockId, NamespaceId};

use super::{Rows, Stored};

pub(crate) fn with_prefix<'a>(stored: &'a dyn Stored, prefix: &[u8]) -> Rows<'a> {
    stored.scan(prefix.to_vec(), rows::end_of(prefix))
}

/// The distinct strings that follow `prefix` in keys. A skip scan: it reads one row for each.
pub(crate) fn names(stored: &dyn Stored, prefix: Vec<u8>) -> impl Iterator<Item = String> {
    let mut from = prefix.clone();
    std::iter::from_fn(move || {
        let (key, _) = stored.scan(from.clone(), rows::end_of(&prefix)).next()?;
        let (name, rest) = rows::take_text(&key[prefix.len()..])?;
        from = rows::end_of(&key[..key.len() - rest.len()]);
        Some(name.to_owned())
    })
}

/// Those of the `wanted` namespaces that may have rows of a kind in a block.
pub(crate) fn namespaces(
    stored: &dyn Stored,
    block: BlockId,
    kind: Kind,
    wanted: &BTreeSet<NamespaceId>,
) -> Vec<NamespaceId> {
    match wanted.len() {
        0 | 1 => wanted.iter().cloned().collect(),
        _ => names(stored, rows::kind_start(block, kind))
            .map(NamespaceId::from)
            .filter(|id| wanted.contains(id))
            .collect(),
    }
}
