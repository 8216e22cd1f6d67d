//! A chaos test of the business result of each example. Those of the subscription are in
//! `scenarios/subscription.rs`.
#![allow(dead_code, reason = "the `main` of an example needs a server")]

#[path = "../../../../client/examples/account.rs"]
mod account;
#[path = "../../../../client/examples/agent.rs"]
mod agent;
#[path = "../../../../client/examples/approval.rs"]
mod approval;
#[path = "../../../../client/examples/assistant.rs"]
mod assistant;
#[path = "../../../../client/examples/batch.rs"]
mod batch;
#[path = "../../../../client/examples/cart.rs"]
mod cart;
#[path = "../../../../client/examples/children.rs"]
mod children;
#[path = "../../../../client/examples/deploy.rs"]
mod deploy;
#[path = "../../../../client/examples/download.rs"]
mod download;
#[path = "../../../../client/examples/encryption.rs"]
mod encryption;
#[path = "../../../../client/examples/fan_out.rs"]
mod fan_out;
#[path = "../../../../client/examples/hello.rs"]
mod hello;
#[path = "../../../../client/examples/mistakes.rs"]
mod mistakes;
#[path = "../../../../client/examples/polling.rs"]
mod polling;
#[path = "../../../../client/examples/python.rs"]
mod python;
#[path = "../../../../client/examples/python_streams.rs"]
mod python_streams;
#[path = "../../../../client/examples/saga.rs"]
mod saga;
#[path = "../../../../client/examples/schedule.rs"]
mod schedule;
#[path = "../../../../client/examples/search.rs"]
mod search;
#[path = "../../../../client/examples/service.rs"]
mod service;
#[path = "../../../../client/examples/versions.rs"]
mod versions;

mod guide;
#[path = "../scenarios/mistake.rs"]
mod mistake;

use std::sync::{Arc, Mutex};

use everlog_client::client::AttributeType;
use everlog_client::codec::{self, Encryption};
use everlog_client::prelude::*;
use everlog_testing::{Env, chaos, days, hours};

use self::assistant::Output;
use self::mistake::mistake;

#[chaos(seeds = 2)]
async fn account_keeps_every_deposit(env: &Env) -> Result<()> {
    env.activity(account::book);
    let handle = env.start(account::account, 100).await?;
    env.suggest_continue_as_new();
    for balance in [101, 102, 103] {
        assert_eq!(handle.update(account::account::deposit, 1).await?, balance);
    }
    assert_ne!(handle.run_id(), Some(&*handle.describe().await?.execution.run_id));
    Ok(())
}

#[chaos(seeds = 2)]
async fn agent_reads_every_page(env: &Env) -> Result<()> {
    env.activity(agent::think);
    env.activity(agent::read);
    let notes = env.start(agent::research, "short").await?.result().await?;
    assert_eq!(notes, ["short", "3 pages read"]);
    Ok(())
}

#[chaos(seeds = 2)]
async fn approval_takes_only_the_signer_and_expires(env: &Env) -> Result<()> {
    env.activity(approval::remind);
    let signed = env.start(approval::contract, ("ada", days(30))).await?;
    signed.update(approval::contract::sign, "mallory").await.expect_err("another signer");
    signed.update(approval::contract::sign, "ada").await?;
    assert!(signed.result().await?);

    assert!(!env.start(approval::contract, ("bob", days(30))).await?.result().await?);
    assert_eq!(env.calls(approval::remind), ["bob", "bob"]);
    Ok(())
}

#[chaos(seeds = 2)]
async fn assistant_streams_each_turn_and_waits_for_approval(env: &Env) -> Result<()> {
    env.activity(assistant::think);
    env.activity(assistant::run_tool);
    let handle = env.start(assistant::assistant, vec!["tidy up".to_owned()]).await?;
    env.suggest_continue_as_new();

    let mut turns: Vec<String> = Vec::new();
    let mut output = handle.subscribe(assistant::assistant::output, 0);
    while let Some(item) = output.next().await {
        let text = match item?.value {
            Output::Turn(turn) => {
                turns.truncate(turn - 1);
                turns.push(String::new());
                continue;
            }
            Output::Token(text) | Output::ToolResult(text) => text,
            Output::NeedsApproval { turn, tool } => {
                assert_eq!(env.calls(assistant::run_tool), ["search"]);
                let decide = |turn| handle.update(assistant::assistant::decide, (turn, true));
                decide(turn - 1).await.expect_err("an earlier turn");
                decide(turn).await?;
                format!("{tool}? ")
            }
        };
        turns.last_mut().expect("a turn has begun").push_str(&text);
    }

    let expected = ["search done", "delete? delete done", ""];
    assert_eq!(turns, expected.map(|end| format!("let me think. {end}")));
    assert_eq!(handle.result().await?, "tidy up; search done; delete done");
    assert_ne!(handle.run_id(), Some(&*handle.describe().await?.execution.run_id));
    Ok(())
}

