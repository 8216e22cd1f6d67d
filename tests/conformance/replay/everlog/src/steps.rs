//! The steps of `../scenarios.py`, as a user of our crate writes them.

use everlog_client::{api::common::v1::WorkflowType, codec::Protobuf, prelude::*};

const SHORT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(3600);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Program {
    pub(crate) id: String,
    endpoint: String,
    steps: Vec<String>,
    pub(crate) value: i64,
}

impl Program {
    /// A program for a child or an operation of the current step.
    fn other(&self, steps: &str) -> Program {
        let id = format!("{}/{}-{}", self.id, self.steps.len(), steps.replace(' ', "-"));
        Program { id, steps: steps.split(' ').map(str::to_owned).collect(), ..self.clone() }
    }
}

#[activity(start_to_close = "20s")]
pub(crate) async fn add_one(value: i64) -> Result<i64> {
    Ok(value + 1)
}

#[activity(start_to_close = "20s")]
pub(crate) async fn stumble(acx: &Acx, value: i64) -> Result<i64> {
    if acx.attempt() == 1 { Err(Error::new("not yet")) } else { Ok(value + 1) }
}

#[activity(start_to_close = "20s")]
pub(crate) async fn reject(_value: i64) -> Result<i64> {
    Err(rejection())
}

#[activity(start_to_close = "1h")]
pub(crate) async fn leave(acx: &Acx, _value: i64) -> Result<i64> {
    acx.leave_open().await
}

#[activity(start_to_close = "1h", heartbeat = "3s")]
pub(crate) async fn beat(acx: &Acx, _value: i64) -> Result<i64> {
    while !acx.is_cancelled() {
        acx.heartbeat(&());
        tokio::time::sleep(SHORT).await;
    }
    Err(Cancelled.into())
}

#[activity(start_to_close = "20s")]
pub(crate) async fn lengthen(kind: Protobuf<WorkflowType>) -> Result<Protobuf<WorkflowType>> {
    Ok(Protobuf(WorkflowType { name: kind.0.name + "c" }))
}

#[activity(start_to_close = "1h")]
pub(crate) async fn hold(_value: i64) -> Result<i64> {
    println!("holding");
    std::future::pending().await
}

/// Of a step `old|new`, the name for this build; see `candidates.py`.
fn of_build(step: &str) -> &str {
    let (old, new) = step.split_once('|').unwrap_or((step, step));
    if std::env::var_os("CHANGED").is_some() { new } else { old }
}

fn rejection() -> Error {
    Error::permanent("rejected").with_kind("Rejected")
}

/// A failure that the step expects is worth ten.
fn ten_if<T>(outcome: Result<T, CallError<Error>>, kind: &str) -> i64 {
    if outcome.is_err_and(|error| error.kind() == kind) { 10 } else { 0 }
}

#[workflow]
pub(crate) async fn program(cx: &Cx, mut at: Program, add: Updates<i64, i64>) -> Result<i64> {
    let updates = add.validate(|more: &i64| if *more < 0 { Err("negative") } else { Ok(()) });
    while !at.steps.is_empty() {
        cx.publish(&at.steps.len());
        let name = at.steps.remove(0);
        at.value = step(cx, &name, &at, &updates).await?;
    }
    Ok(at.value)
}

