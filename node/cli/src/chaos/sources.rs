//! A search of the user's source files for the lines that choose a test's server.

use std::{collections::BTreeSet, net::SocketAddr, path::Path};

use everlog_util::text;
use walkdir::{DirEntry, WalkDir};

use super::USUAL_PORT;

const EXTENSIONS: [&str; 10] = ["py", "ts", "mts", "cts", "js", "mjs", "cjs", "go", "java", "kt"];
/// These have the code of others.
const FOREIGN_DIRS: [&str; 5] =
    ["node_modules", "site-packages", "target", "vendor", "__pycache__"];
/// The command may be started in a home directory.
const ENTRIES_MAX: usize = 50_000;
const FILE_BYTES_MAX: u64 = 1 << 20;
const VERSIONS_MAX: usize = 200;
const VERSION_BYTES_MAX: usize = 100;
/// The number of lines that are named for each reason.
const LINES_MAX: usize = 3;

/// The reasons why a test may miss the injector: the texts that show each, and what to do.
const OBSTACLES: [(&[&str], &str); 5] = [
    (
        &["download_dest_dir", "downloadDir", "DestDir"],
        "the SDK keeps its server in this directory. Remove the option, so that it uses TMPDIR",
    ),
    (
        &["_existing_path", "existing-path", "ExistingPath"],
        "the SDK runs the server at this path. Remove the option, or give it the path of `everlog`",
    ),
    (
        &["NewTestWorkflowEnvironment("],
        "Go's test environment has no server. Use `testsuite.StartDevServer` and a worker instead",
    ),
    (
        &[
            "TestWorkflowEnvironment.newInstance",
            "TestWorkflowExtension.new",
            "TestWorkflowRule.new",
        ],
        "Java's test environment has its own server. Make it use the external service at \
         TEMPORAL_ADDRESS",
    ),
    (
        &["temporalio/auto-setup", "temporalio/temporal:", "temporalio/server"],
        "the test starts Temporal in a container. Connect to TEMPORAL_ADDRESS if it is set",
    ),
];

#[derive(Default)]
pub(super) struct Sources {
    /// The strings that may be versions of a server, such as `v1.6.1`.
    pub(super) versions: BTreeSet<String>,
    /// The places of each of the [`OBSTACLES`], as `FILE:LINE`.
    places: [Vec<String>; OBSTACLES.len()],
    /// The places that name the usual port.
    usual_ports: Vec<String>,
}

impl Sources {
    /// Reads the files below `root`. Those that cannot be read are left out.
    pub(super) fn scan(root: &Path) -> Sources {
        let mut sources = Sources::default();
        let entries = WalkDir::new(root).sort_by_file_name().into_iter().filter_entry(is_own);
        for entry in entries.flatten().take(ENTRIES_MAX).filter(is_source) {
            let Ok(text) = text::read(entry.path()) else { continue };
            let file = entry.path().strip_prefix(root).unwrap_or(entry.path());
            sources.add(file, &text);
        }
        sources
    }

    fn add(&mut self, file: &Path, text: &str) {
        // A version may be a constant in a file of its own.
        let capacity = VERSIONS_MAX.saturating_sub(self.versions.len());
        let strings = text.split(['"', '\'', '`']);
        self.versions.extend(strings.filter(|it| is_version(it)).take(capacity).map(str::to_owned));

        if !text.contains("temporal") {
            return;
        }
        let usual_port = format!(":{USUAL_PORT}");
        for (index, line) in text.lines().enumerate() {
            let place = || format!("{}:{}", file.display(), index + 1);
            for ((texts, _), places) in OBSTACLES.iter().zip(&mut self.places) {
                if texts.iter().any(|text| line.contains(text)) {
                    places.push(place());
                }
            }
            if line.contains(&usual_port) && !line.contains("TEMPORAL_ADDRESS") {
                self.usual_ports.push(place());
            }
        }
    }

    /// Explains the lines that may keep tests from the servers of `everlog chaos`, whose cluster is
    /// at `address`.
    pub(super) fn obstacles(&self, address: SocketAddr) -> Vec<String> {
        let mut all: Vec<_> = self.places.iter().zip(OBSTACLES.map(|(_, advice)| advice)).collect();
        if address.port() != USUAL_PORT {
            let advice = "the cluster is at another port. Prefer TEMPORAL_ADDRESS if it is set";
            all.push((&self.usual_ports, advice));
        }

        let mut lines = Vec::new();
        for (places, advice) in all {
            lines.extend(places.iter().take(LINES_MAX).map(|place| format!("{place}: {advice}")));
        }
        lines
    }
}

fn is_own(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy();
    entry.depth() == 0 || !(name.starts_with('.') || FOREIGN_DIRS.contains(&&*name))
}

fn is_source(entry: &DirEntry) -> bool {
    let extension = entry.path().extension().unwrap_or_default();
    EXTENSIONS.iter().any(|known| extension == *known)
        && entry.metadata().is_ok_and(|it| it.is_file() && it.len() <= FILE_BYTES_MAX)
}

/// Whether a string begins like `v1.`, and can be part of a file name.
fn is_version(text: &str) -> bool {
    matches!(text.as_bytes(), [b'v', b'0'..=b'9', b'.', ..])
        && text.len() <= VERSION_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-+_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn versions_and_obstacles_are_found_in_the_users_own_files() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let text = "import temporalio\nVERSION = 'v1.6.1-server-1.31'\nPATH = 'v1./../x'\n\
                    start_local(download_dest_dir=here)\nconnect('localhost:7233')\n";
        for dir in ["tests", "node_modules"] {
            fs::create_dir(root.path().join(dir))?;
            fs::write(root.path().join(dir).join("conftest.py"), text)?;
        }

        let sources = Sources::scan(root.path());
        assert_eq!(Vec::from_iter(&sources.versions), ["v1.6.1-server-1.31"]);

        let places = |port| {
            let obstacles = sources.obstacles(([127, 0, 0, 1], port).into());
            Vec::from_iter(
                obstacles.iter().filter_map(|it| Some(it.split_once(": ")?.0.to_owned())),
            )
        };
        assert_eq!(places(USUAL_PORT), ["tests/conftest.py:4"]);
        assert_eq!(places(1), ["tests/conftest.py:4", "tests/conftest.py:5"]);
        Ok(())
    }
}
