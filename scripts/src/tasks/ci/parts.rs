//! The parts of CI. To move a part to another tier, change the first word of its line.

use self::{
    Load::{Alone, Busy, Light},
    Tier::{Full, Gate, Nightly},
};
use super::cargo_test;
use crate::{
    Run,
    tasks::{
        build, chaos, client, cluster, conformance, deny, features, fuzz, fuzz_readers, lint,
        mutants, node_sim, package, power_cut, protos, purity, release, sim, slow, soak, tidy,
        upgrade,
    },
};

#[derive(Clone, Copy, PartialEq)]
pub enum Tier {
    /// Every change must pass it. It uses only the build of `cargo test`, and takes at most 15
    /// minutes on two cores.
    Gate,
    /// Runs after the gate, and adds only the build with the profile `ci`. Together they take at
    /// most 90 minutes on two cores.
    Full,
    /// The campaigns, and the parts that need another build of the server.
    Nightly,
}

/// The share of the machine that a part needs; see [`super::schedule`].
#[derive(Clone, Copy, PartialEq)]
pub enum Load {
    /// Mostly waits for timers and processes.
    Light = 1,
    /// Keeps about one core busy.
    Busy = 2,
    /// Uses all cores, or fails on a loaded machine.
    Alone = 3,
}

pub struct Part {
    pub tier: Tier,
    pub load: Load,
    pub name: &'static str,
    pub task: Run,
    pub arguments: &'static [&'static str],
}

const fn part(
    tier: Tier,
    load: Load,
    name: &'static str,
    task: Run,
    arguments: &'static [&'static str],
) -> Part {
    Part { tier, load, name, task, arguments }
}

