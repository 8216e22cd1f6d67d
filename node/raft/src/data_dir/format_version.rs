//! The format version: of a data directory, of a backup, and of the protocol between nodes.

/// The format that this build writes. `docs/internals/formats.md` says when to raise it.
pub const FORMAT_VERSION: u32 = 25;
/// The oldest format that this build reads. It never changes.
const FORMAT_VERSION_MIN: u32 = 20;

/// The format version of data that this build cannot read. Its text continues the name of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnreadableFormat {
    #[error(
        "has format version {0}, and this build reads {FORMAT_VERSION_MIN} to {FORMAT_VERSION}. \
         Nothing was changed. {advice}",
        advice = Self::IMPORT_ADVICE
    )]
    Older(u32),
    #[error(
        "has format version {0}, and this build reads {FORMAT_VERSION_MIN} to {FORMAT_VERSION}. \
         Nothing was changed. Use the build that wrote it, or a later one"
    )]
    Newer(u32),
}

impl UnreadableFormat {
    /// The way out of a format that is too old.
    pub const IMPORT_ADVICE: &str = "Serve it with the build that wrote it, and start a new cluster \
        with this one. Then move each namespace: `everlog import --address OLD_API --namespace NAME \
        --peer NEW_PEER`, and the same with `--cutover`";

    pub fn check(version: u32) -> Result<(), UnreadableFormat> {
        match version {
            ..FORMAT_VERSION_MIN => Err(UnreadableFormat::Older(version)),
            FORMAT_VERSION_MIN..=FORMAT_VERSION => Ok(()),
            _ => Err(UnreadableFormat::Newer(version)),
        }
    }
}

/// The format version of a node with which this one cannot form a cluster. Nodes before format 22
/// report 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a node with {} cannot run beside one with format version {FORMAT_VERSION}; stop all nodes, and \
     start them with the newer build",
    match .0 {
        0 => "format version 21 or older".to_owned(),
        version => format!("format version {version}"),
    }
)]
pub struct MixedFormats(u32);

impl MixedFormats {
    pub fn check(version: u32) -> Result<(), MixedFormats> {
        if version == FORMAT_VERSION { Ok(()) } else { Err(MixedFormats(version)) }
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use everlog_raft_store::disk::sim::SimDisk;
    use everlog_types::id::NodeId;

    use super::*;
    use crate::data_dir::DataDir;

    #[test]
    fn a_power_cut_leaves_the_old_version_or_the_new_one() {
        let open = |disk: &SimDisk| {
            DataDir::over(Arc::new(disk.clone()), Path::new("data"), NodeId::new(1), 2)
                .expect("it opens")
        };

        let mut found = std::collections::BTreeSet::new();
        for seed in 0..64 {
            let disk = SimDisk::new(seed);
            let dir = open(&disk);
            dir.set_cluster_id("cluster").expect("recorded");
            dir.change(|identity| identity.version = 20).expect("recorded");

            disk.cut_after(seed % 8);
            let is_raised = dir.raise_format_version().is_ok() && !disk.is_off();
            let dir = open(&disk.survivor());
            let version = dir.identity().version;
            assert!(version == FORMAT_VERSION || !is_raised, "seed {seed}");
            assert_eq!(dir.cluster_id().as_deref(), Some("cluster"));
            found.insert(version);
        }
        assert_eq!(found, [20, FORMAT_VERSION].into());
    }

    #[test]
    fn only_the_formats_from_20_to_this_one_are_read() {
        assert_eq!(UnreadableFormat::check(19), Err(UnreadableFormat::Older(19)));
        assert!((20..=FORMAT_VERSION).all(|version| UnreadableFormat::check(version).is_ok()));
        let next = FORMAT_VERSION + 1;
        assert_eq!(UnreadableFormat::check(next), Err(UnreadableFormat::Newer(next)));
    }
}
