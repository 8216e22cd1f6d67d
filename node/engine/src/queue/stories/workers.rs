//! Workers that come and go.

use expect_test::expect;

use super::check;

#[test]
fn a_rate_ends_when_its_worker_polls_without_it_or_shuts_down() {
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
        expect![[""]],
    );
}

#[test]
fn a_rate_binds_other_workers_until_its_own_has_gone() {
    check(
        "
        poll activity 1 rate=0 identity=slow
        poll activity 2 identity=fast
        offer activity a
        at 20
        cancel 1
        at 40
        ",
        expect![[""]],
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
        expect![[""]],
    );
}

#[test]
fn a_query_hears_soon_that_nobody_polls() {
    check(
        "
        poll normal 1
        cancel 1
        offer normal query
        at 30
        offer normal query-2
        at 40
        ",
        expect![[""]],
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
        expect![[""]],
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
        expect![[""]],
    );
}
