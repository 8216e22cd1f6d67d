//! Worker Versioning: a run's version, the workers that it rejects, and what successors inherit.

use super::{check, expect};

#[test]
fn pinned_run_is_processed_only_by_its_version() {
    check(
        "
        start     order
        take      order on=1
        finish    order pinned=1
        signal    order
        take      order on=2
        take      order
        take      order on=1 target=2
        finish    order pinned=1 complete
        ",
        expect![[r#"
            ! take      order on=2: task gone
            ! take      order: task gone
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted Pinned on 1
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted target changed
            8 WorkflowTaskCompleted Pinned on 1
            9 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn auto_upgrade_run_follows_the_routing_of_its_queue() {
    check(
        "
        start     order
        take      order on=1
        finish    order moving=1
        signal    order
        take      order on=2
        finish    order moving=2
        signal    order
        take      order
        finish    order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted AutoUpgrade on 1
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted AutoUpgrade on 2
            9 WorkflowExecutionSignaled signal
            10 WorkflowTaskScheduled on q
            11 WorkflowTaskStarted
            12 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn activity_waits_for_the_version_transition_of_its_run() {
    check(
        "
        start     order
        take      order on=1
        finish    order moving=1 activity=a
        take-activity order on=2
        take      order on=2
        finish    order moving=2
        take-activity order on=2
        ",
        expect![[r#"
            ! take-activity order on=2: task gone
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted AutoUpgrade on 1
            5 ActivityTaskScheduled a
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted AutoUpgrade on 2
            pending: activity 5 attempt 1 on q
        "#]],
    );
}

#[test]
fn independent_activity_needs_no_version_transition() {
    check(
        "
        start     order
        take      order on=1
        finish    order moving=1 activity=a
        take-activity order on=2 independent
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted AutoUpgrade on 1
            5 ActivityTaskScheduled a
            pending: activity 5 attempt 1 on q
        "#]],
    );
}

#[test]
fn successor_inherits_the_version() {
    check(
        "
        start     pinned
        take      pinned on=1
        finish    pinned pinned=1 again
        start     moving
        take      moving on=1
        finish    moving moving=1 again
        ",
        expect![[r#"
            -- moving
            1 WorkflowExecutionStarted continued from 1
            pending: wake in 1s
            -- moving
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted AutoUpgrade on 1
            5 WorkflowExecutionContinuedAsNew
            -- pinned
            1 WorkflowExecutionStarted continued pinned to 1
            pending: wake in 1s
            -- pinned
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted Pinned on 1
            5 WorkflowExecutionContinuedAsNew
        "#]],
    );
}