#[chaos(seeds = 1, faults(repeat_activity, kill_worker))]
async fn batch_counts_each_item_once(env: &Env) -> Result<()> {
    env.activity(batch::double);
    // The last item is for a second run.
    assert_eq!(env.start(batch::total, (0..201, 0)).await?.result().await?, 200 * 201);
    Ok(())
}

#[chaos(seeds = 2)]
async fn cart_charges_the_accepted_items_or_expires(env: &Env) -> Result<()> {
    env.activity(cart::charge);
    let handle = env.start(cart::cart, days(7)).await?;
    handle.update(cart::cart::add, 4_000).await?;
    handle.update(cart::cart::add, 7_000).await.expect_err("over the limit");
    assert_eq!(handle.update(cart::cart::add, 500).await?, 4_500);
    assert_eq!(handle.update(cart::cart::check_out, ()).await?, 4_500);
    assert_eq!(handle.result().await?, cart::End::Paid);

    assert_eq!(env.start(cart::cart, days(7)).await?.result().await?, cart::End::Expired);
    assert_eq!(env.calls(cart::charge), [4_500]);
    Ok(())
}

#[chaos(seeds = 2)]
async fn children_report_the_torn_page(env: &Env) -> Result<()> {
    env.workflow(children::scan);
    assert_eq!(env.start(children::book, 14).await?.result().await?, ["page 13 is torn"]);
    Ok(())
}

#[chaos(seeds = 1)]
async fn deploy_pays_each_loan_once(env: &Env) -> Result<()> {
    env.activity(deploy::step);
    env.next_release(deploy::checked_loan);
    let handle = env.start(deploy::loan, ()).await?;
    handle.update(deploy::loan::sign, ()).await?;
    handle.signal(deploy::loan::close, ()).await?;

    let steps = handle.result().await?;
    assert!(steps == "pay" || steps == "check, pay", "{steps}");
    assert_eq!(env.calls(deploy::step).concat(), steps);
    Ok(())
}

#[chaos(seeds = 2)]
async fn download_gets_past_a_bad_chunk(env: &Env) -> Result<()> {
    env.activity(download::download);
    assert_eq!(env.start(download::fetch, 15).await?.result().await?, 15);
    Ok(())
}

#[chaos(seeds = 2, faults(lose_response, kill_node))]
async fn encryption_hides_the_card(env: &Env) -> Result<()> {
    let client = env.connect().codec(Encryption::new("2026", &[7; 32])).queue("sealed").await?;
    let handle = client.start(encryption::pay, "4000-1234").await?;
    let worker = Worker::new(&client, "sealed").workflow(encryption::pay);
    let error = worker.run_during(handle.result()).await?.expect_err("the card is declined");
    assert!(error.to_string().contains("4000-1234"), "{error}");

    let stored = codec::to_bytes(&env.client().handle_untyped(handle.id()).history().await?);
    assert!(!String::from_utf8_lossy(&stored).contains("4000-1234"));
    Ok(())
}

#[chaos(seeds = 1)]
async fn fan_out_finds_each_corrupt_table(env: &Env) -> Result<()> {
    env.workflow(fan_out::copy);
    assert_eq!(env.start(fan_out::migrate, hours(1)).await?.result().await?, [5, 18, 31]);
    Ok(())
}

#[chaos(seeds = 2)]
async fn hello_greets(env: &Env) -> Result<()> {
    env.activity(hello::greet);
    assert_eq!(env.start(hello::hello, "world").await?.result().await?, "Hello, world!");
    Ok(())
}

#[test]
fn mistakes_give_no_wrong_result() {
    for kind in ["clock", "hash map"] {
        let why = mistake(async |env: &Env| {
            env.activity(mistakes::echo);
            env.drop_cache();
            let _ = env.start(mistakes::mistaken, kind).await.unwrap().result().await;
        });
        assert!(why.contains("will be retried: non-deterministic workflow"), "{kind}: {why}");
    }
}

