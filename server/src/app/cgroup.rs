//! The memory and CPU limits of the process's control group, as containers and systemd set them.
//!
//! `/proc/self/cgroup` names the process's group in each hierarchy, and `/proc/self/mountinfo` says which part of that
//! hierarchy is mounted where. The limits of all ancestors apply, so the tightest counts.

use std::path::{Component, Path, PathBuf};

/// Version 1 shows "no limit" as a number near 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// A mount of a control group hierarchy.
struct Mount {
    /// The mount options of version 1, which name its controllers; `None` for version 2.
    controllers: Option<String>,
    /// The group that appears at the mount point. In a container, this is often the container's own.
    root: PathBuf,
    point: PathBuf,
}

/// The control groups of a process. Limits are read anew each time, since a running container can be resized.
pub(super) struct ControlGroups {
    /// The process's directory in `/proc`.
    process: PathBuf,
    mounts: Vec<Mount>,
}

impl ControlGroups {
    /// Those of the process with this directory in `/proc`. Without control groups, there are no limits.
    pub fn of(process: &Path) -> Self {
        Self { process: process.into(), mounts: read(process, "mountinfo").lines().filter_map(mount).collect() }
    }

    /// The memory limit in bytes. `memory.high` counts, too: above it, the kernel slows the process almost to a halt.
    pub fn memory_bytes(&self) -> Option<u64> {
        let (groups, is_v1) = self.groups("memory")?;
        let files: &[&str] = if is_v1 { &["memory.limit_in_bytes"] } else { &["memory.max", "memory.high"] };
        // Version 1 also reports the limit of ancestors that are not mounted.
        let stats = if is_v1 { read(groups.first()?, "memory.stat") } else { String::new() };
        let inherited = stats.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok());
        let visible = groups.iter().flat_map(|group| files.iter().filter_map(|file| number(group, file)));
        inherited.or_else(|| visible.min()).filter(|bytes| (1..UNLIMITED_BYTES).contains(bytes))
    }

    /// The CPU quota, in thousandths of a CPU.
    pub fn cpu_millis(&self) -> Option<u64> {
        let (groups, is_v1) = self.groups("cpu")?;
        let quota = |group: &PathBuf| {
            let (quota_us, period_us): (u64, u64) = if is_v1 {
                (number(group, "cpu.cfs_quota_us")?, number(group, "cpu.cfs_period_us")?)
            } else {
                let text = read(group, "cpu.max");
                let (quota, period) = text.trim().split_once(' ')?;
                (quota.parse().ok()?, period.parse().ok()?)
            };
            quota_us.saturating_mul(1000).checked_div(period_us)
        };
        groups.iter().filter_map(quota).min()
    }

    /// The directories of the process's group for a controller and of its mounted ancestors, and whether they belong to
    /// version 1. Where both versions are mounted, version 2 has the controllers that version 1 lacks.
    fn groups(&self, controller: &str) -> Option<(Vec<PathBuf>, bool)> {
        let has_controller = |list: &str| list.split(',').any(|name| name == controller);
        let text = read(&self.process, "cgroup");
        let mut lines = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let of_v1 = lines.clone().find(|(controllers, _)| has_controller(controllers));
        let (_, group) = of_v1.or_else(|| lines.find(|(controllers, _)| controllers.is_empty()))?;
        let is_v1 = of_v1.is_some();
        let mounts = self.mounts.iter().filter(|mount| mount.controllers.as_deref().map_or(!is_v1, has_controller));
        let directories = mounts.filter_map(|mount| {
            let below = Path::new(group).strip_prefix(&mount.root).ok()?;
            // A group outside the process's namespace starts with `..`, and is not below this mount.
            let is_below = below.components().all(|part| matches!(part, Component::Normal(_)));
            let directories: Vec<_> = below.ancestors().map(|path| mount.point.join(path)).collect();
            // A later mount may hide this one.
            (is_below && directories.first()?.is_dir()).then_some(directories)
        });
        Some((directories.max_by_key(Vec::len)?, is_v1))
    }
}

/// Parses a line of `mountinfo`, if it describes a control group hierarchy.
fn mount(line: &str) -> Option<Mount> {
    let (place, filesystem) = line.split_once(" - ")?;
    let mut filesystem = filesystem.split(' ');
    let controllers = match filesystem.next()? {
        "cgroup" => Some(filesystem.nth(1)?.to_owned()),
        "cgroup2" => None,
        _ => return None,
    };
    // The kernel escapes these characters. Names of systemd's units often contain backslashes.
    let unescaped = |path: &str| path.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\").into();
    let mut paths = place.split(' ').skip(3).map(unescaped);
    Some(Mount { controllers, root: paths.next()?, point: paths.next()? })
}

/// The text of a file; empty if it cannot be read.
fn read(directory: &Path, file: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(directory.join(file)).unwrap_or_default()).into_owned()
}

