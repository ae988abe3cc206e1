//! All operations that touch the disk. With the feature `faults`, each operation is a named step, where a
//! test can kill the process or inject an error.

mod direct;
mod directory;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::OFlags;

pub(crate) use self::direct::{BLOCK, Direct, to_block};
pub(crate) use self::directory::{Directory, Entry};
use crate::error::Error;

#[cfg(feature = "faults")]
use disruptor_crash::disk;

/// The name of a segment or a copy until it is complete.
pub(crate) const UNFINISHED: &str = "next.unfinished";

/// Makes a change on disk, relative to the open directory. Under a crash harness the change goes through the
/// harness's log, which identifies files by their paths.
macro_rules! change {
    ($logged:expr, $held:expr) => {{
        #[cfg(feature = "faults")]
        let changed = if disk::is_logged() { $logged } else { $held };
        #[cfg(not(feature = "faults"))]
        let changed = $held;
        changed
    }};
}

/// Names a step by its operation and its phase.
macro_rules! point {
    ($path:expr, $what:expr, $when:literal) => {
        #[cfg(feature = "faults")]
        crate::faults::reached($path, $what, $when)?;
        #[cfg(not(feature = "faults"))]
        let _ = ($path, $what);
    };
}

/// Writes all of `bytes` at `offset`.
#[inline]
pub(crate) fn write_at(
    file: &File,
    path: &Path,
    what: &'static str,
    bytes: &[u8],
    offset: u64,
) -> Result<(), Error> {
    write_to(file, None, path, what, bytes, offset)
}

/// Like `write_at`, but with direct writes where possible. `direct` is a second handle to the same file.
#[inline]
pub(crate) fn write_to(
    file: &File,
    direct: Option<&Direct>,
    path: &Path,
    what: &'static str,
    bytes: &[u8],
    offset: u64,
) -> Result<(), Error> {
    let written = || -> io::Result<()> {
        point!(path, what, "write.before");
        #[cfg(feature = "faults")]
        {
            crate::faults::writes(file, path, offset, bytes.len(), direct.is_some());
            if crate::faults::is_armed(path, what, "write.half") {
                // Write half of the bytes, even if that ends in the middle of a frame.
                disk::write_at(file, &bytes[..bytes.len() / 2], offset)?;
            }
            crate::faults::reached(path, what, "write.half")?;
        }
        #[cfg(feature = "faults")]
        let change = disk::writing(file, offset, bytes.len() as u64)?;
        match direct {
            Some(direct) => direct.write_all_at(file, bytes, offset)?,
            None => file.write_all_at(bytes, offset)?,
        }
        #[cfg(feature = "faults")]
        change.done()?;
        point!(path, what, "write.after");
        Ok(())
    };
    written().map_err(Error::io("write", path))
}

/// Reserves blocks for a hole, which still reads as zeroes. Returns false if the file system can't.
pub(crate) fn allocate(file: &File, path: &Path, range: Range<u64>) -> Result<bool, Error> {
    use rustix::io::{Errno, retry_on_intr};

    let (flags, length) = (rustix::fs::FallocateFlags::empty(), range.end - range.start);
    if !cfg!(target_os = "linux") {
        return Ok(false);
    }
    match retry_on_intr(|| rustix::fs::fallocate(file, flags, range.start, length)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
        allocated => allocated.map(|()| true).map_err(|it| Error::io("allocate space in", path)(it.into())),
    }
}

/// Syncs the file's data, and its size if that has changed.
#[inline]
pub(crate) fn sync(file: &File, path: &Path, what: &'static str) -> Result<(), Error> {
    let synced = || -> io::Result<()> {
        point!(path, what, "sync.before");
        change!(disk::sync(file), file.sync_data())?;
        point!(path, what, "sync.after");
        Ok(())
    };
    let synced = synced();
    #[cfg(feature = "faults")]
    crate::faults::syncs(file, path, synced.is_ok());
    synced.map_err(Error::io("sync", path))
}

/// Turns direct reads, which bypass the page cache, on or off, if the file system supports them.
pub(crate) fn read_directly(file: &File, directly: bool) {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    {
        let flags = if directly { OFlags::DIRECT } else { OFlags::empty() };
        // A file system without direct reads rejects or ignores the flag.
        let _ = rustix::fs::fcntl_setfl(file, flags);
    }
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = (file, directly);
}

/// The largest unit in which Linux caches and evicts a file. Linux uses groups (folios) of up to 2^11 pages,
/// each aligned to its size, so no group crosses a multiple of this value.
pub(crate) fn largest_group() -> u64 {
    (rustix::param::page_size() as u64) << 11
}

/// Makes the kernel write back part of a file and evict it from the page cache, so that it is read from the
/// disk again. Pages that another process has mapped or is reading stay cached.
///
/// After a failed write-back, Linux still serves the pages that it could not write. On ext4, a new write to
/// such a page may not reach the disk either, although the sync succeeds: the page has to be evicted first.
pub(crate) fn drop_from_memory(file: &File, path: &Path, range: Range<u64>) {
    // Sync first. The kernel writes a dirty page before evicting it, but may evict the page even if that
    // write fails. We can ignore the error here, because a running writer gets the same error from its own
    // sync.
    let _ = sync(file, path, "doubtful");
    #[cfg(any(target_os = "linux", target_os = "android"))]
    {
        // Only page groups (folios) that are entirely within the range are evicted.
        let group = largest_group();
        let (from, end) = (range.start / group * group, range.end.next_multiple_of(group));
        let length = std::num::NonZeroU64::new(end - from);
        // If the hint is rejected, the pages stay cached, as they do on systems without such a hint.
        let _ = rustix::fs::fadvise(file, from, length, rustix::fs::Advice::DontNeed);
    }
    #[cfg(feature = "faults")]
    crate::faults::drops(file, path, range);
    #[cfg(not(feature = "faults"))]
    let _ = (file, path, range);
}

