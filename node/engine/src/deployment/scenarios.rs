//! Snapshot tests of deployments, and tests of version routing.

use std::{fmt::Write, sync::Arc};

use everlog_proto::api::{
    common::v1::Payload, deployment::v1::VersionMetadata,
    workflowservice::v1::DescribeWorkerDeploymentVersionResponse,
};
use everlog_state::{
    base::codec::Proto,
    deployment::state::{DeploymentKey, DeploymentState, PolledQueue, Ramp},
    schedule::state::Encoded,
};
use everlog_types::time::Time;
use expect_test::{Expect, expect};

use super::{
    decide::{DeploymentTransaction, decide},
    describe,
    request::{
        DeploymentReply, DeploymentRequest, DrainageTimes, SetCurrent, SetRamping, token_bytes,
    },
    *,
};
use crate::base::{context::DecisionContext, limits::Limits};

/// Runs a scenario against one deployment, one request per line. The clock advances one second per
/// request.
fn check(scenario: &str, expected: Expect) {
    let mut runner = Runner::default();
    for line in scenario.lines().map(str::trim).filter(|line| !line.is_empty()) {
        runner.step(line);
    }
    expected.assert_eq(&runner.output);
}

#[derive(Default)]
struct Runner {
    state: Option<DeploymentState>,
    now: Time,
    output: String,
    limits: Limits,
}

impl Runner {
    fn step(&mut self, line: &str) {
        self.now = self.now + std::time::Duration::from_secs(1);
        let words: Vec<&str> = line.split_whitespace().collect();
        if let ["limits", deployments, versions, queues] = words[..] {
            self.limits.deployments_max = deployments.parse().unwrap();
            self.limits.versions_in_deployment_max = versions.parse().unwrap();
            self.limits.queues_in_version_max = queues.parse().unwrap();
            return;
        }
        let _ = writeln!(self.output, "> {line}");
        if line == "show" {
            self.show();
            return;
        }
        self.run(&self.request(&words));
    }

    fn run(&mut self, request: &DeploymentRequest) {
        let before = self.state.clone();
        let fresh = DeploymentState::fresh(DeploymentKey::new(&"n".into(), "shop"));
        let ctx = DecisionContext::new(self.now, 1, &self.limits);
        let mut tx = DeploymentTransaction::new(&ctx, before.clone().unwrap_or(fresh));
        let answer = decide(&mut tx, before.is_some(), request);
        let records = tx.records.len();
        match answer {
            Ok(reply) => {
                if records > 0 {
                    self.state = Some(tx.state).filter(|state| !state.deleted);
                }
                let _ = writeln!(self.output, "  {} ({records} records)", reply_text(&reply));
            }
            Err(reject) => {
                assert_eq!(records, 0, "a rejection adds no records");
                let _ = writeln!(self.output, "  {reject:?}");
            }
        }
    }

