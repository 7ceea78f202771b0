//! CPU limits for server processes, as a container has them.

use crate::process::Launch;
use std::path::PathBuf;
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

        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = format!("/sys/fs/cgroup/cpu{own}/oxetcd-{}-{number}", std::process::id());
        std::fs::create_dir(&path).ok()?;
        Some(CpuGroup(path.into()))
    }

    /// Makes the member of `launch` run in this group.
    pub fn configure_member(&self, launch: &mut Launch) {
        let enter = format!("echo $$ >{}/cgroup.procs && exec \"$@\"", self.0.display());
        launch.wrapper.splice(..0, ["sh", "-c", &enter, "sh"].map(str::to_owned));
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
