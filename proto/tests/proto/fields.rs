//! The iterator over the fields of an encoded message.

use everlog_proto::Fields;

/// A varint, a string, 32 bits, 64 bits, and a group with a varint.
const FIELDS: [&[u8]; 5] =
    [b"\x08\xac\x02", b"\x12\x02hi", b"\x1d1234", b"\x2112345678", b"\x2b\x08\x01\x2c"];

#[test]
fn every_wire_type_is_one_field() {
    let message = FIELDS.concat();
    let fields: Vec<_> = Fields::of(&message).map(Result::unwrap).collect();
    assert_eq!(Vec::from_iter(fields.iter().map(|field| field.bytes)), FIELDS);
    assert_eq!(Vec::from_iter(fields.iter().map(|field| field.number)), [1, 2, 3, 4, 5]);
    assert_eq!((fields[0].varint(), fields[0].delimited()), (Some(300), None));
    assert_eq!((fields[1].varint(), fields[1].delimited()), (None, Some(&b"hi"[..])));
    assert_eq!(fields[2].value, b"1234");
}

#[test]
fn a_group_can_be_entered() {
    let numbers = Fields::of(FIELDS[4]).entering_groups().map(|field| field.unwrap().number);
    assert_eq!(Vec::from_iter(numbers), [5, 1, 5]);
}

#[test]
fn a_malformed_field_is_an_error_and_the_last_item() {
    let truncated = FIELDS.iter().flat_map(|field| (1..field.len()).map(|end| &field[..end]));
    let invalid: [&[u8]; 4] =
        [b"\x00\x08\x01", b"\x0e", b"\x2c", b"\x12\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"];
    for malformed in truncated.chain(invalid) {
        let message = [FIELDS[0], malformed].concat();
        let are_valid = Vec::from_iter(Fields::of(&message).map(|field| field.is_ok()));
        assert_eq!(are_valid, [true, false], "{malformed:?}");
    }
}
