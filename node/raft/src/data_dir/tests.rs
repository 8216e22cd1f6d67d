//! Tests of the identity of a data directory.

use std::fs;

use super::*;

#[test]
fn a_directory_has_one_process_one_node_and_one_cluster() {
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = DataDir::open(temporary.path(), NodeId::new(1), 16).expect("opens");
    assert!(matches!(DataDir::open(temporary.path(), NodeId::new(1), 16), Err(Error::InUse(_))));
    dir.set_cluster_id("a").expect("recorded");
    dir.set_cluster_id("a").expect("idempotent");
    assert!(matches!(dir.set_cluster_id("b"), Err(Error::OtherCluster { .. })));
    dir.mark_initialized().expect("recorded");
    drop(dir);
    assert!(matches!(
                DataDir::open(temporary.path(), NodeId::new(2), 16),
    Err(Error::OtherNode { owner, me, .. }) if (owner.get(), me.get()) == (1, 2)
            ));
    let dir = DataDir::open(temporary.path(), NodeId::new(1), 4).expect("opens again");
    assert_eq!(dir.cluster_id().as_deref(), Some("a"));
    assert!(dir.initialized());
    assert_eq!(dir.shards(), 16, "the shard count never changes");
}

#[test]
fn a_copy_is_detected_and_a_renamed_directory_is_not_a_copy() {
    let temporary = tempfile::tempdir().expect("a directory");
    let at = |name: &str| temporary.path().join(name);
    DataDir::open(&at("first"), NodeId::new(1), 16)
        .expect("opens")
        .mark_initialized()
        .expect("recorded");
    fs::rename(at("first"), at("moved")).expect("renamed");
    assert_eq!(DataDir::open(&at("moved"), NodeId::new(1), 16).expect("opens").recovering(), None);
    fs::create_dir(at("copy")).expect("made");
    for file in [LOCK_FILE, IDENTITY_FILE] {
        fs::copy(at("moved").join(file), at("copy").join(file)).expect("copied");
    }
    for _ in 0..2 {
        assert!(
            DataDir::open(&at("copy"), NodeId::new(1), 16).expect("opens").recovering().is_some(),
            "until it has recovered"
        );
    }
    DataDir::open(&at("copy"), NodeId::new(1), 16)
        .expect("opens")
        .end_recovery()
        .expect("recorded");
    assert_eq!(DataDir::open(&at("copy"), NodeId::new(1), 16).expect("opens").recovering(), None);
}

#[test]
fn a_log_without_an_identity_is_not_mistaken_for_a_new_directory() {
    let temporary = tempfile::tempdir().expect("a directory");
    fs::create_dir(temporary.path().join("log")).expect("made");
    let rejected = || match DataDir::open(temporary.path(), NodeId::new(1), 16).err() {
        Some(Error::IdentityMissing { replacement, .. }) => replacement,
        other => panic!("{other:?}"),
    };
    let replacement = rejected();
    let file = temporary.path().join(IDENTITY_FILE);
    fs::write(&file, "").expect("written");
    assert_eq!(rejected(), replacement, "an empty file is no better");
    fs::write(&file, replacement).expect("written");
    assert!(
        DataDir::open(temporary.path(), NodeId::new(1), 16)
            .expect("the advice is good")
            .initialized()
    );
}

#[test]
fn another_format_version_is_rejected_and_left_unchanged() {
    let temporary = tempfile::tempdir().expect("a directory");
    let old = r#"{"version": 1, "node_id": 1, "gone_since": true}"#;
    fs::write(temporary.path().join(IDENTITY_FILE), old).expect("written");
    assert!(matches!(
        DataDir::open(temporary.path(), NodeId::new(1), 16),
        Err(Error::OtherFormatVersion { format: UnreadableFormat::Older(1), .. })
    ));
    assert_eq!(fs::read_to_string(temporary.path().join(IDENTITY_FILE)).expect("read"), old);
}

#[test]
fn an_unreadable_identity_is_not_overwritten() {
    let temporary = tempfile::tempdir().expect("a directory");
    fs::write(temporary.path().join(IDENTITY_FILE), "{ torn").expect("written");
    assert!(matches!(
        DataDir::open(temporary.path(), NodeId::new(1), 16),
        Err(Error::Unreadable { .. })
    ));
    assert_eq!(fs::read_to_string(temporary.path().join(IDENTITY_FILE)).expect("read"), "{ torn");
}

/// Every later build reads this file.
#[test]
fn the_identity_file_matches_its_golden_file() {
    const GOLDEN: &str = include_str!("../../golden/identity-21.json");
    let incarnation = |number, token: &str, before: &str| Incarnation {
        number,
        token: token.to_owned(),
        before: before.to_owned(),
    };
    let identity = Identity {
        feature_level: 1,
        key_hash: None,
        restricted: false,
        version: 21,
        node_id: NodeId::new(2),
        cluster_id: Some("cluster".to_owned()),
        initialized: true,
        shards: 16,
        fingerprint: Some("fingerprint".to_owned()),
        recovering: Some(Loss {
            kind: LossKind::Copied,
            why: "reason".to_owned(),
            id: "loss".to_owned(),
            waiver: Some(Waiver::AllCopies),
            damaged_store: Some("damaged-1".to_owned()),
        }),
        timeline: Timeline { term: 1_500, members: ["loss".to_owned()].into(), is_of_copies: true },
        vouched_copy: None,
        incarnation: incarnation(5, "this", "last"),
        other_incarnations: [(NodeId::new(1), incarnation(7, "other", "before"))].into(),
        joined: true,
        others: [(NodeId::new(1), "host:7333".to_owned())].into(),
        removed: [NodeId::new(3)].into(),
        is_forcing_new_cluster: false,
    };
    assert_eq!(serde_json::to_string_pretty(&identity).expect("it encodes"), GOLDEN.trim_end());
    assert_eq!(serde_json::from_str::<Identity>(GOLDEN).expect("it decodes"), identity);
}

#[test]
fn a_damaged_time_of_erasure_is_not_taken_for_a_new_directory() {
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = DataDir::open(temporary.path(), NodeId::new(1), 16).expect("opens");
    assert_eq!(dir.erased_seconds().expect("readable"), None);

    dir.save_erased_seconds(17).expect("saved");
    assert_eq!(dir.erased_seconds().expect("readable"), Some(17));

    fs::write(temporary.path().join(ERASED_FILE), "1?").expect("written");
    assert!(dir.erased_seconds().is_err());
}
