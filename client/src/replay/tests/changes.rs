//! Types that change under a running workflow: each kind of payload, by each change, by each order
//! of releases.
//!
//! Every payload is worth 100. A run must end with the exact sum, or stop with an error that a
//! release can resume.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::sim::Sim;
use crate::codec::{self, CodecError, Payloads};
use crate::prelude::*;
use crate::replay::{History, TaskError};
use crate::workflow::Workflow;
use crate::{Replayer, failure};

/// The way in which a payload reaches the workflow. Children and Nexus operations share the code of
/// `Result`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Kind {
    Input,
    Signal,
    CarriedSignal,
    Update,
    Result,
    Error,
    LocalResult,
    SideEffect,
    Memo,
}

/// One release of a workflow, with the type of its payloads.
trait Release: Copy + Default + 'static {
    type Value: Serialize + DeserializeOwned;
    type Fetch: crate::activity::Activity<Input = (), Output = Self::Value, Error = Self::Declined>;
    type Declined: AppError;

    fn sample() -> Self::Value;
    fn cents(value: Self::Value) -> u64;
    fn fetch() -> Self::Fetch;
    fn decline() -> Self::Declined;
    fn reason(error: Self::Declined) -> Self::Value;
}

macro_rules! release {
    ($name:ident, $json:tt, $cents:ident in $pattern:pat, $($variants:tt)*) => {
        mod $name {
            use super::*;

            #[derive(Debug, Serialize, Deserialize)]
            pub(super) enum Deposit { $($variants)* }

            #[derive(Debug, thiserror::Error, AppError, Serialize, Deserialize)]
            #[error("declined")]
            pub(super) struct Declined(Deposit);

            #[activity(start_to_close = "5s")]
            pub(super) async fn fetch() -> Result<Deposit, Declined> {
                Ok(Code::sample())
            }

            #[derive(Clone, Copy, Default)]
            pub(super) struct Code;

            impl Release for Code {
                type Value = Deposit;
                type Fetch = fetch;
                type Declined = Declined;

                fn sample() -> Deposit {
                    serde_json::from_value(json!($json)).unwrap()
                }

                fn cents(value: Deposit) -> u64 {
                    use Deposit::*;
                    match value {
                        $pattern => $cents,
                    }
                }

                fn fetch() -> fetch {
                    fetch()
                }

                fn decline() -> Declined {
                    Declined(Self::sample())
                }

                fn reason(error: Declined) -> Deposit {
                    error.0
                }
            }
        }
    };
}

release!(first, {"Cash": {"cents": 100, "till": 1}}, cents in Cash { cents, .. }, Cash { cents: u64, till: u8 });
release!(added, {"Cash": {"cents": 100, "till": 1, "fee": 2}}, cents in Cash { cents, .. },
    Cash { cents: u64, till: u8, fee: u8 });
