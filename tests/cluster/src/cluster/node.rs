//! One process of the server.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use everlog_launcher::{Addresses, Process, peer_list};
use rustix::process::{Pid, Signal, kill_process};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Node {
    pub id: usize,
    pub addresses: Addresses,
    pub dir: PathBuf,
    /// Extra arguments of the server.
    pub arguments: Vec<String>,
    /// Excluded from waits, requests and comparisons.
    pub has_left: bool,
    data_dir: PathBuf,
    pub binary: PathBuf,
    process: Option<Process>,
    /// The preloaded fault-injection library; see `machine.c`.
    machine: Option<PathBuf>,
}

impl Node {
    /// Writes the configuration; `start` starts it.
    pub(super) fn new(
        id: usize,
        addresses: &Addresses,
        binary: &Path,
        dir: PathBuf,
        members: &[Addresses],
        settings: &[&str],
    ) -> Result<Self> {
        fs::create_dir_all(&dir)?;
        let (addresses, binary) = (addresses.clone(), binary.to_owned());
        let data_dir = dir.join("data");
        let node = Self {
            id,
            addresses,
            dir,
            data_dir,
            binary,
            process: None,
            machine: None,
            arguments: Vec::new(),
            has_left: false,
        };
        fs::write(node.config_file(), config(&node, members, settings)?)?;
        Ok(node)
    }

    /// Moves the data directory. Call it before the first start.
    pub fn put_data_in(
        &mut self,
        dir: &Path,
        members: &[Addresses],
        settings: &[&str],
    ) -> Result<()> {
        self.data_dir = dir.join(format!("data-{}", self.id));
        Ok(fs::write(self.config_file(), config(self, members, settings)?)?)
    }

    /// Preloads the fault-injection library from the next start on.
    pub(super) fn put_on_faulty_machine(&mut self, library: &Path) {
        self.machine = Some(library.to_owned());
    }

    /// While the disk hangs, the node's writes and syncs block.
    pub fn hang_disk(&self, hangs: bool) -> Result<()> {
        let file = self.dir.join("hangs");
        let done = if hangs { fs::write(file, "") } else { fs::remove_file(file) };
        Ok(done?)
    }

    pub fn set_clock_ahead(&self, by: Duration) -> Result<()> {
        // Written atomically, because the node reads it continuously.
        let (next, file) = (self.dir.join("clock.next"), self.dir.join("clock"));
        fs::write(&next, by.as_secs().to_string())?;
        Ok(fs::rename(next, file)?)
    }

    pub fn config_file(&self) -> PathBuf {
        self.dir.join("everlog.toml")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Kills the process and deletes its data directory.
    pub fn lose_disk(&mut self) -> Result<()> {
        self.kill();
        if self.data_dir.exists() {
            fs::remove_dir_all(&self.data_dir)?;
        }
        Ok(())
    }

    /// Runs an offline command with this node's configuration.
    pub async fn offline(&self, command: &[&str]) -> Result<String> {
        let config = format!("--config={}", self.config_file().display());
        let options: Vec<&str> =
            self.arguments.iter().chain([&config]).map(String::as_str).collect();
        super::admin::run_binary(&self.binary, &[command, &options].concat()).await
    }

    pub fn start(&mut self) -> Result<()> {
        if self.process.is_some() {
            bail!("node {} is running", self.id);
        }

        let mut command = everlog_launcher::server(Command::new(&self.binary));
        command.arg("--config").arg(self.config_file()).args(&self.arguments);
        if let Some(library) = &self.machine {
            command.env("LD_PRELOAD", library).env("EVERLOG_TEST_MACHINE", &self.dir);
        }

        self.process = Some(Process::spawn_logged(&mut command, &self.log_file())?);
        Ok(())
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Kills the process (SIGKILL), even if it is suspended.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Suspends the process (SIGSTOP). It keeps its memory and connections.
    pub fn suspend(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Requests a reload (SIGHUP).
    pub fn reload(&self) -> Result<()> {
        self.signal(Signal::HUP)
    }

    /// Resumes a suspended process (SIGCONT).
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Shuts the process down gracefully (SIGTERM) and returns how long that took.
    pub fn terminate(&mut self, limit: Duration) -> Result<Duration> {
        self.signal(Signal::TERM)?;
        self.wait_exited(limit)
    }

    /// Waits until the process has exited successfully and returns how long that took.
    pub fn wait_exited(&mut self, limit: Duration) -> Result<Duration> {
        let asked = Instant::now();
        loop {
            if let Some(status) = self.exited()? {
                if !status.success() {
                    bail!("node {} exited with {status}\n{}", self.id, self.log_tail());
                }
                self.process = None;
                return Ok(asked.elapsed());
            }
            if asked.elapsed() > limit {
                bail!("node {} did not exit within {limit:?}\n{}", self.id, self.log_tail());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The exit status, if the process has exited.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        match &mut self.process {
            Some(process) => process.exited(),
            None => Ok(None),
        }
    }

    pub fn log_file(&self) -> PathBuf {
        self.dir.join("log")
    }

    pub fn log_tail(&self) -> String {
        everlog_launcher::log_tail(&self.log_file())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let process =
            self.process.as_ref().with_context(|| format!("node {} is not running", self.id))?;
        let pid =
            Pid::from_raw(i32::try_from(process.pid())?).context("a process without an id")?;
        kill_process(pid, signal).with_context(|| format!("signal node {}", self.id))
    }
}

/// Settings that scale a node down, unless a test sets them.
const SMALL_SIZES: [&str; 2] = [
    // A test is shorter than the default interval of checkpoints, and only they move histories to
    // sled.
    "store.checkpoint_bytes=1048576",
    // Tests copy and search data directories.
    "store.ballast_bytes=8388608",
];

/// The node's configuration file.
fn config(node: &Node, members: &[Addresses], settings: &[&str]) -> Result<String> {
    let mut sections: std::collections::BTreeMap<&str, String> = [
        ("api", format!("listen = \"{}\"\n", node.addresses.api)),
        ("metrics", format!("listen = \"{}\"\n", node.addresses.metrics)),
        ("peer", format!("listen = \"{}\"\n", node.addresses.peer)),
        // Detects diverging replicas before the test finishes.
        ("raft", "consistency_check_ms = 1000\n".to_owned()),
    ]
    .into();
    let mut text = format!(
        "node_id = {}\ndata_dir = \"{}\"\nbootstrap_expect = {}\n",
        node.id,
        node.data_dir().display(),
        members.len()
    );
    let key = |setting: &str| setting.split('=').next().map(str::to_owned);
    let is_unset = |size: &&&str| settings.iter().all(|setting| key(setting) != key(size));
    for setting in settings.iter().chain(SMALL_SIZES.iter().filter(is_unset)) {
        let (key, value) = setting
            .split_once('=')
            .with_context(|| format!("{setting} is not a key=value setting"))?;
        match key.split_once('.') {
            Some((section, key)) => {
                writeln!(sections.entry(section).or_default(), "{key} = {value}")?
            }
            None => writeln!(text, "{key} = {value}")?,
        }
    }
    for (section, lines) in sections {
        write!(text, "\n[{section}]\n{lines}")?;
    }
    Ok(text + &peer_list(members))
}
