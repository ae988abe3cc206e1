//! A host's disk: its faults, and the virtual times of its files.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sys::statvfs::statvfs;

use super::durability::{Durability, Inode};
use super::namespaces::mount_memory;
use super::tasks::{announce, up_to};

/// Only written data takes memory.
/// JetStream reserves 1 GiB for each pipeline by default.
pub(super) const DISK_BYTES: u64 = 64 << 30;

/// The free space of a disk that has just become small.
pub(crate) const SMALL_DISK_BYTES: u64 = 16 << 20;

const MAX_SLOW_SYNC_TIME: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum DiskState {
    Healthy,
    /// Syncs take up to 700 ms
    Slow,
    /// Syncs neither finish nor fail
    Hung,
    /// Writes and syncs fail with EIO
    Failing,
    /// Reads fail with EIO
    Unreadable,
    /// There is no free block
    Full,
    /// 16 MiB are free
    Small,
}

#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) born: Duration,
    pub(super) modified: Duration,
}

pub(crate) struct Disk {
    pub(crate) root: PathBuf,
    /// The real device, which differs between runs. Programs see `number` instead.
    pub(super) device: u64,
    pub(super) number: u8,
    state: Cell<DiskState>,
    pub(super) times: RefCell<BTreeMap<Inode, Times>>,
    durability: RefCell<Durability>,
}

impl Disk {
    pub(super) fn mount(root: PathBuf, number: u8) -> io::Result<Self> {
        mount_memory(&root, &format!("size={DISK_BYTES},nr_inodes=1m,huge=never"), MsFlags::empty())
            .or_else(|_| mount_memory(&root, &format!("size={DISK_BYTES},nr_inodes=1m"), MsFlags::empty()))?;
        Ok(Self {
            device: fs::metadata(&root)?.dev(),
            number,
            state: Cell::new(DiskState::Healthy),
            times: RefCell::default(),
            durability: RefCell::new(Durability::new(root.join("disk"), root.join(".attic"))?),
            root,
        })
    }

    pub(crate) fn state(&self) -> DiskState {
        self.state.get()
    }

    pub(crate) fn set_state(&self, state: DiskState) -> io::Result<()> {
        if matches!(state, DiskState::Full | DiskState::Small) {
            // Removed files must not free space later, when the disk forgets them.
            self.flush()?;
            let usage = statvfs(&self.root)?;
            let free_bytes = if state == DiskState::Small { SMALL_DISK_BYTES } else { 0 };
            self.resize((usage.blocks() - usage.blocks_free()) * usage.block_size() + free_bytes)?;
        } else if matches!(self.state(), DiskState::Full | DiskState::Small) {
            self.resize(DISK_BYTES)?;
        }
        self.state.set(state);
        announce();
        Ok(())
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        mount_memory(&self.root, &format!("size={bytes}"), MsFlags::MS_REMOUNT)
    }

    /// Makes everything durable, like `sync`. Call this after changing files from outside.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.durability.borrow_mut().flush()
    }

    /// Sets a file's time of modification, after it was written from outside.
    pub(crate) fn touch(&self, path: &Path, wall_time: Duration) -> io::Result<()> {
        self.modify(fs::metadata(path)?.ino(), wall_time);
        Ok(())
    }

    pub(super) fn lose_power(&self) -> io::Result<()> {
        // Old contents may need more room than the present ones.
        let state = self.state();
        self.set_state(DiskState::Healthy)?;
        let recreated = self.durability.borrow_mut().lose_power()?;
        let mut times = self.times.borrow_mut();
        for (old, new) in recreated {
            if let Some(old) = times.remove(&old) {
                times.insert(new, old);
            }
        }
        self.set_state(state)
    }

    /// A file that is seen for the first time was born now.
    pub(super) fn times_of(&self, inode: Inode, wall_time: Duration) -> Times {
        *self.times.borrow_mut().entry(inode).or_insert(Times { born: wall_time, modified: wall_time })
    }

    fn modify(&self, inode: Inode, wall_time: Duration) {
        let born = self.times_of(inode, wall_time).born;
        self.times.borrow_mut().insert(inode, Times { born, modified: wall_time });
    }

    pub(super) fn is_tracked(&self, inode: Inode) -> bool {
        self.durability.borrow().has_file(inode)
    }

    pub(super) fn is_hung(&self) -> bool {
        self.state() == DiskState::Hung
    }

    pub(super) fn check_read(&self, inode: Inode) -> Result<(), Errno> {
        if self.state() == DiskState::Unreadable && self.is_tracked(inode) { Err(Errno::EIO) } else { Ok(()) }
    }

    pub(super) fn check_write(&self) -> Result<(), Errno> {
        if self.state() == DiskState::Failing { Err(Errno::EIO) } else { Ok(()) }
    }

    pub(super) fn before_write(
        &self,
        inode: Inode,
        range: Range<u64>,
        wall_time: Duration,
    ) -> Result<(), Errno> {
        self.check_write()?;
        self.modify(inode, wall_time);
        self.durability.borrow().before_write(inode, range).expect("the old contents are readable");
        Ok(())
    }

    pub(super) fn after_renaming(&self, directories: &[PathBuf], wall_time: Duration) {
        for directory in directories {
            self.touch(directory, wall_time).expect("the directory exists");
        }
        self.durability.borrow_mut().after_renaming(directories).expect("the directory is readable");
    }

    pub(super) fn draw_sync_time(&self, usual: Duration) -> Duration {
        let longest = if self.state() == DiskState::Slow { MAX_SLOW_SYNC_TIME } else { usual };
        longest / 5 + up_to(longest * 4 / 5)
    }

    pub(super) fn sync(&self, inode: Inode) -> Result<(), Errno> {
        self.check_write()?;
        self.durability.borrow_mut().sync(inode);
        Ok(())
    }
}