/// Returns an error if the file was removed from its directory, because its events are then lost.
#[inline]
pub(crate) fn is_linked(file: &File, path: &Path) -> Result<(), Error> {
    match count_links(file) {
        Ok(1..) => Ok(()),
        Ok(0) => Err(io::Error::new(io::ErrorKind::NotFound, "it was removed while it was being written")),
        Err(error) => Err(error),
    }
    .map_err(Error::io("go on with", path))
}

/// Whether the file has a hard link elsewhere, for example in a backup.
pub(crate) fn has_other_name(file: &File) -> bool {
    count_links(file).is_ok_and(|links| links > 1)
}

/// Replaces a file with a copy if it has another name, so that it can be changed in place. The helper thread
/// must not be running, because it uses the same temporary name.
pub(crate) fn unshare(path: &Entry) -> Result<(), Error> {
    const COPY_BYTES: usize = 1 << 20;
    let Some(file) = path.open(OFlags::RDONLY).ok().filter(has_other_name) else { return Ok(()) };
    let unfinished = path.beside(UNFINISHED);
    let copy = || {
        let length = file.metadata().map_err(Error::io("look at", path))?.len();
        let (copy, mut bytes) = (create(&unfinished, "unshare")?, vec![0; COPY_BYTES]);
        for at in (0..length).step_by(COPY_BYTES) {
            let bytes = &mut bytes[..(length - at).min(COPY_BYTES as u64) as usize];
            file.read_exact_at(bytes, at).map_err(Error::io("read", path))?;
            write_at(&copy, &unfinished, "unshare", bytes, at)?;
        }
        sync(&copy, &unfinished, "unshare")?;
        rename(&unfinished, path, "unshare")
    };
    copy().inspect_err(|_| _ = unfinished.remove())
}

/// Returns the number of directory entries of a file.
#[inline]
fn count_links(file: &File) -> io::Result<u64> {
    // Request only the link count. If the modification time is queried too, Linux updates the timestamp on
    // the next write, which makes the following sync take 50% longer.
    #[cfg(target_os = "linux")]
    if let Ok(found) =
        rustix::fs::statx(file, c"", rustix::fs::AtFlags::EMPTY_PATH, rustix::fs::StatxFlags::NLINK)
    {
        return Ok(found.stx_nlink.into());
    }
    Ok(file.metadata()?.nlink())
}

/// Renames a file and syncs its directory.
pub(crate) fn rename(from: &Entry, to: &Entry, what: &'static str) -> Result<(), Error> {
    let renamed = || -> io::Result<()> {
        point!(from, what, "rename.before");
        change!(disk::rename(from, to), from.rename(to))?;
        point!(from, what, "rename.after");
        Ok(())
    };
    renamed().map_err(Error::io("rename", from))?;
    sync_directory(to.directory(), what)
}

/// Removes a file and syncs its directory.
pub(crate) fn remove(path: &Entry, what: &'static str) -> Result<(), Error> {
    let removed = || -> io::Result<()> {
        point!(path, what, "remove.before");
        change!(disk::remove(path), path.remove())?;
        point!(path, what, "remove.after");
        Ok(())
    };
    removed().map_err(Error::io("remove", path))?;
    sync_directory(path.directory(), what)
}

/// Syncs the entries of a directory.
pub(crate) fn sync_directory(directory: &Directory, what: &'static str) -> Result<(), Error> {
    let synced = || -> io::Result<()> {
        change!(disk::sync_directory(directory.path()), directory.sync())?;
        point!(directory.path(), what, "directory.after");
        Ok(())
    };
    synced().map_err(Error::io("sync the directory", directory.path()))
}

/// Creates a file for writing, replacing an unfinished one.
pub(crate) fn create(path: &Entry, what: &'static str) -> Result<File, Error> {
    let created = || -> io::Result<File> {
        point!(path, what, "create.before");
        // A leftover file may have another name or a reader, so it isn't truncated.
        let _ = path.remove();
        let held = || path.open(OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC);
        let file = change!(disk::create(path), held())?;
        point!(path, what, "create.after");
        Ok(file)
    };
    created().map_err(Error::io("create", path))
}

/// Opens an existing file to read and write.
pub(crate) fn open(path: &Entry) -> Result<File, Error> {
    path.open(OFlags::RDWR).map_err(Error::io("open", path))
}

/// Opens an existing file to read.
pub(crate) fn open_to_read(path: &Entry) -> Result<File, Error> {
    path.open(OFlags::RDONLY).map_err(Error::io("open", path))
}

/// The fault injection point after an event has been added to the batch.
#[inline(always)]
pub(crate) fn claimed(path: &Path) -> Result<(), Error> {
    let claimed = || -> io::Result<()> {
        point!(path, "event", "claimed");
        Ok(())
    };
    claimed().map_err(Error::io("write", path))
}

/// The fault injection point at which the writer rolls to another segment.
pub(crate) fn changed(path: &Path) -> Result<(), Error> {
    let changed = || -> io::Result<()> {
        point!(path, "segment", "changed");
        Ok(())
    };
    changed().map_err(Error::io("go on to", path))
}
