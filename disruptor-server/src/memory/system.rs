//! Reads how much memory the process may use, and how much it uses.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit};

/// Returns the lowest of the process's resource limits, its control groups' limits and the machine's memory.
pub(super) fn available_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = [
        getrlimit(Resource::Data).current,
        getrlimit(Resource::As).current,
        cgroup_limit(Path::new("/sys/fs/cgroup"), &groups),
        read_size_in_bytes("/proc/meminfo", "MemTotal:"),
    ];
    limits.into_iter().flatten().min()
}

/// Returns the resident memory of the process.
pub(super) fn resident_bytes() -> Option<u64> {
    read_size_in_bytes("/proc/self/status", "VmRSS:")
}

/// Returns the size in a line such as `MemTotal: 1024 kB`, in bytes.
fn read_size_in_bytes(file: &str, key: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = value.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// Returns the lowest memory limit of the control groups in `groups`, which is the text of
/// `/proc/self/cgroup`. `root` is where control groups are mounted.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    groups.lines().filter_map(|line| limit_of_line(root, line)).min()
}

/// Returns the memory limit of the group in a line of `/proc/self/cgroup`, which is `ID:CONTROLLERS:PATH`.
fn limit_of_line(root: &Path, line: &str) -> Option<u64> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(':')?;
    if controllers.is_empty() {
        // Version 2 of control groups names no controllers.
        lowest_limit(root, group, &["memory.max", "memory.high"])
    } else if controllers.split(',').any(|controller| controller == "memory") {
        lowest_limit(&root.join("memory"), group, &["memory.limit_in_bytes"])
    } else {
        None
    }
}

/// Returns the lowest memory limit of a control group and of its parents, whose limits apply too. `files`
/// names the files in a group's directory that hold limits.
fn lowest_limit(mount: &Path, group: &str, files: &[&str]) -> Option<u64> {
    // In a container, `group` may be a path of the host, such as `/docker/1234`, while the group's files are
    // directly in `mount`. So missing directories are skipped, and the last ancestor is `mount` itself.
    let directories = Path::new(group.trim_start_matches('/')).ancestors().map(|path| mount.join(path));
    let paths = directories.flat_map(|directory| files.iter().map(move |file| directory.join(file)));
    paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_applies() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, text).expect("written");
        };
        let limit = |groups| cgroup_limit(root.path(), groups);
        write("a/b/memory.max", "max\n");
        assert_eq!(limit("0::/a/b\n"), None);
        write("a/memory.max", "900\n");
        assert_eq!(limit("0::/a/b\n"), Some(900));
        write("a/b/memory.high", "800\n");
        assert_eq!(limit("0::/a/b\n"), Some(800));
        write("memory/memory.limit_in_bytes", "700\n");
        assert_eq!(limit("5:cpu:/a\n4:memory:/docker/1234\n0::/\n"), Some(700), "version 1, in a container");
        assert_eq!(limit("5:cpu:/a\n"), None);
    }
}