async fn step(cx: &Cx, name: &str, at: &Program, updates: &Updates<i64, i64>) -> Result<i64> {
    let value = at.value;
    let child = |steps| cx.child(program, at.other(steps)).id(at.other(steps).id);
    let nexus =
        |operation, steps| cx.nexus::<i64>(&at.endpoint, "desk", operation, at.other(steps));
    let sum = |all: Vec<Result<i64, CallError<Error>>>| all.into_iter().sum::<Result<i64, _>>();
    let inbox = cx.inbox::<i64>();
    Ok(match of_build(name) {
        "skip" => value,
        "sleep" => cx.sleep(SHORT).await.map(|()| value)?,
        "sleeps" => value + cx.join_all((1..=3).map(|n| cx.sleep(SHORT * n))).await.len() as i64,
        "call" => cx.call(add_one, value).await?,
        "calls" => sum(cx.join_all((0..3).map(|n| cx.call(add_one, value + n))).await)?,
        "window" => sum(cx.each(0..6, 2, |n| cx.call(add_one, value + n)).await)?,
        "call_retried" => cx.call(stumble, value).await?,
        "call_failing" => value + ten_if(cx.call(reject, value).await, "Rejected"),
        "call_unserved" => {
            let call = cx.call(add_one, value).queue("nobody").schedule_to_start(SHORT);
            value + ten_if(call.await, "TimeoutScheduleToStart")
        }
        "call_urgent" => cx.call(add_one, value).priority(1).fairness("tenant", 2.0).await?,
        "call_left_open" => cx.call(leave, value).await?,
        "call_in_time" => cx.timeout(LONG, cx.call(add_one, value)).await??,
        "call_too_late" => cx
            .timeout(SHORT, cx.call(add_one, value).queue("nobody"))
            .await
            .unwrap_or(Ok(value + 10))?,
        "call_and_sleep" => join!(cx.call(add_one, value), cx.sleep(SHORT)).0?,
        "protobuf" => {
            value
                + cx.call(lengthen, Protobuf(WorkflowType { name: "ab".into() }))
                    .await?
                    .0
                    .name
                    .len() as i64
        }
        "local" => cx.local(add_one, value).await?,
        "local_held" => cx.local(hold, value).await?,
        "locals" => sum(cx.join_all((0..3).map(|n| cx.local(add_one, value + n))).await)?,
        "local_retried" => cx.local(stumble, value).await?,
        "local_failing" => value + ten_if(cx.local(reject, value).await, "Rejected"),
        "patch" => value + i64::from(cx.patched("new")),
        "patch_deprecated" => {
            cx.deprecate_patch("old");
            value
        }
        "attribute" => {
            cx.set_search_attribute("CustomIntField", value + 1);
            cx.search_attribute("CustomIntField").unwrap_or_default()
        }
        "memo" => {
            cx.set_memo("note", value + 1);
            cx.memo("note").unwrap_or_default()
        }
        "child" => child("call").await?,
        "children" => sum(cx.join_all(["call", "sleep", "local"].map(child)).await)?,
        "child_failing" => value + ten_if(child("fail").await, "Rejected"),
        "child_continued" => child("call continue call").await?,
        "child_signalled" => {
            let mut child = child("signal");
            child.started().await?;
            cx.workflow(at.other("signal").id).signal_named("inbox", 5).await?;
            child.await?
        }
        "child_cancelled" => {
            let mut child = child("signal");
            child.started().await?;
            cx.workflow(at.other("signal").id).cancel().await?;
            value + ten_if(child.await, "Cancelled")
        }
        "child_abandon" | "child_request_cancel" | "child_terminate" => {
            let mut child = child("signal").on_close(match name {
                "child_abandon" => ParentClosePolicy::Abandon,
                "child_request_cancel" => ParentClosePolicy::Cancel,
                _ => ParentClosePolicy::Terminate,
            });
            child.started().await?;
            child.detach();
            value
        }
        "signal_nobody" => {
            value + ten_if(cx.workflow("nobody").signal_named("inbox", 5).await, "NotFound")
        }
        "nexus" => nexus("at_once", "call").await?,
        "nexus_workflow" => nexus("by_workflow", "sleep call").await?,
        "nexus_failing" => value + ten_if(nexus("by_workflow", "fail").await, "Rejected"),
        "signal" => value + inbox.recv().await?,
        "signal_in_time" => value + cx.timeout(LONG, inbox.recv()).await??,
        "signal_never" => value + cx.timeout(SHORT, inbox.recv()).await.unwrap_or(Ok(10))?,
        "update" | "update_rejected" | "update_slow" | "update_failing" => {
            let (more, reply) = updates.recv().await?;
            let more = if name == "update_slow" { cx.call(add_one, more).await? } else { more };
            if more == 0 {
                reply.fail(&rejection())
            } else {
                reply.send(more)
            }
            value + more
        }
        "cancelled" => cx.sleep(LONG).await.map(|()| value)?,
        "cancelled_call" => cx.call(beat, value).await.map_err(|_| Cancelled)?,
        "cancelled_cleanly" => {
            let slept = cx.sleep(LONG).await;
            cx.shielded(cx.call(add_one, value)).await?;
            slept.map(|()| value)?
        }
        "continue" => cx.continue_as_new(program, at).await,
        "fail" => return Err(rejection()),
        _ => panic!("there is no step {name}"),
    })
}
