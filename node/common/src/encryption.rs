//! Envelope encryption: the operator's master keys wrap the data keys of data directories and
//! backups.

use std::{
    fs,
    io::{self, Read as _},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use everlog_raft_store::Key;
use everlog_util::text;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_POLL_EVERY: Duration = Duration::from_millis(10);
const COMMAND_OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The source of the master keys. If neither field is set, nothing is encrypted.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Encryption {
    /// A file with one master key per line: 32 bytes in Base64. The first one encrypts.
    pub key_file: String,
    /// A shell command that prints the same.
    pub key_command: String,
}

impl Encryption {
    /// Reads the keys, uncached. Blocks. The result is empty only if encryption is off, and is
    /// wiped when dropped.
    pub fn keys(&self) -> Result<Zeroizing<Vec<Key>>> {
        let text = match (self.key_file.as_str(), self.key_command.as_str()) {
            ("", "") => return Ok(Zeroizing::default()),
            (file, "") => {
                let text = text::read(file)
                    .map_err(|error| error.source)
                    .with_context(|| format!("the key file {file} cannot be read"))?;
                // Sync the key file, so that it survives any power cut that its data survives. This
                // may fail on a read-only mount.
                for path in fs::canonicalize(file).iter().flat_map(|path| path.ancestors().take(2))
                {
                    let _ = fs::File::open(path).and_then(|it| it.sync_all());
                }
                text
            }
            (file, command) => {
                ensure!(
                    file.is_empty(),
                    "set `encryption.key_file` or `encryption.key_command`, not both"
                );
                output_of(command, COMMAND_TIMEOUT)?
            }
        };
        let text = Zeroizing::new(text);

        let lines = text.split_ascii_whitespace();
        let mut keys = Zeroizing::new(vec![Key([0; 32]); lines.clone().count()]);
        let are_valid = lines
            .zip(keys.iter_mut())
            .all(|(line, key)| STANDARD.decode_slice(line, &mut key.0) == Ok(32));
        ensure!(
            are_valid && !keys.is_empty(),
            "a master key is 32 bytes in Base64, as from `openssl rand -base64 32`"
        );
        Ok(keys)
    }
}

/// Runs the key command, and kills it after `within`.
#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "another process runs in real time"
)]
fn output_of(command: &str, within: Duration) -> Result<String> {
    use std::time::Instant;

    let mut sh = Command::new("sh");
    let mut child = sh
        .args(["-c", command])
        .stdout(Stdio::piped())
        .spawn()
        .context("the key command cannot be run")?;
    let (sender, printed) = mpsc::channel();
    let stdout = child.stdout.take().context("the key command has no output")?;
    thread::spawn(move || {
        let mut bytes = Zeroizing::new(Vec::new());
        let read = stdout.take(COMMAND_OUTPUT_BYTES_MAX).read_to_end(&mut bytes);
        sender.send(read.and_then(|_| text::decode(&bytes)))
    });

    let deadline = Instant::now() + within;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "the key command failed: {status}");
            let Ok(text) = printed.recv_timeout(deadline.saturating_duration_since(Instant::now()))
            else {
                break;
            };
            return text.context("cannot read the output of the key command");
        }
        thread::sleep(COMMAND_POLL_EVERY);
    }

    child.kill().and_then(|()| child.wait())?;
    bail!("the key command did not exit within {within:?}")
}

/// The size of a wrapped data key.
pub const WRAPPED_BYTES: usize = size_of::<Key>() + Key::OVERHEAD_BYTES;
const WRAPPED: &[u8] = b"everlog data key 1";

pub fn wrap(master: &Key, key: &Key) -> io::Result<Vec<u8>> {
    master.seal(WRAPPED, &key.0)
}

pub fn unwrap(masters: &[Key], wrapped: &[u8]) -> Result<Key> {
    ensure!(
        !masters.is_empty(),
        "it is encrypted, and neither a key file nor a key command is given"
    );
    let key = masters.iter().find_map(|master| {
        Zeroizing::new(master.open(WRAPPED, wrapped)?).as_slice().try_into().ok()
    });
    key.map(Key).context("none of the master keys decrypts it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_key_matches_its_golden_file() {
        let (master, key) = (Key([1; 32]), Key([2; 32]));
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/data-key-1.bin");
        let wrapped = everlog_state::testing::golden_file(path, || wrap(&master, &key).unwrap());
        assert_eq!(unwrap(&[master], &wrapped).unwrap().0, key.0);
    }

    #[test]
    fn keys_may_have_a_byte_order_mark_and_crlf() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [first, second] = [[1; 32], [2; 32]].map(|key| STANDARD.encode(key));
        fs::write(&file, format!("\u{feff}{first}\r\n{second}\r\n")).unwrap();
        let path = file.path().display();
        for (key_file, key_command) in
            [(path.to_string(), String::new()), (String::new(), format!("cat '{path}'"))]
        {
            let keys = Encryption { key_file, key_command }.keys().unwrap();
            assert_eq!(Vec::from_iter(keys.iter().map(|key| key.0)), [[1; 32], [2; 32]]);
        }
    }

    #[test]
    fn a_key_command_prints_fails_or_is_killed() {
        assert_eq!(output_of("echo key", COMMAND_TIMEOUT).unwrap(), "key\n");
        assert!(output_of("echo key; exit 3", COMMAND_TIMEOUT).is_err());
        let late = output_of("exec sleep 600", COMMAND_POLL_EVERY).unwrap_err();
        assert!(late.to_string().contains("did not exit"), "{late}");
    }
}