#[chaos(seeds = 2)]
async fn polling_counts_each_poll(env: &Env) -> Result<()> {
    env.activity(polling::is_done);
    env.suggest_continue_as_new();
    let handle = env.start(polling::watch, (days(1), 1)).await?;
    assert_eq!(handle.result().await?, 5);
    assert_eq!(env.calls(polling::is_done), [1, 2, 3, 4, 5]);
    assert_ne!(handle.run_id(), Some(&*handle.describe().await?.execution.run_id));
    Ok(())
}

/// Stand-ins for the activities that are written in Python.
mod in_python {
    use super::*;

    #[activity(start_to_close = "30s")]
    pub(super) async fn price(_item: String, count: u64) -> Result<u64> {
        Ok(250 * count)
    }

    #[activity(start_to_close = "30s")]
    pub(super) async fn currency() -> Result<String> {
        Ok("EUR".into())
    }

    #[activity(start_to_close = "30s")]
    pub(super) async fn render(text: String) -> Result<Vec<u8>> {
        Ok(text.into())
    }

    #[activity(start_to_close = "30s")]
    pub(super) async fn python_verse() -> Result<()> {
        Ok(())
    }
}

#[chaos(seeds = 2)]
async fn python_quotes_with_the_discount(env: &Env) -> Result<()> {
    env.activity(in_python::price);
    env.activity(in_python::currency);
    env.activity(in_python::render);
    let handle = env.start(python::quote, ("tea", 2)).await?;
    handle.update(python::quote::discount, 10).await?;
    handle.signal(python::quote::go, ()).await?;
    assert_eq!(handle.result().await?, b"450 EUR");
    Ok(())
}

#[chaos(seeds = 2)]
async fn python_streams_publishes_each_stanza_once(env: &Env) -> Result<()> {
    env.activity(in_python::python_verse);
    let handle = env.start(python_streams::poem, 1).await?;
    let mut lines = handle.subscribe(python_streams::poem::lines, 0);
    for expected in [Some("Rust 1"), Some("Rust 2"), None] {
        let line = lines.next().await.transpose()?.map(|line| line.value.text);
        assert_eq!(line.as_deref(), expected);
    }
    Ok(())
}

#[chaos(seeds = 2)]
async fn saga_undoes_every_step_in_reverse(env: &Env) -> Result<()> {
    let undone = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&undone);
    env.activity(saga::reserve);
    env.mock(saga::undo, move |step| {
        log.lock().unwrap().push(step);
        Ok(())
    });

    env.start(saga::order, "Oslo").await?.result().await?;
    env.start(saga::order, "Atlantis").await?.result().await.expect_err("no courier");
    let mut undone = undone.lock().unwrap();
    undone.dedup();
    assert_eq!(*undone, ["courier", "payment", "stock"]);
    Ok(())
}

#[chaos(seeds = 2)]
async fn schedule_reports_once_a_day(env: &Env) -> Result<()> {
    env.workflow(schedule::report);
    env.activity(schedule::print);
    env.client().schedule("reports", schedule::report, "eu").every(days(1)).await?;
    env.skip(days(3)).await;
    assert_eq!(env.calls(schedule::print), ["eu"; 3]);
    Ok(())
}

#[chaos(seeds = 2)]
async fn search_finds_the_delivered_parcel(env: &Env) -> Result<()> {
    env.client().add_search_attribute("Delivered", AttributeType::Datetime).await?;
    env.start(search::parcel, ()).await?.result().await?;
    assert_eq!(env.client().count("Delivered > '2020-01-01T00:00:00Z'").await?, 1);
    Ok(())
}

#[chaos(seeds = 2)]
async fn service_inserts_each_user_once(env: &Env) -> Result<()> {
    env.dep(service::Pool::default());
    env.activity(service::insert_user);
    env.repeat(service::insert_user);
    for (name, row) in [("ada", 1), ("bob", 2)] {
        assert_eq!(env.start(service::sign_up, name).await?.result().await?, row);
    }
    Ok(())
}

#[chaos(seeds = 1)]
async fn versions_sends_the_letter_on_either_path(env: &Env) -> Result<()> {
    env.activity(versions::note);
    env.next_release(versions::patched);
    let handle = env.start(versions::first, ()).await?;
    handle.send(()).await?;

    let result = handle.result().await?;
    assert!(result == "sent" || result == "weighed and sent", "{result}");
    assert_eq!(env.calls(versions::note).last(), Some(&result));
    Ok(())
}
