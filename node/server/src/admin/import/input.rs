//! Checks that all imported entities share. They are those that the API applies to a request.

use std::collections::BTreeMap;

use everlog_api::checks::{
    nesting,
    search_attributes::{check_value, is_list_of_texts},
};
use everlog_engine::{
    cluster::{Namespace, custom_attributes},
    visibility::{ValueType, predefined_attributes},
};
use everlog_proto::api::common::v1::SearchAttributes;
use everlog_state::workflow::apply::is_null;
use prost::{Message, Name};

/// Decodes a message that is not nested too deeply.
pub(super) fn message<M: Message + Name + Default>(bytes: &[u8]) -> Result<M, String> {
    match nesting::depth_error_of::<M>(bytes) {
        Some(fault) => Err(format!("it {fault}")),
        None => M::decode(bytes).map_err(|error| error.to_string()),
    }
}

/// The custom and the predefined search attributes of a namespace.
pub(super) fn attribute_types(namespace: &Namespace) -> BTreeMap<String, ValueType> {
    let predefined = predefined_attributes().iter().map(|(name, kind)| ((*name).to_owned(), *kind));
    custom_attributes(namespace).into_iter().chain(predefined).collect()
}

/// Checks the values of the attributes that are in `types`.
pub(super) fn check_attributes(
    attributes: Option<&SearchAttributes>,
    types: &BTreeMap<String, ValueType>,
) -> Result<(), String> {
    for (name, payload) in attributes.into_iter().flat_map(|all| &all.indexed_fields) {
        if let Some(kind) = types.get(name)
            && !is_null(payload)
            && !is_list_of_texts(*kind, payload)
        {
            check_value(name, *kind, payload).map_err(|status| status.message().to_owned())?;
        }
    }
    Ok(())
}
