//! The system calls and the files of `/proc` and `/sys` that only Linux has.

use std::{
    fs::{self, File},
    io::IoSliceMut,
    num::NonZeroU64,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    fs::{Advice, AtFlags, CWD, StatxFlags},
    io::ReadWriteFlags,
};

use super::ResidentMemory;

/// The directory that has an entry for each open file descriptor.
pub(super) const DESCRIPTORS: &str = "/proc/self/fd";
/// The highest soft limit of open files that a process can request, apart from its hard limit.
pub const DESCRIPTORS_MAX: u64 = u64::MAX;

/// Fills the whole buffer from the page cache without blocking. Returns whether that was possible.
pub(crate) fn read_cached(file: &File, offset: u64, buffer: &mut [u8]) -> bool {
    let bytes = buffer.len();
    rustix::io::preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)
        == Ok(bytes)
}

/// Allocates the blocks of a file's first `bytes` without writing them. Fails with `Unsupported` on
/// a file system that cannot.
pub(crate) fn allocate(file: &File, bytes: u64) -> std::io::Result<()> {
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
}

/// Advises the system to drop a range from its page cache. Without a length, the range is the rest
/// of the file.
pub(crate) fn evict(file: &File, offset: u64, bytes: Option<NonZeroU64>) {
    let _ = rustix::fs::fadvise(file, offset, bytes, Advice::DontNeed);
}

/// The time from the Unix epoch to the creation of a file, if its file system records that.
///
/// `Metadata::created` always fails with musl, which the packages use.
pub(crate) fn creation_time(path: &Path) -> Option<Duration> {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME).ok()?;
    let time = Duration::new(found.stx_btime.tv_sec.try_into().ok()?, found.stx_btime.tv_nsec);
    (found.stx_mask & StatxFlags::BTIME.bits() != 0).then_some(time)
}

/// Adds to the nice value of the calling thread. Best effort.
pub(crate) fn lower_thread_priority(niceness: i32) {
    let _ = rustix::process::nice(niceness);
}

/// The resident memory of this process, if the system reports it.
pub fn resident_memory() -> Option<ResidentMemory> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let anonymous_bytes = bytes_of(&status, "RssAnon:").unwrap_or_default();
    Some(ResidentMemory { total_bytes: bytes_of(&status, "VmRSS:")?, anonymous_bytes })
}

/// The processor time that this process has used, if the system reports it.
pub fn cpu_time() -> Option<Duration> {
    cpu_time_in(&fs::read_to_string("/proc/self/stat").ok()?)
}

fn cpu_time_in(stat: &str) -> Option<Duration> {
    const TICK_MILLIS: u64 = 10;
    // The name may have spaces. After it, `utime` and `stime` are the 12th and 13th field
    // (proc_pid_stat(5)).
    let mut ticks =
        stat.rsplit_once(')')?.1.split_whitespace().skip(11).map(|field| field.parse::<u64>().ok());
    Some(Duration::from_millis(TICK_MILLIS * (ticks.next()?? + ticks.next()??)))
}

/// The cpu limit of this process in cores, if it has one. The standard library rounds it to at
/// least one core.
pub fn cpu_limit_cores() -> Option<f64> {
    limit_cores(|path| fs::read_to_string(path).ok())
}

/// The memory that this process can use, if the system reports it.
pub fn available_memory_bytes() -> Option<u64> {
    available_bytes(|path| fs::read_to_string(path).ok())
}

/// Parses a line such as `MemTotal: 1024 kB` in a file of `/proc`.
fn bytes_of(text: &str, name: &str) -> Option<u64> {
    let kibibytes = text.split_whitespace().skip_while(|word| *word != name).nth(1)?;
    kibibytes.parse::<u64>().ok()?.checked_mul(1024)
}

/// The minimum of the physical memory and the limits of the process's cgroups.
fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| bytes_of(&text, "MemTotal:"));

    let limit_of = |cgroup: PathBuf| {
        // Without a limit, the file contains `max` in version 2 and a huge number in version 1.
        let text = read(&cgroup.join("memory.max"))
            .or_else(|| read(&cgroup.join("memory.limit_in_bytes")))?;
        text.trim().parse::<u64>().ok()
    };
    cgroups(&read, "memory").into_iter().filter_map(limit_of).chain(physical).min()
}

