//! Equal queries share a task, if it starts after each of them has arrived.

use super::{check, expect};

#[test]
fn equal_queries_share_a_task_and_others_do_not() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order total by=d
        query        order state by=a
        query        order state by=b
        query        order state by=c
        take-query   order
        answer-query order one
        ",
        expect![[r#"
            order: query with events 1..=4
            query order state by a: one
            query order state by b: one
            query order state by c: one
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn a_query_does_not_share_a_task_that_has_started() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order state by=a
        take-query   order
        query        order state by=b
        query        order state by=c
        answer-query order old
        take-query   order
        answer-query order new
        ",
        expect![[r#"
            order: query with events 1..=4
            query order state by a: old
            order: query with events 1..=4
            query order state by b: new
            query order state by c: new
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn a_query_after_a_signal_waits_for_the_workflow_task() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order state by=a
        signal       order
        query        order state by=b
        take-query   order
        answer-query order before
        take         order
        finish       order answer=after
        ",
        expect![[r#"
            order: query with events 1..=6
            query order state by a: before
            order: task carries 1 queries
            query order state by b: after
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn a_lost_task_delays_an_equal_query_only_briefly() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order state by=a
        take-query   order
        query        order state by=b
        wait         1s
        take-query   order
        answer-query order two
        ",
        expect![[r#"
            order: query with events 1..=4
            order: query with events 1..=4
            query order state by b: two
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn the_others_get_a_task_of_their_own_when_the_first_caller_leaves() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order state by=a
        query        order state by=b
        query        order state by=c
        take-query   order
        cancel-query order state by=a
        answer-query order unwanted
        take-query   order
        answer-query order two
        ",
        expect![[r#"
            order: query with events 1..=4
            ! NotFound: query task not found, or already expired
            order: query with events 1..=4
            query order state by b: two
            query order state by c: two
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn each_query_has_its_own_deadline() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order state by=a
        wait         6s
        query        order state by=b
        wait         5s
        take-query   order
        answer-query order late
        ",
        expect![[r#"
            query order state by a: ! DeadlineExceeded("query timed out before a worker could process it")
            order: query with events 1..=4
            query order state by b: late
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn a_leader_change_fails_all_that_share_or_are_held() {
    check(
        "
        start        order
        take         order
        finish       order
        query        order state by=a
        query        order state by=b
        take-query   order
        query        order state by=c
        new-leader   order
        ",
        expect![[r#"
            order: query with events 1..=4
            query order state by a: ! Unavailable("the leader of this workflow's shard is changing, please retry")
            query order state by b: ! Unavailable("the leader of this workflow's shard is changing, please retry")
            query order state by c: ! Unavailable("the leader of this workflow's shard is changing, please retry")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}
