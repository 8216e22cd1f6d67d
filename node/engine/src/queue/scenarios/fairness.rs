//! Tests of dispatch order and timing under fairness keys and operator rate limits.

use super::Runner;

/// The tasks in dispatch order, each with its dispatch time in seconds.
fn served(scenario: &str) -> Vec<(u64, String)> {
    let mut runner = Runner::default();
    for line in scenario.lines().map(str::trim).filter(|line| !line.is_empty()) {
        runner.step(line);
    }
    let matches = runner.text.lines().filter_map(|line| line.trim().split_once(" to "));
    matches
        .map(|(what, _)| {
            let (at, name) = what.split_once("s ").unwrap();
            (at.parse::<f64>().unwrap() as u64, name.to_owned())
        })
        .collect()
}

/// The task names in dispatch order, separated by spaces.
fn order(scenario: &str) -> String {
    served(scenario).into_iter().map(|(_, name)| name).collect::<Vec<_>>().join(" ")
}

const POLLS: &str = "
    poll normal 1
    poll normal 2
    poll normal 3
    poll normal 4
    poll normal 5
    poll normal 6
    poll normal 7
    poll normal 8
    poll normal 9
";

#[test]
fn keys_are_served_in_proportion_to_their_weights() {
    let scenario = "
        offer normal a1 key=a
        offer normal a2 key=a
        offer normal a3 key=a
        offer normal a4 key=a weight=1
        offer normal b1 key=b weight=3
        offer normal b2 key=b weight=3
        offer normal b3 key=b weight=3
        offer normal b4 key=b weight=3
        offer normal first key=b priority=1
    ";
    assert_eq!(order(&format!("{scenario}{POLLS}")), "first b1 b2 b3 a1 b4 a2 a3 a4");
}

#[test]
fn a_key_that_comes_back_does_not_catch_up() {
    let scenario = "
        offer normal a1 key=a
        offer normal a2 key=a
        offer normal a3 key=a
        offer normal a4 key=a
        offer normal a5 key=a
        poll normal 11
        poll normal 12
        offer normal b1 key=b
        offer normal b2 key=b
        offer normal b3 key=b
    ";
    assert_eq!(order(&format!("{scenario}{POLLS}")), "a1 a2 a3 b1 a4 b2 a5 b3");
}

#[test]
fn an_operators_weight_replaces_the_tasks() {
    let scenario = "
        configure normal weight:a=2
        offer normal a1 key=a weight=0.1
        offer normal a2 key=a weight=0.1
        offer normal a3 key=a weight=0.1
        offer normal b1 key=b
        offer normal b2 key=b
    ";
    assert_eq!(order(&format!("{scenario}{POLLS}")), "a1 a2 b1 a3 b2");
}

#[test]
fn an_operators_rate_replaces_the_workers() {
    let scenario = "
        at 100
        offer activity a
        offer activity b
        offer activity c
        poll activity 1 rate=0
        poll activity 2 rate=0
        at 110
        configure activity rate=1
        at 120
        configure activity rate=0
        poll activity 3
        at 130
        configure activity rate=5
        at 131
    ";
    let served = served(scenario);
    assert_eq!(served.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [110, 111, 130]);
}

#[test]
fn a_throttled_key_does_not_block_others() {
    let scenario = "
        at 100
        configure activity key-rate=0 weight:b=2
        offer activity a1 key=a
        poll activity 1
        poll activity 2
        poll activity 3
        poll activity 4
        at 110
        configure activity key-rate=1 weight:b=2
        offer activity a2 key=a
        offer activity b1 key=b
        offer activity b2 key=b
        at 120
    ";
    // The key with weight 2 gets two tasks per second, as a burst; the other key gets one.
    let expected = [(110, "a1"), (110, "b1"), (110, "b2"), (111, "a2")];
    assert_eq!(served(scenario), expected.map(|(at, name)| (at, name.to_owned())));
}

#[test]
fn queries_have_no_rate() {
    let scenario = "
        configure normal key-rate=0
        offer normal a
        offer normal query
    ";
    assert_eq!(order(&format!("{scenario}{POLLS}")), "query");
}
