//! Moves a whole namespace: passes while the source is live, and then the cutover.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use everlog_proto::cluster::{EndImportRequest, PrepareImportRequest};
use serde_json::json;
use tokio::time::sleep;

use super::{
    destination::Destination,
    digests,
    late_writes::{self, Check},
    left_behind::{self, Kind},
    settings,
    standby::{Pass, Standby},
    workers::Queues,
};
use crate::{client::Client, events::duration, format::printable, output::Output, print_error};

/// The time after which a source's lists are expected to show a run.
const LIST_DELAY: Duration = Duration::from_secs(2);
/// The time after which a pass has usually met all task queues.
const QUEUES_DELAY: Duration = Duration::from_millis(200);
/// A cutover makes this many rounds before it gives up, however long they take.
const ROUNDS_MIN: usize = 2;
const REASONS_SHOWN_MAX: usize = 3;

#[derive(Debug, Args)]
pub(super) struct Cutover {
    /// Make passes until the source is quiet, and then activate the namespace. Stop its clients and
    /// workers first.
    #[arg(long = "cutover", id = "cutover", conflicts_with_all = ["files", "query", "workflow_id", "dry_run", "discard"])]
    is_wanted: bool,
    /// After the cutover, check again that nothing was written at the source since it was copied.
    #[arg(long, conflicts_with_all = ["files", "query", "workflow_id", "dry_run", "discard", "cutover"])]
    verify: bool,
    /// How long the cutover waits for the source to become quiet.
    #[arg(long, requires = "cutover", default_value = "30s", value_parser = duration, value_name = "DURATION")]
    wait: Duration,
    /// Cut over although some runs, schedules or deployments were rejected. They stay at the
    /// source.
    #[arg(long, requires = "cutover")]
    skip_rejected: bool,
    /// Do not look for workers at the source, because you know that they have stopped.
    #[arg(long, requires = "cutover")]
    ignore_pollers: bool,
    /// Do not wait for activities that have started at the source. Complete each by its id, or it
    /// runs again after its timeout.
    #[arg(long, conflicts_with_all = ["files", "query", "workflow_id", "dry_run", "discard"])]
    accept_started_activities: bool,
    /// Accept that these are not copied. Otherwise --cutover and --verify fail if the source has
    /// any.
    #[arg(long, value_name = "KIND,..", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["files", "query", "workflow_id", "dry_run", "discard"])]
    leave_behind: Vec<Kind>,
}

pub(super) async fn run(
    source: &Client,
    destination: &Destination,
    options: &Cutover,
    output: Output,
) -> Result<()> {
    let namespace = &destination.namespace;
    let mut check = Check {
        accepts_activities: options.accept_started_activities,
        leaves: options.leave_behind.clone(),
        ..Check::default()
    };
    let preparation = settings::preparation(source, namespace).await?;
    let preparation = PrepareImportRequest { dry_run: options.verify, ..preparation };
    let prepared = destination.prepare(&preparation).await?;
    if !prepared.is_standby {
        let text = format!(
            "namespace {namespace} is active: it has already been cut over from this source"
        );
        ensure!(options.is_wanted || options.verify, "{text}");

        // An earlier command may have been killed before its own check.
        check.digests = prepared.source_digests;
        late_writes::check(source, destination, check).await?;
        output.result(json!({ "state": "active" }), format!("{text}, which has no later write"));
        return Ok(());
    }
    ensure!(!options.verify, "namespace {namespace} has not been cut over from this source");

    let began = Instant::now();
    let standby = Standby::open(source, destination).await?;
    let pass = if options.is_wanted {
        until_quiet(&standby, source, options).await?
    } else {
        standby.pass(Default::default()).await?
    };
    let history_bytes = standby.end_progress();

    for (entity, why) in &pass.rejected {
        print_error(&format!("{entity}: {why}"));
    }
    let left = left_behind::find(source, &pass.queues).await?;
    let leaves_nothing = if options.is_wanted {
        left_behind::check(&left, &options.leave_behind).context("the copy is still in standby")
    } else {
        // The cutover will fail for these, which is best known before the downtime.
        for finding in &left {
            output.note(finding);
        }
        Ok(())
    };
    let is_complete = pass.rejected.is_empty() || options.skip_rejected;
    let is_active = options.is_wanted && is_complete && leaves_nothing.is_ok();
    if is_active {
        check.digests = standby.digests()?;
        check.digests.extend(digests::of_settings(&preparation)?.map(|it| (it.key, it.digest)));
        let source_digests = check.digests.clone();
        destination.end(EndImportRequest { source_digests, ..standby.contents() }).await?;
    }
    report(&standby, &pass, history_bytes, namespace, is_active.then(|| began.elapsed()), output);

    leaves_nothing?;
    ensure!(
        is_complete,
        "some entities were rejected; resolve that at the source, or cut over with --skip-rejected"
    );
    if is_active {
        output.note_lines(fencing_advice(&source.namespace));
        for activity in &pass.started_activities {
            print_error(&format!(
                "{activity}; complete it by its id, or it runs again after its timeout"
            ));
        }

        sleep(LIST_DELAY).await;
        let rejected = pass.rejected.keys().cloned().collect();
        let check = Check { imports_new: true, skipped: pass.missing, rejected, ..check };
        late_writes::check(source, destination, check).await?;
    }
    Ok(())
}

