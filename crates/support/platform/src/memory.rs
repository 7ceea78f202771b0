//! The memory that the process may use, and that it uses. Both are unknown without Linux's `/proc`.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The memory that a machine or a cgroup may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryLimit {
    pub bytes: u64,
    /// The directory of the cgroup that sets the limit, if it has version 2.
    group: Option<PathBuf>,
}

impl MemoryLimit {
    /// Returns the bytes of socket buffers that count against the limit. Only cgroup v2 counts any.
    pub fn socket_bytes(&self) -> u64 {
        let read = |group: &PathBuf| std::fs::read_to_string(group.join("memory.stat")).ok();
        self.group.as_ref().and_then(read).and_then(|stat| field(&stat, "sock")).unwrap_or(0)
    }
}

/// Returns the lowest of the machine's memory and the limits of this process's cgroup and its
/// ancestors. Returns `None` while the process lacks the resources to read them all.
pub fn memory_limit() -> Option<MemoryLimit> {
    let is_incomplete = Cell::new(false);
    let limit = limit_from(&|path| {
        let error = match std::fs::read_to_string(path) {
            Ok(text) => return Some(text),
            Err(error) => error.raw_os_error(),
        };
        if matches!(error, Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) {
            is_incomplete.set(true);
        }
        None
    });

    if is_incomplete.get() { None } else { limit }
}

/// Returns the resident set size of this process in bytes, without the pages of mapped files, which
/// the kernel can drop. The result is wrong by at most `tolerance` bytes.
///
/// If the kernel's counter is not that exact, the kernel walks the page tables instead, which takes
/// milliseconds for each GiB.
pub fn resident_bytes(tolerance: u64) -> Option<u64> {
    static CPUS: LazyLock<u64> = LazyLock::new(crate::online_cpus);

    let page_size = rustix::param::page_size() as u64;
    if counter_error_pages(*CPUS) * page_size > tolerance
        && let Some(bytes) = walked_bytes()
    {
        return Some(bytes);
    }

    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut fields = statm.split(' ').skip(1);
    let resident: u64 = fields.next()?.parse().ok()?;
    let file_backed: u64 = fields.next()?.parse().ok()?;

    Some(resident.saturating_sub(file_backed) * page_size)
}

/// Returns by how many pages `statm` can be wrong. Linux 6.2 to 6.15 leave out each CPU's pending
/// batch (`compute_batch_value` in `lib/percpu_counter.c`). The kernel's version is no evidence,
/// because distributions backport both that change and its fix.
fn counter_error_pages(cpus: u64) -> u64 {
    cpus * (2 * cpus).max(32)
}

/// Returns the exact size of the anonymous pages in bytes. Linux before 4.14 lacks the file.
fn walked_bytes() -> Option<u64> {
    let rollup = std::fs::read_to_string("/proc/self/smaps_rollup").ok()?;
    Some(field(&rollup, "Anonymous:")? << 10)
}

/// Returns the number after the word `name` in a file that has one name on each line.
fn field(text: &str, name: &str) -> Option<u64> {
    let mut words = text.split_whitespace().skip_while(|word| *word != name);
    words.nth(1)?.parse().ok()
}

/// Makes Linux kill this process first when memory runs out. It is for tools that run beside a
/// member, so that they cannot get that member killed.
pub fn volunteer_for_oom_kill() {
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
}

