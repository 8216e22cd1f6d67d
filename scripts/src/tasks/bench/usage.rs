//! Resource usage of processes and directories, as Linux reports it.

use std::{fs, os::linux::fs::MetadataExt, path::Path};

use anyhow::{Context, Result};

const SECTOR_BYTES: u64 = 512;
const TICKS_PER_SECOND: f64 = 100.0;
/// Offsets in `/proc/PID/stat`, after the name: user and system time of the process, and of its exited children.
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
    Ok(fields.skip(field).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

pub fn resident_bytes(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("the process has exited")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? * 1024)
}

/// Bytes written since boot to the device that holds a directory. The per-process counter would count whole pages of
/// the page cache.
pub fn device_bytes(dir: &Path) -> Result<u64> {
    let device = fs::metadata(dir)?.st_dev();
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

/// The disk space of all files in a directory tree.
pub fn dir_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let Ok(metadata) = entry.as_ref().map_err(|_| ()).and_then(|entry| entry.metadata().map_err(|_| ()))
        else {
            // The file was deleted meanwhile.
            continue;
        };
        bytes +=
            if metadata.is_dir() { dir_bytes(&entry?.path())? } else { metadata.st_blocks() * SECTOR_BYTES };
    }
    Ok(bytes)
}