    fn request(&self, words: &[&str]) -> DeploymentRequest {
        let value = |name: &str| {
            words
                .iter()
                .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
                .map(str::to_owned)
        };
        let is = |name: &str| words.contains(&name);
        let identity = value("by").unwrap_or_else(|| "me".to_owned());
        let queue = |name: &str| PolledQueue { name: name.to_owned(), kind: 1 };
        let token = match value("token").as_deref() {
            Some("now") => {
                token_bytes(self.state.as_ref().map_or(0, |state| state.head.conflict_token))
            }
            Some(token) => token.as_bytes().to_vec(),
            None => Vec::new(),
        };
        let others = value("others").map_or(0, |others| others.parse().unwrap());
        let build = |at: usize| Some(words[at].to_owned()).filter(|build| build != "none");
        // The workers of a version are taken to be gone once it has drained.
        let evicted = self.state.as_ref().and_then(|state| {
            let has_gone = |it: &&str| {
                state.versions[*it].queues.is_empty() || state.versions[*it].drainage.is_some()
            };
            state.unused().into_iter().find(has_gone).map(str::to_owned)
        });
        match words[0] {
            "create" => {
                DeploymentRequest::Create { request_id: words[1].to_owned(), identity, others }
            }
            "version" => DeploymentRequest::CreateVersion {
                build_id: words[1].to_owned(),
                request_id: "r".to_owned(),
                identity,
                evicted,
            },
            "polled" => DeploymentRequest::Polled {
                build_id: words[1].to_owned(),
                queue: queue(words.get(2).copied().unwrap_or("q")),
                others,
                evicted,
            },
            "current" => DeploymentRequest::SetCurrent(SetCurrent {
                build_id: build(1),
                identity,
                conflict_token: token,
                allow_no_pollers: is("anyway"),
                busy: value("busy").iter().map(|name| queue(name)).collect(),
                others,
                evicted,
            }),
            "ramp" => DeploymentRequest::SetRamping(SetRamping {
                ramp: words
                    .get(2)
                    .and_then(|percentage| percentage.parse().ok())
                    .map(|percentage| Ramp { build_id: build(1), percentage }),
                identity,
                conflict_token: token,
                allow_no_pollers: is("anyway"),
                busy: value("busy").iter().map(|name| queue(name)).collect(),
                others,
                evicted,
            }),
            "manager" => DeploymentRequest::SetManager {
                manager: build(1).unwrap_or_default(),
                identity,
                conflict_token: token,
            },
            "counted" => {
                DeploymentRequest::Counted { build_id: words[1].to_owned(), are_open: is("open") }
            }
            "delete-version" => DeploymentRequest::DeleteVersion {
                build_id: words[1].to_owned(),
                skip_drainage: is("skip"),
                identity,
                is_polled: is("polled"),
            },
            "metadata" => {
                let data = vec![b'x'; words[3].parse().unwrap()];
                let entries =
                    [(words[2].to_owned(), Payload { data, ..Payload::default() })].into();
                DeploymentRequest::UpdateMetadata {
                    build_id: words[1].to_owned(),
                    upsert: Proto(VersionMetadata { entries }),
                    remove: Vec::new(),
                    identity,
                }
            }
            "delete" => DeploymentRequest::Delete,
            other => panic!("{other} is not a request"),
        }
    }

    fn show(&mut self) {
        let Some(state) = &self.state else {
            self.output.push_str("  nothing\n");
            return;
        };
        let info = describe::deployment(state);
        let routing = info.routing_config.unwrap();
        let build =
            |version: &Option<everlog_proto::api::deployment::v1::WorkerDeploymentVersion>| {
                version.as_ref().map_or("none".to_owned(), |version| version.build_id.clone())
            };
        let _ = writeln!(
            self.output,
            "  current {} ramping {} {}% revision {}",
            build(&routing.current_deployment_version),
            build(&routing.ramping_deployment_version),
            routing.ramping_version_percentage,
            routing.revision_number,
        );
        for version in info.version_summaries {
            let status = version
                .status()
                .as_str_name()
                .trim_start_matches("WORKER_DEPLOYMENT_VERSION_STATUS_");
            let _ = writeln!(self.output, "  {} {status}", build(&version.deployment_version));
        }
    }
}

fn reply_text(reply: &DeploymentReply) -> String {
    match reply {
        DeploymentReply::Done => "done".into(),
        DeploymentReply::Created { .. } => "created".into(),
        DeploymentReply::Current { previous, .. } => format!("current before: {previous:?}"),
        DeploymentReply::Ramping { previous, .. } => format!("ramp before: {previous:?}"),
        DeploymentReply::Manager { previous, .. } => format!("manager before: {previous:?}"),
        DeploymentReply::Metadata(_) => "metadata".into(),
        DeploymentReply::State(_) => "state".into(),
    }
}

