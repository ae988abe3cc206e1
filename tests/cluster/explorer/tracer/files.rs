//! The calls on files. The kernel makes them on a tmpfs, and the host's [`Disk`] is told of each change.

use std::fs;
use std::io::Seek;
use std::mem::offset_of;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc::{self, stat, statfs, statx};
use nix::poll::PollFlags;
use nix::sys::stat::{FileStat, fstat, makedev};

use super::calls::{Answer, DONE, Outcome};
use super::disk::{DISK_BYTES, Disk, DiskState};
use super::tasks::{sleep, until, up_to};
use super::thread::Thread;
use super::trace;
use super::waits::status_flags;

/// How much of each write goes into the trace's hash.
const HASHED_BYTES: u64 = 4_096;

/// `/dev/random` and `/dev/urandom`.
const RANDOM_DEVICES: [u64; 2] = [makedev(1, 8), makedev(1, 9)];

fn is_regular(status: &FileStat) -> bool {
    status.st_mode & libc::S_IFMT == libc::S_IFREG
}

impl Thread {
    pub(super) async fn read_any(&self) -> Outcome {
        let [fd, address, length, ..] = self.arguments();
        let file = self.process.borrow(fd)?;
        let status = fstat(&file)?;
        if RANDOM_DEVICES.contains(&status.st_rdev) && self.call() == libc::SYS_read {
            return self.write_random(address, length);
        }
        if !is_regular(&status) {
            self.wait_if_blocking(&file, 0, PollFlags::POLLIN).await?;
        } else if let Some(disk) = self.host().disk_of(status.st_dev) {
            disk.check_read(status.st_ino)?;
        }
        Ok(Answer::ByKernel)
    }

    pub(super) async fn write_any(&self) -> Outcome {
        let [fd, address, count, position, ..] = self.arguments();
        let mut file = self.process.borrow(fd)?;
        let status = fstat(&file)?;
        if !is_regular(&status) {
            return self.write_without_blocking(&file, 0).await;
        }
        let mut length = 0;
        let is_vector = [libc::SYS_writev, libc::SYS_pwritev].contains(&self.call());
        for index in 0..if is_vector { count } else { 1 } {
            let [start, bytes] =
                if is_vector { self.read_words(address + 16 * index)? } else { [address, count] };
            trace::note_bytes(&self.read(start, bytes.min(HASHED_BYTES) as usize)?);
            length += bytes;
        }
        let Some(disk) = self.host().disk_of(status.st_dev) else { return Ok(Answer::ByKernel) };
        let flags = status_flags(&file)?;
        let start = match self.call() {
            _ if flags.contains(OFlag::O_APPEND) => status.st_size.cast_unsigned(),
            libc::SYS_pwrite64 | libc::SYS_pwritev => position,
            _ => file.stream_position().map_err(|_| Errno::ESPIPE)?,
        };
        disk.before_write(status.st_ino, start..start + length, self.host().wall_time())?;
        if !flags.contains(OFlag::O_DSYNC) {
            return Ok(Answer::ByKernel);
        }
        let written = self.perform()?;
        self.sync().await?;
        Ok(Answer::Value(written))
    }

    /// Handles a call that may change a file's length, and the bytes in this range.
    pub(super) fn resize(&self, range: Range<u64>) -> Outcome {
        let status = fstat(&self.process.borrow(self.arguments()[0])?)?;
        if let Some(disk) = self.host().disk_of(status.st_dev) {
            disk.before_write(status.st_ino, range, self.host().wall_time())?;
        }
        Ok(Answer::ByKernel)
    }

    /// The data becomes durable at some moment during the call. Later writes aren't covered.
    pub(super) async fn sync(&self) -> Outcome {
        let status = fstat(&self.process.borrow(self.arguments()[0])?)?;
        let Some(disk) = self.host().disk_of(status.st_dev) else { return DONE };
        let time = disk.draw_sync_time(self.host().machines.settings.sync_time);
        let before = up_to(time);
        sleep(before).await;
        until(|| !disk.is_hung()).await;
        disk.sync(status.st_ino)?;
        sleep(time - before).await;
        DONE
    }

    pub(super) async fn open(&self) -> Outcome {
        let (name, flags) = match self.arguments() {
            [path, flags, ..] if self.call() == libc::SYS_open => ((None, path), flags),
            [directory, path, flags, ..] => ((Some(directory), path), flags),
        };
        let flags = OFlag::from_bits_truncate(flags as i32);
        if !flags.intersects(OFlag::O_CREAT | OFlag::O_TRUNC) {
            // Hosts have no name server, so each lookup reads this file.
            let lookup_time = self.host().lookup_time.get();
            if lookup_time > Duration::ZERO && self.read_path(name.1)? == Path::new("/etc/hosts") {
                sleep(lookup_time).await;
            }
            return Ok(Answer::ByKernel);
        }
        let path = self.read_path(name.1)?;
        if path == Path::new("/dev/stdout") || path == Path::new("/dev/stderr") {
            // That is the file with the process's output, which a shell would truncate.
            let flags = (flags - OFlag::O_TRUNC - OFlag::O_CREAT) | OFlag::O_APPEND;
            let arguments = [name.1, flags.bits() as u64, 0, 0, 0, 0];
            return self.perform_instead(libc::SYS_open, arguments).map(Answer::Value);
        }
        let Ok(existing) = fs::metadata(self.resolve(name)?) else { return self.change_names(&[name]) };
        if let Some(disk) = self.host().disk_of(existing.dev())
            && flags.contains(OFlag::O_TRUNC)
        {
            disk.before_write(existing.ino(), 0..u64::MAX, self.host().wall_time())?;
        }
        Ok(Answer::ByKernel)
    }

