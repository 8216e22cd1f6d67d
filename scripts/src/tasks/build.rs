//! The build of the full CI. It comes first, so that no test has to compete with a long
//! compilation. A part that runs without it builds what it needs.

use anyhow::Result;

use crate::{
    process::{shown, stream},
    tally::Tally,
    tasks::{conformance::CLIENT_PROGRAMS, slow::OPTIONAL_TESTS},
    tools::{BUILD_TIMEOUT, CI_BUILD},
    workspace::Workspace,
};

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    // Not `--all-targets`: the unit tests would compile each crate a second time.
    let mut ours = workspace.cargo(["build", "--bin=everlog", "--test=cluster"]);
    ours.args(CLIENT_PROGRAMS).args(OPTIONAL_TESTS).args(CI_BUILD);

    // Collecting the cases of an SDK builds its programs into the cache.
    let mut sdks = workspace.command("python3");
    sdks.args(["tests/conformance/run.py", "--against-itself", "--collect-only", "-qqq", "sdk"]);

    let mut dist = workspace.command("python3");
    dist.args(["scripts/packaging/build.py", "dist"]);

    let mut tally = Tally::default();
    for mut command in [ours, sdks, dist] {
        let status = stream(&mut command, 2 * BUILD_TIMEOUT, |_| {})?;
        tally.check(status.success(), format!("build: {}", shown(&command)));
    }
    Ok(tally)
}
