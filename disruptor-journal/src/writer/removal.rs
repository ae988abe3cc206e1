//! Removes the segments and snapshots that retention doesn't keep. This needs no free space, and no writer.

use std::time::SystemTime;

use disruptor_runtime::Sequence;

use super::segment::SegmentFactory;
use crate::format::names::Name;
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
        let Options { retention, keep_at_most, .. } = *self.options;
        // Keep the newest full segment until the current segment has a durable frame. Otherwise a crash could
        // leave no frame from which to recover the next sequence. A size limit keeps that segment as long as
        // the disk has room, because the current one may have no events.
        let is_spared = matches!(retention, Retention::Size(_)) && !self.is_disk_full;
        let stays = usize::from(!self.is_marked || is_spared);
        let (candidates, newest) = full.split_at(full.len().saturating_sub(stays));
        let rest = self.current_bytes + total_bytes(newest);
        let surplus = retention.surplus(candidates, rest, oldest_snapshot, SystemTime::now());
        let (mut total, kept_from) = (rest + total_bytes(candidates), self.shared.kept_from());
        let removable = candidates[..surplus].iter().take_while(|segment| {
            let is_kept = segment.end > kept_from && total <= keep_at_most;
            total -= segment.size;
            !is_kept && self.shared.is_free(segment.id)
        });
        removable.count()
    }

    /// Removes old snapshots and segments. Without `recycles`, it also removes all spare files. A failed
    /// removal only wastes space, and is retried by the next call.
    pub(crate) fn apply(&self, full: &mut Vec<SealedSegment>, factory: &SegmentFactory, recycles: bool) {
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
            listing.mark_expired(directory, last.end);
        }
        for _ in 0..count {
            let segment = full[0];
            // A replay may have begun since the segments were counted.
            if !self.shared.is_free(segment.id) {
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
