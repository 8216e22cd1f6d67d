//! `ORDER BY`: a key for each row, whose bytes sort as the query asks.
//!
//! Shards' parts are merged, and pages go on, by these keys as by those of the list's own order. Rows that are
//! equal come by their start, latest first, so a run that closes between two pages keeps its place.

use super::{fields::Field, row::Row, value::Value};

const SIGN: u64 = 1 << 63;

#[derive(Clone, Debug)]
pub(super) struct Order {
    pub(super) field: Field,
    pub(super) descending: bool,
}

impl Order {
    pub(super) fn is_latest_first(&self, name: &str) -> bool {
        self.descending && self.field.is_system(name)
    }

    /// Rows without a value come last in both directions. An open run closes after all others.
    fn push(&self, row: &Row, key: &mut Vec<u8>) {
        let open = || self.field.is_system("CloseTime").then_some(Value::Int(i64::MAX));
        let bytes = match self.field.value(row).or_else(open) {
            None | Some(Value::List(_)) => return key.push(1),
            Some(Value::Bool(value)) => vec![u8::from(value)],
            Some(Value::Int(int)) => (int as u64 ^ SIGN).to_be_bytes().to_vec(),
            Some(Value::Double(double)) => {
                let bits = if double == 0.0 { 0 } else { double.to_bits() };
                (if bits & SIGN == 0 { bits ^ SIGN } else { !bits }).to_be_bytes().to_vec()
            }
            // UTF-8 has no byte 255, which leaves zero free for the end.
            Some(Value::Text(text)) => text.bytes().map(|byte| byte + 1).chain([0]).collect(),
        };
        key.push(0);
        key.extend(bytes.into_iter().map(|byte| if self.descending { !byte } else { byte }));
    }
}

/// Without any order it is the key of the list's own.
pub(super) fn sort_key(order: &[Order], row: &Row) -> Vec<u8> {
    if order.is_empty() {
        return row.sort_key();
    }
    let mut key = Vec::new();
    order.iter().for_each(|by| by.push(row, &mut key));
    row.push_tiebreaker(&mut key);
    key
}