/// The lowest cpu quota of the process's cgroups, divided by its period.
fn limit_cores(read: impl Fn(&Path) -> Option<String>) -> Option<f64> {
    let limit_of = |cgroup: PathBuf| {
        let read = |name| read(&cgroup.join(name));
        // Without a limit, the quota is `max` in version 2 and -1 in version 1.
        let text = read("cpu.max")
            .or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
        let mut micros =
            text.split_whitespace().map(|word| word.parse::<u32>().ok().map(f64::from));
        Some(micros.next()?? / micros.next()??)
    };
    cgroups(&read, "cpu").into_iter().filter_map(limit_of).min_by(f64::total_cmp)
}

/// The directories of the process's cgroup and its ancestors, for one controller. In a container
/// the cgroup's own path may not exist; its limit is then at the root.
fn cgroups(read: impl Fn(&Path) -> Option<String>, controller: &str) -> Vec<PathBuf> {
    let mount = Path::new("/sys/fs/cgroup");
    let mut directories = Vec::new();

    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, cgroup) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            ["0", "", cgroup] => (mount.to_owned(), cgroup),
            [_, names, cgroup] if names.split(',').any(|name| name == controller) => {
                (mount.join(controller), cgroup)
            }
            _ => continue,
        };
        directories
            .extend(Path::new(cgroup.trim_start_matches('/')).ancestors().map(|it| root.join(it)));
    }
    directories
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(cgroup: &str, files: &[(&str, &str)]) -> impl Fn(&Path) -> Option<String> {
        let of_proc =
            [("/proc/meminfo", "MemTotal:  8 kB\nMemFree:  1 kB\n"), ("/proc/self/cgroup", cgroup)];
        move |path| {
            let found = of_proc.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        }
    }

    fn available(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        available_bytes(reader(cgroup, files))
    }

    #[test]
    fn a_cpu_limit_can_be_a_fraction_of_a_core() {
        let pod = [
            ("/sys/fs/cgroup/pod/cpu.max", "50000 100000\n"),
            ("/sys/fs/cgroup/cpu.max", "max 100000\n"),
        ];
        assert_eq!(limit_cores(reader("0::/pod\n", &pod)), Some(0.5));
        assert_eq!(limit_cores(reader("0::/\n", &pod)), None);

        for (quota, cores) in [("150000\n", Some(1.5)), ("-1\n", None)] {
            let files = [
                ("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", quota),
                ("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
            ];
            assert_eq!(limit_cores(reader("5:cpu,cpuacct:/docker/a\n", &files)), cores);
        }
    }

    /// Four busy cores reach 2^32 ticks after four months.
    #[test]
    fn cpu_time_is_read_for_years() {
        let stat = "7 (a b) S 1 7 7 0 -1 0 0 0 0 0 50000000000 100 0 0";
        assert_eq!(cpu_time_in(stat), Some(Duration::from_secs(500_000_001)));
    }

    #[test]
    fn the_lowest_limit_of_the_cgroup_and_its_ancestors_applies() {
        let service = [
            ("/sys/fs/cgroup/system.slice/everlog.service/memory.max", "max\n"),
            ("/sys/fs/cgroup/system.slice/memory.max", "5000\n"),
            ("/sys/fs/cgroup/memory.max", "6000\n"),
        ];
        assert_eq!(available("0::/system.slice/everlog.service\n", &service), Some(5_000));
        assert_eq!(available("0::/\n", &service), Some(6_000));
        let container = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n")];
        assert_eq!(
            available("5:cpu:/docker/a\n4:memory:/docker/a\n0::/\n", &container),
            Some(4_000)
        );
    }

    #[test]
    fn physical_memory_applies_without_a_lower_limit() {
        let unlimited = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(available("4:memory:/\n", &unlimited), Some(8_192));
        assert_eq!(available("", &[]), Some(8_192));
        assert_eq!(available_bytes(|_| None), None);
    }
}
