//! The cores of this machine, as Linux describes them in `/sys`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs;
use std::path::Path;

use super::list::parse;

/// The directory in which Linux describes its cores.
const SYS: &str = "/sys";

/// Returns the online cores, whether or not this process may use them.
///
/// Reads `/sys`, because the calling thread's affinity mask shows only the cores that this thread may use.
/// The mask of a pinned thread has only one core.
pub(crate) fn cores() -> Vec<usize> {
    online(Path::new(SYS)).unwrap_or_else(|| {
        core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|core| core.id).collect()
    })
}

/// A logical core, as the OS counts them: each hardware thread of a physical core counts as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Core {
    /// The core's number.
    pub(crate) id: usize,
    /// The lowest id among the hardware threads that share this physical core.
    pub(crate) physical: usize,
    /// The lowest id among the cores that share this core's last-level cache.
    pub(crate) cache: usize,
    /// Its NUMA node.
    pub(crate) node: usize,
    /// True if the core is isolated. The scheduler uses an isolated core only for threads that explicitly
    /// request it.
    pub(crate) isolated: bool,
}

/// The online cores, ordered by number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) cores: Vec<Core>,
}

impl Machine {
    /// Describes this machine. If the OS provides no description, all cores are treated as equal.
    pub(crate) fn this() -> Self {
        let read = Self::read(Path::new(SYS));
        if read.cores.is_empty() { Self::plain(cores()) } else { read }
    }

    /// Reads the description in this directory. Where information is missing, each core is treated as a
    /// physical core, and all share one cache and one node.
    pub(crate) fn read(sys: &Path) -> Self {
        let mut machine = Self::plain(online(sys).unwrap_or_default());
        let isolated = list(&sys.join("devices/system/cpu/isolated")).unwrap_or_default();
        let nodes = nodes(sys);
        for core in &mut machine.cores {
            let directory = sys.join(format!("devices/system/cpu/cpu{}", core.id));
            let lowest = |file: &Path| list(file)?.into_iter().min();
            // Try the newer file name first, because the older name is deprecated.
            core.physical = lowest(&directory.join("topology/core_cpus_list"))
                .or_else(|| lowest(&directory.join("topology/thread_siblings_list")))
                .unwrap_or(core.id);
            core.cache = last_cache(&directory).and_then(|cores| cores.into_iter().min()).unwrap_or(0);
            core.node = nodes.get(&core.id).copied().unwrap_or(0);
            core.isolated = isolated.contains(&core.id);
        }
        machine
    }

    fn plain(mut cores: Vec<usize>) -> Self {
        cores.sort_unstable();
        cores.dedup();
        let core = |id| Core { id, physical: id, cache: 0, node: 0, isolated: false };
        Self { cores: cores.into_iter().map(core).collect() }
    }

    pub(crate) fn core(&self, id: usize) -> Option<&Core> {
        self.cores.iter().find(|core| core.id == id)
    }
}

fn list(file: &Path) -> Option<Vec<usize>> {
    parse(&fs::read_to_string(file).ok()?)
}

fn online(sys: &Path) -> Option<Vec<usize>> {
    list(&sys.join("devices/system/cpu/online")).filter(|cores| !cores.is_empty())
}

/// Returns the cores that share this core's last-level cache.
fn last_cache(core: &Path) -> Option<Vec<usize>> {
    let caches = fs::read_dir(core.join("cache")).ok()?.flatten().filter_map(|entry| {
        let level: u32 = fs::read_to_string(entry.path().join("level")).ok()?.trim().parse().ok()?;
        Some((level, list(&entry.path().join("shared_cpu_list"))?))
    });
    caches.min_by_key(|(level, _)| Reverse(*level)).map(|(_, cores)| cores)
}

/// Returns the node of each core that belongs to one.
fn nodes(sys: &Path) -> HashMap<usize, usize> {
    let mut nodes = HashMap::new();
    for entry in fs::read_dir(sys.join("devices/system/node")).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let node = name.to_str().and_then(|name| name.strip_prefix("node")?.parse::<usize>().ok());
        if let (Some(node), Some(cores)) = (node, list(&entry.path().join("cpulist"))) {
            nodes.extend(cores.into_iter().map(|core| (core, node)));
        }
    }
    nodes
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A temporary `/sys`, removed when dropped.
    struct Fake(PathBuf);

    impl Fake {
        fn new(files: &[(&str, &str)]) -> Self {
            static COUNT: AtomicU32 = AtomicU32::new(0);
            let name =
                format!("disruptor-sys-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
            let root = std::env::temp_dir().join(name);
            fs::create_dir_all(&root).expect("a place for files");
            for (path, text) in files {
                let path = root.join(path);
                fs::create_dir_all(path.parent().expect("in a directory")).expect("a place for files");
                fs::write(path, text).expect("a file");
            }
            Self(root)
        }
    }

    impl Drop for Fake {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    /// Describes a core for tests.
    pub(in super::super) fn core(
        id: usize,
        physical: usize,
        cache: usize,
        node: usize,
        isolated: bool,
    ) -> Core {
        Core { id, physical, cache, node, isolated }
    }

    #[test]
    fn machine_reads_siblings_caches_nodes_and_isolation() {
        let mut files = vec![
            ("devices/system/cpu/online".to_owned(), "0-3,5\n".to_owned()),
            ("devices/system/cpu/isolated".to_owned(), "3\n".to_owned()),
            ("devices/system/node/node0/cpulist".to_owned(), "0,2\n".to_owned()),
            ("devices/system/node/node1/cpulist".to_owned(), "1,3-5\n".to_owned()),
            ("devices/system/node/online".to_owned(), "0-1\n".to_owned()),
        ];
        for (id, siblings) in [(0, "0,2"), (1, "1,3"), (2, "0,2"), (3, "1,3"), (5, "4-5")] {
            let directory = format!("devices/system/cpu/cpu{id}");
            // One core has only the older file name.
            let name = if id == 2 { "thread_siblings_list" } else { "core_cpus_list" };
            files.push((format!("{directory}/topology/{name}"), format!("{siblings}\n")));
            files.push((format!("{directory}/cache/index0/level"), "1\n".to_owned()));
            files.push((format!("{directory}/cache/index0/shared_cpu_list"), format!("{siblings}\n")));
            files.push((format!("{directory}/cache/index3/level"), "3\n".to_owned()));
            let shared = if id % 2 == 0 { "0,2\n" } else { "1,3-5\n" };
            files.push((format!("{directory}/cache/index3/shared_cpu_list"), shared.to_owned()));
        }
        let files: Vec<_> = files.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect();
        let fake = Fake::new(&files);
        let expected = vec![
            core(0, 0, 0, 0, false),
            core(1, 1, 1, 1, false),
            core(2, 0, 0, 0, false),
            core(3, 1, 1, 1, true),
            core(5, 4, 1, 1, false),
        ];
        assert_eq!(Machine::read(&fake.0).cores, expected);
    }

    #[test]
    fn machine_without_a_description_has_equal_cores() {
        let fake =
            Fake::new(&[("devices/system/cpu/online", "0-1\n"), ("devices/system/cpu/isolated", "(null)\n")]);
        let expected = vec![core(0, 0, 0, 0, false), core(1, 1, 0, 0, false)];
        assert_eq!(Machine::read(&fake.0).cores, expected);
        assert!(Machine::read(&fake.0.join("nowhere")).cores.is_empty());
    }

    #[test]
    fn this_machine_has_the_cores_that_are_switched_on() {
        let there: Vec<_> = Machine::this().cores.iter().map(|core| core.id).collect();
        assert!(!there.is_empty());
        assert_eq!(there, cores());
    }
}
