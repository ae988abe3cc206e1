//! A file that holds some disk space, and gives it up when another program has filled the disk.
//!
//! Retention waits for groups and stages, and they need a few blocks to store their progress. The journals
//! leave more than this file's size free, so they don't take the released space.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const FILE: &str = ".reserve";

const MAX_RESERVE_BYTES: u64 = 2 << 20;

/// Removes the reserve file if the disk is nearly full, which gives groups and stages room to store their
/// progress. Creates the file if there is plenty of room. Errors are ignored, because the next call tries
/// again.
pub(crate) fn adjust_reserve(directory: &Path) {
    let Ok(system) = rustix::fs::statvfs(directory) else { return };
    let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
    let free = bytes(system.f_bavail);
    let reserve = MAX_RESERVE_BYTES.min(bytes(system.f_blocks) / 64);
    let path = directory.join(FILE);
    if free < reserve / 4 {
        let _ = fs::remove_file(path);
    } else if free >= 4 * reserve
        && let Ok(mut file) = File::create_new(&path)
    {
        // Random bytes take their space even on a file system that compresses.
        let mut contents = vec![0; reserve as usize];
        fastrand::fill(&mut contents);
        if file.write_all(&contents).is_err() {
            let _ = fs::remove_file(path);
        }
    }
}
