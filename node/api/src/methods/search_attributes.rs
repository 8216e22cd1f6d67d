//! Validates and normalizes the search attributes of requests and commands, against the namespace's
//! schema and limits.

use std::collections::BTreeMap;

use everlog_engine::{
    cluster::custom_attribute, visibility::ValueType, workflow::decide::attributes::too_large,
};
use everlog_proto::api::common::v1::{Payload, SearchAttributes};
use everlog_state::workflow::apply::is_null;
use tonic::Status;

use crate::{
    call::Scope,
    checks::search_attributes::{
        check_names, check_value, invalid, is_list_of_texts, is_marked_null, kind_of,
    },
};

/// The payload metadata key for the value's type.
const TYPE_METADATA: &str = "type";

/// Validates search attributes, including their size, and annotates each value with its type.
pub(crate) fn check(
    scope: &Scope,
    attributes: Option<&mut SearchAttributes>,
) -> Result<(), Status> {
    validate(scope, attributes.as_deref())?;
    annotate_types(scope, attributes);
    Ok(())
}

/// Validates search attributes, including their size, without modifying them.
pub(crate) fn validate(scope: &Scope, attributes: Option<&SearchAttributes>) -> Result<(), Status> {
    check_fields(scope, attributes)?;
    attributes.and_then(|given| too_large(given, &scope.limits)).map_or(Ok(()), invalid)
}

/// Like [`check`], for a request that creates an entity. Null values are removed.
pub(crate) fn check_new(
    scope: &Scope,
    attributes: &mut Option<SearchAttributes>,
) -> Result<(), Status> {
    remove_nulls(scope, attributes)?;
    check(scope, attributes.as_mut())
}

/// Like [`check`], for a command. The engine checks the size, because the run's existing attributes
/// count too.
pub(crate) fn check_of_command(
    scope: &Scope,
    attributes: Option<&mut SearchAttributes>,
) -> Result<(), Status> {
    check_fields(scope, attributes.as_deref())?;
    annotate_types(scope, attributes);
    Ok(())
}

/// Like [`check_of_command`], for a command that starts a run. Null values are removed.
pub(crate) fn check_new_of_command(
    scope: &Scope,
    attributes: &mut Option<SearchAttributes>,
) -> Result<(), Status> {
    remove_nulls(scope, attributes)?;
    check_of_command(scope, attributes.as_mut())
}

/// Removes null values. Their names must still be valid.
fn remove_nulls(scope: &Scope, attributes: &mut Option<SearchAttributes>) -> Result<(), Status> {
    if let Some(attributes) = attributes {
        let custom = custom_among(scope, attributes);
        check_names(&scope.namespace.name, &attributes.indexed_fields.iter().collect(), &custom)?;
        attributes
            .indexed_fields
            .retain(|_, payload| !is_null(payload) && !is_marked_null(payload));
    }
    attributes.take_if(|attributes| attributes.indexed_fields.is_empty());
    Ok(())
}

/// Adds the `type` metadata to each value that lacks it. Removes the unchecked data of those that
/// are marked as null, so that they unset their attributes.
fn annotate_types(scope: &Scope, attributes: Option<&mut SearchAttributes>) {
    let Some(attributes) = attributes.filter(|attributes| !attributes.indexed_fields.is_empty())
    else {
        return;
    };
    let custom = custom_among(scope, attributes);
    for (name, payload) in &mut attributes.indexed_fields {
        if let Some(kind) = kind_of(name, &custom) {
            let kind = || kind.to_string().into_bytes();
            payload.metadata.entry(TYPE_METADATA.to_owned()).or_insert_with(kind);
        }
        if is_marked_null(payload) {
            payload.data.clear();
        }
    }
}

/// Replaces the type that a client has put into each value with the registered one, as lists show
/// it. Leaves out the values that lack this type, because an SDK would fail to decode them.
pub(crate) fn set_registered_types<'a>(
    scope: &Scope,
    all: impl Iterator<Item = &'a mut SearchAttributes>,
) {
    for attributes in all {
        let custom = custom_among(scope, attributes);
        attributes.indexed_fields.retain(|name, payload| {
            kind_of(name, &custom).is_none_or(|kind| set_type(kind, payload))
        });
    }
}

/// Returns false if the value is not of that type, as one from before the attribute was removed and
/// created again.
fn set_type(kind: ValueType, payload: &mut Payload) -> bool {
    if is_marked_null(payload) {
        return false;
    }

    let name = kind.name().as_bytes();
    if payload.metadata.get(TYPE_METADATA).is_some_and(|own| own == name) {
        return true;
    }
    payload.metadata.insert(TYPE_METADATA.to_owned(), name.to_vec());
    check_value("", kind, payload).is_ok() || is_list_of_texts(kind, payload)
}

/// The types of those of the `given` attributes that are custom ones.
fn custom_among(scope: &Scope, given: &SearchAttributes) -> BTreeMap<String, ValueType> {
    let with_type = |name: &String| Some((name.clone(), custom_attribute(&scope.namespace, name)?));
    given.indexed_fields.keys().filter_map(with_type).collect()
}

fn check_fields(scope: &Scope, attributes: Option<&SearchAttributes>) -> Result<(), Status> {
    let Some(attributes) = attributes.filter(|attributes| !attributes.indexed_fields.is_empty())
    else {
        return Ok(());
    };
    let custom = custom_among(scope, attributes);
    // Sorted, so that the reported error is deterministic.
    let fields: BTreeMap<&String, &Payload> = attributes.indexed_fields.iter().collect();
    check_names(&scope.namespace.name, &fields, &custom)?;

    let limits = &scope.limits;
    if fields.len() > limits.search_attribute_keys_max {
        return invalid(format!(
            "number of search attributes {} exceeds limit {}",
            fields.len(),
            limits.search_attribute_keys_max
        ));
    }

    let allows_lists = scope.call.shared.api(&scope.namespace.name).attribute_lists;
    for (name, payload) in fields {
        if let Some(kind) = kind_of(name, &custom)
            && !(allows_lists && custom.contains_key(name) && is_list_of_texts(kind, payload))
        {
            check_value(name, kind, payload)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use everlog_state::base::payload::keyword;

    use super::*;

    #[test]
    fn a_list_shows_only_values_of_the_registered_type() {
        let shown = |kind, mut payload: Payload| {
            set_type(kind, &mut payload).then(|| payload.metadata[TYPE_METADATA].clone())
        };
        let (text, date) = (keyword("next week"), keyword("2026-01-01T00:00:00Z"));
        assert_eq!(shown(ValueType::Keyword, text.clone()), Some(b"Keyword".to_vec()));
        assert_eq!(shown(ValueType::Text, text.clone()), Some(b"Text".to_vec()));
        assert_eq!(shown(ValueType::Datetime, date), Some(b"Datetime".to_vec()));
        assert_eq!(shown(ValueType::Datetime, text.clone()), None);
        assert_eq!(shown(ValueType::Int, text.clone()), None);

        let mut null = text;
        null.metadata.insert("encoding".to_owned(), b"binary/null".to_vec());
        assert_eq!(shown(ValueType::Keyword, null), None);
    }
}
