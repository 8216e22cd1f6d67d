//! Tests of workers that start, stop or are busy.

use expect_test::expect;

use super::{Runner, check};

/// The outputs of these scenario lines.
fn outputs(lines: &str) -> Vec<String> {
    let mut runner = Runner::default();
    lines.split("; ").for_each(|line| runner.step(line));
    runner.text.lines().filter_map(|line| line.strip_prefix("  ")).map(str::to_owned).collect()
}

#[test]
fn a_rate_is_lifted_when_its_worker_polls_without_it_or_shuts_down() {
    check(
        "
        offer activity a
        offer activity b
        offer activity c
        offer activity d
        poll activity 1 rate=0.01
        poll activity 2
        poll activity 3 rate=0.01 instance=x
        poll activity 4 instance=y
        shutdown activity x
        ",
        expect![[r#"
            offer activity a
            offer activity b
            offer activity c
            offer activity d
            poll activity 1 rate=0.01
              0s a to 1, backlog 3
            poll activity 2
              0s b to 2, backlog 2
            poll activity 3 rate=0.01 instance=x
              0s c to 3, backlog 1
            poll activity 4 instance=y
            shutdown activity x
              0s d to 4, backlog 0
        "#]],
    );
}

#[test]
fn a_rate_limits_other_workers_until_its_worker_is_gone() {
    check(
        "
        poll activity 1 rate=0 identity=slow
        poll activity 2 identity=fast
        offer activity a
        at 20
        cancel 1
        at 40
        ",
        expect![[r#"
            poll activity 1 rate=0 identity=slow
            poll activity 2 identity=fast
            offer activity a
            at 20
            cancel 1
            at 40
              30s a to 2, backlog 0
        "#]],
    );
}

#[test]
fn a_rate_outlasts_a_worker_that_is_busy() {
    check(
        "
        offer activity a
        offer activity b
        poll activity 1 rate=0.02
        at 30
        poll activity 2 rate=0.02
        at 60
        ",
        expect![[r#"
            offer activity a
            offer activity b
            poll activity 1 rate=0.02
              0s a to 1, backlog 1
            at 30
            poll activity 2 rate=0.02
            at 60
              50s b to 2, backlog 0
        "#]],
    );
}

#[test]
fn a_query_fails_early_without_workers() {
    check(
        "
        poll normal 1
        cancel 1
        offer normal query
        at 30
        offer normal query-2
        at 40
        ",
        expect![[r#"
            poll normal 1
            cancel 1
            offer normal query
            at 30
              6s query rejected: WorkersAbsent(6s)
            offer normal query-2
            at 40
              32s query-2 rejected: WorkersAbsent(32s)
        "#]],
    );
}

#[test]
fn a_query_waits_for_a_worker_that_starts_or_is_busy() {
    check(
        "
        offer normal a
        offer normal query
        at 5
        poll normal 1
        poll normal 2
        offer normal query-2
        at 12
        poll normal 3
        offer normal b
        poll normal 4
        absent normal
        offer normal query-3
        at 18
        absent normal
        ",
        expect![[r#"
            offer normal a
            offer normal query
            at 5
            poll normal 1
              5s query to 1, backlog 1
            poll normal 2
              5s a to 2, backlog 0
            offer normal query-2
            at 12
              11s is a worker busy with [n/a/r]?
              12s is a worker busy with [n/a/r]?
            poll normal 3
              12s query-2 to 3, backlog 0
            offer normal b
            poll normal 4
              12s b to 4, backlog 0
            absent normal
            offer normal query-3
            at 18
              18s is a worker busy with [n/b/r]?
            absent normal
              18s query-3 rejected: WorkersAbsent(6s)
        "#]],
    );
}

#[test]
fn a_query_waits_for_a_worker_that_polls_only_its_sticky_queue() {
    let polls = "poll sticky 1 normal=q; offer normal query; at 15";
    assert_eq!(outputs(&format!("{polls}; poll normal 2")), ["15s query to 2, backlog 0"]);
    assert_eq!(outputs(&format!("{polls}; cancel 1; at 30")), ["21s query rejected: WorkersAbsent(21s)"]);
    assert_eq!(
        outputs(&format!("{polls}; shutdown sticky x; at 30")),
        ["15s nothing for 1", "16s query rejected: WorkersAbsent(16s)"]
    );
}

#[test]
fn a_query_waits_for_a_worker_that_holds_a_task_of_its_sticky_queue() {
    assert_eq!(
        outputs("poll sticky 1 normal=q; offer sticky a; offer normal query; at 6"),
        ["0s a to 1, backlog 0", "6s is a worker busy with [n/a/r]?"]
    );
}

#[test]
fn a_query_does_not_wait_for_the_workers_of_another_queue() {
    assert_eq!(
        outputs("poll sticky 1 normal=r; offer normal query; at 10"),
        ["6s query rejected: WorkersAbsent(6s)"]
    );
}

#[test]
fn a_query_waits_longer_after_queues_have_moved() {
    check(
        "
        move-away
        at 1
        offer normal query
        at 30
        ",
        expect![[r#"
            move-away
            at 1
            offer normal query
            at 30
              20s query rejected: WorkersAbsent(19s)
        "#]],
    );
}

#[test]
fn a_shutdown_reaches_all_queues_also_those_that_are_not_there_yet() {
    check(
        "
        poll activity 1 instance=x
        poll activity 2 instance=y
        shutdown normal x
        poll normal 3 instance=x
        poll sticky 4 instance=x
        ",
        expect![[r#"
            poll activity 1 instance=x
            poll activity 2 instance=y
            shutdown normal x
              0s nothing for 1
            poll normal 3 instance=x
              0s nothing for 3
            poll sticky 4 instance=x
              0s nothing for 4
        "#]],
    );
}
