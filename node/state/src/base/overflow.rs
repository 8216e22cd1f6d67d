//! Overflow rows: the large fields of a state, stored apart from its row.
//!
//! Every change of an entity writes its state row again. So a field of 4 KiB or more is left empty
//! there, and gets rows of its own, which are written only when they change: one row for a single
//! value, and one for each item of a collection. In memory a state is always whole.
//!
//! ```text
//! state row      the state without its overflowing fields | the number of its overflow rows u32
//! overflow key   slot | Kind::Overflow | the rest of the state's key | the field's tag | the
//! item's key ```

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;

use super::{
    codec::{self, CodecError},
    field::{Change, Changes, Parts, Visitor},
    rows::{self, Kind, Row, Rows, StoredState},
};

/// The tag of the memo among the overflow rows of a state.
pub const MEMO_TAG: u8 = b'M';

/// The prefix of the overflow keys of all states whose keys have this prefix.
fn prefix(state_key: &[u8]) -> Vec<u8> {
    let (slot, rest) = state_key.split_at(size_of::<u16>());
    [slot, &[Kind::Overflow as u8], rest].concat()
}

/// The key range of the overflow rows of a state.
pub fn range(state_key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let from = prefix(state_key);
    let to = rows::end_of(&from);
    (from, to)
}

/// The key of the row of a field that is stored whole.
pub fn field_key(state_key: &[u8], tag: u8) -> Vec<u8> {
    let mut key = prefix(state_key);
    key.push(tag);
    key
}

/// The key of the row of one item of a map.
pub(crate) fn item_key(state_key: &[u8], tag: u8, item: &str) -> Vec<u8> {
    let mut key = field_key(state_key, tag);
    codec::append(&mut key, &item);
    key
}

struct Diff<'a, S> {
    state_key: &'a [u8],
    old: Option<&'a S>,
    new: Option<&'a S>,
    changes: Vec<(Vec<u8>, Change)>,
}

impl<S> Visitor<S> for Diff<'_, S> {
    fn field<P: Parts<T>, T: Default>(
        &mut self,
        tag: u8,
        get: fn(&S) -> &T,
        _: fn(&mut S) -> &mut T,
    ) {
        let [old, new] = [self.old, self.new].map(|state| state.map(get));
        if old.zip(new).is_some_and(|(old, new)| P::is_unchanged(old, new)) {
            return;
        }

        let [old, new] = [old, new].map(|field| field.filter(|field| P::count(field) > 0));
        let mut changes = Changes::default();
        P::diff(old, new, &mut changes);
        for (item_key, change) in changes.0 {
            self.changes.push(([field_key(self.state_key, tag), item_key].concat(), change));
        }
    }
}

/// Replaces the state under `key`, with its overflow rows. `old` must be the stored state.
pub fn replace<S: StoredState>(
    rows: &mut impl Rows,
    key: Vec<u8>,
    old: Option<&S>,
    new: Option<&Arc<S>>,
) {
    let mut diff = Diff { state_key: &key, old, new: new.map(Arc::as_ref), changes: Vec::new() };
    S::fields(&mut diff);
    for (key, change) in diff.changes {
        match change {
            Change::Insert(value) => rows.put_new(key, value),
            Change::Update(value) => rows.put(key, value),
            Change::Delete => rows.delete(key),
        }
    }

    match (old, new) {
        (_, None) => rows.delete(key),
        (None, Some(new)) => rows.put_new_state(key, new.clone()),
        (Some(_), Some(new)) => rows.put_state(key, new.clone()),
    }
}

/// Deletes a state that may be unreadable, with its overflow rows.
pub fn remove(rows: &mut impl Rows, key: Vec<u8>) {
    let (from, to) = range(&key);
    rows.delete_range(from, to);
    rows.erase(key.clone());
    rows.delete(key);
}

struct Strip<'a, S: Clone> {
    state: Cow<'a, S>,
    rows: usize,
}

impl<S: Clone> Visitor<S> for Strip<'_, S> {
    fn field<P: Parts<T>, T: Default>(
        &mut self,
        _: u8,
        get: fn(&S) -> &T,
        get_mut: fn(&mut S) -> &mut T,
    ) {
        let rows = P::count(get(&self.state));
        if rows > 0 {
            self.rows += rows;
            *get_mut(self.state.to_mut()) = T::default();
        }
    }
}