/// The number in a file. `max` and `-1`, which mean no limit, are none.
fn number(directory: &Path, file: &str) -> Option<u64> {
    read(directory, file).trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 24 0:26 / @/fs rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";
    const V1_UNLIMITED: &str = "9223372036854771712";

    /// The memory limit and CPU quota in a tree of files. `@` in `mounts` stands for the tree's root.
    fn limits(groups: &str, mounts: &str, files: &[(&str, &str)]) -> (Option<u64>, Option<u64>) {
        let root = tempfile::tempdir().unwrap();
        let mounts = format!("22 1 8:1 / / rw - ext4 /dev/sda1 rw\n{mounts}");
        let mounts = mounts.replace('@', root.path().to_str().unwrap());
        for (name, text) in files.iter().chain(&[("cgroup", groups), ("mountinfo", mounts.as_str())]) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        let groups = ControlGroups::of(root.path());
        (groups.memory_bytes(), groups.cpu_millis())
    }

    #[test]
    fn a_container_with_its_own_namespace_has_its_limits_at_the_root() {
        let files = [("fs/memory.max", "536870912"), ("fs/memory.high", "max"), ("fs/cpu.max", "150000 100000")];
        assert_eq!(limits("0::/", V2, &files), (Some(512 << 20), Some(1500)));
        assert_eq!(limits("0::/", V2, &[("fs/memory.max", "max"), ("fs/cpu.max", "max 100000")]), (None, None));
    }

    #[test]
    fn the_tightest_ancestor_of_a_service_counts_and_so_does_memory_high() {
        let files = [
            ("fs/a.slice/memory.max", "3000"),
            ("fs/a.slice/cpu.max", "20000 10000"),
            ("fs/a.slice/b:c.service/memory.max", "4000"),
            ("fs/a.slice/b:c.service/cpu.max", "400000 100000"),
            ("fs/a.slice/other.service/memory.max", "1"),
            ("fs/a.slice/b:c.service/memory.high", "2000"),
        ];
        assert_eq!(limits("0::/a.slice/b:c.service", V2, &files[..5]), (Some(3000), Some(2000)));
        assert_eq!(limits("0::/a.slice/b:c.service", V2, &files).0, Some(2000));
    }

    #[test]
    fn version_1_wins_where_both_are_mounted() {
        let groups = "5:cpuset:/x\n4:memory:/pod/one\n3:cpu,cpuacct:/pod/one\n1:name=systemd:/x\n0::/";
        let mounts = format!(
            "{V2}\n31 24 0:27 / @/set rw - cgroup cgroup rw,cpuset\n32 24 0:28 / @/mem rw - cgroup cgroup rw,memory\n\
             33 24 0:29 / @/cpu rw - cgroup cgroup rw,cpu,cpuacct"
        );
        let files = [
            ("fs/memory.max", "1"),
            ("mem/pod/one/memory.limit_in_bytes", V1_UNLIMITED),
            ("cpu/pod/one/cpu.cfs_quota_us", "-1"),
            ("cpu/pod/one/cpu.cfs_period_us", "100000"),
            ("mem/pod/memory.limit_in_bytes", "5000"),
            ("cpu/pod/cpu.cfs_quota_us", "50000"),
            ("cpu/pod/cpu.cfs_period_us", "100000"),
        ];
        assert_eq!(limits(groups, &mounts, &files), (Some(5000), Some(500)));
        assert_eq!(limits(groups, &mounts, &files[..4]), (None, None));
    }

    #[test]
    fn a_container_without_a_namespace_has_only_its_own_group_mounted() {
        let mounts = "32 24 0:28 /a\\134x2db.scope @/my\\040mem ro master:9 - cgroup cgroup rw,memory";
        let files = [
            ("my mem/memory.limit_in_bytes", "7000"),
            ("my mem/memory.stat", "cache 0\nhierarchical_memory_limit 6000\nhierarchical_memsw_limit 1"),
        ];
        assert_eq!(limits("4:memory:/a\\x2db.scope", mounts, &files[..1]).0, Some(7000));
        assert_eq!(limits("4:memory:/a\\x2db.scope", mounts, &files).0, Some(6000), "an ancestor that is not mounted");
    }

    #[test]
    fn other_groups_and_unreadable_files_set_no_limit() {
        let files = [("fs/memory.max", "1000"), ("other/memory.max", "1000")];
        assert_eq!(limits("0::/../other", V2, &files), (None, None));
        assert_eq!(limits("0::/mine", "30 24 0:26 /theirs @/fs rw - cgroup2 none rw", &files), (None, None));
        assert_eq!(limits("", "", &files), (None, None));
        assert_eq!(limits("0::/", V2, &[("fs/memory.max", "much"), ("fs/cpu.max", "5 0")]), (None, None));
    }
}
