//! The rules of [`Deliveries`] that depend on numbers, which the model leaves out.

use super::*;

const ME: NodeId = NodeId::new(1);
const POLLED: NodeId = NodeId::new(2);
const OTHER: NodeId = NodeId::new(3);

/// A start is the number of its delivery.
type Machine = Deliveries<u64>;

fn machine(starts_max: usize) -> Machine {
    Deliveries { starts_max, ..Deliveries::new(ME, 0) }
}

fn hold(machine: &mut Machine, origin: NodeId, number: u64) {
    machine.hold(DeliveryId { origin, number }, number);
}

fn outputs(machine: &mut Machine) -> Vec<Output<u64>> {
    let had_output = machine.has_output();
    let outputs = Vec::from_iter(std::iter::from_fn(|| machine.poll_output()));
    assert_eq!(had_output, !outputs.is_empty());
    outputs
}

fn ask(numbers: &[u64]) -> Output<u64> {
    Output::Ask { origin: POLLED, numbers: numbers.to_vec() }
}

fn give_up(start: u64, reason: Reason) -> Output<u64> {
    Output::GiveUp { starts: vec![start], reason }
}

#[test]
fn a_node_returns_the_tasks_of_its_own_deliveries_without_a_question() {
    let mut machine = machine(8);
    let [early, late, sent] = [(); 3].map(|()| machine.begin());
    machine.hold(early, 1);
    machine.hold(sent, 2);
    machine.finish(sent);
    machine.abandon(early);
    machine.abandon(late);

    machine.hold(late, 3);
    machine.hold(sent, 4);
    machine.tick(&[]);
    assert_eq!(outputs(&mut machine), [Output::Return(1), Output::Return(3)]);
    assert_eq!(machine.own.count(), 0);
}

#[test]
fn a_task_waits_for_a_sign_of_life_and_is_rejected_without_one() {
    let mut machine = machine(8);
    assert_eq!(machine.admit(ME, false), Admission::Admitted);
    assert_eq!(machine.admit(POLLED, true), Admission::Admitted);
    assert_eq!(machine.admit(POLLED, false), Admission::Waiting);
    assert_eq!(machine.admit(POLLED, false), Admission::Waiting);
    assert_eq!(outputs(&mut machine), [ask(&[])]);

    machine.unanswered(POLLED);
    assert_eq!(outputs(&mut machine), [Output::Down { origin: POLLED, held: 0 }]);
    assert_eq!(machine.admit(POLLED, true), Admission::Rejected);

    machine.polled(POLLED);
    assert_eq!(machine.admit(POLLED, false), Admission::Waiting);
}

#[test]
fn a_disconnected_node_is_down_only_if_no_relay_reaches_it() {
    let mut machine = machine(8);
    machine.tick(&[POLLED]);
    assert_eq!(outputs(&mut machine), [ask(&[])]);
    machine.answered(POLLED, []);
    assert_eq!(machine.admit(POLLED, true), Admission::Admitted);

    machine.tick(&[POLLED]);
    machine.unanswered(POLLED);
    assert_eq!(outputs(&mut machine), [ask(&[]), Output::Down { origin: POLLED, held: 0 }]);
    (0..2 * DOWN_TICKS).for_each(|_| machine.tick(&[POLLED]));
    assert_eq!(outputs(&mut machine), []);
}

#[test]
fn a_task_returns_after_a_day_without_an_answer_and_a_day_without_a_leader() {
    const DAY_TICKS: u32 = 24 * 3_600 * 4;
    let mut machine = machine(8);
    hold(&mut machine, POLLED, 7);

    for _ in 0..DAY_TICKS {
        machine.tick(&[POLLED]);
        if outputs(&mut machine).contains(&ask(&[7])) {
            machine.unanswered(POLLED);
        }
    }
    (0..DOWN_TICKS).for_each(|_| machine.tick(&[]));
    assert_eq!(outputs(&mut machine), [ask(&[7])]);
    machine.answered(POLLED, [(7, Outcome::Abandoned)]);

    for _ in 0..DAY_TICKS {
        assert_eq!(machine.poll_output(), Some(Output::Return(7)));
        machine.returned(Returned::Failed(7));
        assert!(!machine.has_output());
        machine.tick(&[]);
    }
    assert_eq!(outputs(&mut machine), [Output::Return(7)]);
}