/// Parts start in this order. Of those that share the machine, the long ones come first, so that
/// they do not finish alone.
pub const PARTS: &[Part] = &[
    part(Gate, Alone, "test", cargo_test, &[]),
    part(Gate, Alone, "tidy", tidy::run, &[]),
    part(Gate, Alone, "purity", purity::run, &[]),
    part(Gate, Alone, "protos", protos::run, &["--check"]),
    part(Gate, Alone, "features", features::run, &[]),
    part(Gate, Alone, "recorded", conformance::unoptimized, RECORDED),
    part(Gate, Alone, "formats", release::unoptimized, FORMATS),
    part(Gate, Alone, "clippy", lint::sources, &[]),
    part(Gate, Alone, "rustdoc", lint::rustdoc, &[]),
    part(Gate, Alone, "new-files", lint::new_files, &[]),
    //
    part(Full, Alone, "build", build::run, &[]),
    part(Full, Alone, "actionlint", lint::workflows, &[]),
    part(Full, Alone, "deny", deny::lock_file, &[]),
    part(Full, Alone, "cluster", cluster::short, &[]),
    part(Full, Alone, "slow", slow::ignored, &[]),
    part(Full, Alone, "engine-seeds", sim::unoptimized, &["--seeds", "20"]),
    part(Full, Alone, "failed-seeds", node_sim::unoptimized, &["--regressions", "--twice=0"]),
    part(Full, Alone, "node-seeds", node_sim::unoptimized, &["--seeds=1", "--twice=0"]),
    part(Full, Busy, "sdk", conformance::run, &["sdk"]),
    part(Full, Light, "operations", conformance::run, &["operations", "-k", NO_CAMPAIGNS]),
    part(Full, Busy, "tutorials", release::without_packages, TUTORIALS),
    part(Full, Busy, "replay", conformance::run, &["--live", "replay", "examples"]),
    part(Full, Busy, "optional", slow::optional, &[]),
    part(Full, Light, "guides", release::without_packages, GUIDES),
    part(Full, Busy, "migration", conformance::run, &["migration", "-k", NO_CAMPAIGNS]),
    part(Full, Light, "security", conformance::run, &["security", "-k", NO_CAMPAIGNS]),
    part(Full, Light, "packages", release::repacked, PACKAGES),
    part(Full, Light, "newer", conformance::run, &["newer", "-k", NO_CAMPAIGNS]),
    part(Full, Light, "ui", conformance::run, &["ui"]),
    // The skipped test starts its own cluster, as it does in `slow`.
    part(Full, Light, "client", client::run, &["--skip=releases::"]),
    part(Full, Light, "cli", conformance::run, &["cli"]),
    part(Full, Light, "local", conformance::run, &["chaos/test_commands.py"]),
    //
    part(Nightly, Alone, "cluster-long", cluster::long, &[]),
    part(Nightly, Alone, "repair", cluster::combinations, &[]),
    part(Nightly, Alone, "chaos", chaos::run, &[]),
    part(Nightly, Alone, "models", slow::campaigns, &[]),
    part(Nightly, Alone, "kit-seeds", chaos::kit, &["--skip", "guide::"]),
    part(Nightly, Alone, "guide-seeds", chaos::kit, &["guide::"]),
    part(Nightly, Alone, "bugs", conformance::run, &["chaos"]),
    part(Nightly, Alone, "fuzz", fuzz::run, &[]),
    part(Nightly, Alone, "fuzz-readers", fuzz_readers::run, &["300"]),
    part(Nightly, Alone, "power-cut", power_cut::run, &[]),
    part(Nightly, Alone, "sim", sim::run, &[]),
    part(Nightly, Alone, "sim-long", sim::run, &["--release", "--seeds", "10000"]),
    part(Nightly, Alone, "node-sim-1", node_sim::fresh_quarter, &["0"]),
    part(Nightly, Alone, "node-sim-2", node_sim::fresh_quarter, &["1"]),
    part(Nightly, Alone, "node-sim-3", node_sim::fresh_quarter, &["2"]),
    part(Nightly, Alone, "node-sim-4", node_sim::fresh_quarter, &["3"]),
    part(Nightly, Alone, "regressions", node_sim::all_regressions, &["--regressions=8"]),
    part(Nightly, Alone, "mutants", mutants::run, &[]),
    part(Nightly, Alone, "live", conformance::run, &["--live", "differential", "cli"]),
    part(Nightly, Alone, "sdk-cluster", conformance::run, &["--nodes=3", "sdk", "cli"]),
    part(Nightly, Alone, "loads", conformance::run, LOADS),
    part(Nightly, Alone, "largest-1", conformance::run, &["--partition=1/3", "largest"]),
    part(Nightly, Alone, "largest-2", conformance::run, &["--partition=2/3", "largest"]),
    part(Nightly, Alone, "largest-3", conformance::run, &["--partition=3/3", "largest"]),
    part(Nightly, Alone, "flood", conformance::run, &["flood"]),
    part(Nightly, Alone, "fields", conformance::run, &["fields"]),
    part(Nightly, Alone, "soak", soak::run, &[]),
    // Its result depends on the day, not only on the commit.
    part(Nightly, Alone, "advisories", deny::run, &[]),
    // Each of these compiles the server, or most of it, once more.
    part(Nightly, Alone, "clippy-others", lint::other_builds, &[]),
    part(Nightly, Alone, "macos", lint::macos, &[]),
    part(Nightly, Alone, "upgrade", upgrade::run, &[]),
    part(Nightly, Alone, "crates", package::run, &[]),
    part(Nightly, Alone, "release-build", release::run, RELEASE_BUILD),
    part(Nightly, Alone, "install", release::without_server, INSTALL),
];

const RECORDED: &[&str] = &["selftest", "differential", "idempotency"];

/// The conformance tests that each keep the machine busy for minutes: thousands of runs, very long
/// histories, or every value of every setting.
macro_rules! campaigns {
    () => {
        "(test_agents.py or test_settings.py or test_leftovers.py or test_dynamic_config.py \
         or test_switch.py or while_servers_are_killed or test_nothing_is_lost_early_or_stuck)"
    };
}
const NO_CAMPAIGNS: &str = concat!("not ", campaigns!());
const LOADS: &[&str] = &["migration", "newer", "operations", "security", "-k", campaigns!()];

// Selections of `tests/release`. `PACKAGES` has every test that no other has, and so any new file.
const FORMATS: &[&str] = &["-k", "test_stability.py and not backup"];
const GUIDES: &[&str] = &[
    "-k",
    "(short or test_guides.py or test_operations.py) and (backup or not test_stability.py)",
];
const TUTORIALS: &[&str] = &["-k", "test_tutorials.py and not short"];
const PACKAGES: &[&str] = &[
    "-k",
    "not (short or test_stability.py or test_guides.py or test_operations.py or test_tutorials.py \
     or needs_release_build or test_chart.py or test_compose.py or test_production.py \
     or test_install_from_git)",
];
/// The deployments need the embedded Web UI.
const RELEASE_BUILD: &[&str] = &[
    "-k",
    "(needs_release_build or test_packages.py or test_chart.py or test_compose.py \
     or test_production.py) and not (short or test_install_from_git)",
];
const INSTALL: &[&str] = &["-k", "test_install_from_git"];