    /// Returns a path by which the tracer finds what the thread means by a directory and a path's address.
    fn resolve(&self, (directory, address): (Option<u64>, u64)) -> Result<PathBuf, Errno> {
        let (own, path) = (PathBuf::from(format!("/proc/{}", self.id)), self.read_path(address)?);
        if let Ok(rest) = path.strip_prefix("/proc/self") {
            return Ok(own.join(rest));
        }
        if let Ok(rest) = path.strip_prefix("/") {
            return Ok(own.join("root").join(rest));
        }
        match directory.map(|fd| fd as i32) {
            None | Some(libc::AT_FDCWD) => Ok(own.join("cwd").join(path)),
            Some(fd) => Ok(own.join(format!("fd/{fd}")).join(path)),
        }
    }

    /// Handles a call that creates, removes or moves these entries of directories.
    pub(super) fn change_names(&self, names: &[(Option<u64>, u64)]) -> Outcome {
        let mut parents = Vec::new();
        for name in names {
            parents.extend(self.resolve(*name)?.parent().map(Path::to_owned));
        }
        let Some(disk) =
            parents.first().and_then(|parent| self.host().disk_of(fs::metadata(parent).ok()?.dev()))
        else {
            return Ok(Answer::ByKernel);
        };
        disk.check_write()?;
        let result = self.perform()?;
        disk.after_renaming(&parents, self.host().wall_time());
        Ok(Answer::Value(result))
    }

    /// Makes the call, and returns the structure that it has filled.
    fn perform_into<T>(&self, address: u64) -> Result<Fields, Errno> {
        self.perform()?;
        self.read(address, size_of::<T>()).map(Fields)
    }

    pub(super) fn stat(&self, address: u64) -> Outcome {
        let mut fields = self.perform_into::<stat>(address)?;
        let Some(disk) = self.host().disk_of(fields.get::<8>(offset_of!(stat, st_dev))) else { return DONE };
        fields.set::<8>(offset_of!(stat, st_dev), disk.number.into());
        let layout = Layout {
            inode: offset_of!(stat, st_ino),
            links: offset_of!(stat, st_nlink),
            times: [offset_of!(stat, st_atime), offset_of!(stat, st_mtime), offset_of!(stat, st_ctime)],
            birth: None,
        };
        fields.describe(disk, &layout, self.host().wall_time());
        self.write(address, &fields.0)?;
        DONE
    }

    pub(super) fn statx(&self) -> Outcome {
        let address = self.arguments()[4];
        let mut fields = self.perform_into::<statx>(address)?;
        let major = fields.get::<4>(offset_of!(statx, stx_dev_major));
        let minor = fields.get::<4>(offset_of!(statx, stx_dev_minor));
        let Some(disk) = self.host().disk_of(makedev(major, minor)) else { return DONE };
        fields.set::<4>(offset_of!(statx, stx_dev_minor), disk.number.into());
        fields.set::<8>(offset_of!(statx, stx_mnt_id), disk.number.into());
        let layout = Layout {
            inode: offset_of!(statx, stx_ino),
            links: offset_of!(statx, stx_nlink),
            times: [offset_of!(statx, stx_atime), offset_of!(statx, stx_mtime), offset_of!(statx, stx_ctime)],
            birth: Some(offset_of!(statx, stx_btime)),
        };
        fields.describe(disk, &layout, self.host().wall_time());
        self.write(address, &fields.0)?;
        DONE
    }

    /// A disk is filled by shrinking it, which programs must not see.
    pub(super) fn statfs(&self) -> Outcome {
        let address = self.arguments()[1];
        let mut fields = self.perform_into::<statfs>(address)?;
        if self.host().disk.state() == DiskState::Full {
            let blocks = DISK_BYTES / fields.get::<8>(offset_of!(statfs, f_bsize));
            fields.set::<8>(offset_of!(statfs, f_blocks), blocks);
        }
        fields.set::<8>(offset_of!(statfs, f_fsid), 0);
        self.write(address, &fields.0)?;
        DONE
    }
}

/// The offsets of the fields that `stat` and `statx` have in common.
struct Layout {
    inode: usize,
    links: usize,
    times: [usize; 3],
    birth: Option<usize>,
}

/// The bytes of one of the kernel's structures.
struct Fields(Vec<u8>);

impl Fields {
    fn get<const BYTES: usize>(&self, offset: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes[..BYTES].copy_from_slice(&self.0[offset..offset + BYTES]);
        u64::from_le_bytes(bytes)
    }

    fn set<const BYTES: usize>(&mut self, offset: usize, value: u64) {
        self.0[offset..offset + BYTES].copy_from_slice(&value.to_le_bytes()[..BYTES]);
    }

    fn set_time(&mut self, offset: usize, time: Duration) {
        self.set::<8>(offset, time.as_secs());
        self.set::<4>(offset + 8, time.subsec_nanos().into());
    }

    /// Replaces the real times with virtual ones, and hides the link that the disk keeps for itself.
    fn describe(&mut self, disk: &Disk, layout: &Layout, wall_time: Duration) {
        let inode = self.get::<8>(layout.inode);
        let times = disk.times_of(inode, wall_time);
        for offset in layout.times {
            self.set_time(offset, times.modified);
        }
        if let Some(offset) = layout.birth {
            self.set_time(offset, times.born);
        }
        self.set::<4>(layout.links, self.get::<4>(layout.links) - u64::from(disk.is_tracked(inode)));
    }
}
