//! Virtual hosts. Each has its own root directory, disk, address and wall clock.
//!
//! | path on a host | content |
//! |---|---|
//! | `/disk` | what a power failure can change |
//! | `/shared` | the same for all hosts, and never faulty |
//! | `/programs/BUILD` | the programs under test |
//! | `/proc` | fixed files, and a process's own descriptors |

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use std::{fs, io};

use super::clock::Clock;
use super::disk::Disk;
use super::namespaces::{SCRATCH, bind, bind_read_only};
use super::network::Network;
use super::process::{Process, check_limits};
use super::tasks::now;
use super::watchdog;

/// The wall clock at the start of a run: 15 January 2027.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

const FIXED_FILES: [(&str, &str); 5] = [
    ("etc/hosts", "127.0.0.1 localhost\n"),
    ("etc/nsswitch.conf", "hosts: files\n"),
    ("proc/meminfo", "MemTotal: 8388608 kB\n"),
    ("proc/self/status", "VmRSS: 65536 kB\n"),
    ("proc/self/cgroup", "0::/\n"),
];

/// What all hosts of a run have in common.
pub(crate) struct Settings {
    /// The directory that hosts see as `/programs`.
    pub(crate) programs: Option<PathBuf>,
    /// The number of cores that a program is told of.
    pub(crate) cores: u8,
    /// The longest that a healthy disk needs for a sync.
    pub(crate) sync_time: Duration,
    /// Whether threads are held up now and then, as on a busy machine.
    pub(crate) has_stalls: bool,
}

/// All hosts of a run. They last until the process exits, so tasks can borrow them freely.
pub(crate) struct Machines {
    pub(super) settings: Settings,
    pub(super) clock: Clock,
    pub(super) hosts: RefCell<Vec<&'static Host>>,
    pub(crate) network: Network,
    pub(crate) shared: Disk,
}

pub(crate) struct Host {
    pub(crate) machines: &'static Machines,
    pub(crate) name: String,
    pub(crate) address: Cell<Ipv4Addr>,
    pub(crate) disk: Disk,
    /// How far the wall clock is ahead.
    pub(crate) clock_offset_seconds: Cell<i64>,
    /// How long it takes to resolve a name.
    pub(crate) lookup_time: Cell<Duration>,
    pub(crate) has_power: Cell<bool>,
    pub(super) power_failures: Cell<u32>,
    /// Where its programs start.
    pub(crate) working_directory: RefCell<PathBuf>,
    /// Those that haven't ended.
    pub(super) processes: RefCell<Vec<Rc<Process>>>,
}

impl Machines {
    /// The process must have been [isolated](super::isolate).
    pub(crate) fn new(settings: Settings) -> io::Result<&'static Self> {
        check_limits()?;
        watchdog::start()?;
        let shared = Disk::mount(Path::new(SCRATCH).join("shared"), 0)?;
        let hosts = RefCell::default();
        let machines = Self { settings, clock: Clock::new()?, hosts, network: Network::new()?, shared };
        Ok(Box::leak(Box::new(machines)))
    }

    pub(crate) fn add_host(&'static self, name: &str) -> io::Result<&'static Host> {
        let number = self.hosts.borrow().len() as u8 + 1;
        let disk = Disk::mount(Path::new(SCRATCH).join(name), number)?;
        self.furnish(&disk.root)?;
        let host = Box::leak(Box::new(Host {
            machines: self,
            name: name.to_owned(),
            address: Cell::new(Ipv4Addr::new(10, 0, 0, number)),
            disk,
            clock_offset_seconds: Cell::new(0),
            lookup_time: Cell::new(Duration::ZERO),
            has_power: Cell::new(true),
            power_failures: Cell::new(0),
            working_directory: RefCell::new("/tmp".into()),
            processes: RefCell::default(),
        }));
        self.hosts.borrow_mut().push(host);
        Ok(host)
    }

    fn furnish(&self, root: &Path) -> io::Result<()> {
        for directory in ["etc", "dev", "tmp", "proc/self"] {
            fs::create_dir_all(root.join(directory))?;
        }
        for (path, content) in FIXED_FILES {
            fs::write(root.join(path), content)?;
        }
        for name in ["bin", "lib", "lib64", "usr"] {
            let real = Path::new("/").join(name);
            if real.exists() {
                bind_read_only(&real, &root.join(name))?;
            }
        }
        if let Some(directory) = &self.settings.programs {
            bind_read_only(directory, &root.join("programs"))?;
        }
        for device in ["dev/null", "dev/random", "dev/urandom", "dev/zero"] {
            bind(&Path::new("/").join(device), &root.join(device))?;
        }
        bind(Path::new("/proc"), &root.join(".proc"))?;
        symlink("/.proc/self/fd", root.join("proc/self/fd"))?;
        for (name, target) in [("fd", ""), ("stdin", "0"), ("stdout", "1"), ("stderr", "2")] {
            symlink(Path::new("/.proc/self/fd").join(target), root.join("dev").join(name))?;
        }
        symlink("/.proc/self/exe", root.join("proc/self/exe"))?;
        bind(&self.shared.root, &root.join("shared"))
    }
}

impl Host {
    /// Returns where the tracer finds one of this host's absolute paths.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.disk.root.join(path.trim_start_matches('/'))
    }

    /// Makes a directory of the real machine appear at the same absolute path. No fault affects it.
    pub(crate) fn share(&self, directory: &Path) -> io::Result<()> {
        let relative = directory.strip_prefix("/").ok().filter(|it| !it.as_os_str().is_empty());
        let relative =
            relative.ok_or_else(|| io::Error::other("the host needs a root directory of its own"))?;
        bind(directory, &self.disk.root.join(relative))
    }

    /// Returns the time since 1970, as this host sees it.
    pub(crate) fn wall_time(&self) -> Duration {
        let seconds = EPOCH.as_secs().saturating_add_signed(self.clock_offset_seconds.get());
        Duration::from_secs(seconds) + now()
    }

    /// Call this when the host's processes have been killed. Its peers don't see their connections close.
    pub(crate) fn lose_power(&self) -> io::Result<()> {
        self.has_power.set(false);
        self.power_failures.update(|count| count + 1);
        self.disk.lose_power()
    }

    /// Returns the disk that has this device number, unless it belongs to the real machine.
    pub(super) fn disk_of(&self, device: u64) -> Option<&Disk> {
        [&self.disk, &self.machines.shared].into_iter().find(|disk| disk.device == device)
    }
}
