//! Measures disk usage, in total and per pipeline.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

use disruptor_api::{DiskStatus, Overview, build};

/// The total and free space of a disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Space {
    pub(super) free: u64,
    pub(super) size: u64,
}

/// The last measurement. A scrape reads only this cached value, so its cost doesn't depend on the number of
/// files.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskUse {
    pub(super) space: Option<Space>,
    pub(super) bytes_by_source: BTreeMap<String, u64>,
    pub(super) began: Option<Began>,
}

/// When measurements began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Began {
    pub(super) last: Instant,
    /// The last measurement that included the idle sources.
    pub(super) last_with_idle: Instant,
}

impl DiskUse {
    pub(super) fn add_to(&self, overview: &mut Overview) {
        overview.disk = self.space.map(|Space { free, size }| build!(DiskStatus { size, free }));
        for pipeline in &mut overview.pipelines {
            pipeline.disk_bytes = self.bytes_by_source.get(&pipeline.name).copied();
        }
    }
}

/// Returns the space on the disk that holds this directory, if the OS reports it.
pub(super) fn space(directory: &Path) -> Option<Space> {
    let system = rustix::fs::statvfs(directory).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
    // `f_bavail` counts the free blocks without those that are reserved for root.
    Some(Space { free: bytes(system.f_bavail), size: bytes(system.f_blocks) })
}

/// Returns the bytes that are allocated to the files below a directory, as `du` does. Links aren't followed,
/// and files that retention removes meanwhile count as empty.
pub(super) fn used_bytes(directory: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
        // `blocks` counts units of 512 bytes, whatever the file system's block size.
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    let Ok(entries) = fs::read_dir(directory) else { return 0 };
    entries.flatten().map(bytes).sum()
}
