//! The system calls and the files of `/proc` and `/sys` that only Linux has.

use std::{
    fs::{self, File},
    io::IoSliceMut,
    num::NonZeroU64,
    path::Path,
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
    rustix::io::preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(bytes)
}

/// Advises the system to drop a range from its page cache. Without a length, the range is the rest of the file.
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
    const TICK: Duration = Duration::from_millis(10);
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The name may have spaces. After it, `utime` and `stime` are the 12th and 13th field (proc_pid_stat(5)).
    let mut ticks =
        stat.rsplit_once(')')?.1.split_whitespace().skip(11).map(|field| field.parse::<u32>().ok());
    Some(TICK * ticks.next()?? + TICK * ticks.next()??)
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

/// The minimum of the physical memory and the limits of the process's cgroup and its ancestors. In a container the
/// cgroup's own path may not exist; its limit is then at the root.
fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut limits =
        Vec::from_iter(read(Path::new("/proc/meminfo")).and_then(|text| bytes_of(&text, "MemTotal:")));

    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, file, cgroup) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            ["0", "", cgroup] => ("/sys/fs/cgroup", "memory.max", cgroup),
            [_, controllers, cgroup] if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", cgroup)
            }
            _ => continue,
        };

        for cgroup in Path::new(cgroup.trim_start_matches('/')).ancestors() {
            // Without a limit, the file contains `max` in version 2 and a huge number in version 1.
            let limit = read(&Path::new(root).join(cgroup).join(file));
            limits.extend(limit.and_then(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        let of_proc = [("/proc/meminfo", "MemTotal:  8 kB\nMemFree:  1 kB\n"), ("/proc/self/cgroup", cgroup)];
        available_bytes(|path| {
            let found = of_proc.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        })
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
        assert_eq!(available("5:cpu:/docker/a\n4:memory:/docker/a\n0::/\n", &container), Some(4_000));
    }

    #[test]
    fn physical_memory_applies_without_a_lower_limit() {
        let unlimited = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(available("4:memory:/\n", &unlimited), Some(8_192));
        assert_eq!(available("", &[]), Some(8_192));
        assert_eq!(available_bytes(|_| None), None);
    }
}
