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
    /// Rereads the part of the chain that may not be durable, using only the frames that are on the disk.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(super) fn settle(self, walk: &mut Walk, readers: &mut [(SegmentReader, Stand)]) -> Result<(), Error> {
        match self {
            Self::Write => {
                // Nothing was written after the end of a closed journal, so there are no pages to evict.
                let is_closed = walk.chain.is_closed;
                for (place, range) in walk.doubtful() {
                    let reader = &readers[place].0;
                    // The first sync may report a write that failed before this file was opened. The second
                    // attempt rewrites the data that the failed write lost.
                    let again = || write_again(reader.path(), range.clone());
                    again().or_else(|_| again())?;
                    if !is_closed {
                        drop_from_memory(reader, range.start..reader.head().size);
                    }
                }
                // Segments after the chain will be written next, or will be recycled.
                for (reader, _) in readers[walk.segments.len()..].iter().filter(|_| !is_closed) {
                    drop_from_memory(reader, 0..reader.head().size);
                }
                walk.follow_again(readers, false)
            }
            Self::Read if walk.has_doubtful_events() => {
                let (shown, doubtful) = (walk.end(), walk.doubtful().collect::<Vec<_>>());
                // The first sync may report an earlier write failure. This doesn't hide the failure from a
                // live writer, whose own sync also reports it.
                let sync = |reader: &SegmentReader| storage::sync(reader.file(), reader.path(), "doubtful");
                let is_synced = |(place, _): &(usize, _)| {
                    sync(&readers[*place].0).or_else(|_| sync(&readers[*place].0)).is_ok()
                };
                if !doubtful.iter().all(is_synced) {
                    // The file system has failed, and its cached contents may never have reached the disk.
                    return walk.follow_known(readers);
                }
                let read = walk.follow_again(readers, true);
                readers.iter_mut().for_each(|(reader, _)| reader.read_again(false));
                if read.is_ok() && walk.end() < shown {
                    // The remaining data stays in the page cache, so the next writer may still be able to
                    // write it to disk.
                    return Ok(());
                }
                // Some file systems serve a direct read from the page cache, as btrfs does for compressed
                // files.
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
    storage::drop_from_memory(reader.file(), reader.path(), range);
}

/// Rewrites part of a file with its current contents, and syncs it.
fn write_again(path: &Entry, range: Range<u64>) -> Result<(), Error> {
    let file = storage::open(path)?;
    // Bypass the page cache where possible. `storage::drop_from_memory` explains why cached pages may be
    // wrong.
    let direct = Direct::open(path);
    let block = BLOCK as u64;
    let (mut at, end) = (range.start / block * block, range.end.next_multiple_of(block));
    // A direct write evicts every page group (folio) that it touches, so read the whole group first.
    let group = storage::largest_group();
    let mut bytes = Buffer::zeroes(group.min(end - at) as usize);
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
