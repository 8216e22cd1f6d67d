//! `everlog ui`: installs the files of the Web UI.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::Subcommand;

use super::{
    output::Output,
    server::{runtime, signalled},
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Extract the Web UI from the `temporal` CLI, and verify it against a pinned hash.
    Install {
        /// Path to the `temporal` CLI.
        #[arg(long, value_name = "PROGRAM", default_value = "temporal")]
        temporal: PathBuf,
        /// Target directory, to be set as `ui.assets`. Both default to ~/.local/share/everlog.
        #[arg(long, value_name = "DIRECTORY")]
        dir: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
}

pub(super) fn run(Command::Install { temporal, dir, output }: Command) -> Result<()> {
    let dir = dir.unwrap_or_default();
    let path = runtime()?.block_on(async {
        tokio::select! {
            path = everlog_server::ui::install(&temporal, &dir) => path,
            // Dropping the installation kills its child process.
            () = signalled() => Err(anyhow!("the installation was interrupted")),
        }
    })?;

    output.result(
        serde_json::json!({ "path": path.to_string_lossy() }),
        format!(
            "the Web UI is installed as {}; restart a running node to serve it",
            path.display()
        ),
    );
    Ok(())
}
