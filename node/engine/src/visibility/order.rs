//! The keys by which `ORDER BY` sorts rows.
//!
//! These keys merge the results of shards and continue pages, just like the keys of the default
//! order. Ties are in list order, as they are in the index. So a run that closes between two pages
//! moves to a later position, and is not missed.

use super::{ValueType, encoding, fields::Field, row::Row, value::Value};

/// The first byte of a field's part of a key.
const MISSING_FIRST: u8 = 0;
pub(super) const PRESENT: u8 = 1;
pub(super) const MISSING_LAST: u8 = 2;

#[derive(Clone, Debug)]
pub(super) struct Order {
    pub(super) field: Field,
    pub(super) descending: bool,
}

impl Order {
    pub(super) fn is_latest_first(&self, name: &str) -> bool {
        self.descending && self.field.is_system(name)
    }

    /// This field's part of a row's key. Missing values sort last in both directions, except that
    /// an open run has the greatest close time.
    pub(super) fn key(&self, row: &Row) -> Vec<u8> {
        match self.value(row) {
            None if self.is_latest_first("CloseTime") => vec![MISSING_FIRST],
            None | Some(Value::List(_)) => vec![MISSING_LAST],
            Some(value) => self.key_of(&encoding::encode(&value)),
        }
    }

    /// This field's part of the key of a row with an encoded value.
    pub(super) fn key_of(&self, encoded: &[u8]) -> Vec<u8> {
        [PRESENT].into_iter().chain(self.directed(encoded)).collect()
    }

    /// Inverts the bytes of a descending order. It is its own inverse.
    pub(super) fn directed(&self, bytes: &[u8]) -> impl Iterator<Item = u8> {
        bytes.iter().map(|byte| if self.descending { !byte } else { *byte })
    }

    /// The value as the index has it, which keeps all digits of an integer.
    fn value(&self, row: &Row) -> Option<Value> {
        let as_int = || Field { value_type: ValueType::Int, ..self.field.clone() }.value(row);
        let int = if self.field.value_type == ValueType::Double { as_int() } else { None };
        int.or_else(|| self.field.value(row))
    }
}

/// The key of a row in an order.
pub(super) fn sort_key(order: &[Order], row: &Row) -> Vec<u8> {
    order.iter().flat_map(|by| by.key(row)).chain(row.sort_key()).collect()
}
