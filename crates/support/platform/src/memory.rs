//! The memory that the process may use, and that it uses. Both are unknown without Linux's `/proc`.

use std::path::Path;

/// Returns the lowest of the machine's memory and the limits of this process's cgroup and its
/// ancestors, in bytes.
pub fn memory_limit() -> Option<u64> {
    limit_from(&|path| std::fs::read_to_string(path).ok())
}

/// Returns the resident set size of this process in bytes, without the pages of mapped files, which
/// the kernel can drop.
pub fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut fields = statm.split(' ').skip(1);
    let resident: u64 = fields.next()?.parse().ok()?;
    let file_backed: u64 = fields.next()?.parse().ok()?;

    Some(resident.saturating_sub(file_backed) * rustix::param::page_size() as u64)
}

/// Makes Linux kill this process first when memory runs out. It is for tools that run beside a
/// member, so that they cannot get that member killed.
pub fn volunteer_for_oom_kill() {
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
}

fn limit_from(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let total_kib = total.and_then(|text| text.trim_end_matches("kB").trim().parse::<u64>().ok());
    let mut limits = Vec::from_iter(total_kib.map(|kib| kib << 10));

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
            limits.extend(values.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }

    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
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
    fn version_1_container_finds_its_limit_at_the_mount_point() {
        let files = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n")];
        assert_eq!(limit_with("5:cpu:/x\n4:memory:/docker/1f\n0::/\n", &files), Some(7000));
    }
}
