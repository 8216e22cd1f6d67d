//! The rule for values in a replay: which changes pass, and which fail the task.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use everlog_proto::api::common::v1::WorkflowExecution;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::sim::Sim;
use crate::codec::{self, Protobuf};
use crate::prelude::*;
use crate::replay::meaning::{Encoded, Reread, reread_one};

/// Both values of the difference between a recorded and a produced input, or "same".
fn compare_with<T: Serialize>(recorded: impl Serialize, now: T, reread: Option<Reread>) -> String {
    let recorded = codec::encode_one(&recorded).unwrap();
    let now = Encoded::outlined(reread, || codec::encode_one(&now)).unwrap();
    match now.meaning.compare(&recorded.payloads, &now.payloads.payloads) {
        Ok(()) => "same".to_owned(),
        Err(difference) => difference.describe("input").join(", "),
    }
}

fn typed<T: Serialize + DeserializeOwned>(recorded: impl Serialize, now: T) -> String {
    compare_with(recorded, now, Some(reread_one::<T>))
}

/// The verdict, which must not depend on whether the call is typed.
#[track_caller]
fn compare<T: Serialize + DeserializeOwned>(recorded: impl Serialize, now: T) -> String {
    let untyped = compare_with(&recorded, &now, None);
    assert_eq!(typed(recorded, now), untyped);
    untyped
}

#[derive(Serialize, Deserialize, PartialEq, Eq, Hash)]
struct Order {
    item: String,
    #[serde(default)]
    count: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    coupon: Option<u32>,
}

fn order(item: &str, coupon: Option<u32>) -> Order {
    Order { item: item.into(), count: 2, coupon }
}

#[test]
fn a_field_may_come_or_go_but_not_change() {
    assert_eq!(compare(json!({"item": "tea"}), order("tea", Some(1))), "same");
    assert_eq!(compare(json!({"item": "tea", "count": 2, "gift": 1}), order("tea", None)), "same");
    assert_eq!(
        compare([json!({"item": "tea"})], [order("gin", None)]),
        r#""tea" as `0.item` of the input, "gin" as `0.item` of the input"#
    );
}

#[test]
fn a_field_that_is_omitted_for_its_value_has_changed() {
    assert!(compare(order("tea", Some(1)), order("tea", None)).starts_with("1 as `coupon`"));
    assert!(compare(order("tea", None), order("tea", Some(1))).starts_with("nothing as `coupon`"));
}

#[test]
fn only_a_set_may_have_another_order() {
    let numbers = || 0..50_u32;
    let set = || BTreeMap::from([("ids".to_owned(), Some(HashSet::<u32>::from_iter(numbers())))]);
    assert_eq!(compare(set(), set()), "same");
    assert_eq!(compare(Vec::from_iter(numbers().rev()), BTreeSet::from_iter(numbers())), "same");
    assert_ne!(compare(Vec::from_iter(1..51), HashSet::<u32>::from_iter(numbers())), "same");
    assert_ne!(compare([1, 1, 2], BTreeSet::from([1, 2, 3])), "same");
    assert_ne!(compare([1, 2], vec![2, 1]), "same");

    let before = ["tea", "gin", "rum"].map(|item| json!({ "item": item }));
    let orders = HashSet::from(["gin", "rum", "tea"].map(|item| order(item, None)));
    assert_eq!(compare(before, orders), "same");
}

#[test]
fn the_keys_of_a_map_are_values() {
    let wages = |payees: std::ops::Range<u32>| HashMap::<_, _>::from_iter(payees.zip(100..));
    assert_eq!(compare(wages(0..50), wages(0..50)), "same");
    assert!(compare(wages(0..2), wages(0..3)).starts_with("nothing as `2`"));
    assert!(compare(wages(0..3), wages(0..2)).starts_with("102 as `2`"));

    assert_ne!(compare(json!({"ada": 100}), json!({"bob": 100})), "same");
    assert_eq!(compare(json!({"to": "ada"}), json!({"to": "ada", "fee": 1})), "same");
    assert_eq!(compare(json!({"to": "ada", "fee": 1}), json!({"to": "ada"})), "same");
}

#[derive(Serialize, Deserialize)]
enum Payment {
    #[serde(alias = "Cash")]
    Coins {
        #[serde(alias = "cents")]
        sum: u64,
        #[serde(default)]
        fee: u64,
    },
    Card(u64),
    Cheque(u64),
    #[serde(alias = "Free")]
    Waived,
}

#[test]
fn an_old_name_is_the_same_value_and_another_variant_is_not() {
    let cash = || json!({"Cash": {"cents": 5}});
    assert_eq!(typed(cash(), Payment::Coins { sum: 5, fee: 1 }), "same");
    assert_eq!(typed("Free", Payment::Waived), "same");
    assert!(typed(cash(), Payment::Coins { sum: 6, fee: 0 }).starts_with("5 as `Coins.sum`"));
    assert_ne!(compare(Payment::Card(5), Payment::Cheque(5)), "same");
}

#[derive(Serialize, Deserialize)]
struct Delivery {
    #[serde(alias = "order")]
    parcel: Order,
}

#[test]
fn a_field_that_was_renamed_and_extended_is_still_compared() {
    let delivery = |item| Delivery { parcel: order(item, None) };
    assert_eq!(typed(json!({"order": {"item": "tea"}}), delivery("tea")), "same");
    assert_ne!(typed(json!({"order": {"item": "tea"}}), delivery("gin")), "same");
}

