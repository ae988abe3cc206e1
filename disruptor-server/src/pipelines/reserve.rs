//! A file that holds some disk space, and gives it up when another program has filled the disk.
//!
//! Retention waits for groups and stages, and they need a few blocks to store their progress. The journals
//! leave more than this file's size free, so they don't take the released space.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const FILE: &str = ".reserve";

const MAX_RESERVE_BYTES: u64 = 2 << 20;

/// Creates or removes the reserve file, whose only purpose is to hold some disk space. If the disk is nearly
/// full, the file is removed, which gives consumer groups and stages room to store their progress. If there
/// is plenty of room, the file is created. Errors are ignored, because the next call tries again.
pub(crate) fn adjust_reserve(directory: &Path) {
    let Ok(system) = rustix::fs::statvfs(directory) else { return };
    let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
    let free_bytes = bytes(system.f_bavail);
    let disk_bytes = bytes(system.f_blocks);
    let reserve_bytes = MAX_RESERVE_BYTES.min(disk_bytes / 64);
    // These thresholds are far apart, so that removing the file doesn't make the next call create it again.
    let is_nearly_full = free_bytes < reserve_bytes / 4;
    let has_plenty_of_room = free_bytes >= 4 * reserve_bytes;
    let path = directory.join(FILE);
    if is_nearly_full {
        let _ = fs::remove_file(path);
    } else if has_plenty_of_room {
        let Ok(mut file) = File::create_new(&path) else { return };
        // Random bytes take their space even on a file system that compresses.
        let mut contents = vec![0; reserve_bytes as usize];
        fastrand::fill(&mut contents);
        if file.write_all(&contents).is_err() {
            let _ = fs::remove_file(path);
        }
    }
}
