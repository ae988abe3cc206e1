//! Ensures that each event of a shared ring is stored exactly once, even though the ring redelivers the last
//! batch when the stage restarts.
//!
//! Before it writes a batch, the stage records two positions: where the batch begins in the ring (the ring's
//! checkpoint), and where it begins in the journal. After a restart, an unchanged checkpoint means that the
//! ring will redeliver the batch. The events from the recorded journal position on are then skipped instead
//! of being written again.

use disruptor_runtime::processes::Checkpoint;

use super::Journal;
use crate::error::Error;
use crate::format::ring::{RingBatch, RingFile};
use crate::replay::Resuming;

/// What the stage has last recorded.
#[derive(Debug)]
pub(super) struct SharedRing {
    file: RingFile,
    batch: RingBatch,
}

impl Journal {
    /// Records the start of a batch, if this thread runs a stage of a shared ring.
    pub(super) fn begin_shared_batch(&mut self) -> Result<(), Error> {
        let Some(at) = Checkpoint::current().filter(|_| self.failed.is_none()) else { return Ok(()) };
        let file = match self.shared_ring.take().filter(|known| known.batch.ring == at.ring) {
            // The batch was rewound, or continues after a gap.
            Some(known) if known.batch.checkpoint == at.sequence => {
                self.shared_ring = Some(known);
                return Ok(());
            }
            Some(known) => known.file,
            None => self.join_shared_ring(at)?,
        };
        let is_replay = self.resuming.as_ref().is_some_and(Resuming::is_replay);
        let first = self.resuming.as_ref().map_or(self.writer.next(), Resuming::next_sequence);
        let batch = RingBatch { ring: at.ring, checkpoint: at.sequence, first, end: None, is_replay };
        file.write(batch)?;
        self.shared_ring = Some(SharedRing { file, batch });
        Ok(())
    }

    /// Records the end of a batch that contained events which were already stored. The journal may hold more
    /// events after such a batch, so its end can't be inferred later.
    pub(super) fn end_shared_batch(&mut self) -> Result<(), Error> {
        let Some(SharedRing { file, batch }) = &mut self.shared_ring else { return Ok(()) };
        batch.end = self.resuming.as_ref().map(Resuming::next_sequence);
        batch.is_replay &= batch.end.is_some();
        file.write(*batch)
    }

    /// Determines which of the ring's events an earlier process has already stored.
    fn join_shared_ring(&mut self, at: Checkpoint) -> Result<RingFile, Error> {
        let file = RingFile::open(&self.directory, self.journal)?;
        let before = file.read()?.filter(|batch| batch.ring == at.ring);
        if let Some(resuming) = &self.resuming {
            let is_new = before.is_none() && at.sequence == 0 && resuming.is_at_start();
            return if is_new { Ok(file) } else { Err(Error::RingInUse) };
        }
        let Some(before) = before else { return Ok(file) };
        if before.is_replay {
            return Err(Error::RingInUse);
        }
        let from = if before.checkpoint == at.sequence { Some(before.first) } else { before.end };
        if let Some(from) = from.filter(|from| *from < self.opened) {
            self.resuming = Some(Resuming::redelivered(self.replay(from)?));
        }
        Ok(file)
    }
}
