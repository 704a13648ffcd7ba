//! Memory available under cgroup limits. A container or systemd unit may have less memory than its host. Guest memory
//! is charged to the cgroup that first touches it, and exceeding the limit triggers the OOM killer.

use std::fs;
use std::path::{Path, PathBuf};

use sustain_base::unescape_mount_field;

use crate::limits::CGROUP_DEPTH_MAX;

/// The cgroup version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    /// One hierarchy per controller.
    V1,
    /// A unified hierarchy.
    V2,
}

impl Version {
    /// Files that hold a limit. `memory.high` counts because it would throttle the guest indefinitely.
    fn limits(self) -> &'static [&'static str] {
        match self {
            Self::V1 => &["memory.limit_in_bytes"],
            Self::V2 => &["memory.max", "memory.high"],
        }
    }

    /// The file that reports usage, including descendants.
    fn usage(self) -> &'static str {
        match self {
            Self::V1 => "memory.usage_in_bytes",
            Self::V2 => "memory.current",
        }
    }

    /// The entries of `memory.stat` that count reclaimable page cache.
    fn reclaimable(self) -> [&'static str; 2] {
        match self {
            Self::V1 => ["total_inactive_file", "total_active_file"],
            Self::V2 => ["inactive_file", "active_file"],
        }
    }
}

/// A cgroup's directory, and the root of the visible part of its hierarchy.
#[derive(Debug, PartialEq, Eq)]
struct Cgroup {
    version: Version,
    top: PathBuf,
    dir: PathBuf,
}

/// Bytes available under this process's cgroups, or `None` if they set no limit.
pub(crate) fn memory_left() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    cgroups(&groups, &mounts).iter().filter_map(left_at).min()
}

/// The minimum available across the cgroup and its ancestors.
fn left_at(cgroup: &Cgroup) -> Option<u64> {
    let above = cgroup.dir.ancestors().take_while(|dir| dir.starts_with(&cgroup.top));
    above.take(CGROUP_DEPTH_MAX).filter_map(|dir| left_in(cgroup.version, dir)).min()
}

fn left_in(version: Version, dir: &Path) -> Option<u64> {
    // The root cgroup and cgroups without the memory controller lack these files.
    let read = |name: &str| fs::read_to_string(dir.join(name)).ok();
    let limit = version.limits().iter().filter_map(|name| parse_bytes(&read(name)?)).min()?;
    let used = parse_bytes(&read(version.usage())?)?;
    let reclaimable = parse_stat(&read("memory.stat").unwrap_or_default(), version.reclaimable());
    Some(left(limit, used, reclaimable))
}

fn left(limit: u64, used: u64, reclaimable: u64) -> u64 {
    limit.saturating_sub(used.saturating_sub(reclaimable))
}