#[test]
fn a_high_rate_causes_more_questions_and_loses_nothing() {
    let mut machine = machine(8);
    let outcome = |number: u64| if number == 500 { Outcome::Abandoned } else { Outcome::Sent };
    let mut others = Vec::new();

    for number in 0..1_000 {
        while machine.admit(POLLED, true) == Admission::Waiting {
            for output in outputs(&mut machine) {
                match output {
                    Output::Ask { numbers, .. } => {
                        machine.answered(POLLED, numbers.into_iter().map(|it| (it, outcome(it))));
                    }
                    other => others.push(other),
                }
            }
        }
        hold(&mut machine, POLLED, number);
    }
    assert_eq!(others, [Output::Return(500)]);
}

#[test]
fn a_replica_that_overflows_keeps_the_starts_of_the_quieter_origin() {
    let mut machine = machine(4);
    hold(&mut machine, POLLED, 7);
    (10..15).for_each(|number| hold(&mut machine, OTHER, number));
    assert_eq!(outputs(&mut machine), [10, 11].map(|start| give_up(start, Reason::Overflow)));

    machine.tick(&[]);
    assert!(outputs(&mut machine).contains(&ask(&[7])));
}

#[test]
fn whatever_does_not_return_is_reported() {
    let mut machine = machine(2);
    hold(&mut machine, POLLED, 1);
    machine.tick(&[]);
    machine.answered(POLLED, [(1, Outcome::Unknown)]);
    assert_eq!(outputs(&mut machine), [ask(&[1]), give_up(1, Reason::OutcomeUnknown)]);

    hold(&mut machine, POLLED, 2);
    machine.removed(POLLED);
    assert_eq!(outputs(&mut machine), [give_up(2, Reason::OutcomeUnknown)]);

    machine.give_back([3, 4, 5]);
    let expected = [give_up(5, Reason::Overflow), Output::Return(3), Output::Return(4)];
    assert_eq!(outputs(&mut machine), expected);
    machine.returned(Returned::Rejected(3));
    assert_eq!(outputs(&mut machine), [give_up(3, Reason::Rejected)]);
}

#[test]
fn a_return_that_fails_does_not_block_those_after_it() {
    let mut machine = machine(STARTS_MAX);
    let last = RETURNS_IN_FLIGHT_MAX as u64;
    machine.give_back(0..=last);
    assert_eq!(outputs(&mut machine).len(), RETURNS_IN_FLIGHT_MAX);

    machine.returned(Returned::Failed(0));
    machine.tick(&[]);
    assert_eq!(outputs(&mut machine), [Output::Return(last)]);
}

#[test]
fn a_task_is_returning_until_its_shard_replies() {
    let mut machine = machine(8);
    machine.give_back([1]);
    for (end, left) in [(Returned::Failed(1), 1), (Returned::Done, 0)] {
        machine.tick(&[]);
        assert_eq!(machine.returning(), 1);
        assert_eq!(outputs(&mut machine), [Output::Return(1)]);
        assert_eq!(machine.returning(), 1);
        machine.returned(end);
        assert_eq!(machine.returning(), left);
    }
}

#[test]
fn the_ledger_of_a_stopped_node_answers_for_a_while() {
    let mut polled = Machine::new(POLLED, 0);
    let [sent, abandoned] = [(); 2].map(|()| polled.begin());
    polled.finish(sent);
    polled.abandon(abandoned);

    let mut machine = machine(8);
    machine.hold(sent, 1);
    machine.stopped(POLLED, polled.ledger().clone());
    machine.hold(abandoned, 2);
    (0..LAST_LEDGER_TICKS).for_each(|_| machine.tick(&[]));
    assert_eq!(outputs(&mut machine), [Output::Return(2)]);
    assert_eq!(machine.origins[&POLLED].last_ledger, None);
}
