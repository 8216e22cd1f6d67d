//! The steps of `replay/scenarios.py`, as a user of the official Rust SDK writes them.

use std::{cell::RefCell, collections::VecDeque, pin::pin, time::Duration};

use serde::{Deserialize, Serialize};
use temporalio_common::{
    MemoValue, Priority,
    data_converters::RawValue,
    protos::{
        coresdk::{AsJsonPayloadExt, FromJsonPayloadExt, nexus::nexus_operation_result::Status},
        temporal::api::common::v1::Payload,
    },
    search_attributes::SearchAttributeKey,
};
use temporalio_macros::{activities, workflow, workflow_methods};
use temporalio_sdk::{
    ActivityCancellationType, ActivityOptions, ApplicationFailure, CancellableFuture,
    ChildWorkflowOptions, LocalActivityOptions, NexusOperationOptions, ParentClosePolicy,
    SyncWorkflowContext, WorkflowCancellationToken, WorkflowContext, WorkflowContextView,
    WorkflowResult, WorkflowTermination,
    activities::{ActivityContext, ActivityError},
    workflows::{join, join_all, select},
};

use crate::harness::{SOON, usual};

const SHORT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(3600);
/// An update with this number calls an activity before it answers.
const SLOW_UPDATE: i64 = 4;
const NUMBER: SearchAttributeKey<i64> = SearchAttributeKey::int("CustomIntField");

type Context = WorkflowContext<Interpreter>;
type Rejection = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Serialize, Deserialize)]
pub struct Program {
    id: String,
    endpoint: String,
    steps: VecDeque<String>,
    value: i64,
}

/// A program for a child or an operation of the current step.
fn other(at: &Program, steps: &str) -> Program {
    let id = format!("{}/{}-{}", at.id, at.steps.len(), steps.replace(' ', "-"));
    Program { id, steps: steps.split(' ').map(str::to_owned).collect(), ..at.clone() }
}

/// Of a step `old|new`, the name for this build; see `candidates.py`.
fn of_build(step: &str) -> &str {
    let (old, new) = step.split_once('|').unwrap_or((step, step));
    if std::env::var_os("CHANGED").is_some() { new } else { old }
}

fn rejection() -> ApplicationFailure {
    ApplicationFailure::builder(anyhow::anyhow!("rejected"))
        .type_name("Rejected".to_owned())
        .non_retryable(true)
        .build()
}

/// A `WorkflowType` with this name.
fn message(name: &[u8]) -> RawValue {
    let metadata =
        [("encoding", "binary/protobuf"), ("messageType", "temporal.api.common.v1.WorkflowType")];
    let metadata = metadata.map(|(key, value)| (key.into(), value.into())).into();
    RawValue::new(vec![Payload {
        metadata,
        data: [&[b'\n', name.len() as u8], name].concat(),
        ..usual()
    }])
}

pub struct Activities;

#[activities]
impl Activities {
    #[activity(name = "add_one")]
    async fn add_one(_ctx: ActivityContext, value: i64) -> Result<i64, ActivityError> {
        Ok(value + 1)
    }

    #[activity(name = "stumble")]
    async fn stumble(ctx: ActivityContext, value: i64) -> Result<i64, ActivityError> {
        if ctx.info().attempt == 1 { Err(anyhow::anyhow!("not yet").into()) } else { Ok(value + 1) }
    }

    #[activity(name = "reject")]
    async fn reject(_ctx: ActivityContext, _value: i64) -> Result<i64, ActivityError> {
        Err(rejection().into())
    }

    #[activity(name = "leave")]
    async fn leave(_ctx: ActivityContext, _value: i64) -> Result<i64, ActivityError> {
        Err(ActivityError::WillCompleteAsync)
    }

    #[activity(name = "beat")]
    async fn beat(ctx: ActivityContext, _value: i64) -> Result<i64, ActivityError> {
        while !ctx.is_cancelled() {
            ctx.record_heartbeat(()).await?;
            tokio::time::sleep(SHORT).await;
        }
        Err(ActivityError::cancelled())
    }

    #[activity(name = "hold")]
    async fn hold(_ctx: ActivityContext, _value: i64) -> Result<i64, ActivityError> {
        println!("holding");
        std::future::pending().await
    }

    #[activity(name = "lengthen")]
    async fn lengthen(_ctx: ActivityContext, kind: RawValue) -> Result<RawValue, ActivityError> {
        Ok(message(&[&kind.payloads[0].data[2..], b"c"].concat()))
    }
}

#[workflow]
#[derive(Default)]
pub struct Interpreter {
    steps_left: usize,
    /// The values received by signals and updates.
    received: VecDeque<i64>,
}

