//! Reads the memory limit of this process's control group, in version 1 or 2.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The lowest limit of the group and its visible ancestors, in bytes; `None` if none is below the machine's memory.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    limit_from(|path| fs::read_to_string(path).ok())
}

fn limit_from(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let mut limits = Vec::new();
    for (mount, group) in mounts.lines().filter_map(|line| memory_group(line, &groups)) {
        for directory in group.ancestors().take_while(|directory| directory.starts_with(&mount)) {
            // Above `memory.high` the kernel throttles the process. Version 2 writes "max" for no limit.
            let files = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|name| read(&directory.join(name)));
            limits.extend(files.iter().flatten().filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    let meminfo = read(Path::new("/proc/meminfo"))?;
    let total_kib: u64 = meminfo.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    // Container runtimes can present the limit as the machine's memory, so an equal limit counts.
    limits.into_iter().min().filter(|limit| limit / 1024 <= total_kib)
}

/// If this line of `mountinfo` may hold the memory controller: its mount point, and this process's group in it.
fn memory_group(line: &str, groups: &str) -> Option<(PathBuf, PathBuf)> {
    let (mount, file_system) = line.split_once(" - ")?;
    let controller = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if options.split(',').any(|option| option == "memory") => "memory",
        _ => return None,
    };
    let mut fields = mount.split(' ').skip(3);
    let root = fields.next()?;
    let mount = Path::new(fields.next()?);
    let mut groups = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, group) = groups.find(|(controllers, _)| controllers.split(',').any(|name| name == controller))?;
    // In a container, the root of the mount is often the group itself.
    Some((mount.to_owned(), mount.join(Path::new(group).strip_prefix(root).ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "40 36 0:36 /docker/a /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";
    const V2: &str = "30 24 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        limit_from(|path| match path.to_str()? {
            "/proc/self/cgroup" => Some(groups.to_owned()),
            "/proc/self/mountinfo" => Some(mounts.to_owned()),
            "/proc/meminfo" => Some("MemTotal:       1000 kB\nMemFree: 1 kB\n".to_owned()),
            _ => files.iter().find(|(name, _)| path == Path::new("/sys/fs/cgroup").join(name)).map(|it| it.1.into()),
        })
    }

    #[test]
    fn version_2_takes_the_lowest_limit_of_all_ancestors() {
        let files = [("a/b/memory.max", "max\n"), ("a/b/memory.high", "9000\n"), ("a/memory.max", "8000\n")];
        assert_eq!(limit("0::/a/b\n", V2, &files), Some(8_000));
        assert_eq!(limit("0::/a/b\n", V2, &files[..2]), Some(9_000));
        assert_eq!(limit("0::/a/b\n", V2, &files[..1]), None);
        assert_eq!(limit("0::/\n", V2, &[("memory.max", "7000\n")]), Some(7_000));
    }

    #[test]
    fn version_1_finds_its_group_at_the_root_of_the_mount() {
        let groups = "5:cpu,cpuacct:/b\n4:memory:/docker/a\n0::/\n";
        let file = "memory/memory.limit_in_bytes";
        assert_eq!(limit(groups, V1, &[(file, "6000\n")]), Some(6_000));
        assert_eq!(limit(groups, V1, &[(file, "9223372036854771712\n")]), None);
        assert_eq!(limit("", "", &[]), None);
    }
}
