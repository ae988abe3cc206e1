//! Keeps the events of the entries that a new leader replaces, in journals named `raft/dropped-END-RANDOM`.
//!
//! Raft replaces only entries that were never committed, as long as no voter forgets. But a follower can't
//! tell that the others were rolled back, and a crash can make it forget a commit.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use disruptor_engine::Sequence;
use disruptor_engine::replica::Batch;
use disruptor_journal::Options;

const PREFIX: &str = "dropped-";

/// Writes consecutive batches to a new journal in Raft's directory.
pub(super) fn keep(raft: &Path, batches: &[Arc<Batch>]) -> io::Result<()> {
    let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
    let name = format!("{PREFIX}{}-{:08x}", last.end(), fastrand::u32(..));
    let directory = raft.join(&name);
    tracing::info!(name, "keeping the events that a leader has replaced");
    let write = || {
        // A segment must hold the largest event, which the stream's own settings limit.
        let segment_size = (2 * batches.iter().map(|it| it.size() as u64).sum::<u64>()).next_power_of_two();
        let options =
            Options::new().segment_size(segment_size.clamp(1 << 20, 1 << 30)).start_small(true).leave_free(0);
        let mut journal = options.first_sequence(first.first()).open(&directory)?;
        for batch in batches {
            for sequence in batch.first()..batch.end() {
                journal
                    .append(batch.get(sequence).expect("it is in the batch"), sequence + 1 == batch.end())?;
            }
        }
        journal.close()
    };
    // The entries stay in the log, so the next attempt writes them again.
    write().map_err(io::Error::other).inspect_err(|_| drop(fs::remove_dir_all(&directory)))
}

/// Removes the journals whose sequences retention has removed from the stream, which begins at `first`.
pub(crate) fn expire(raft: &Path, first: Sequence) -> io::Result<()> {
    for entry in fs::read_dir(raft)? {
        let path = entry?.path();
        let end = || path.file_name()?.to_str()?.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok();
        if end().is_some_and(|end: Sequence| end <= first) {
            fs::remove_dir_all(path)?;
        }
    }
    Ok(())
}
