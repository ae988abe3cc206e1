//! Makes sure that the last frames of a journal are on disk, and not only in the page cache.

use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::walk::Walk;
use crate::buffer::Buffer;
use crate::error::Error;
use crate::format::reader::{SegmentReader, Stand};
use crate::storage::{self, BLOCK, Direct, Entry};

/// How to determine which of the last frames are on disk.
#[derive(Clone, Copy, Debug)]
pub(super) enum Settle {
    /// Rewrite the frames, so that they are all on disk. Only a writer may do this, because it holds the
    /// journal's lock.
    Write,
    /// Read them from the disk. This changes nothing.
    Read,
}

impl Settle {
    /// Rereads the part of the chain that may not be durable, and ends the chain at the last frame that is
    /// really on the disk.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(super) fn settle(self, walk: &mut Walk, readers: &mut [(SegmentReader, Stand)]) -> Result<(), Error> {
        match self {
            Self::Write => {
                // If the journal was closed cleanly, no write after its last frame can have failed, so the
                // page cache needs no eviction.
                let is_closed = walk.chain.is_closed;
                for (place, range) in walk.doubtful() {
                    let reader = &readers[place].0;
                    // Try twice. The first attempt's sync may report an old write error from before this file
                    // was opened. The second attempt then writes the affected data again.
                    let again = || write_again(&reader.path, range.clone());
                    again().or_else(|_| again())?;
                    if !is_closed {
                        drop_from_memory(reader, range.start..reader.head.size);
                    }
                }
                // Also evict the segments after the end of the chain, because the writer will soon write to
                // those files.
                for (reader, _) in readers[walk.segments.len()..].iter().filter(|_| !is_closed) {
                    drop_from_memory(reader, 0..reader.head.size);
                }
                walk.follow_again(readers, false)
            }
            // Some events may exist only in the page cache.
            Self::Read if walk.chain.durable < walk.chain.next() => {
                let (shown, doubtful) = (walk.end(), walk.doubtful().collect::<Vec<_>>());
                // Try twice, because the first sync may report an old write error. A running writer still
                // sees that error, because the kernel reports it once for each open file.
                let sync = |reader: &SegmentReader| storage::sync(&reader.file, &reader.path, "doubtful");
                let is_synced = |(place, _): &(usize, _)| {
                    sync(&readers[*place].0).or_else(|_| sync(&readers[*place].0)).is_ok()
                };
                if !doubtful.iter().all(is_synced) {
                    // The file system has failed, and its cached contents may never have reached the disk.
                    walk.limit = walk.chain.durable;
                    return walk.follow_again(readers, false);
                }
                let read = walk.follow_again(readers, true);
                readers.iter_mut().for_each(|(reader, _)| reader.read_again(false));
                if read.is_ok() && walk.end() < shown {
                    // Some frames exist only in the page cache. Don't evict them, because the next writer may
                    // still be able to write them to disk.
                    return Ok(());
                }
                // The direct reads may have been served from the page cache, as btrfs does for compressed
                // files. To be sure, evict the pages and read them again.
                for (place, range) in doubtful {
                    drop_from_memory(&readers[place].0, range);
                }
                walk.follow_again(readers, false)
            }
            Self::Read => Ok(()),
        }
    }
}

fn drop_from_memory(reader: &SegmentReader, range: Range<u64>) {
    storage::drop_from_memory(&reader.file, &reader.path, range);
}

/// Rewrites part of a file with its current contents, and syncs it.
fn write_again(path: &Entry, range: Range<u64>) -> Result<(), Error> {
    let file = storage::open(path)?;
    // Bypass the page cache where possible. `storage::drop_from_memory` explains why cached pages may be
    // wrong.
    let direct = Direct::open(path);
    let block = BLOCK as u64;
    let (mut at, end) = (range.start / block * block, range.end.next_multiple_of(block));
    // A direct write evicts every page group (folio) that it touches, including bytes that may exist only in
    // the cache. Read and rewrite one whole group at a time, so that no such bytes are lost.
    let group = storage::largest_group();
    // Most openings rewrite a single block. A buffer in huge pages would make the kernel clear 2 MiB for it.
    let mut bytes = Buffer::new();
    bytes.resize(group.min(end - at) as usize);
    while at < end {
        let piece = &mut bytes[..(group - at % group).min(end - at) as usize];
        file.read_exact_at(piece, at).map_err(Error::io("read", path))?;
        if let Err(error) = storage::write_to(&file, direct.as_ref(), path, "recovered", piece, at) {
            // The direct write has evicted these bytes. Put them back into the page cache, because a later
            // attempt to write them may succeed.
            let _ = file.write_all_at(piece, at);
            return Err(error);
        }
        at += piece.len() as u64;
    }
    storage::sync(&file, path, "recovered")
}
