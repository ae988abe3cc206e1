//! A simulated disk for the files of a test. As on Linux, written bytes stay in the page cache until a sync.
//! Data that a failed sync has lost is marked clean and remains readable, until it is evicted or the machine
//! restarts.

use std::collections::HashMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::sync::lock;

/// The unit in which the kernel writes and loses data.
const PAGE: u64 = 4096;

struct Disk {
    directory: PathBuf,
    /// The pages whose cached contents differ from the disk, keyed by inode and page number.
    pages: HashMap<(u64, u64), Page>,
}

/// A page whose contents on disk differ from its cached contents.
struct Page {
    /// The contents on disk.
    bytes: Vec<u8>,
    /// True if the next sync will write the page. False if the page is lost, because a sync has failed and no
    /// later sync will retry it.
    is_dirty: bool,
}

static DISKS: Mutex<Vec<Disk>> = Mutex::new(Vec::new());

/// Puts the files of this directory on a simulated disk that keeps only what was synced, until the process
/// exits.
pub fn disk(directory: &Path) {
    lock(&DISKS).push(Disk { directory: directory.to_owned(), pages: HashMap::new() });
}

/// Simulates a reboot: the files in this directory revert to their contents on disk.
pub fn restart(directory: &Path) {
    for disk in lock(&DISKS).iter_mut().filter(|disk| disk.directory == directory) {
        for entry in fs::read_dir(directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            let inode = fs::metadata(&path).expect("a file").ino();
            disk.show(inode, &path, 0..u64::MAX, |_| true);
        }
        disk.pages.clear();
    }
}

/// Called before bytes are written. If a failed sync has lost a page, later buffered writes to that page
/// don't reach the disk either, as on ext4. The page must first be evicted or overwritten with direct I/O.
pub(crate) fn writes(file: &File, path: &Path, offset: u64, length: usize, is_direct: bool) {
    for disk in lock(&DISKS).iter_mut().filter(|disk| path.starts_with(&disk.directory)) {
        let inode = file.metadata().expect("it is open").ino();
        for page in offset / PAGE..(offset + length as u64).div_ceil(PAGE) {
            let on_disk = || {
                let mut bytes = vec![0; PAGE as usize];
                let length = file.read_at(&mut bytes, page * PAGE).expect("it can be read");
                bytes.truncate(length);
                Page { bytes, is_dirty: true }
            };
            disk.pages.entry((inode, page)).or_insert_with(on_disk).is_dirty |= is_direct;
        }
    }
}

/// Called after a sync of a file has succeeded or failed.
pub(crate) fn syncs(file: &File, path: &Path, is_done: bool) {
    for disk in lock(&DISKS).iter_mut().filter(|disk| path.starts_with(&disk.directory)) {
        let inode = file.metadata().expect("it is open").ino();
        if is_done {
            disk.pages.retain(|(of, _), page| *of != inode || !page.is_dirty);
        }
        for (_, page) in disk.pages.iter_mut().filter(|((of, _), _)| *of == inode) {
            page.is_dirty = false;
        }
    }
}

/// Called after bytes were read with direct I/O, from a page-aligned offset.
pub(crate) fn reads(file: &File, path: &Path, offset: u64, bytes: &mut [u8]) {
    for disk in lock(&DISKS).iter().filter(|disk| path.starts_with(&disk.directory)) {
        let inode = file.metadata().expect("it is open").ino();
        for (shown, number) in bytes.chunks_mut(PAGE as usize).zip(offset / PAGE..) {
            if let Some(page) = disk.pages.get(&(inode, number)).filter(|page| !page.is_dirty) {
                shown.copy_from_slice(&page.bytes);
            }
        }
    }
}

/// Called when the kernel is advised to evict part of a file from the page cache.
pub(crate) fn drops(file: &File, path: &Path, range: Range<u64>) {
    for disk in lock(&DISKS).iter_mut().filter(|disk| path.starts_with(&disk.directory)) {
        let inode = file.metadata().expect("it is open").ino();
        disk.show(inode, path, range.start / PAGE * PAGE..range.end, |page| !page.is_dirty);
    }
}

impl Disk {
    /// Reverts these pages of a file to their contents on disk.
    fn show(&mut self, inode: u64, path: &Path, range: Range<u64>, is_it: impl Fn(&Page) -> bool) {
        let pages = self
            .pages
            .extract_if(|(of, number), page| *of == inode && range.contains(&(number * PAGE)) && is_it(page));
        for ((_, number), page) in pages {
            let file = File::options().write(true).open(path).expect("a file");
            file.write_all_at(&page.bytes, number * PAGE).expect("written");
        }
    }
}
