//! What processes and directories use, as Linux counts it.

use std::{fs, os::linux::fs::MetadataExt, path::Path};

use anyhow::{Context, Result};

const SECTOR_BYTES: u64 = 512;
const TICKS_PER_SECOND: f64 = 100.0;
/// Fields of `/proc/PID/stat` behind the name: user and system time of the process, and of its children that have
/// ended.
const OWN_TIMES: usize = 11;
const CHILDREN_TIMES: usize = 13;

pub fn cpu_seconds(pid: u32) -> Result<f64> {
    seconds(pid, OWN_TIMES)
}

/// The processor time of the programs that `work` runs to their end.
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
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("the process has ended")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? * 1024)
}

/// What the device below a directory was given to write since the machine started. A process's own figure counts whole
/// pages of the page cache.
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
    Ok(found.with_context(|| format!("no figures of device {major}:{minor}"))? * SECTOR_BYTES)
}

/// What the files below a directory take on the disk.
pub fn dir_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let Ok(metadata) = entry.as_ref().map_err(|_| ()).and_then(|entry| entry.metadata().map_err(|_| ()))
        else {
            // It went while we looked.
            continue;
        };
        bytes +=
            if metadata.is_dir() { dir_bytes(&entry?.path())? } else { metadata.st_blocks() * SECTOR_BYTES };
    }
    Ok(bytes)
}
