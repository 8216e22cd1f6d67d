//! Resource usage of processes and directories, as Linux reports it.

use std::{
    fs::{self, File},
    hash::{BuildHasher, RandomState},
    io::{ErrorKind, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Instant, SystemTime},
};

use anyhow::{Context, Result};

const SECTOR_BYTES: u64 = 512;
const PROBE_BLOCK_BYTES: usize = 4 << 20;
const PROBE_BYTES_MAX: f64 = 2e9;
const TICKS_PER_SECOND: f64 = 100.0;
/// Offsets in `/proc/PID/stat`, after the name: user and system time of the process, and of its
/// exited children.
const OWN_TIMES: usize = 11;
const CHILDREN_TIMES: usize = 13;

pub fn cpu_seconds(pid: u32) -> Result<f64> {
    seconds(pid, OWN_TIMES)
}

/// The processor time of the child processes that `work` waits for.
pub fn cpu_seconds_of<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let before = seconds(std::process::id(), CHILDREN_TIMES)?;
    work()?;
    Ok(seconds(std::process::id(), CHILDREN_TIMES)? - before)
}

fn seconds(pid: u32, field: usize) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    Ok(fields.skip(field).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?
        / TICKS_PER_SECOND)
}

pub fn resident_bytes(pid: u32) -> Result<u64> {
    Ok(counter(pid, "status", "VmRSS:")? * 1024)
}

pub fn peak_resident_bytes(pid: u32) -> Result<u64> {
    Ok(counter(pid, "status", "VmHWM:")? * 1024)
}

/// Bytes written since boot to the device that holds a directory, by all processes.
pub fn device_bytes(dir: &Path) -> Result<u64> {
    let device = fs::metadata(dir)?.dev();
    let major = ((device >> 8) & 0xfff) | ((device >> 32) & !0xfff);
    let minor = (device & 0xff) | ((device >> 12) & !0xff);
    let devices = fs::read_to_string("/proc/diskstats")?;
    let found = devices.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = fields.first()?.parse() == Ok(major) && fields.get(1)?.parse() == Ok(minor);
        is_it.then(|| fields.get(9)?.parse::<u64>().ok()).flatten()
    });
    Ok(found.with_context(|| format!("no statistics for device {major}:{minor}"))? * SECTOR_BYTES)
}

/// Bytes of the page cache that a process has made dirty. A small write counts as a whole folio,
/// which may be far more than reaches the device.
pub fn dirtied_bytes(pid: u32) -> Result<u64> {
    counter(pid, "io", "write_bytes:")
}

/// Bytes that a process has read from files, cached or not.
pub fn read_bytes(pid: u32) -> Result<u64> {
    counter(pid, "io", "rchar:")
}

/// Bytes that a process has written, whether or not they have reached the device.
pub fn written_bytes(pid: u32) -> Result<u64> {
    counter(pid, "io", "wchar:")
}

fn counter(pid: u32, file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let line =
        text.lines().find_map(|line| line.strip_prefix(name)).context("the server has exited")?;
    Ok(line.trim_end_matches("kB").trim().parse()?)
}

/// The speed at which a file in this directory is written and synced. Writes up to `bytes` of
/// random data.
pub fn sequential_bytes_per_second(dir: &Path, bytes: f64) -> Result<f64> {
    let (path, random) = (dir.join("sequential"), RandomState::new());
    let block: Vec<u8> =
        (0..PROBE_BLOCK_BYTES / 8).flat_map(|at| random.hash_one(at).to_le_bytes()).collect();
    let blocks = (bytes.min(PROBE_BYTES_MAX) as usize).div_ceil(PROBE_BLOCK_BYTES);
    let (mut file, began) = (File::create(&path)?, Instant::now());
    (0..blocks).try_for_each(|_| file.write_all(&block))?;
    file.sync_all()?;
    let seconds = began.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok((blocks * PROBE_BLOCK_BYTES) as f64 / seconds)
}

/// The disk space of all files in a directory tree, except for the ballast of a node.
pub fn dir_bytes(dir: &Path) -> Result<u64> {
    bytes_modified_since(dir, SystemTime::UNIX_EPOCH)
}

/// Like [`dir_bytes`], for the files that were written since a time.
pub fn bytes_modified_since(dir: &Path, since: SystemTime) -> Result<u64> {
    let mut bytes = 0;
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    for entry in entries.filter(|entry| !entry.as_ref().is_ok_and(|it| it.file_name() == "ballast"))
    {
        let Ok(metadata) =
            entry.as_ref().map_err(|_| ()).and_then(|entry| entry.metadata().map_err(|_| ()))
        else {
            // The file was deleted meanwhile.
            continue;
        };
        if metadata.is_dir() {
            bytes += bytes_modified_since(&entry?.path(), since)?;
        } else if metadata.modified()? >= since {
            bytes += metadata.blocks() * SECTOR_BYTES;
        }
    }
    Ok(bytes)
}
