//! Detection of renamed fields that have a default, and therefore decode without an error but lose their value.
//!
//! The sign is a struct that ignores one field of a payload while it misses another. Removing a field and adding
//! another looks the same, so this yields warnings. Untagged, internally tagged and flattened types hide their fields.

use std::cell::RefCell;

use serde::Deserializer;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor};
use serde_json::{Error, Result, Value};

use super::{Payload, is_nothing};

thread_local! {
    /// `Some` during [`watch`]. The code that macros generate decodes too, and has no place for a parameter.
    static FOUND: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Runs `decode`, and describes the suspected renames in all that it has decoded.
pub(crate) fn watch<T>(decode: impl FnOnce() -> T) -> (T, Vec<String>) {
    FOUND.set(Some(Vec::new()));
    let decoded = decode();
    (decoded, FOUND.take().unwrap_or_default())
}

/// Inspects a value that has been decoded as `T`. Outside of [`watch`], `json` is not called.
pub(super) fn inspect<T: DeserializeOwned>(json: impl FnOnce() -> Option<Value>) {
    if FOUND.with_borrow(Option::is_some)
        && let Some(json) = json()
    {
        // A type that needs more than `Inspector` offers is inspected up to that point.
        let _ = T::deserialize(Inspector(&json));
    }
}

/// Adds another kind of suspicion, if this is called during [`watch`].
pub(crate) fn suspect(describe: impl FnOnce() -> String) {
    FOUND.with_borrow_mut(|found| found.as_mut().map(|found| found.push(describe())));
}

/// Suspects a removed argument if more than `count` were recorded.
#[doc(hidden)]
pub fn expect_arguments(count: usize, recorded: &[Payload]) {
    if recorded.iter().skip(count).any(|surplus| !is_nothing(surplus)) {
        suspect(|| {
            format!("only {count} of its {} arguments are read. They are matched by position", recorded.len())
        });
    }
}

fn compare(value: &Value, fields: &[&str]) -> Option<String> {
    let object = value.as_object()?;
    let (ignored, _) =
        object.iter().find(|(name, value)| !value.is_null() && !fields.contains(&name.as_str()))?;
    let missing = fields.iter().find(|name| !object.contains_key(**name))?;
    Some(format!(
        "its field `{ignored}` is ignored, while `{missing}` gets a default. If the field was renamed, give it \
         `#[serde(rename = {ignored:?})]`"
    ))
}

/// A deserializer that compares each object with the fields of its struct.
#[derive(Clone, Copy)]
struct Inspector<'a>(&'a Value);

impl<'de> IntoDeserializer<'de, Error> for Inspector<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Inspector<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(Inspector))),
            Value::Object(object) => {
                let entries = object.iter().map(|(name, value)| (name.as_str(), Inspector(value)));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value> {
        FOUND.with_borrow_mut(|found| found.get_or_insert_default().extend(compare(self.0, fields)));
        self.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&str],
        visitor: V,
    ) -> Result<V::Value> {
        match self.0.as_object().and_then(|object| object.iter().next()) {
            Some((name, content)) => visitor.visit_enum(Variant { name, content }),
            None => self.0.deserialize_enum(name, variants, visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map identifier ignored_any
    }
}

struct Variant<'a> {
    name: &'a str,
    content: &'a Value,
}

impl<'de> EnumAccess<'de> for Variant<'de> {
    type Error = Error;
    type Variant = Inspector<'de>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Inspector<'de>)> {
        seed.deserialize(self.name.into_deserializer()).map(|name| (name, Inspector(self.content)))
    }
}

impl<'de> VariantAccess<'de> for Inspector<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&str], visitor: V) -> Result<V::Value> {
        self.deserialize_struct("", fields, visitor)
    }
}