/// Repeats rounds of a pass and its confirmation, until that finds no change but those of timers.
/// Returns the last confirmation, with the counts of all passes.
async fn until_quiet(standby: &Standby<'_>, source: &Client, options: &Cutover) -> Result<Pass> {
    let live_workers = async |queues: &Queues| {
        if options.ignore_pollers { Ok(Vec::new()) } else { queues.live_workers(source).await }
    };

    let began = Instant::now();
    let mut last = Pass::default();
    let mut rounds = 0;
    loop {
        // Both waits overlap with the pass.
        let probe = async {
            sleep(QUEUES_DELAY).await;
            let queues = standby.queues();
            (live_workers(&queues).await, queues)
        };
        let (pass, (workers, probed), ()) =
            tokio::join!(standby.pass(last.missing), probe, sleep(LIST_DELAY));
        let pass = pass?;
        let mut reasons =
            if probed.covers(&pass.queues) { workers? } else { live_workers(&pass.queues).await? };

        // Its worker no longer polls, but may be shutting down gracefully.
        let started = pass.started_activities.iter().filter(|_| !options.accept_started_activities);
        let started: Vec<String> = started.cloned().collect();

        let copied = last.copied + pass.copied;
        let discarded = last.discarded + pass.discarded;
        last = standby.confirm(&pass).await?;
        last.copied += copied;
        last.discarded += discarded;
        last.started_activities.extend(pass.started_activities);
        last.queues.extend(pass.queues);
        rounds += 1;

        reasons.splice(..0, started.iter().cloned());
        reasons.append(&mut last.changes);
        if reasons.is_empty() {
            return Ok(last);
        }

        let more = reasons.split_off(reasons.len().min(REASONS_SHOWN_MAX)).len();
        reasons.extend((more > 0).then(|| format!("and {more} more")));
        let why = format!("the source is not quiet: {}", reasons.join("; "));
        if rounds >= ROUNDS_MIN && began.elapsed() >= options.wait {
            for activity in started.iter().skip(REASONS_SHOWN_MAX) {
                print_error(activity);
            }
            let accept = if started.is_empty() {
                ""
            } else {
                ". Let its activities finish, or add --accept-started-activities"
            };
            bail!(
                "{why}{accept}. Stop its clients and workers, and repeat the command; the copy is still in standby"
            );
        }
        print_error(&format!("{why}; trying again"));
    }
}

/// `took` is the duration of a successful cutover.
fn report(
    standby: &Standby<'_>,
    pass: &Pass,
    history_bytes: u64,
    namespace: &str,
    took: Option<Duration>,
    output: Output,
) {
    let contents = standby.contents();
    let busy = pass
        .missing
        .values()
        .map(|run_ids| run_ids.len())
        .sum::<usize>()
        .saturating_sub(pass.rejected.len());
    let json = json!({
        "state": if took.is_some() { "active" } else { "standby" },
        "cutover_seconds": took.map(|took| took.as_secs_f64()),
        "imported": pass.copied,
        "discarded": pass.discarded,
        "busy": busy,
        "rejected": pass.rejected,
        "history_bytes": history_bytes,
        "open_runs": contents.open_runs,
        "closed_runs": contents.closed_runs,
        "schedules": contents.schedules,
        "deployments": contents.deployments,
    });

    let counts = [(pass.discarded, "discarded"), (busy, "busy"), (pass.rejected.len(), "rejected")];
    let others: String = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!(", {count} {what}"))
        .collect();
    let state = match took {
        Some(took) => format!(
            "is active after {:.1} s; its workers and clients can use this cluster",
            took.as_secs_f64()
        ),
        None => {
            "is in standby; repeat this command to catch up, and end with --cutover or --discard"
                .to_owned()
        }
    };
    let text = format!(
        "runs: {} imported{others}\ncopy: open runs {}, closed runs {}, schedules {}, deployments {}\n\
         namespace {} {state}",
        pass.copied,
        contents.open_runs,
        contents.closed_runs,
        contents.schedules,
        contents.deployments,
        printable(namespace)
    );
    output.result_lines(json, text);
}

fn fencing_advice(namespace: &str) -> String {
    format!(
        "The source is unchanged, so a forgotten worker would run the same workflows there. Revoke the credentials of \
         its workers and clients, and run --verify. Or run --verify, and then block {namespace:?} in the source's \
         dynamic configuration:\n  \
         frontend.namespaceRPS: [{{value: 0, constraints: {{namespace: {namespace:?}}}}}]"
    )
}
