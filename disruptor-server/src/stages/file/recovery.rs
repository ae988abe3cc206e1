//! Determines what a stage wrote before a crash, so that no event is written twice.
//!
//! The stage's position is stored after its lines are synced, so the files may be ahead of the position. The
//! stage first cuts off an incomplete last line ([`find_end`]). It then skips each event whose exact line is
//! in its files ([`Search`]). The sequence alone would prove nothing, because a failover may have replaced
//! the event.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use disruptor_engine::Sequence;

use super::ledger::{Stamp, open_plain};
use crate::stages::handler::NO_EVENT;

/// The number of bytes that are read at a time to find the last line.
const BLOCK_BYTES: u64 = 64 << 10;

/// Looks for events in files, in ascending order.
#[derive(Debug)]
pub(super) struct Search {
    files: std::vec::IntoIter<PathBuf>,
    reader: Option<BufReader<File>>,
    line: Vec<u8>,
    /// The event of the last line that was read.
    line_sequence: Option<Sequence>,
    /// The last event that was looked for.
    pub(super) last_sought: Sequence,
}

impl Search {
    pub(super) fn new(files: Vec<PathBuf>) -> Self {
        Self {
            files: files.into_iter(),
            reader: None,
            line: Vec::new(),
            line_sequence: None,
            last_sought: NO_EVENT,
        }
    }

    /// Returns whether the files have exactly this `line` for the event `sequence`.
    ///
    /// The search never goes back, so `sequence` must grow from call to call.
    pub(super) fn advance_and_compare(&mut self, sequence: Sequence, line: &[u8]) -> io::Result<bool> {
        self.last_sought = sequence;
        // Read until `self.line` has the event `sequence` or a later one, which it may have already. Skip
        // lines that aren't events: their `line_sequence` is `None`.
        while self.line_sequence.is_none_or(|found| found < sequence) {
            if !self.read_next_line()? {
                break;
            }
            self.line_sequence = Stamp::of_line(&self.line).map(|stamp| stamp.sequence);
        }
        Ok(self.line == line)
    }

    /// Reads the next complete line into `self.line`. At the end of a file, it continues with the next file,
    /// and returns false if there is none. A final line without a newline is skipped. So is a file that is
    /// gone, isn't a plain file or may not be read.
    fn read_next_line(&mut self) -> io::Result<bool> {
        loop {
            if let Some(reader) = &mut self.reader {
                self.line.clear();
                reader.read_until(b'\n', &mut self.line)?;
                if self.line.ends_with(b"\n") {
                    return Ok(true);
                }
                self.reader = None;
            }
            let Some(path) = self.files.next() else { return Ok(false) };
            self.reader = open_plain(&path)?.map(BufReader::new);
        }
    }

    /// After `advance_and_compare`, returns true if the search has read all lines of all files.
    pub(super) fn has_ended(&self) -> bool {
        self.reader.is_none()
    }
}

/// Drops a file's clean pages from the page cache. Dirty pages, which have yet to be written, stay.
///
/// If Linux fails to write a page to the disk, it reports that only once, and keeps the page cached as clean.
/// The stage could then read lines that aren't on the disk, and mistake them for durable. After the eviction,
/// the stage finds those lines missing, and writes them again.
pub(super) fn evict(file: &File) {
    // If the hint is rejected, the pages stay cached, as they do on systems without such a hint.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = file;
}

/// Where the complete lines of a file end.
pub(super) struct End {
    pub(super) length: u64,
    /// The event of the last complete line, if that line is an event.
    pub(super) last: Option<Stamp>,
}

/// Finds the end of the last complete line of a file, and the event in that line.
pub(super) fn find_end(file: &File) -> io::Result<End> {
    let end = after_last_newline(file, file.metadata()?.len())?;
    let last_newline = end.saturating_sub(1);
    let start = after_last_newline(file, last_newline)?;
    // The stamp, which is the event's sequence and time, is at the start of the line, so one block is enough.
    let mut head = vec![0; (end - start).min(BLOCK_BYTES) as usize];
    file.read_exact_at(&mut head, start)?;
    Ok(End { length: end, last: Stamp::of_line(&head) })
}

/// Returns the offset after the last newline before `end`, or 0 if there is no newline.
fn after_last_newline(file: &File, end: u64) -> io::Result<u64> {
    // Search backwards, one block at a time.
    let mut block_end = end;
    while block_end > 0 {
        let block_start = block_end.saturating_sub(BLOCK_BYTES);
        let mut block = vec![0; (block_end - block_start) as usize];
        file.read_exact_at(&mut block, block_start)?;
        if let Some(index) = memchr::memrchr(b'\n', &block) {
            return Ok(block_start + index as u64 + 1);
        }
        block_end = block_start;
    }
    Ok(0)
}