#[test]
fn a_long_integer_is_compared_exactly() {
    let text = || r#"\"1234567890123456789012"#.to_owned();
    assert_ne!(compare((text(), 1_u128 << 100), (text(), (1_u128 << 100) + 1)), "same");
    assert_eq!(compare([1, i128::MIN], BTreeSet::from([1, i128::MIN])), "same");
}

#[test]
fn a_protobuf_field_that_becomes_empty_has_changed() {
    let run = |id: &str, run_id: &str| {
        Protobuf(WorkflowExecution { workflow_id: id.into(), run_id: run_id.into() })
    };
    assert_ne!(compare(run("ada", "1"), run("ada", "")), "same");
    // Both texts are also valid messages, and the second has one more field.
    assert_ne!(compare(run("hi", "1"), run("hipi", "1")), "same");
}

#[test]
fn long_values_are_quoted_where_they_differ() {
    let text = |end: &str| "é".repeat(1_000) + end;
    let difference = compare(text("Monday"), text("Friday"));
    assert!(difference.contains("éMonday") && difference.contains("éFriday"), "{difference}");
    assert!(difference.chars().count() < 200, "{difference}");
}

#[activity(start_to_close = "5s")]
async fn mail(text: String) -> Result<()> {
    drop(text);
    Ok(())
}

/// Defines a release of a workflow that waits after its body.
macro_rules! release {
    ($name:ident($cx:ident $(, $parameter:ident: $kind:ty)*) $body:stmt) => {
        #[workflow(name = "w")]
        async fn $name($cx: &Cx $(, $parameter: $kind)*) -> Result<()> {
            $body;
            $cx.cancelled().await;
            Ok(())
        }
    };
}
pub(super) use release;

release!(greets(cx) cx.call(mail, "Hello").await?);
release!(rewords(cx) cx.call(mail, "Hi").await?);
release!(rewords_on_purpose(cx) cx.call(mail, "Hi").allow_changes().await?);
release!(greets_in_europe(cx) cx.call(mail, "Hello").queue("eu").await?);
release!(greets_in_asia(cx) cx.call(mail, "Hello").queue("asia").await?);

#[test]
fn one_call_can_opt_out() {
    let mut sim = Sim::new(greets, ());
    sim.task();
    assert!(sim.replay_with(rewords).contains("`.allow_changes()`"));
    assert_eq!(sim.replay_with(rewords_on_purpose), "ok");
}

#[test]
fn a_call_may_leave_the_queue_of_its_workflow_but_not_a_chosen_one() {
    let mut sim = Sim::new(greets, ());
    sim.task();
    assert_eq!(sim.replay_with(greets_in_europe), "ok");

    let mut sim = Sim::new(greets_in_europe, ());
    sim.task();
    assert!(sim.replay_with(greets_in_asia).contains(r#"with the task queue "eu""#));
}

release!(quotes(cx, ask: Updates<(), u64>) ask.recv().await?.1.send(5));
release!(quotes_more(cx, ask: Updates<(), u64>) ask.recv().await?.1.send(6));
release!(requotes(cx, ask: Updates<(), u64>) ask.allow_changes().recv().await?.1.send(6));

#[test]
fn an_answer_that_was_given_cannot_change() {
    let mut sim = Sim::new(quotes, ());
    sim.update("u", "ask", ());
    sim.task();

    let error = sim.replay_with(quotes_more);
    assert!(error.contains("the answer 5") && error.contains("the answer 6"), "{error}");
    assert_eq!(sim.replay_with(requotes), "ok");
}

fn refusal(message: &str, kind: &str) -> Error {
    Error::permanent(message).with_kind(kind)
}

release!(declines(cx, ask: Updates<()>) ask.recv().await?.1.fail(&refusal("no", "Declined")));
release!(regrets(cx, ask: Updates<()>) ask.recv().await?.1.fail(&refusal("sorry", "Declined")));
release!(objects(cx, ask: Updates<()>) ask.recv().await?.1.fail(&refusal("no", "AlreadyPaid")));

#[test]
fn a_failure_may_change_its_message_but_not_its_kind() {
    let mut sim = Sim::new(declines, ());
    sim.update("u", "ask", ());
    sim.task();
    assert_eq!(sim.replay_with(regrets), "ok");
    assert!(sim.replay_with(objects).contains(r#"the kind "AlreadyPaid""#));
}

release!(declines_untyped(cx, ask: Updates<()>) ask.recv().await?.1.fail(&refusal("no", "")));

#[test]
fn a_failure_may_gain_a_kind_but_not_lose_it() {
    let mut untyped = Sim::new(declines_untyped, ());
    untyped.update("u", "ask", ());
    untyped.task();
    assert_eq!(untyped.replay_with(declines), "ok");

    let mut typed = Sim::new(declines, ());
    typed.update("u", "ask", ());
    typed.task();
    assert!(typed.replay_with(declines_untyped).contains(r#"the kind "Declined""#));
}

const HOUR: Duration = Duration::from_secs(3_600);

release!(short_first(cx) let _ = join!(cx.sleep(HOUR), cx.sleep(2 * HOUR)));
release!(long_first(cx) let _ = join!(cx.sleep(2 * HOUR), cx.sleep(HOUR)));
release!(both_doubled(cx) let _ = join!(cx.sleep(2 * HOUR), cx.sleep(4 * HOUR)));

#[test]
fn timers_may_change_their_durations_but_not_their_places() {
    let mut sim = Sim::new(short_first, ());
    sim.task();
    assert!(sim.replay_with(long_first).contains("changed places"));
    assert_eq!(sim.replay_with(both_doubled), "ok");
}
