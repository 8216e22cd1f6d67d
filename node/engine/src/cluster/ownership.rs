//! A restored cluster has no effect outside itself, until it is promoted to replace its original.

use everlog_state::cluster::ownership::RestoredCopy;
use everlog_types::time::Time;

use super::{Cluster, Record, Reply};
pub use everlog_state::cluster::ownership::Ownership;

/// The warning for a restored cluster that is not promoted yet.
pub const COPY_WARNING: &str = "this cluster is a restored copy: it does not archive, take scheduled backups, call \
    other servers or accept the backup's API keys until `everlog cluster promote`";

/// The record of a new cluster that continues the one with `former_id`. `backup` is the time of its
/// backup, unless it is recovered from the data directories.
pub fn inherit_ownership(
    cluster: &Cluster,
    former_id: &str,
    backup: Option<Time>,
    now: Time,
) -> Record {
    let mut ownership = Ownership::clone(&cluster.ownership);
    if ownership.lineage.is_empty() {
        former_id.clone_into(&mut ownership.lineage);
    }

    match backup {
        Some(time) => {
            // A copy of a copy has differed from the original since the first backup.
            if !ownership.is_copy() {
                ownership.restored_from = time;
            }
            let suspended_keys = cluster.api_keys.values().map(|key| key.hash.clone()).collect();
            ownership.copy = Some(RestoredCopy { suspended_keys });
        }
        // A recovered cluster replaces the former one at once, and may lack its last writes.
        None => begin_epoch(&mut ownership, now),
    }
    Record::Ownership(ownership)
}

pub(super) fn promote(cluster: &Cluster, now: Time) -> (Vec<Record>, Reply) {
    change(cluster, |ownership| {
        if ownership.copy.take().is_some() {
            begin_epoch(ownership, now);
        }
    })
}

fn begin_epoch(ownership: &mut Ownership, now: Time) {
    ownership.epoch = now.max(Time(ownership.epoch.0 + 1));
}

pub(super) fn add_backup_target(cluster: &Cluster, target: &str) -> (Vec<Record>, Reply) {
    change(cluster, |ownership| {
        ownership.backup_targets.insert(target.to_owned());
    })
}

fn change(cluster: &Cluster, edit: impl FnOnce(&mut Ownership)) -> (Vec<Record>, Reply) {
    let mut ownership = Ownership::clone(&cluster.ownership);
    edit(&mut ownership);
    let record = (ownership != *cluster.ownership).then_some(Record::Ownership(ownership));
    (record.into_iter().collect(), Reply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{ApiKey, apply};

    #[test]
    fn a_copy_keeps_its_lineage_and_suspends_only_the_keys_of_its_backup() {
        let key = |hash: u8| ApiKey {
            name: "key".into(),
            hash: vec![hash],
            permissions: Vec::new(),
            expires: Time::NEVER,
        };
        let mut cluster = Cluster::initial(1);
        apply(&mut cluster, &Record::ApiKey(key(1)));

        for (former_id, backup) in
            [("first", Some(Time(5))), ("second", None), ("third", Some(Time(6)))]
        {
            let record = inherit_ownership(&cluster, former_id, backup, Time(8));
            apply(&mut cluster, &record);
            assert_eq!(cluster.ownership.lineage, "first");
            assert_eq!(cluster.ownership.restored_from, Time(5));
            assert!(cluster.ownership.suspends(&key(1)) && !cluster.ownership.suspends(&key(2)));
        }

        // The recovery has begun an epoch, and the next is later even if the clock is behind.
        for record in promote(&cluster, Time(-7)).0 {
            apply(&mut cluster, &record);
        }
        assert_eq!(cluster.ownership.epoch, Time(9));
        assert!(!cluster.ownership.suspends(&key(1)));
        assert_eq!(promote(&cluster, Time(20)).0, []);
    }
}
