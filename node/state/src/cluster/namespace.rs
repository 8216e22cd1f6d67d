//! Namespaces and their search attributes.

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::enums::v1::NamespaceState;
use everlog_types::{id::NamespaceId, time::Time};
use serde::{Deserialize, Serialize};

/// The namespace of Temporal's system workflows. Clients expect it to exist.
pub const SYSTEM_NAMESPACE: &str = "temporal-system";
pub const SYSTEM_NAMESPACE_ID: &str = "32049b68-7872-4094-8e63-d0dd59896a83";

const SYSTEM_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Namespace {
    pub id: NamespaceId,
    pub name: String,
    /// The API's `NamespaceState`.
    pub state: i32,
    pub description: String,
    pub owner_email: String,
    pub data: BTreeMap<String, String>,
    /// How long closed runs are kept.
    pub retention: Duration,
    pub bad_binaries: BTreeMap<String, BadBinary>,
    /// The custom search attributes, by their user-facing name.
    pub search_attributes: BTreeMap<String, SearchAttribute>,
    pub created: Time,
    /// The most recent restore after a soft deletion.
    pub restore: Option<Restore>,
    /// Whether archival was asked for, by [`Dataset`]. It also needs a URI.
    pub wants_archival: [bool; 2],
    /// Set if the namespace is a copy of one on another server.
    pub import: Option<NamespaceImport>,
    /// By [`Dataset`]. A URI is empty until it is set, and then never changes.
    #[serde(rename = "+archival_uris", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub archival_uris: [String; 2],
    /// Whether archival has been disabled after it was asked for. Runs may still wait for it then.
    #[serde(rename = "+has_wanted_archival", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub has_wanted_archival: bool,
    /// Whether it was deleted while it was soft-deleted. It then stays suspended until it is purged.
    #[serde(rename = "+was_soft_deleted", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub was_soft_deleted: bool,
}

/// One of the two parts of a namespace's archive. Each has its own state and URI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dataset {
    History,
    Visibility,
}

impl Dataset {
    pub const ALL: [Dataset; 2] = [Dataset::History, Dataset::Visibility];

    pub fn name(self) -> &'static str {
        match self {
            Dataset::History => "history",
            Dataset::Visibility => "visibility",
        }
    }
}

/// A set of [`Dataset`]s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datasets {
    pub history: bool,
    pub visibility: bool,
}

impl Datasets {
    pub const NONE: Datasets = Datasets { history: false, visibility: false };

    pub fn includes(self, other: Datasets) -> bool {
        (self.history || !other.history) && (self.visibility || !other.visibility)
    }
}

/// The migration of a namespace from another server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NamespaceImport {
    /// The id of the namespace at the source.
    pub source_id: String,
    /// Until the cutover the copy can be read, and is changed only by imports.
    pub is_standby: bool,
    /// The source's settings, schedules and deployments at the cutover. Only `everlog import`
    /// interprets them.
    #[serde(rename = "+source_digests", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub source_digests: BTreeMap<u64, u64>,
}

/// The restore of a namespace. It is complete once committed, because pending work is computed from
/// the state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Restore {
    pub run_id: String,
    pub at: Time,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BadBinary {
    pub reason: String,
    pub operator: String,
    pub created: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchAttribute {
    /// The API's `IndexedValueType`.
    pub value_type: i32,
    /// The field that the attribute is an alias of, such as `Keyword01`. The API shows it.
    pub field: String,
}

impl Namespace {
    pub fn system(created: Time) -> Namespace {
        Namespace {
            id: SYSTEM_NAMESPACE_ID.into(),
            name: SYSTEM_NAMESPACE.to_owned(),
            state: NamespaceState::Registered as i32,
            description: "Temporal internal system namespace".to_owned(),
            owner_email: "temporal-core@temporal.io".to_owned(),
            data: BTreeMap::new(),
            retention: SYSTEM_RETENTION,
            bad_binaries: BTreeMap::new(),
            search_attributes: BTreeMap::new(),
            created,
            restore: None,
            wants_archival: [false; 2],
            import: None,
            archival_uris: Default::default(),
            has_wanted_archival: false,
            was_soft_deleted: false,
        }
    }

    /// The location of a dataset, even if nothing is added to it any more.
    pub fn archival_uri(&self, dataset: Dataset) -> Option<&str> {
        Some(self.archival_uris[dataset as usize].as_str()).filter(|uri| !uri.is_empty())
    }

    /// Whether closed runs are added to a dataset.
    pub fn archives(&self, dataset: Dataset) -> bool {
        self.wants_archival[dataset as usize] && self.archival_uri(dataset).is_some()
    }

    /// The datasets that must have a run before it expires, including those that lack a URI.
    pub fn archived_datasets(&self) -> Datasets {
        let [history, visibility] = self.wants_archival;
        Datasets { history, visibility }
    }

    /// Whether an archive may have its runs, and still serves them.
    pub fn has_archive(&self) -> bool {
        !self.is_deleted() && self.archival_uris.iter().any(|uri| !uri.is_empty())
    }

    pub fn is_soft_deleted(&self) -> bool {
        self.state == NamespaceState::SoftDeleted as i32
    }

    pub fn is_standby(&self) -> bool {
        self.import.as_ref().is_some_and(|import| import.is_standby)
    }

    /// Whether its entities make no progress.
    pub fn is_suspended(&self) -> bool {
        self.is_soft_deleted() || self.was_soft_deleted || self.is_standby()
    }

    pub fn is_deleted(&self) -> bool {
        self.state == NamespaceState::Deleted as i32
    }
}
