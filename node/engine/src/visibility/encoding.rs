//! The order-preserving (memcomparable) encoding of values, for the index and for `ORDER BY`.
//!
//! No encoded value is a prefix of another one of its kind. Integers and doubles share one order: a
//! number is its nearest double, followed by the distance from that.

use super::value::Value;

const SIGN: u64 = 1 << 63;
const DISTANCE_BIAS: i128 = 1 << 15;

pub(super) const NUMBER_BYTES: usize = size_of::<f64>() + size_of::<u16>();
/// Sorts after every encoded value.
pub(super) const END: [u8; 2] = [u8::MAX; 2];

/// Encodes a value that is not a list.
pub(super) fn encode(value: &Value) -> Vec<u8> {
    let number = |double: f64, distance: i128| {
        [&double_prefix(double)[..], &((distance + DISTANCE_BIAS) as u16).to_be_bytes()].concat()
    };
    match value {
        Value::Bool(value) => vec![u8::from(*value)],
        Value::Int(int) => number(*int as f64, i128::from(*int) - *int as f64 as i128),
        Value::Double(double) => number(*double, 0),
        Value::Text(text) => text_prefix(text).chain([0]).collect(),
        Value::List(_) => panic!("a list has no place in the order"),
    }
}

/// The bytes with which the strings begin that have this prefix.
pub(super) fn text_prefix(prefix: &str) -> impl Iterator<Item = u8> {
    // UTF-8 never contains byte 255, so adding one frees zero as the terminator.
    prefix.bytes().map(|byte| byte + 1)
}

/// The bytes with which the numbers begin whose nearest double is this one.
pub(super) fn double_prefix(double: f64) -> [u8; 8] {
    let bits = if double == 0.0 { 0 } else { double.to_bits() };
    (if bits & SIGN == 0 { bits ^ SIGN } else { !bits }).to_be_bytes()
}

/// The length of the encoded string with which `bytes` begin.
pub(super) fn text_bytes(bytes: &[u8]) -> Option<usize> {
    Some(bytes.iter().position(|byte| *byte == 0)? + 1)
}

pub(super) fn decode_text(encoded: &[u8]) -> Option<String> {
    let (_, bytes) = encoded.split_last()?;
    String::from_utf8(bytes.iter().map(|byte| byte.wrapping_sub(1)).collect()).ok()
}

/// Decodes a number as a double, and as the integer that it is if it was one.
pub(super) fn decode_number(encoded: &[u8]) -> Option<(f64, i64)> {
    let (double, distance) = encoded.split_first_chunk()?;
    let bits = u64::from_be_bytes(*double);
    let double = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN });
    let distance = i128::from(u16::from_be_bytes(distance.try_into().ok()?)) - DISTANCE_BIAS;
    Some((double, (double as i128).saturating_add(distance) as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_order_and_integers_their_value() {
        let ints = [i64::MIN, i64::MIN + 1, -1, 0, 3, (1 << 53) + 1, i64::MAX - 1, i64::MAX];
        let doubles = [f64::NEG_INFINITY, -1e19, -0.5, -0.0, 2.5, 3.0, 9.007_199_254_740_992e15];
        let values = [&ints.map(Value::Int)[..], &doubles.map(Value::Double)].concat();
        for one in &values {
            for other in &values {
                assert_eq!(Some(encode(one).cmp(&encode(other))), one.compare(other));
            }
        }

        for int in ints {
            assert_eq!(decode_number(&encode(&Value::Int(int))), Some((int as f64, int)));
        }
        assert!(*encode(&Value::Double(f64::INFINITY)) < END[..]);
    }
}