/// Parses a byte count. Returns `None` for `max`, which means unlimited.
fn parse_bytes(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Sums the named entries of `memory.stat`.
fn parse_stat(text: &str, names: [&str; 2]) -> u64 {
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    let wanted = pairs.filter(|(name, _)| names.contains(name));
    wanted.filter_map(|(_, bytes)| parse_bytes(bytes)).fold(0, u64::saturating_add)
}

/// Locates a process's memory cgroups from its `/proc/PID/cgroup` and `/proc/PID/mountinfo`.
fn cgroups(groups: &str, mounts: &str) -> Vec<Cgroup> {
    let mut cgroups = Vec::new();
    for line in groups.lines() {
        // The format is id:controllers:path. Id 0 without controllers denotes version 2.
        let mut fields = line.splitn(3, ':');
        let (Some(number), Some(controllers), Some(path)) = (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };
        let version = match controllers {
            "" if number == "0" => Version::V2,
            _ if controllers.split(',').any(|controller| controller == "memory") => Version::V1,
            _ => continue,
        };
        cgroups.extend(mounts.lines().find_map(|mount| cgroup(version, Path::new(path), mount)));
    }
    cgroups
}

/// Resolves a cgroup path under a mount, if the mount belongs to its hierarchy.
fn cgroup(version: Version, path: &Path, mount: &str) -> Option<Cgroup> {
    // Two numbers, device, root, mount point, options, optional fields; then, after a dash, type, source, options.
    let (before, after) = mount.split_once(" - ")?;
    let mut paths =
        before.split(' ').skip(3).map(|field| PathBuf::from(unescape_mount_field(field.as_bytes())));
    let root = paths.next()?;
    let point = paths.next()?;
    let mut after = after.split(' ');
    let (kind, options) = (after.next()?, after.nth(1)?);
    let fits = match version {
        Version::V1 => kind == "cgroup" && options.split(',').any(|option| option == "memory"),
        Version::V2 => kind == "cgroup2",
    };
    if !fits {
        return None;
    }
    // In a container, the mount may start at the container's cgroup, or the path may lie outside the visible part.
    let dir = match path.strip_prefix(&root) {
        Ok(rest) if !rest.starts_with("..") => point.join(rest),
        _ => point.clone(),
    };
    Some(Cgroup { version, top: point, dir })
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";
    const V1: &str = "31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755
35 31 0:32 /docker/ab /sys/fs/cgroup/memory\\040x ro - cgroup cgroup rw,memory
38 31 0:41 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw";

    fn cgroup_at(version: Version, top: &str, dir: &str) -> Cgroup {
        Cgroup { version, top: top.into(), dir: dir.into() }
    }

    #[test]
    fn the_groups_of_both_versions_are_found_by_their_mounts() {
        let unit = "0::/system.slice/sustain.service\n";
        let found = cgroup_at(Version::V2, "/sys/fs/cgroup", "/sys/fs/cgroup/system.slice/sustain.service");
        assert_eq!(cgroups(unit, V2), [found]);
        // A version 1 container sees its own subtree, and both versions are mounted.
        let both = "4:cpu,memory:/docker/ab/unit\n3:cpuset:/\n0::/\n";
        let memory = "/sys/fs/cgroup/memory x";
        let first = cgroup_at(Version::V1, memory, "/sys/fs/cgroup/memory x/unit");
        let second = cgroup_at(Version::V2, "/sys/fs/cgroup/unified", "/sys/fs/cgroup/unified");
        assert_eq!(cgroups(both, V1), [first, second]);
        // A path outside the mount falls back to the mount point.
        let elsewhere = cgroups("4:memory:/other\n0::/../beside\n", V1);
        let tops: Vec<_> = elsewhere.iter().map(|cgroup| cgroup.dir.clone()).collect();
        assert_eq!(tops, [memory, "/sys/fs/cgroup/unified"].map(PathBuf::from));
        for nonsense in ["", "0::", "4:memory", "x:y:/z", "0:memory2:/"] {
            assert_eq!(cgroups(nonsense, V2).len(), usize::from(nonsense == "0::"), "{nonsense}");
            assert_eq!(cgroups(unit, nonsense), []);
        }
    }

    #[test]
    fn page_cache_does_not_count_as_used() {
        assert_eq!(parse_bytes("max\n"), None);
        assert_eq!(parse_bytes("1073741824\n"), Some(1 << 30));
        let stat =
            "anon 5\nfile 90\ninactive_file 30\nactive_file 20\nactive_file_x 1\ntotal_active_file 7\n";
        assert_eq!(parse_stat(stat, Version::V2.reclaimable()), 50);
        assert_eq!(parse_stat(stat, Version::V1.reclaimable()), 7);
        assert_eq!(left(100, 90, 50), 60);
        assert_eq!(left(100, 30, 50), 100);
        assert_eq!(left(100, 200, 50), 0);
    }

    #[test]
    fn the_tightest_limit_among_ancestors_applies() {
        let top = tempfile::tempdir().unwrap();
        let slice = top.path().join("slice");
        let unit = slice.join("unit");
        fs::create_dir_all(&unit).unwrap();
        let write = |dir: &Path, name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
        let cgroup = Cgroup { version: Version::V2, top: top.path().to_owned(), dir: unit.clone() };
        assert_eq!(left_at(&cgroup), None, "no limit anywhere");
        write(&unit, "memory.max", "max\n");
        write(&unit, "memory.high", "max\n");
        write(&unit, "memory.current", "500\n");
        assert_eq!(left_at(&cgroup), None);
        write(&slice, "memory.max", "2000\n");
        write(&slice, "memory.current", "1500\n");
        write(&slice, "memory.stat", "inactive_file 100\nactive_file 1\n");
        assert_eq!(left_at(&cgroup), Some(601));
        write(&unit, "memory.high", "1000\n");
        assert_eq!(left_at(&cgroup), Some(500));
        let old = Cgroup { version: Version::V1, ..cgroup };
        write(&unit, "memory.limit_in_bytes", "9223372036854771712\n");
        write(&unit, "memory.usage_in_bytes", "4096\n");
        assert!(left_at(&old).is_some_and(|left| left > 1 << 62), "version 1 reports no limit as a huge one");
    }
}
