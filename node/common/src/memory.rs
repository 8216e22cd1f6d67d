//! The memory budget of a node: its limit, and the shares of the consumers that grow with the load.

use std::{fs, path::Path};

/// The memory that a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    pub limit_bytes: u64,
}

impl MemoryBudget {
    /// The budget for a `memory_limit`. 0 means the limit of the process's cgroup, or else the physical memory. There
    /// is no limit on a system that reports neither.
    pub fn new(memory_limit: u64) -> MemoryBudget {
        let detected = || available_bytes(|path| fs::read_to_string(path).ok());
        let limit_bytes = Some(memory_limit).filter(|limit| *limit > 0).or_else(detected);
        MemoryBudget { limit_bytes: limit_bytes.unwrap_or(i64::MAX as u64) }
    }

    /// The limit of the stored tasks that all shards together offer to their queues. One node may own all those queues.
    pub fn offered_bytes(self) -> usize {
        saturate((self.limit_bytes / 8).min(256 << 20))
    }

    /// The limit of the idle workflows that all shards together cache.
    pub fn workflow_cache_bytes(self) -> usize {
        saturate((self.limit_bytes / 32).min(64 << 20))
    }

    /// The limit of the states that one namespace pins in all shards, for workers and again for long polls.
    pub fn pinned_bytes(self) -> usize {
        saturate(self.limit_bytes / 4)
    }

    /// The limit of the task queues, without their stored tasks.
    pub fn queue_bytes(self) -> usize {
        saturate((self.limit_bytes / 2).min(1792 << 20))
    }

    /// The limit of each of these: outgoing messages, outgoing calls, and Nexus requests that wait for workers.
    pub fn message_bytes(self) -> usize {
        saturate((self.limit_bytes / 16).clamp(64 << 20, 1 << 30))
    }

    /// The limit of the requests in flight, each of which is in memory in several forms.
    pub fn request_bytes(self) -> usize {
        saturate(self.limit_bytes / 8)
    }

    /// The limit of `store.checkpoint_bytes`. While one memtable is flushed, the next may grow to twice that size.
    pub fn memtable_bytes(self) -> usize {
        saturate(self.limit_bytes / 32)
    }

    /// The limit of the keys that a backup sorts. It makes one pass over the histories each time they fill this.
    pub fn backup_bytes(self) -> usize {
        saturate((self.limit_bytes / 16).min(1 << 30))
    }

    /// The limit of `store.cache_bytes`.
    pub fn cache_bytes(self) -> u64 {
        self.limit_bytes / 32
    }
}

fn saturate(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// The resident memory of this process that no file backs, and that the kernel therefore cannot reclaim. `None` if the
/// system does not report it.
pub fn anonymous_bytes() -> Option<u64> {
    bytes_of(&fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

/// Parses a line such as `MemTotal: 1024 kB` in a file of `/proc`.
pub(crate) fn bytes_of(text: &str, name: &str) -> Option<u64> {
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
