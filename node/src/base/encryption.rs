//! The operator's master keys, for data folders and backups.

use std::{
    fs,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use everlog_raft_store::Key;
use serde::{Deserialize, Serialize};

/// Where the master keys come from. Without either, nothing is encrypted.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, clap::Args)]
#[serde(deny_unknown_fields, default)]
pub struct Encryption {
    /// A file with a master key on each line: 32 bytes in Base64. The first one encrypts.
    #[arg(
        long,
        global = true,
        default_value = "",
        hide_default_value = true,
        env = "EVERLOG__ENCRYPTION__KEY_FILE"
    )]
    pub key_file: String,
    /// A shell command that prints the same.
    #[arg(
        long,
        global = true,
        default_value = "",
        hide_default_value = true,
        env = "EVERLOG__ENCRYPTION__KEY_COMMAND"
    )]
    pub key_command: String,
}

impl Encryption {
    /// Reads them anew, and blocks. None only if there is no encryption.
    pub fn keys(&self) -> Result<Vec<Key>> {
        let text = match (self.key_file.as_str(), self.key_command.as_str()) {
            ("", "") => return Ok(Vec::new()),
            (file, "") => {
                let text = fs::read(file).with_context(|| format!("the key file {file} cannot be read"))?;
                // A key must not be lost in a power cut that its data survives. A read-only mount may refuse this.
                for path in fs::canonicalize(file).iter().flat_map(|path| path.ancestors().take(2)) {
                    let _ = fs::File::open(path).and_then(|it| it.sync_all());
                }
                text
            }
            (file, command) => {
                ensure!(file.is_empty(), "set `encryption.key_file` or `encryption.key_command`, not both");
                let output = Command::new("sh").args(["-c", command]).stderr(Stdio::inherit()).output();
                let output = output.context("the key command cannot be run")?;
                ensure!(output.status.success(), "the key command has failed: {}", output.status);
                output.stdout
            }
        };
        let lines = text.split(u8::is_ascii_whitespace).filter(|line| !line.is_empty());
        let keys: Option<Vec<Key>> =
            lines.map(|line| Some(Key(STANDARD.decode(line).ok()?.try_into().ok()?))).collect();
        keys.filter(|keys| !keys.is_empty())
            .context("a master key is 32 bytes in Base64, as from `openssl rand -base64 32`")
    }
}

/// The size of a data key that a master key has sealed.
pub const WRAPPED_BYTES: usize = size_of::<Key>() + Key::OVERHEAD_BYTES;
const WRAPPED: &[u8] = b"everlog data key 1";

pub fn wrap(master: &Key, key: &Key) -> std::io::Result<Vec<u8>> {
    master.seal(WRAPPED, &key.0)
}

pub fn unwrap(masters: &[Key], wrapped: &[u8]) -> Result<Key> {
    ensure!(!masters.is_empty(), "it is encrypted, and neither a key file nor a key command is given");
    let key = masters.iter().find_map(|master| master.open(WRAPPED, wrapped)?.try_into().ok());
    key.map(Key).context("none of the master keys opens it")
}
