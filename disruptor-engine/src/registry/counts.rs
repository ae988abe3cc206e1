//! Counts the outcomes of the events before a consumer's position.

use disruptor_runtime::Sequence;

/// The number of events with each outcome before a supervised consumer's position. The counts are stored with
/// the position, and their sum equals the position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Counts {
    /// Handled, and passed downstream.
    pub passed: u64,
    /// Dropped by the consumer's filter, withheld upstream, or not meant for this consumer.
    pub filtered: u64,
    /// Rejected by the consumer.
    pub rejected: u64,
    /// Moved to the dead letters.
    pub dead: u64,
    /// Removed by retention before the consumer received them.
    pub expired: u64,
    /// Handled while no counts were kept.
    pub uncounted: u64,
}

impl Counts {
    /// The size of the stored format: the six numbers, then their checksum.
    pub(super) const BYTES: usize = 52;

    fn numbers(&self) -> [u64; 6] {
        [self.passed, self.filtered, self.rejected, self.dead, self.expired, self.uncounted]
    }

    /// Returns the sum of all counts.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.numbers().iter().sum()
    }

    /// Makes the counts add up to `position`, which may have moved without the counts being updated. Missing
    /// events are added to `uncounted`. If the counts exceed the position, all events become `uncounted`.
    pub(crate) fn fit(self, position: Sequence) -> Self {
        let position = position.unsigned_abs();
        match position.checked_sub(self.total()) {
            Some(missing) => Self { uncounted: self.uncounted + missing, ..self },
            None => Self { uncounted: position, ..Self::default() },
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.numbers().map(u64::to_le_bytes).concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        // Each number is a chunk of 8 bytes. The checksum has only 4, so it is the remainder.
        let (numbers, checksum) = bytes.as_chunks();
        let numbers: [[u8; 8]; 6] = numbers.try_into().ok()?;
        let [passed, filtered, rejected, dead, expired, uncounted] = numbers.map(u64::from_le_bytes);
        (checksum == crc32c::crc32c(numbers.as_flattened()).to_le_bytes()).then_some(Self {
            passed,
            filtered,
            rejected,
            dead,
            expired,
            uncounted,
        })
    }
}
