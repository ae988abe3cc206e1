//! Removes the segments and snapshots that retention doesn't keep. This needs no free space, and no writer.

use std::time::SystemTime;

use disruptor_runtime::Sequence;

use super::segment::SegmentFactory;
use crate::clock::Now;
use crate::format::names::Name;
use crate::format::progress;
use crate::options::Options;
use crate::recover::Listing;
use crate::retention::{Retention, SealedSegment};
use crate::shared::Shared;
use crate::storage;

/// How many files of removed segments are kept for recycling.
const MAX_SPARES: usize = 2;

/// What retention must know about a journal, besides its full segments.
pub(crate) struct Removal<'a> {
    pub(crate) options: &'a Options,
    pub(crate) shared: &'a Shared,
    /// The size of the current segment.
    pub(crate) current_bytes: u64,
    /// Whether the current segment is known to have a durable frame.
    pub(crate) is_marked: bool,
    /// Whether the disk has no room for another segment.
    pub(crate) is_disk_full: bool,
}

impl Removal<'_> {
    /// Returns how many of these segments can be removed now, starting with the oldest.
    pub(crate) fn count(&self, full: &[SealedSegment], oldest_snapshot: Option<Sequence>) -> usize {
        if let Retention::Size(most) = self.options.retention {
            let near =
                Retention::Size(most / 4 * 3).surplus(full, self.current_bytes, None, SystemTime::UNIX_EPOCH);
            self.shared.set_near_size_limit(full[..near].last().map_or(0, |segment| segment.end));
        }
        let expirable = self.count_expirable(full, oldest_snapshot);
        if !self.options.defers_retention {
            return expirable;
        }
        self.shared.set_expirable(full[..expirable].last().map_or(0, |segment| segment.end));
        // As in `count_expirable`, a frame must stay.
        let candidates = &full[..full.len().saturating_sub(usize::from(!self.is_marked))];
        let released = self.shared.released();
        self.count_unneeded(full, candidates.partition_point(|segment| segment.end <= released))
    }

    /// Returns how many of these segments the journal's own retention would remove.
    fn count_expirable(&self, full: &[SealedSegment], oldest_snapshot: Option<Sequence>) -> usize {
        let retention = self.options.retention;
        // Keep the newest full segment until the current segment has a durable frame. Otherwise a crash could
        // leave no frame from which to recover the next sequence. A size limit keeps that segment as long as
        // the disk has room, because the current one may have no events.
        let is_spared = matches!(retention, Retention::Size(_)) && !self.is_disk_full;
        let stays = usize::from(!self.is_marked || is_spared);
        let (candidates, newest) = full.split_at(full.len().saturating_sub(stays));
        let rest = self.current_bytes + total_bytes(newest);
        self.count_unneeded(
            full,
            retention.surplus(candidates, rest, oldest_snapshot, Now::read().earliest()),
        )
    }

    /// Returns how many of the first `surplus` segments no reader holds back.
    fn count_unneeded(&self, full: &[SealedSegment], surplus: usize) -> usize {
        let (mut total, kept_from) = (self.current_bytes + total_bytes(full), self.shared.kept_from());
        let removable = full[..surplus].iter().take_while(|segment| {
            let is_kept = segment.end > kept_from && total <= self.options.keep_at_most;
            total -= segment.size;
            !is_kept && self.shared.is_free(segment.id)
        });
        removable.count()
    }

    /// Removes old snapshots and segments. Without `recycles`, it also removes all spare files. A failed
    /// removal only wastes space, and is retried by the next call.
    pub(crate) fn apply(&self, full: &mut Vec<SealedSegment>, factory: &SegmentFactory, recycles: bool) {
        // A recycled file keeps its old events for an unknown time, but a retention by age promises their end.
        let recycles = recycles && !matches!(self.options.retention, Retention::Age(_));
        let directory = &factory.directory;
        let Ok(listing) = Listing::of(directory) else { return };
        let kept = listing.snapshots.len().saturating_sub(self.options.snapshots_kept);
        for (_, path) in &listing.snapshots[..kept] {
            let _ = storage::remove(path, "old_snapshot");
        }
        for (_, path) in listing.spares.iter().filter(|_| !recycles) {
            let _ = storage::remove(path, "surplus");
        }
        let oldest = listing.snapshots.get(kept).and_then(|(sequence, _)| Sequence::try_from(*sequence).ok());
        let mut spares = listing.spares.len();
        let count = self.count(full, oldest);
        if let Some(last) = full[..count].last() {
            // Without either record, the removed segments would count as missing. A failure must not keep a
            // full disk full.
            listing.mark_expired(directory, last.end);
            let _ = progress::write_oldest(directory, factory.journal, last.end).map(|file| file.sync_data());
            self.shared.set_oldest(last.end);
        }
        for _ in 0..count {
            let segment = full[0];
            // A replay or a reader may have begun since the segments were counted.
            if self.count_unneeded(full, 1) == 0 {
                return;
            }
            let path = Name::Segment(segment.id).within(directory);
            let _ = Name::Index(segment.id).within(directory).remove();
            let removed = if recycles && spares < MAX_SPARES && segment.size == factory.usual {
                spares += 1;
                storage::rename(&path, &Name::Spare(segment.id).within(directory), "spare")
            } else {
                storage::remove(&path, "surplus")
            };
            // If only the directory's sync has failed, another attempt would fail for ever.
            if removed.is_ok() || !path.exists() {
                full.remove(0);
            }
            if removed.is_err() {
                return;
            }
        }
    }
}

/// The size of these segments.
pub(crate) fn total_bytes(segments: &[SealedSegment]) -> u64 {
    segments.iter().map(|segment| segment.size).sum()
}
