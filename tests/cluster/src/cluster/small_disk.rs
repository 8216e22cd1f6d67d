//! A small disk for disk-full tests.
//!
//! It is a fixed-size tmpfs, mounted in a private mount namespace that a helper process keeps
//! alive. It needs no privileges on most systems, and disappears with that process. Where user
//! namespaces are forbidden, `cargo x` reports the tests that need one as skipped.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

const CHUNK_BYTES: usize = 64 << 10;
const MOUNT: &str = r#"mount -t tmpfs -o "size=$1" everlog-test "$2" && echo mounted && read -r _"#;

#[derive(Debug)]
pub struct SmallDisk {
    holder: Child,
    /// The mount point as seen from this process.
    path: PathBuf,
    _mount_point: TempDir,
}

impl SmallDisk {
    /// Fails if this machine does not allow user namespaces.
    pub fn new(bytes: u64) -> Result<Self> {
        let mount_point = TempDir::with_prefix("everlog-disk-")?;
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", "--mount", "sh", "-c", MOUNT, "sh"])
            .arg(bytes.to_string())
            .arg(mount_point.path())
            // The holder exits when this pipe closes, so it never outlives the test.
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut holder = command.spawn().context("cannot run `unshare`")?;
        let mut line = String::new();
        BufReader::new(holder.stdout.take().context("no output")?).read_line(&mut line)?;
        if line.trim() != "mounted" {
            bail!(
                "cannot mount a tmpfs in a user namespace: `unshare` exited with {}",
                holder.wait()?
            );
        }
        let path = Path::new("/proc").join(holder.id().to_string()).join("root");
        let path = path.join(mount_point.path().strip_prefix("/")?);
        Ok(Self { holder, path, _mount_point: mount_point })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fills the disk until only `left_bytes` are free.
    pub fn fill(&self, left_bytes: u64) -> Result<()> {
        let mut filler = File::create(self.filler())?;
        let chunk = vec![1; CHUNK_BYTES];
        let mut filled = 0;
        while filler.write_all(&chunk).is_ok() {
            filled += chunk.len() as u64;
        }
        ensure!(filled >= left_bytes, "only {filled} bytes were free");
        filler.set_len(filled - left_bytes)?;
        Ok(())
    }

    /// Frees the space that [`SmallDisk::fill`] took.
    pub fn free_space(&self) -> Result<()> {
        Ok(fs::remove_file(self.filler())?)
    }

    fn filler(&self) -> PathBuf {
        self.path.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // It may have exited already; `wait` reaps it either way.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