#[workflow_methods]
impl Interpreter {
    #[run(name = "program")]
    pub async fn run(ctx: &mut WorkflowContext<Self>, program: Program) -> WorkflowResult<i64> {
        let mut at = program;
        while let Some(name) = at.steps.pop_front() {
            ctx.state_mut(|it| it.steps_left = at.steps.len() + 1);
            at.value = step(ctx, &name, &at).await?;
        }
        Ok(at.value)
    }

    #[query]
    fn state(&self, _ctx: &WorkflowContextView) -> usize {
        self.steps_left
    }

    #[signal]
    fn inbox(&mut self, _ctx: &mut SyncWorkflowContext<Self>, more: i64) {
        self.received.push_back(more);
    }

    #[update]
    async fn add(ctx: &mut WorkflowContext<Self>, more: i64) -> Result<i64, Rejection> {
        let more = match more == SLOW_UPDATE {
            true => {
                ctx.execute_activity(
                    Activities::add_one,
                    more,
                    ActivityOptions::start_to_close_timeout(SOON),
                )
                .await?
            }
            false => more,
        };
        ctx.state_mut(|it| it.received.push_back(more));
        if more == 0 { Err(rejection().into()) } else { Ok(more) }
    }

    #[update_validator(add)]
    fn validate_add(&self, _ctx: &WorkflowContextView, more: &i64) -> Result<(), Rejection> {
        if *more < 0 { Err("negative".into()) } else { Ok(()) }
    }
}

