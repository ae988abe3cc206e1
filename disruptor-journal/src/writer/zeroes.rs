//! Fills segments with zeroes ahead of their frames, so that syncing frames doesn't have to write file
//! metadata.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::segment::Segment;
use crate::buffer::Buffer;
use crate::error::Error;
use crate::storage;

/// The bytes filled between two syncs. With more, a sync of frames waits longer behind the fill's sync; with
/// less, the disk syncs more often.
pub(crate) const PIECE: u64 = 4 << 20;

/// The bytes written with one call. A sync of frames waits until the disk has them: with 1 MiB, commits take
/// four times as long while a segment is being filled, and the fill hardly finishes sooner.
const WRITE_BYTES: usize = 64 << 10;

/// Writes zeroes. They are on the disk when it returns.
pub(super) fn fill(segment: &Segment, range: Range<u64>) -> Result<(), Error> {
    let written =
        write(segment, range.clone()).and_then(|()| storage::sync(&segment.file, &segment.path, "zeroes"));
    if written.is_err() {
        // A retry or frames may follow, and neither may be written to a cached page whose write-back has
        // failed.
        storage::drop_from_memory(&segment.file, &segment.path, range);
    }
    written
}

/// Writes zeroes that the caller syncs.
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
    // Always in units of 512 bytes.
    Ok(metadata.blocks() * 512 < size)
}
