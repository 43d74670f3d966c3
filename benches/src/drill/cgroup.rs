//! A memory limit for one process, as a container has it.

use std::fs;
use std::path::{Path, PathBuf};

/// A control group below that of this process. It is removed when it is dropped after its process has ended.
pub(super) struct MemoryGroup(PathBuf);

impl MemoryGroup {
    /// `None` unless this process may create groups with a memory limit.
    pub fn confine(pid: u32, limit_bytes: u64) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let (root, parent, limit) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
            Some((_, parent)) => ("/sys/fs/cgroup/memory", parent, "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup", own.lines().find_map(|line| line.strip_prefix("0::/"))?, "memory.max"),
        };
        let path = Path::new(root).join(parent).join(format!("larder-drill-{pid}"));
        fs::create_dir(&path).ok()?;
        let group = Self(path);
        // Only a real control group has these files from the start.
        let set = |name: &str, value: u64| {
            fs::write(Some(group.0.join(name)).filter(|it| it.exists())?, value.to_string()).ok()
        };
        set(limit, limit_bytes)?;
        set("cgroup.procs", pid.into())?;
        Some(group)
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