/// Encodes the row of a state.
pub fn encode_row<S: StoredState>(state: &S) -> Vec<u8> {
    let mut strip = Strip { state: Cow::Borrowed(state), rows: 0 };
    S::fields(&mut strip);

    let mut row = strip.state.encode();
    row.extend((strip.rows as u32).to_le_bytes());
    row
}

/// The number of overflow rows that a state row announces.
pub fn count(state_row: &[u8]) -> usize {
    state_row.last_chunk().map_or(0, |count| u32::from_le_bytes(*count) as usize)
}

struct Restore<'a, S> {
    state: &'a mut S,
    tag: u8,
    item_key: &'a [u8],
    value: &'a [u8],
    result: Result<(), CodecError>,
}

impl<S> Visitor<S> for Restore<'_, S> {
    fn field<P: Parts<T>, T: Default>(
        &mut self,
        tag: u8,
        _: fn(&S) -> &T,
        get_mut: fn(&mut S) -> &mut T,
    ) {
        if tag == self.tag {
            self.result = P::restore(get_mut(self.state), self.item_key, self.value);
        }
    }
}

/// Decodes a state row with some of its overflow rows. The content of the others is missing from
/// the result.
pub fn decode_rows<S: StoredState>(
    key: &[u8],
    row: &[u8],
    overflow: Vec<Row>,
) -> Result<S, CodecError> {
    let (inline, _) = row.split_last_chunk::<{ size_of::<u32>() }>().ok_or(CodecError::Short)?;
    let mut state = S::decode(inline)?;

    for (overflow_key, value) in overflow {
        let (&tag, item_key) =
            overflow_key[key.len() + size_of::<Kind>()..].split_first().ok_or(CodecError::Short)?;
        let unknown = Err(CodecError::Version { kind: Kind::Overflow as u8, version: tag });
        let mut restore =
            Restore { state: &mut state, tag, item_key, value: &value, result: unknown };
        S::fields(&mut restore);
        restore.result?;
    }
    Ok(state)
}

/// Decodes a state row, and reads its overflow rows with `scan`. No entry may be applied meanwhile.
pub fn decode<S: StoredState>(
    key: &[u8],
    row: &[u8],
    scan: impl FnOnce(Vec<u8>, Vec<u8>) -> Vec<Row>,
) -> Result<S, CodecError> {
    if count(row) == 0 {
        return decode_rows(key, row, Vec::new());
    }

    let (from, to) = range(key);
    let overflow = scan(from, to);
    if overflow.len() != count(row) {
        return Err(CodecError::Short);
    }
    decode_rows(key, row, overflow)
}

/// The states whose keys have a prefix, as they were before this entry: each key, and its state if
/// that is readable.
pub fn states<S: StoredState>(rows: &impl Rows, prefix: Vec<u8>) -> Vec<(Vec<u8>, Option<S>)> {
    let end = rows::end_of(&prefix);
    let with_state = |(key, row): Row| {
        let state = decode(&key, &row, |from, to| rows.scan(from, to)).ok();
        (key, state)
    };
    rows.scan(prefix, end).into_iter().map(with_state).collect()
}

/// A state row, as the tables hold it.
pub enum StateRow<S> {
    /// In the memtable.
    Decoded(Arc<S>),
    Encoded(Bytes),
}

/// Reads a state while entries may be applied. `get` reads its row.
pub fn read<S: StoredState>(
    key: &[u8],
    get: impl Fn() -> Option<StateRow<S>>,
    scan: impl Fn(Vec<u8>, Vec<u8>) -> Vec<Row>,
) -> Result<Option<Arc<S>>, CodecError> {
    loop {
        let row = match get() {
            None => return Ok(None),
            Some(StateRow::Decoded(state)) => return Ok(Some(state)),
            Some(StateRow::Encoded(row)) => row,
        };
        let state = decode(key, &row, &scan);

        // The row has the state's version. If it is unchanged, the overflow rows belonged to it.
        if count(&row) == 0 || matches!(get(), Some(StateRow::Encoded(again)) if again == row) {
            return state.map(|state| Some(Arc::new(state)));
        }
    }
}
