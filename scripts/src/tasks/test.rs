//! `cargo x test`: the tests that need nothing but the Rust toolchain. `cargo x ci`: everything a change must pass.
//!
//! All parts run even when an early one fails, so that one run shows everything, and the output of the tests that
//! failed is shown once more at the end. The simulated power cuts are among the unit tests.
//!
//! One part after the other: what the process tests do, and what is compared with Temporal, depends on
//! time, and both would have the processor to themselves less than any machine of an operator.

use std::time::Instant;

use anyhow::{Result, bail};

use crate::{
    tally::Tally,
    tasks::{client, cluster, conformance, deny, lint, mutant, power_cut, purity, sim, tidy, unit},
    workspace::Workspace,
};

struct Part {
    name: &'static str,
    run: fn(&Workspace, &[String]) -> Result<Tally>,
    /// Its arguments in `cargo x test`, which leaves the others out.
    quick: Option<&'static [&'static str]>,
    /// Its arguments in `cargo x ci`, which has an hour. In `cargo x ci --full` a part has none, and does all.
    ci: &'static [&'static str],
}

/// The process tests that only `cargo x ci --full` runs. Each is a variation of one that stays, but for
/// `no_task_is_lost`: that one needs elections within 1.5 s, which a busy machine cannot promise.
const LONG_CLUSTER_TESTS: &[&str] = &[
    "--skip=a_node_that_leads_nothing",
    "--skip=a_leader_that_is_heard_and_hears_nobody",
    "--skip=a_leader_that_hears_and_is_not_heard",
    "--skip=a_follower_that_comes_back_disturbs_nobody",
    "--skip=two_nodes_that_have_lost_each_other",
    "--skip=cut_and_healed_again_and_again",
    "--skip=a_leader_under_load",
    "--skip=no_task_is_lost_while_the_polled_node_lives",
    "--skip=three_nodes_become_five_and_three_again",
    "--skip=one_node_is_left_and_its_old_copy_does_not_go_on_alone",
    "--skip=shards_leave_nodes_and_come_back_while_leaders_die",
    "--skip=a_new_machine_whose_clock_is_set_late",
    "--skip=a_survivor_goes_on_without_the_majority",
];

const PARTS: &[Part] = &[
    Part { name: "tidy", run: tidy::run, quick: None, ci: &[] },
    Part { name: "purity", run: purity::run, quick: None, ci: &[] },
    // The test that is left out compiles all dependencies of the client once more.
    Part { name: "unit", run: unit::run, quick: Some(&["--", "--skip", "mistakes_do_not_compile"]), ci: &[] },
    Part { name: "power-cut", run: power_cut::on_files, quick: Some(&["50"]), ci: &[] },
    Part { name: "sim", run: sim::run, quick: Some(&["--seeds", "50"]), ci: &[] },
    Part {
        name: "cluster",
        run: cluster::run,
        quick: Some(&["the_leader_of_most_shards"]),
        ci: LONG_CLUSTER_TESTS,
    },
    Part { name: "planted", run: mutant::run, quick: None, ci: &[mutant::SHORT] },
    Part { name: "client", run: client::run, quick: None, ci: &[] },
    Part { name: "conformance", run: conformance::run, quick: None, ci: &[conformance::SHORT] },
    Part { name: "lint", run: lint::run, quick: None, ci: &[] },
    Part { name: "deny", run: deny::run, quick: None, ci: &[] },
];

/// With `--all` it is `cargo x ci`.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    match arguments {
        [] => {
            let hasty = Workspace { root: workspace.root.clone(), is_hasty: true };
            run_parts(&hasty, |part| part.quick)
        }
        [all] if all == "--all" => run_all(workspace, &[]),
        _ => bail!("the only argument is --all; `cargo x unit NAME` runs single tests"),
    }
}

pub fn run_all(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    match arguments {
        [] => run_parts(workspace, |part| Some(part.ci)),
        [full] if full == "--full" => run_parts(workspace, |_| Some(&[])),
        _ => bail!("the only argument is --full"),
    }
}

fn run_parts(
    workspace: &Workspace,
    arguments_of: fn(&Part) -> Option<&'static [&'static str]>,
) -> Result<Tally> {
    let mut total = Tally::default();
    let mut table = Vec::new();
    for part in PARTS {
        let Some(arguments) = arguments_of(part) else { continue };
        println!("=== {}", part.name);
        let started = Instant::now();
        let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        let tally = (part.run)(workspace, &arguments);
        let tally = tally
            .unwrap_or_else(|error| Tally::failure(format!("{}: {error:#}", part.name)))
            .not_empty(part.name);
        table.push(format!(
            "{:12} {:6} ok {:4} failed {:5} s",
            part.name,
            tally.passed,
            tally.failed(),
            started.elapsed().as_secs()
        ));
        total.add(tally);
    }
    for excerpt in &total.excerpts {
        println!("{excerpt}");
    }
    println!("=== all");
    for line in table {
        println!("    {line}");
    }
    Ok(total)
}