async fn step(ctx: &Context, name: &str, at: &Program) -> WorkflowResult<i64> {
    let value = at.value;
    let soon = || ActivityOptions::with_start_to_close_timeout(SOON);
    let here = || LocalActivityOptions::builder().start_to_close_timeout(SOON).build();
    let call = |value: i64, options| ctx.execute_activity(Activities::add_one, value, options);
    let local = |value: i64| ctx.execute_local_activity(Activities::add_one, value, here());
    let start = |steps: &'static str, policy| {
        let options = ChildWorkflowOptions::builder()
            .workflow_id(other(at, steps).id)
            .parent_close_policy(policy);
        ctx.start_child_workflow(Interpreter::run, other(at, steps), options.build())
    };
    let child =
        |steps| async move { WorkflowResult::Ok(start(steps, usual()).await?.result().await?) };
    let received = || ctx.wait_condition(|it| !it.received.is_empty());
    let take = || ctx.state_mut(|it| it.received.pop_front());
    let ten_if = |has_failed: bool| value + 10 * i64::from(has_failed);
    Ok(match of_build(name) {
        "skip" => value,
        "sleep" => {
            ctx.timer(SHORT).await;
            value
        }
        "sleeps" => value + join_all((1..=3).map(|n| ctx.timer(SHORT * n))).await.len() as i64,
        "call" => call(value, soon().build()).await?,
        "calls" => join_all((0..3).map(|n| call(value + n, soon().build())))
            .await
            .into_iter()
            .sum::<Result<_, _>>()?,
        "window" => {
            let items = RefCell::new(0..6);
            let next = || items.borrow_mut().next();
            let branch = || async {
                let mut sum = 0;
                while let Some(n) = next() {
                    sum += call(value + n, soon().build()).await?;
                }
                WorkflowResult::Ok(sum)
            };
            join_all([branch(), branch()]).await.into_iter().sum::<Result<_, _>>()?
        }
        "call_retried" => ctx.execute_activity(Activities::stumble, value, soon().build()).await?,
        "call_failing" => {
            ten_if(ctx.execute_activity(Activities::reject, value, soon().build()).await.is_err())
        }
        "call_unserved" => ten_if(
            call(value, soon().task_queue("nobody").schedule_to_start_timeout(SHORT).build())
                .await
                .is_err(),
        ),
        "call_urgent" => {
            let priority =
                Priority::builder().priority_key(1).fairness_key("tenant").fairness_weight(2.0);
            call(value, soon().priority(priority.build()).build()).await?
        }
        "call_left_open" => {
            ctx.execute_activity(
                Activities::leave,
                value,
                ActivityOptions::start_to_close_timeout(LONG),
            )
            .await?
        }
        "call_in_time" => {
            let (call, limit) = (call(value, soon().build()), ctx.timer(LONG));
            call.await.inspect(|_| limit.cancel())?
        }
        "call_too_late" => {
            let call = call(value, soon().task_queue("nobody").build());
            ctx.timer(SHORT).await;
            call.cancel();
            ten_if(call.await.is_err())
        }
        "call_and_sleep" => join!(call(value, soon().build()), ctx.timer(SHORT)).0?,
        "protobuf" => {
            let longer =
                ctx.execute_activity(Activities::lengthen, message(b"ab"), soon().build()).await?;
            value + i64::from(longer.payloads[0].data[1])
        }
        "local" => local(value).await?,
        "local_held" => {
            let options = LocalActivityOptions::builder().start_to_close_timeout(LONG).build();
            ctx.execute_local_activity(Activities::hold, value, options).await?
        }
        "locals" => {
            join_all((0..3).map(|n| local(value + n))).await.into_iter().sum::<Result<_, _>>()?
        }
        "local_retried" => ctx.execute_local_activity(Activities::stumble, value, here()).await?,
        "local_failing" => {
            ten_if(ctx.execute_local_activity(Activities::reject, value, here()).await.is_err())
        }
        "patch" => value + i64::from(ctx.patched("new")),
        "patch_deprecated" => {
            ctx.deprecate_patch("old");
            value
        }
        "attribute" => {
            ctx.upsert_search_attributes([NUMBER.value_set(value + 1)]);
            ctx.search_attributes().get(&NUMBER).unwrap_or_default()
        }
        "memo" => {
            ctx.upsert_memo([("note", Some(MemoValue::new(value + 1)))])?;
            ctx.memo().get("note")?.unwrap_or_default()
        }
        "child" => child("call").await?,
        "children" => join_all(["call", "sleep", "local"].map(child))
            .await
            .into_iter()
            .sum::<Result<_, _>>()?,
        "child_failing" => ten_if(child("fail").await.is_err()),
        "child_continued" => child("call continue call").await?,
        "child_signalled" => {
            let child = start("signal", usual()).await?;
            child.signal(Interpreter::inbox, 5, usual()).await?;
            child.result().await?
        }
        "child_cancelled" => {
            let child = start("signal", usual()).await?;
            let is_asked =
                ctx.external_workflow(other(at, "signal").id, None).cancel(None).await.is_ok();
            ten_if(is_asked && child.result().await.is_err())
        }
        "child_abandon" => start("signal", ParentClosePolicy::Abandon).await.map(|_| value)?,
        "child_request_cancel" => {
            start("signal", ParentClosePolicy::RequestCancel).await.map(|_| value)?
        }
        "child_terminate" => start("signal", ParentClosePolicy::Terminate).await.map(|_| value)?,
        "signal_nobody" => ten_if(
            ctx.external_workflow("nobody", None)
                .signal(Interpreter::inbox, 5, usual())
                .await
                .is_err(),
        ),
        "nexus" => nexus(ctx, "at_once", other(at, "call")).await.ok_or_else(rejection)?,
        "nexus_workflow" => {
            nexus(ctx, "by_workflow", other(at, "sleep call")).await.ok_or_else(rejection)?
        }
        "nexus_failing" => ten_if(nexus(ctx, "by_workflow", other(at, "fail")).await.is_none()),
        "signal" | "update" | "update_rejected" | "update_slow" | "update_failing" => {
            received().await?;
            value + take().unwrap_or_default()
        }
        "signal_in_time" | "signal_never" => {
            let mut limit = pin!(ctx.timer(if name == "signal_never" { SHORT } else { LONG }));
            select! {
                _ = received() => limit.cancel(),
                _ = limit => {}
            }
            value + take().unwrap_or(10)
        }
        "cancelled" | "cancelled_cleanly" => {
            ctx.timer(LONG).await;
            if name == "cancelled_cleanly" {
                call(value, soon().cancellation_token(WorkflowCancellationToken::new()).build())
                    .await?;
            }
            return Err(WorkflowTermination::cancelled());
        }
        "cancelled_call" => {
            let options = ActivityOptions::with_start_to_close_timeout(LONG)
                .heartbeat_timeout(Duration::from_secs(3))
                .cancellation_type(ActivityCancellationType::WaitCancellationCompleted);
            ctx.execute_activity(Activities::beat, value, options.build())
                .await
                .map_err(|_| WorkflowTermination::cancelled())?
        }
        "continue" => ctx.continue_as_new(at.clone(), usual())?,
        "fail" => return Err(rejection().into()),
        _ => panic!("there is no step {name}"),
    })
}

async fn nexus(ctx: &Context, operation: &str, program: Program) -> Option<i64> {
    let options = NexusOperationOptions::builder()
        .endpoint(program.endpoint.clone())
        .service("desk")
        .operation(operation)
        .input(program.as_json_payload().ok()?);
    match ctx.start_nexus_operation(options.build()).await.ok()?.result().await.status? {
        Status::Completed(payload) => i64::from_json_payload(&payload).ok(),
        _ => None,
    }
}
