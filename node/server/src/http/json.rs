//! Conversion between API messages and JSON.
//!
//! This is protobuf's JSON mapping plus Temporal's payload shorthand, in which a `json/plain`
//! payload is written as its value. `prost-reflect` has no hook for types with custom JSON, so the
//! traversal is ours; descriptors, dynamic messages and the JSON of well-known types come from the
//! library.
//!
//! `text` splits the input, `payload` implements the shorthand, and `read` and `write` are the two
//! directions.

mod payload;
mod read;
mod text;
mod write;

pub(super) use read::{Reader, Scalar, field_of, scalar_of_text};
pub(super) use text::first_value;
pub(super) use write::{indent, write};

/// The maximum nesting depth, equal to the recursion limit of the binary encoding.
const DEPTH_MAX: usize = 100;
/// The maximum number of values in a request, not counting those within payloads. A value can take
/// two bytes as text, and a kilobyte while it is parsed. A request with more gets
/// `INVALID_ARGUMENT`.
const VALUES_MAX: usize = 100_000;

fn check_values(count: usize) -> Result<(), String> {
    if count > VALUES_MAX {
        Err(format!("the request has more than {VALUES_MAX} JSON values"))
    } else {
        Ok(())
    }
}

/// Returns whether `name` is a well-known type with a special JSON mapping.
pub(super) fn is_well_known(name: &str) -> bool {
    let Some(name) = name.strip_prefix("google.protobuf.") else { return false };
    matches!(
        name,
        "Timestamp" | "Duration" | "FieldMask" | "Struct" | "ListValue" | "Value" | "Empty" | "Any"
    ) || name.ends_with("Value")
}

#[cfg(test)]
mod tests;
