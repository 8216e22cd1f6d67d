//! Child and external workflows, updates, Nexus operations and asynchronous activity completion.

use std::sync::{Arc, Mutex};

use everlog_client::api::nexus::v1::{EndpointSpec, EndpointTarget, endpoint_target};
use everlog_client::api::operatorservice::v1::CreateNexusEndpointRequest;
use everlog_client::prelude::*;

use super::harness::{connect, eventually, uuid, with_worker};

#[workflow]
async fn child(cx: &Cx, number: u32) -> Result<u32> {
    let inbox = cx.inbox::<u32>();
    match number {
        0 => Ok(inbox.recv().await?),
        1 => Err(Error::permanent("one is too few").with_kind("TooFew")),
        number => Ok(number),
    }
}

#[workflow]
async fn parent(cx: &Cx, prefix: String) -> Result<Vec<String>> {
    let id = |number: u32| format!("{prefix}-{number}");
    let mut first = cx.child(child, 0).id(id(0));
    first.started().await?;
    cx.workflow(id(0)).signal(child::inbox, 7).await?;
    let mut stopped = cx.child(child, 0).id(id(4));
    stopped.started().await?;
    cx.workflow(id(4)).cancel().await?;
    let others = cx.join_all((1..4).map(|number| cx.child(child, number).id(id(number)))).await;
    let nobody = cx.workflow(id(9)).signal(child::inbox, 7).await;
    let given_up = cx.timeout(Duration::from_millis(50), cx.child(child, 0).id(id(5))).await;
    let all = [first.await, stopped.await].into_iter().chain(others).map(|end| format!("{end:?}"));
    let kind = nobody.map_err(|error| match error {
        CallError::Other(error) => error.kind,
        other => other.to_string(),
    });
    Ok(all.chain([format!("{kind:?}"), format!("{:?}", given_up.is_err())]).collect())
}

#[tokio::test]
async fn a_parent_sees_every_child_outcome() {
    let client = connect("family").await;
    for cached in [100, 0] {
        let worker = |w: Worker| w.workflow(parent).workflow(child).cached_runs(cached);
        with_worker(&client, worker, async {
            let ends = client.start(parent, uuid()).await.unwrap().result().await.unwrap();
            let expected =
                ["Ok(7)", "Err(Cancelled)", "Err(App(TooFew: one is too few))", "Ok(2)", "Ok(3)"];
            assert_eq!(ends[..5], expected);
            assert_eq!(ends[5..], ["Err(\"NotFound\")", "true"]);
        })
        .await;
    }
}

#[workflow]
async fn account(cx: &Cx, balance: i64, change: Updates<i64, i64>) -> Result<i64> {
    let mut balance = balance;
    let (changes, closed) = (change.validate(positive), cx.inbox::<()>());
    loop {
        select! { cx;
            change = changes.recv() => {
                let (change, reply) = change?;
                cx.sleep(Duration::from_millis(10)).await?;
                balance += change;
                reply.send(balance);
            }
            closed = closed.recv() => return closed.map(|()| balance).map_err(Error::from),
        }
    }
}

fn positive(change: &i64) -> Result<(), String> {
    if *change > 0 { Ok(()) } else { Err(format!("{change} is not positive")) }
}

#[tokio::test]
async fn updates_are_rejected_or_answered() {
    let client = connect("account").await;
    for cached in [100, 0] {
        with_worker(&client, |w| w.workflow(account).cached_runs(cached), async {
            let id = uuid();
            let first = client.start(account, 100).id(&id).update_with(account::change, 1).await;
            assert_eq!(first.unwrap(), 101);
            let handle = client.handle::<account>(&id);
            for round in 1..10 {
                let rejected = handle.update(account::change, -round).await.unwrap_err();
                assert_eq!(rejected.to_string(), format!("{} is not positive", -round));
                assert_eq!(handle.update(account::change, 1).await.unwrap(), 101 + round);
            }
            handle.send(()).await.unwrap();
            assert_eq!(handle.result().await.unwrap(), 110);
        })
        .await;
    }
}

type Tokens = Arc<Mutex<Vec<String>>>;

#[activity(start_to_close = "60s")]
async fn ask(acx: &Acx) -> Result<String> {
    acx.dep::<Tokens>().lock().unwrap().push(acx.token());
    acx.leave_open().await
}

#[workflow]
async fn asks(cx: &Cx) -> Result<String> {
    Ok(cx.call(ask, ()).await?)
}

#[tokio::test]
async fn an_activity_is_completed_by_token() {
    let (client, tokens) = (connect("asks").await, Tokens::default());
    with_worker(&client, |w| w.workflow(asks).activity(ask).dep(Arc::clone(&tokens)), async {
        let asked = client.start(asks, ()).await.unwrap();
        let token = eventually("it is asked", async || tokens.lock().unwrap().pop()).await;
        client.activity(&token).heartbeat("soon").await.unwrap();
        client.activity(&token).complete("forty-two").await.unwrap();
        assert_eq!(asked.result().await.unwrap(), "forty-two");
    })
    .await;
}

#[workflow]
async fn opens(cx: &Cx, name: String) -> Result<String> {
    cx.sleep(Duration::from_millis(10)).await?;
    if name == "nobody" {
        Err(Error::permanent("no").with_kind("Nobody"))
    } else {
        Ok(format!("for {name}"))
    }
}

#[workflow]
async fn customer(cx: &Cx, endpoint: String) -> Result<Vec<String>> {
    let mut results = Vec::new();
    for (operation, name) in [("greet", "ada"), ("greet", ""), ("open", "ada"), ("open", "nobody")]
    {
        let ended = cx.nexus::<String>(&endpoint, "accounts", operation, name).await;
        results.push(format!("{ended:?}"));
    }
    Ok(results)
}

#[tokio::test]
async fn an_operation_is_handled_for_another_workflow() {
    let client = connect("nexus").await;
    let endpoint = format!("accounts-{}", uuid());
    let target = endpoint_target::Worker {
        namespace: client.namespace().to_owned(),
        task_queue: client.queue().to_owned(),
    };
    let target = Some(EndpointTarget { variant: Some(endpoint_target::Variant::Worker(target)) });
    let spec = Some(EndpointSpec { name: endpoint.clone(), target, ..Default::default() });
    client
        .operator_service()
        .create_nexus_endpoint(CreateNexusEndpointRequest { spec })
        .await
        .unwrap();
    let greet = |_: Client, name: String| async move {
        match name.as_str() {
            "" => Err(Error::permanent("who?").with_kind("Nameless")),
            name => Ok(format!("hello, {name}")),
        }
    };
    let set_up = |worker: Worker| {
        let worker =
            worker.workflow(customer).workflow(opens).operation("accounts", "greet", greet);
        worker
            .workflow_operation("accounts", "open", opens, |name| format!("open-{name}-{}", uuid()))
    };
    with_worker(&client, set_up, async {
        let results = client.start(customer, endpoint).await.unwrap().result().await.unwrap();
        let expected = [
            "Ok(\"hello, ada\")",
            "Err(App(Nameless: who?))",
            "Ok(\"for ada\")",
            "Err(App(Nobody: no))",
        ];
        assert_eq!(results, expected);
    })
    .await;
}
