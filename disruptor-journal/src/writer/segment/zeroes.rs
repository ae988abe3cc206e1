//! Fills segments with zeroes ahead of their frames, so that syncing frames doesn't have to write file
//! metadata.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::Segment;
use crate::buffer::Buffer;
use crate::error::Error;
use crate::storage;

/// The number of bytes that are zeroed between two syncs. A larger value makes frame syncs wait longer for
/// the zeroing sync. A smaller value causes more syncs.
pub(crate) const PIECE: u64 = 4 << 20;

/// The number of bytes written with one call. Syncing frames has to wait for these writes. With 1 MiB writes,
/// commits take four times as long while a segment is being zeroed, and zeroing is barely faster.
const WRITE_BYTES: usize = 64 << 10;

/// Writes zeroes and syncs them.
pub(in crate::writer) fn fill(segment: &Segment, range: Range<u64>) -> Result<(), Error> {
    // Evict the pages if their write-back fails. Later writes (a retry, or frames) must not go to them.
    write(segment, range.clone())
        .and_then(|()| storage::sync(&segment.file, &segment.path, "zeroes"))
        .inspect_err(|_| storage::drop_from_memory(&segment.file, &segment.path, range))
}

/// Writes zeroes without syncing them. The caller must sync.
pub(super) fn write(segment: &Segment, range: Range<u64>) -> Result<(), Error> {
    let zeroes = Buffer::zeroes(WRITE_BYTES);
    range.clone().step_by(WRITE_BYTES).try_for_each(|at| {
        let length = (range.end - at).min(WRITE_BYTES as u64) as usize;
        segment.write("zeroes", &zeroes[..length], at)
    })
}

/// True if parts of the file have no blocks allocated, because they were never written.
pub(super) fn has_holes(file: &File, path: &Path, size: u64) -> Result<bool, Error> {
    let metadata = file.metadata().map_err(Error::io("look at", path))?;
    // The block count is always in units of 512 bytes.
    Ok(metadata.blocks() * 512 < size)
}