release!(defaulted, {"Cash": {"cents": 100, "till": 1, "fee": 2}}, cents in Cash { cents, .. },
    Cash { cents: u64, till: u8, #[serde(default)] fee: u8 });
release!(removed, {"Cash": {"cents": 100}}, cents in Cash { cents }, Cash { cents: u64 });
release!(renamed, {"Cash": {"sum": 100, "till": 1}}, sum in Cash { sum, .. }, Cash { sum: u64, till: u8 });
release!(renamed_with_default, {"Cash": {"sum": 100, "till": 1}}, sum in Cash { sum, .. },
    Cash { #[serde(default)] sum: u64, till: u8 });
release!(renamed_in_rust, {"Cash": {"cents": 100, "till": 1}}, sum in Cash { sum, .. },
    Cash { #[serde(rename = "cents")] sum: u64, till: u8 });
release!(variant_added, {"Card": 100}, cents in Cash { cents, .. } | Card(cents),
    Cash { cents: u64, till: u8 }, Card(u64));
release!(variant_renamed, {"Coins": {"cents": 100, "till": 1}}, cents in Coins { cents, .. },
    Coins { cents: u64, till: u8 });

/// Continues as new once. The second run receives one payload, and returns its worth when it is
/// closed.
#[derive(Clone, Copy, Default)]
struct Account<R>(R);

impl<R: Release> Workflow for Account<R> {
    type Input = (Kind, bool, Option<R::Value>);
    type Output = u64;
    type Error = Error;
    const NAME: &'static str = "account";

    fn encode(input: &Self::Input) -> Result<Payloads, CodecError> {
        codec::encode_args(input)
    }

    fn decode(payloads: Option<&Payloads>) -> Result<Self::Input, CodecError> {
        codec::decode_args(payloads)
    }

    async fn run(cx: Cx, (kind, is_first, input): Self::Input) -> Result<u64> {
        let signals = cx.signals("deposit");
        if is_first {
            let input = (kind, false, (kind == Kind::Input).then(R::sample));
            cx.continue_as_new(Self::default, input).memo("deposit", R::sample()).await
        }

        let value = match kind {
            Kind::Input => input.unwrap(),
            Kind::Signal | Kind::CarriedSignal => signals.recv().await?,
            Kind::Update => {
                let (value, reply) = cx.updates("deposit").recv().await?;
                reply.send(());
                value
            }
            Kind::Result | Kind::Error => match cx.call(R::fetch, ()).await {
                Err(CallError::App(error)) => R::reason(error),
                other => other?,
            },
            Kind::LocalResult => cx.local(R::fetch, ()).await?,
            Kind::SideEffect => cx.run("deposit", R::sample).await,
            Kind::Memo => cx.memo("deposit").unwrap(),
        };
        cx.signals::<()>("close").recv().await?;
        Ok(R::cents(value))
    }
}

const KINDS: [Kind; 9] = {
    use Kind::*;
    [Input, Signal, CarriedSignal, Update, Result, Error, LocalResult, SideEffect, Memo]
};

/// A run to which release `R` has sent a payload. Only a worker's own payloads have been received.
fn written_by<R: Release>(kind: Kind) -> Sim {
    let mut first = Sim::new(Account::<R>::default, (kind, true, None));
    if kind == Kind::CarriedSignal {
        first.typed_signal("deposit", R::sample());
    }
    first.task();

    let mut sim = first.next_run(Account::<R>::default);
    if matches!(kind, Kind::Result | Kind::Error | Kind::LocalResult | Kind::SideEffect) {
        sim.task_with_locals(|_| Ok(codec::encode(&R::sample()).unwrap()));
    }
    match kind {
        Kind::Signal => sim.typed_signal("deposit", R::sample()),
        Kind::Update => sim.update("u", "deposit", R::sample()),
        Kind::Result => sim.done(1, R::sample()),
        Kind::Error => sim.failed(1, failure::of_error(&R::decline())),
        _ => {}
    }
    sim
}

fn close<R: Release>(sim: &mut Sim) -> Result<Value, TaskError> {
    sim.change_code(Account::<R>::default);
    sim.signal("close", ());
    sim.try_task().map(|_| sim.result())
}

/// Checks a `Reader` on the payloads of a `Writer`. `stops` is a part of the expected error.
fn check<Writer: Release, Reader: Release>(stops: Option<&str>) {
    // Either the reader replays a payload that the writer has used, or the workers are mixed and it
    // is the first.
    for (kind, is_replay) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let mut sim = written_by::<Writer>(kind);
        if is_replay {
            sim.task();
            let replayer = Replayer::new().workflow(Account::<Reader>::default);
            let warnings = replayer
                .check(&History { events: sim.events.clone() })
                .map(|report| report.warnings);
            assert_eq!(warnings.ok(), stops.is_none().then(Vec::new), "{kind:?}");
        } else if kind == Kind::Update && stops.is_some() {
            sim.change_code(Account::<Reader>::default);
            assert_eq!(sim.task(), "");
            assert!(sim.outcome("u").starts_with("Rejected"), "its sender is told");
            continue;
        }

        let closed = close::<Reader>(&mut sim);
        let Some(field) = stops else {
            assert_eq!(closed.unwrap(), 100, "{kind:?}");
            continue;
        };
        let error = closed.expect_err(&format!("{kind:?}")).to_string();
        for part in ["event ", "tests::changes::", field, "Roll the worker back"] {
            assert!(error.contains(part), "{kind:?}: {error}");
        }
        assert_eq!(close::<Writer>(&mut sim).unwrap(), 100, "{kind:?}");
    }
}

fn check_both_ways<New: Release>(upgrade: Option<&str>, rollback: Option<&str>) {
    check::<first::Code, New>(upgrade);
    check::<New, first::Code>(rollback);
}

#[test]
fn each_change_keeps_the_state_or_stops_until_a_release_can_read_it() {
    check_both_ways::<added::Code>(Some("missing field `fee`"), None);
    check_both_ways::<defaulted::Code>(None, None);
    check_both_ways::<removed::Code>(None, Some("missing field `till`"));
    check_both_ways::<renamed::Code>(Some("missing field `sum`"), Some("missing field `cents`"));
    check_both_ways::<renamed_with_default::Code>(
        Some("`cents` is ignored"),
        Some("missing field `cents`"),
    );
    check_both_ways::<renamed_in_rust::Code>(None, None);
    check_both_ways::<variant_added::Code>(None, Some("unknown variant `Card`"));
    check_both_ways::<variant_renamed::Code>(
        Some("unknown variant `Cash`"),
        Some("unknown variant `Coins`"),
    );
}

#[test]
fn a_suspected_rename_in_untyped_data_is_a_warning() {
    let mut sim = Sim::new(Account::<first::Code>::default, (Kind::Signal, false, None));
    sim.signal("deposit", json!({"Cash": {"cents": 100, "till": 1}}));
    sim.task();
    let history = History { events: sim.events };
    let replayer = Replayer::new().workflow(Account::<renamed_with_default::Code>::default);

    let warnings = replayer.check(&history).unwrap().warnings.concat();
    assert!(warnings.contains("`cents` is ignored, while `sum` gets a default"), "{warnings}");
}

/// The type of `first` under another name.
#[derive(Serialize, Deserialize)]
enum Payment {
    Cash { cents: u64, till: u8 },
}

#[workflow(name = "account")]
async fn takes_a_payment(
    cx: &Cx,
    _kind: Kind,
    _is_first: bool,
    _input: Option<Payment>,
) -> Result<()> {
    Ok(())
}

#[test]
fn a_field_that_is_renamed_with_its_type_is_found_on_the_first_read() {
    let payment = || Payment::Cash { cents: 100, till: 1 };
    let reader = Account::<renamed_with_default::Code>::default;

    let mut input = Sim::new(takes_a_payment, (Kind::Input, false, Some(payment())));
    input.change_code(reader);

    let mut signal = Sim::new(reader, (Kind::Signal, false, None));
    signal.typed_signal("deposit", payment());

    let mut result = Sim::new(reader, (Kind::Result, false, None));
    result.task();
    result.done(1, payment());

    for mut sim in [input, signal] {
        let error = sim.try_task().unwrap_err();
        assert!(matches!(error, TaskError::Undecodable { .. }), "{error}");
        assert!(error.to_string().contains("`cents` is ignored"), "{error}");
    }
    // Only a result may be from untyped code.
    result.task();
    assert!(result.problems().contains("`cents` is ignored"), "{}", result.problems());

    let update = codec::encode_update::<Payment>("deposit", payment()).unwrap();
    assert!(codec::decode_args::<renamed_with_default::Deposit>(Some(&update)).is_err());
}

#[test]
fn a_malformed_signal_stays_skipped_for_a_release_that_could_read_it() {
    let mut sim = Sim::new(Account::<first::Code>::default, (Kind::Signal, false, None));
    sim.signal("deposit", json!({"Card": 7}));
    sim.signal("deposit", "nonsense");
    sim.signal("deposit", first::Code::sample());
    sim.task();
    assert!(sim.problems().contains("skipped a signal"));

    assert!(close::<added::Code>(&mut sim).is_err(), "the third was used");
    assert_eq!(close::<variant_added::Code>(&mut sim).unwrap(), 100);
}

#[derive(Debug, thiserror::Error, AppError, Serialize, Deserialize)]
#[error("refused")]
struct FormerName(first::Deposit);

#[test]
fn a_renamed_error_type_keeps_its_value() {
    let mut sim = Sim::new(Account::<first::Code>::default, (Kind::Error, false, None));
    sim.task();
    sim.failed(1, failure::of_error(&FormerName(first::Code::sample())));
    assert_eq!(close::<first::Code>(&mut sim).unwrap(), 100);
}

#[workflow(name = "w")]
async fn grants(cx: &Cx, ask: Updates<()>, _note: Signals<()>) -> Result<f64> {
    ask.recv().await?.1.send(());
    cx.cancelled().await;
    Ok(f64::NAN)
}

#[workflow(name = "w")]
async fn denies(cx: &Cx, ask: Updates<()>) -> Result<()> {
    ask.recv().await?.1.fail(&Error::permanent("no"));
    cx.cancelled().await;
    Ok(())
}

#[test]
fn an_update_cannot_change_between_success_and_failure() {
    let mut granted = Sim::new(grants, ());
    let mut denied = Sim::new(denies, ());
    for sim in [&mut granted, &mut denied] {
        sim.update("u", "ask", ());
        sim.task();
    }

    granted.change_code(denies);
    denied.change_code(grants);
    for sim in [granted, denied] {
        assert!(sim.replay().unwrap_err().to_string().contains("Its sender has that answer"));
    }
}

#[test]
fn a_signal_that_has_lost_its_parameter_is_reported() {
    let mut sim = Sim::new(grants, ());
    sim.typed_signal("_note", ());
    sim.task();
    sim.change_code(denies);
    assert!(sim.replay().unwrap_err().to_string().contains("#[name = \"_note\"]"));
}

#[workflow(name = "w")]
async fn opens_its_inbox_late(cx: &Cx) -> Result<u64> {
    cx.sleep(Duration::from_secs(1)).await?;
    Ok(cx.inbox::<u64>().recv().await?)
}

#[workflow(name = "w")]
async fn names_its_signal(cx: &Cx, deposit: Signals<u64>) -> Result<u64> {
    cx.sleep(Duration::from_secs(1)).await?;
    Ok(deposit.recv().await?)
}

#[test]
fn a_signal_that_has_lost_its_inbox_is_reported() {
    let mut sim = Sim::new(opens_its_inbox_late, ());
    sim.typed_signal("inbox", 100);
    sim.task();

    sim.change_code(names_its_signal);
    assert!(sim.replay().unwrap_err().to_string().contains("#[name = \"inbox\"]"));
}

#[workflow(name = "w")]
async fn continues(cx: &Cx, _note: Signals<()>) -> Result<()> {
    cx.continue_as_new(continues, ()).await
}

#[test]
fn a_carried_signal_that_has_lost_its_parameter_is_reported() {
    let mut sim = Sim::new(continues, ());
    sim.typed_signal("_note", ());
    sim.task();
    assert!(
        sim.next_run(denies).try_task().unwrap_err().to_string().contains("#[name = \"_note\"]")
    );
}

#[test]
fn a_result_that_cannot_be_encoded_fails_the_task() {
    let mut sim = Sim::new(grants, ());
    sim.update("u", "ask", ());
    sim.task();
    sim.cancel();
    assert!(sim.try_task().unwrap_err().to_string().contains("JSON has no NaN"));
}