fn limit_from(read: &dyn Fn(&Path) -> Option<String>) -> Option<MemoryLimit> {
    let ungrouped = |bytes| MemoryLimit { bytes, group: None };
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let mut limits = Vec::from_iter(field(&meminfo, "MemTotal:").map(|kib| ungrouped(kib << 10)));

    // Each line is `ID:controllers:path`. Version 2 has one hierarchy, and names no controllers.
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let (mount, files) = if controllers.is_empty() {
            ("/sys/fs/cgroup", &["memory.max", "memory.high"][..])
        } else if controllers.split(',').any(|name| name == "memory") {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..])
        } else {
            continue;
        };

        // A container may see its own cgroup at the mount point, which is the last ancestor.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            let dir = Path::new(mount).join(group);
            let values = files.iter().filter_map(|file| read(&dir.join(file)));
            for bytes in values.filter_map(|text| text.trim().parse().ok()) {
                let group = controllers.is_empty().then(|| dir.clone());
                limits.push(MemoryLimit { bytes, group });
            }
        }

        // Version 1 also reports the limits of ancestors that a container cannot see, such as
        // that of an ECS task.
        if !controllers.is_empty() {
            let mut groups = Path::new(path.trim_start_matches('/')).ancestors();
            let stat =
                groups.find_map(|group| read(&Path::new(mount).join(group).join("memory.stat")));
            let bytes = stat.and_then(|stat| field(&stat, "hierarchical_memory_limit"));
            limits.extend(bytes.map(ungrouped));
        }
    }

    // Of equal limits, the outermost is reached first.
    limits.into_iter().rev().min_by_key(|limit| limit.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        read_limit(cgroup, files).map(|limit| limit.bytes)
    }

    fn read_limit(cgroup: &str, files: &[(&str, &str)]) -> Option<MemoryLimit> {
        let proc = [("/proc/meminfo", "MemTotal:     16 kB\n"), ("/proc/self/cgroup", cgroup)];
        limit_from(&|path| {
            let (_, text) = proc.iter().chain(files).find(|(name, _)| path == Path::new(name))?;
            Some((*text).to_owned())
        })
    }

    #[test]
    fn lowest_limit_of_the_ancestors_applies() {
        let files = [
            ("/sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("/sys/fs/cgroup/a/b/memory.high", "9000\n"),
            ("/sys/fs/cgroup/a/memory.max", "8000\n"),
        ];
        assert_eq!(limit_with("0::/a/b\n", &files), Some(8000));
        assert_eq!(limit_with("0::/a/b\n", &files[..2]), Some(9000));
        assert_eq!(limit_with("0::/a/b\n", &files[..1]), Some(16 << 10));
    }

    #[test]
    fn sockets_are_those_of_the_group_that_sets_the_limit() {
        let files = [
            ("/sys/fs/cgroup/pod/etcd/memory.max", "8000\n"),
            ("/sys/fs/cgroup/pod/memory.max", "8000\n"),
        ];
        let limit = read_limit("0::/pod/etcd\n", &files).unwrap();
        assert_eq!(limit.group, Some("/sys/fs/cgroup/pod".into()));

        let group = tempfile::tempdir().unwrap();
        let stat = "anon 7\nsock 4096\nsock_throttled 2\n";
        std::fs::write(group.path().join("memory.stat"), stat).unwrap();
        assert_eq!(MemoryLimit { group: Some(group.path().into()), ..limit }.socket_bytes(), 4096);
    }

    #[test]
    fn version_1_container_finds_its_limit_at_the_mount_point() {
        let files = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n")];
        assert_eq!(limit_with("5:cpu:/x\n4:memory:/docker/1f\n0::/\n", &files), Some(7000));
    }

    #[test]
    fn version_1_limit_of_a_hidden_ancestor_applies() {
        let files = [
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/sys/fs/cgroup/memory/memory.stat", "rss 1\nhierarchical_memory_limit 6000\n"),
        ];
        assert_eq!(limit_with("4:memory:/ecs/task/1f\n", &files), Some(6000));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn exact_measurement_sees_touched_pages() {
        assert_eq!(counter_error_pages(256) * 4096, 512 << 20);

        let before = resident_bytes(0).unwrap();
        let _touched = std::hint::black_box(vec![1_u8; 64 << 20]);
        let growth = resident_bytes(0).unwrap().saturating_sub(before);
        assert!((32 << 20..128 << 20).contains(&growth), "{growth}");
    }
}
