//! CPU and memory limits for server processes, as a container has them.

use crate::process::Launch;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

static NEXT: AtomicU64 = AtomicU64::new(0);

/// The kernel's default period for a CPU quota, in microseconds.
const PERIOD_US: u64 = 100_000;

/// A CPU cgroup below that of this process. It is removed on drop, if its processes have exited.
#[derive(Debug)]
pub struct CpuGroup(PathBuf);

impl CpuGroup {
    /// Creates a group without a limit. Without root or version 1 of cgroups, reports the test as
    /// skipped and returns `None`.
    pub fn create() -> Option<CpuGroup> {
        let group = CpuGroup::try_create();
        if group.is_none() {
            crate::skipped!("a CPU limit needs root and version 1 of cgroups");
        }
        group
    }

    fn try_create() -> Option<CpuGroup> {
        let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let (_, own) = groups.lines().find_map(|line| {
            line.split_once(":cpu:").or_else(|| line.split_once(":cpu,cpuacct:"))
        })?;

        create_below(&format!("/sys/fs/cgroup/cpu{own}")).map(CpuGroup)
    }

    /// Makes the member of `launch` run in this group.
    pub fn configure_member(&self, launch: &mut Launch) {
        enter(&self.0, launch);
    }

    /// Limits the group to a percentage of one CPU, or removes the limit.
    pub fn set_limit(&self, percent: Option<u64>) {
        let quota_us = percent.map_or(-1, |percent| (PERIOD_US * percent / 100) as i64);
        std::fs::write(self.0.join("cpu.cfs_quota_us"), quota_us.to_string())
            .expect("failed to set a CPU quota");
    }
}

impl Drop for CpuGroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// A memory cgroup below that of this process. It is removed on drop, if its processes have exited.
#[derive(Debug)]
pub struct MemoryGroup(PathBuf);

impl MemoryGroup {
    /// Creates a group with a limit, or reports the test as skipped and returns `None`. It needs
    /// root. In version 2, this process must also be in the root group, because any other group
    /// that has processes cannot limit its children.
    pub fn create(limit_mib: usize) -> Option<MemoryGroup> {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let parent = match groups.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, own)) => Some(format!("/sys/fs/cgroup/memory{own}")),
            None => (groups == "0::/\n").then(|| "/sys/fs/cgroup".into()),
        };

        let group = parent.and_then(|parent| create_below(&parent)).map(MemoryGroup);
        let group = group.filter(|group| group.set_limit(limit_mib).is_ok());
        if group.is_none() {
            crate::skipped!("a memory limit needs root, and version 1 of cgroups or .ci/cgroup2");
        }
        group
    }

    /// Returns the path of a file, given its names in versions 1 and 2.
    fn file(&self, v1: &str, v2: &str) -> PathBuf {
        self.0.join(if self.0.join(v1).exists() { v1 } else { v2 })
    }

    pub fn set_limit(&self, mib: usize) -> std::io::Result<()> {
        std::fs::write(self.file("memory.limit_in_bytes", "memory.max"), format!("{mib}M"))
    }

    /// Returns how many processes the kernel has killed for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        let events = std::fs::read_to_string(self.file("memory.oom_control", "memory.events"));
        let events = events.expect("failed to read the group's events");
        let kills = events.lines().find_map(|line| line.strip_prefix("oom_kill "));
        kills.and_then(|kills| kills.parse().ok()).expect("the events should count kills")
    }

    /// Returns the launch of a member in this group.
    pub fn launch(&self, binary: &Path, data_dir: &Path) -> Launch {
        let mut launch = Launch::new(binary, data_dir);
        enter(&self.0, &mut launch);
        launch
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

fn create_below(parent: &str) -> Option<PathBuf> {
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let path = format!("{parent}/oxetcd-{}-{number}", std::process::id());
    std::fs::create_dir(&path).ok()?;
    Some(path.into())
}

fn enter(group: &Path, launch: &mut Launch) {
    let script = format!("echo $$ >{}/cgroup.procs && exec \"$@\"", group.display());
    launch.wrapper.splice(..0, ["sh", "-c", &script, "sh"].map(str::to_owned));
}
