//! The workflow's side of a stream.

use serde_json::json;

use super::meaning::release;
use super::sim::Sim;
use crate::codec;
use crate::prelude::*;
use crate::stream::{Batch, Entry, POLL, PUBLISH_SIGNAL, Page};

fn poll(sim: &mut Sim, id: &str, from_offset: u64) {
    sim.update(id, POLL, json!({ "topics": null, "from_offset": from_offset }));
}

fn send(sim: &mut Sim, sequence: u64, texts: &[&str]) {
    let entry = |text| Entry::new("news", &codec::encode(text).unwrap()).unwrap();
    let items = texts.iter().map(entry).collect();
    sim.signal(PUBLISH_SIGNAL, Batch { items, publisher_id: "p".into(), sequence });
}

/// The answer to a poll, as `offset:first letter` for each item.
fn answer(sim: &Sim, id: &str) -> String {
    let page: Page = serde_json::from_str(&sim.outcome(id)).unwrap();
    let mut items = Vec::new();
    for item in page.items {
        let text: String = codec::decode(&item.entry.payload().unwrap()).unwrap();
        items.push(format!("{}:{}", item.offset, &text[..1]));
    }
    items.extend(page.more_ready.then(|| format!("more at {}", page.next_offset)));
    items.join(" ")
}

#[workflow]
async fn feed(cx: &Cx, #[name = "news"] _news: Topic<String>, next: Signals<()>) -> Result<()> {
    next.recv().await?;
    cx.continue_as_new(feed, ()).await
}

#[test]
fn a_poll_waits_for_items_also_across_a_replay() {
    let mut sim = Sim::new(feed, ());
    poll(&mut sim, "a", 0);
    assert_eq!(sim.task(), "AcceptUpdate(a)");

    sim.evict();
    send(&mut sim, 1, &["x", "y"]);
    sim.signal(PUBLISH_SIGNAL, "nonsense");
    assert_eq!(sim.task(), "CompleteUpdate(a)");
    assert_eq!(answer(&sim, "a"), "0:x 1:y");
    assert!(sim.problems().contains("skipped items"));
}

#[test]
fn offsets_and_publishers_go_on_in_the_next_run() {
    let mut sim = Sim::new(feed, ());
    poll(&mut sim, "a", 9);
    sim.task();
    sim.signal("next", ());
    send(&mut sim, 1, &["x"]);
    assert_eq!(sim.task(), "CompleteUpdate(a), ContinueAsNew(feed)");

    let mut sim = sim.next_run(feed);
    send(&mut sim, 1, &["x"]);
    send(&mut sim, 2, &["y"]);
    poll(&mut sim, "b", 0);
    sim.task();
    assert_eq!(answer(&sim, "b"), "0:x 1:y");
}

#[test]
fn answers_and_the_carried_items_are_limited_in_size() {
    let large = ["x", "y", "z"].map(|letter| letter.repeat(300_000));
    let mut sim = Sim::new(feed, ());
    send(&mut sim, 1, &large.each_ref().map(String::as_str));
    poll(&mut sim, "a", 0);
    poll(&mut sim, "b", 1);
    sim.signal("next", ());
    sim.task();
    assert_eq!([answer(&sim, "a"), answer(&sim, "b")], ["0:x more at 1", "more at 1"]);

    let mut sim = sim.next_run(feed);
    poll(&mut sim, "c", 1);
    poll(&mut sim, "d", 2);
    sim.task();
    assert!(sim.outcome("c").starts_with("TruncatedOffset"));
    assert_eq!(answer(&sim, "d"), "2:z");
}

#[test]
fn waiting_polls_leave_room_for_other_updates() {
    let mut sim = Sim::new(feed, ());
    send(&mut sim, 1, &["x"]);
    for id in ["1", "2", "3", "4", "5", "6"] {
        poll(&mut sim, id, 1);
    }
    poll(&mut sim, "behind", 0);
    sim.task();

    assert!(sim.outcome("6").starts_with("StreamDraining"));
    assert_eq!(answer(&sim, "behind"), "0:x");
}

fn publish(topic: &Topic<String>, texts: &[&str]) {
    texts.iter().for_each(|text| topic.publish(*text));
}

release!(first(cx, news: Topic<String>) publish(&news, &["a", "b"]));
release!(appended(cx, news: Topic<String>) publish(&news, &["a", "b", "c"]));
release!(shortened(cx, news: Topic<String>) publish(&news, &["a"]));
release!(reworded(cx, news: Topic<String>) publish(&news, &["a", "B"]));
release!(reworded_on_purpose(cx, news: Topic<String>) publish(&news.allow_changes(), &["a", "B"]));

#[test]
fn an_item_keeps_its_offset_whether_or_not_it_was_read() {
    let mut sim = Sim::new(first, ());
    sim.task();
    for error in [sim.replay_with(appended), sim.replay_with(shortened)] {
        assert!(error.contains("another sequence of stream items"), "{error}");
    }
}

#[test]
fn an_item_that_an_update_has_returned_keeps_its_value() {
    let mut sim = Sim::new(first, ());
    sim.task();
    assert_eq!(sim.replay_with(reworded), "ok");

    sim.change_code(first);
    poll(&mut sim, "a", 0);
    sim.task();
    assert!(sim.replay_with(reworded).contains(r#"item 1 of the topic "news" with the value "b""#));
    assert_eq!(sim.replay_with(reworded_on_purpose), "ok");
}

#[test]
fn readers_cannot_use_up_the_updates_of_a_run() {
    let mut sim = Sim::new(feed, ());
    send(&mut sim, 1, &["x"]);
    for id in 0..=1_000 {
        poll(&mut sim, &id.to_string(), 0);
    }
    sim.task();
    assert_eq!(answer(&sim, "999"), "0:x");
    assert!(sim.outcome("1000").starts_with("StreamDraining"));
}