#[test]
fn only_the_first_poll_of_a_version_on_a_queue_writes() {
    check(
        "polled 1
         polled 1
         polled 1 other
         polled 2
         show",
        expect![[r#"
            > polled 1
              done (2 records)
            > polled 1
              done (0 records)
            > polled 1 other
              done (1 records)
            > polled 2
              done (1 records)
            > show
              current none ramping none 0% revision 0
              2 INACTIVE
              1 INACTIVE
        "#]],
    );
}

#[test]
fn versions_become_current_and_drain() {
    check(
        "polled 1
         polled 2
         current 1
         current 1
         current 2
         show
         counted 1 open
         show
         counted 1
         show
         counted 2
         current 1
         show
         current none
         show",
        expect![[r#"
            > polled 1
              done (2 records)
            > polled 2
              done (1 records)
            > current 1
              current before: None (2 records)
            > current 1
              current before: Some("1") (0 records)
            > current 2
              current before: Some("1") (3 records)
            > show
              current 2 ramping none 0% revision 2
              2 CURRENT
              1 DRAINING
            > counted 1 open
              done (1 records)
            > show
              current 2 ramping none 0% revision 2
              2 CURRENT
              1 DRAINING
            > counted 1
              done (1 records)
            > show
              current 2 ramping none 0% revision 2
              2 CURRENT
              1 DRAINED
            > counted 2
              done (0 records)
            > current 1
              current before: Some("2") (3 records)
            > show
              current 1 ramping none 0% revision 3
              2 DRAINING
              1 CURRENT
            > current none
              current before: Some("1") (2 records)
            > show
              current none ramping none 0% revision 4
              2 DRAINING
              1 DRAINING
        "#]],
    );
}

#[test]
fn a_ramp_grows_and_ends_when_its_version_becomes_current() {
    check(
        "polled 1
         polled 2
         ramp 1 10
         ramp 1 20
         show
         current 1
         show
         ramp 1 5
         ramp 2 5
         ramp none 7
         show
         ramp off
         ramp off
         show",
        expect![[r#"
            > polled 1
              done (2 records)
            > polled 2
              done (1 records)
            > ramp 1 10
              ramp before: None (2 records)
            > ramp 1 20
              ramp before: Some(Ramp { build_id: Some("1"), percentage: 10.0 }) (2 records)
            > show
              current none ramping 1 20% revision 2
              2 INACTIVE
              1 RAMPING
            > current 1
              current before: None (2 records)
            > show
              current 1 ramping none 0% revision 3
              2 INACTIVE
              1 CURRENT
            > ramp 1 5
              FailedPrecondition("requested ramping version shop.1 is already current")
            > ramp 2 5
              ramp before: None (2 records)
            > ramp none 7
              ramp before: Some(Ramp { build_id: Some("2"), percentage: 5.0 }) (3 records)
            > show
              current 1 ramping none 7% revision 5
              2 DRAINING
              1 CURRENT
            > ramp off
              ramp before: Some(Ramp { build_id: None, percentage: 7.0 }) (1 records)
            > ramp off
              ramp before: None (0 records)
            > show
              current 1 ramping none 0% revision 6
              2 DRAINING
              1 CURRENT
        "#]],
    );
}

#[test]
fn a_rejected_request_changes_nothing() {
    check(
        "current 1
         polled 1
         current 9
         current 1 token=no
         current 1 token=now
         current 1 token=no
         polled 2 other
         current 2 busy=q
         current 2 busy=other
         current 9 anyway
         delete-version 9
         delete-version 2
         delete-version 2 skip polled
         delete-version 2 skip
         manager boss
         current 1
         current 1 by=boss
         delete
         create r",
        expect![[r#"
            > current 1
              NotFound("no Worker Deployment found with name 'shop'; does your Worker Deployment have pollers?")
            > polled 1
              done (2 records)
            > current 9
              NotFound("build ID '9' not found in Worker Deployment 'shop'")
            > current 1 token=no
              FailedPrecondition("conflict token mismatch")
            > current 1 token=now
              current before: None (2 records)
            > current 1 token=no
              current before: Some("1") (0 records)
            > polled 2 other
              done (1 records)
            > current 2 busy=q
              FailedPrecondition("proposed current version 'shop:2' is missing active task queues from the current version; these would become unversioned if it is set as the current version")
            > current 2 busy=other
              current before: Some("1") (3 records)
            > current 9 anyway
              current before: Some("2") (4 records)
            > delete-version 9
              FailedPrecondition("version 'shop:9' cannot be deleted since it is current or ramping")
            > delete-version 2
              FailedPrecondition("version 'shop:2' cannot be deleted since it is draining")
            > delete-version 2 skip polled
              FailedPrecondition("version 'shop:2' cannot be deleted since it has active pollers")
            > delete-version 2 skip
              done (1 records)
            > manager boss
              manager before: "" (1 records)
            > current 1
              FailedPrecondition("ManagerIdentity 'boss' is set and does not match user identity 'me'; to proceed, set your own identity as the ManagerIdentity, remove the ManagerIdentity, or wait for the other client to do so")
            > current 1 by=boss
              current before: Some("9") (3 records)
            > delete
              FailedPrecondition("deployment has versions, can't be deleted")
            > create r
              AlreadyExists("Worker Deployment with name \"shop\" already exists (auto-created from worker polls)")
        "#]],
    );
}

#[test]
fn limits_are_enforced_and_drained_versions_are_evicted() {
    check(
        "limits 2 2 1
         polled 1 others=2
         polled 1 others=1
         polled 1 more
         polled 2
         polled 3
         current 1
         current 2
         counted 1
         polled 3
         show",
        expect![[r#"
            > polled 1 others=2
              DeploymentsFull("reached maximum deployments in namespace (2)")
            > polled 1 others=1
              done (2 records)
            > polled 1 more
              DeploymentsFull("cannot add task queue more since maximum number of task queues (1) have been registered in deployment")
            > polled 2
              done (1 records)
            > polled 3
              DeploymentsFull("cannot add version shop.3 since maximum number of versions (2) have been registered in the deployment")
            > current 1
              current before: None (2 records)
            > current 2
              current before: Some("1") (3 records)
            > counted 1
              done (1 records)
            > polled 3
              done (2 records)
            > show
              current 2 ramping none 0% revision 2
              3 INACTIVE
              2 CURRENT
        "#]],
    );
}

fn state_of(words: &[&str]) -> Arc<DeploymentState> {
    let mut runner = Runner::default();
    words.iter().for_each(|line| runner.step(line));
    let mut state = runner.state.unwrap();
    state.version = words.len() as u64;
    Arc::new(state)
}

fn queue(name: &str) -> PolledQueue {
    PolledQueue { name: name.to_owned(), kind: 1 }
}

#[test]
fn tasks_follow_their_pinned_version_or_the_routing_config() {
    let mut directory = Directory::default();
    directory.put(&state_of(&["polled 1", "polled 2", "polled 2 new", "current 1"]));
    let dispatch_version =
        |directory: &Directory, name: &str, is_activity: bool, placement: &Placement| {
            let dispatch_version =
                directory.dispatch_version(&"n".into(), &queue(name), "w", is_activity, placement);
            dispatch_version.map_or("none".to_owned(), |version| version.build_id)
        };
    let free = Placement::default();
    let pinned = |build: &str| Placement {
        version: Some(WorkerVersion::new("shop", build)),
        pinned: true,
        ..Placement::default()
    };
    assert_eq!(dispatch_version(&directory, "q", false, &free), "1", "the current version");
    assert_eq!(
        dispatch_version(&directory, "new", false, &free),
        "none",
        "the current version does not have this queue"
    );
    assert_eq!(dispatch_version(&directory, "q", false, &pinned("2")), "2");
    assert_eq!(
        dispatch_version(&directory, "new", true, &pinned("1")),
        "none",
        "an activity on a foreign queue is unpinned"
    );
    assert_eq!(
        dispatch_version(&directory, "new", false, &pinned("1")),
        "1",
        "a workflow task stays pinned"
    );
    let seen_later = Placement {
        version: Some(WorkerVersion::new("shop", "2")),
        revision: 5,
        ..Placement::default()
    };
    assert_eq!(
        dispatch_version(&directory, "q", false, &seen_later),
        "2",
        "this node lags the run"
    );
    let ramping = Placement { ramping: true, ..Placement::default() };
    assert_eq!(dispatch_version(&directory, "q", false, &ramping), "1", "there is no ramp");
    let mut ramped = Directory::default();
    ramped.put(&state_of(&["polled 1", "polled 2", "current 1", "ramp 2 0"]));
    assert_eq!(dispatch_version(&ramped, "q", false, &free), "1");
    assert_eq!(dispatch_version(&ramped, "q", false, &ramping), "2", "whatever its share");
    directory.put(&state_of(&["polled 1", "polled 2", "polled 2 new", "current 1", "current 2"]));
    assert_eq!(dispatch_version(&directory, "q", false, &free), "2");
    assert_eq!(dispatch_version(&directory, "q", false, &pinned("1")), "1");
    directory.put(&state_of(&["polled 1", "current 1"]));
    assert_eq!(dispatch_version(&directory, "q", false, &free), "2", "an older state is ignored");
}

#[test]
fn a_ramp_takes_its_share_and_always_the_same_workflows() {
    let share = |percentage: f32| {
        let mut directory = Directory::default();
        let ramp = format!("ramp 2 {percentage}");
        directory.put(&state_of(&["polled 1", "polled 2", "current 1", &ramp]));
        let goes_to_2 = |id: &usize| {
            let target = directory.target(
                &"n".into(),
                &queue("q"),
                &format!("workflow-{id}"),
                &Placement::default(),
            );
            target.version.unwrap().build_id == "2"
        };
        (0..10_000).filter(goes_to_2).collect::<Vec<_>>()
    };
    let (none, some, more, all) = (share(0.0), share(10.0), share(30.0), share(100.0));
    assert_eq!((none.len(), all.len()), (0, 10_000));
    assert!((900..1_100).contains(&some.len()) && (2_800..3_200).contains(&more.len()));
    assert!(some.iter().all(|id| more.contains(id)), "a ramp that grows keeps its workflows");
}

#[test]
fn drainage_is_checked_after_the_grace_period_and_then_periodically() {
    let minutes = |minutes: u64| std::time::Duration::from_secs(60 * minutes);
    let times = DrainageTimes { grace: minutes(3), refresh: minutes(5) };
    let start = Time(0);
    assert!(!times.is_due(start, start, start + minutes(2)));
    assert!(times.is_due(start, start, start + minutes(3)));
    assert!(!times.is_due(start, start + minutes(3), start + minutes(7)));
    assert!(times.is_due(start, start + minutes(3), start + minutes(8)));
}

#[test]
fn metadata_is_limited_per_version_and_in_total() {
    let mut scenario = Runner::default();
    scenario.step("create r");
    let large = 2 << 20;
    // The key, and the tags and lengths of the encoding.
    let overhead = 17;
    for build in 0..9 {
        scenario.step(&format!("version {build}"));
        scenario.output.clear();
        scenario.step(&format!("metadata {build} key {}", large - overhead));
        let is_accepted = scenario.output.contains("metadata (1 records)");
        assert_eq!(
            is_accepted,
            build < super::decide::METADATA_BYTES_MAX / large,
            "{build}: {}",
            scenario.output
        );
    }
    scenario.output.clear();
    scenario.step("metadata 0 other 10");
    assert!(scenario.output.contains("Blob data size exceeds limit."), "{}", scenario.output);
    scenario.step("metadata 0 key 10");
    assert!(
        scenario.output.contains("metadata (1 records)"),
        "shrinking is always accepted: {}",
        scenario.output
    );
}

#[test]
fn imported_metadata_is_kept_and_can_be_updated() {
    let mut source = Runner::default();
    for step in ["create r", "version 1", "metadata 1 kept 3", "metadata 1 replaced 4"] {
        source.step(step);
    }
    let state = source.state.as_ref().unwrap();
    let described = DescribeWorkerDeploymentVersionResponse {
        worker_deployment_version_info: describe::version(state, "1"),
        ..Default::default()
    };

    let mut copy = Runner::default();
    let info = describe::deployment(state);
    copy.run(&import::request(&info, &[described], &copy.limits, copy.now).unwrap());
    copy.step("metadata 1 replaced 5");

    let version = describe::version(copy.state.as_ref().unwrap(), "1").unwrap();
    let entries = version.metadata.unwrap().entries;
    assert_eq!(entries.len(), 2);
    assert_eq!(entries["kept"].data.len(), 3);
    assert_eq!(entries["replaced"].data.len(), 5);
}

#[test]
fn metadata_that_cannot_be_decoded_is_not_overwritten() {
    let mut runner = Runner::default();
    runner.step("create r");
    runner.step("version 1");
    let version = runner.state.as_mut().unwrap().versions.get_mut("1").unwrap();
    version.metadata = Encoded::from(vec![0xff]).into();

    runner.step("metadata 1 key 1");
    assert!(runner.output.contains("the stored metadata is invalid"), "{}", runner.output);
}

#[test]
fn a_version_with_pinned_workflows_is_neither_evicted_nor_deleted() {
    let mut runner = Runner::default();
    let mut unused_after = |steps: &[&str]| {
        steps.iter().for_each(|step| runner.step(step));
        runner.state.as_ref().unwrap().unused().join(" ")
    };
    assert_eq!(unused_after(&["polled 1", "polled 2"]), "1 2", "inactive");
    assert_eq!(unused_after(&["current 1", "current 2", "counted 1"]), "1", "drained");
    assert_eq!(unused_after(&["counted 1 open"]), "", "draining again");
}
