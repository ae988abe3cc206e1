//! A sparse index of a segment: the offset of a frame for every 64 KiB.

use disruptor_runtime::Sequence;

/// The minimum distance between two entries, in bytes.
pub(super) const INDEX_INTERVAL_BYTES: u64 = 64 << 10;

/// Sequence and offset of the first frame in each interval of [`INDEX_INTERVAL_BYTES`] bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index(pub(crate) Vec<(Sequence, u64)>);

impl Index {
    /// Adds a frame, unless the previous entry is too close.
    #[inline]
    pub(crate) fn add(&mut self, first: Sequence, at: u64) {
        if self.0.last().is_none_or(|(_, before)| at >= before + INDEX_INTERVAL_BYTES) {
            self.0.push((first, at));
        }
    }

    /// Returns the offset of an indexed frame that is at or before the frame with this sequence.
    pub(crate) fn at_or_before(&self, sequence: Sequence) -> Option<u64> {
        // A mark has the same sequence as the event after it. An entry with an equal sequence therefore
        // points either to the event's frame or to a mark before that frame.
        let behind = self.0.partition_point(|(first, _)| *first <= sequence);
        Some(self.0[behind.checked_sub(1)?].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_before() {
        let mut index = Index::default();
        for frame in 0..100 {
            index.add(frame * 10, 4096 + frame as u64 * 10_000);
        }
        assert!(index.0.len() < 20, "{index:?}");
        assert_eq!(index.at_or_before(0), Some(4096));
        for sequence in 0..1000 {
            let at = index.at_or_before(sequence).expect("one");
            let frame = (at - 4096) / 10_000;
            assert!(
                frame as i64 * 10 <= sequence && sequence < frame as i64 * 10 + 80,
                "{sequence}: {frame}"
            );
        }
        assert_eq!(Index::default().at_or_before(5), None);
    }
}
