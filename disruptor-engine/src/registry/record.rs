//! A consumer's position, stored in a small file that survives a crash.
//!
//! The file has two records of 24 bytes, each in its own block. A record holds a counter, the position, and a
//! checksum of both. The record with the higher counter is the current one. If a write is torn, the other
//! record is still intact.
//!
//! Each record is followed by the [`Counts`] for its position, and by the sequence of the last exception
//! below it (8 bytes) with a checksum of the counter and that sequence (4 bytes). Records of 63fbeac have
//! neither. The exceptions, which are the rejected and dead-lettered events, are in another file. Knowing the
//! last one reveals if that file is missing, or has an unreadable record that was synced.
//!
//! The older record may be followed by a third record, which has the same counter as the newer record. The
//! third record holds a later position that wasn't synced. It survives a process crash, but may not survive a
//! power failure.

use std::path::Path;

use disruptor_runtime::Sequence;

use super::Counts;
use super::file::LazyFile;
use crate::Error;
use crate::fields::Fields;

const BLOCK_BYTES: u64 = 4096;

const RECORD_BYTES: u64 = 24;

/// Stored in place of the last exception if the position has no exception below it.
const NO_EXCEPTION: Sequence = -1;

/// The offset of the unsynced record in its block.
const UNSYNCED_OFFSET_BYTES: u64 = 512;

/// The file that holds a consumer's position.
#[derive(Debug)]
pub(super) struct PositionFile {
    pub(super) file: LazyFile,
    /// The counter of the current record, or 0 if the file has none.
    counter: u64,
    last_stored: Option<StoredPosition>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StoredPosition {
    pub(super) position: Sequence,
    pub(super) counts: Counts,
    /// The last event below the position that has a record in the file of outcomes.
    pub(super) last_exception: Option<Sequence>,
}

/// What one record says. A newer record compares as greater, because the counter comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Decoded {
    counter: u64,
    sequence: Sequence,
}

impl PositionFile {
    /// Opens the file, or creates it, and reads its current record.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        let (file, bytes) = LazyFile::read(path)?;
        let (counter, position) = newest_counter_and_position(&bytes);
        let last_stored = position.map(|position| StoredPosition {
            position,
            counts: newest_counts(&bytes, counter, position),
            last_exception: last_exception(&bytes),
        });
        Ok(Self { file, counter, last_stored })
    }

    /// Returns the stored position, if there is one, with the newest counts that are consistent with it.
    pub(super) fn last_stored(&self) -> Option<StoredPosition> {
        self.last_stored
    }

    /// Replaces the file with two intact copies of what was stored last, or empties it if nothing was.
    pub(super) fn rewrite(&mut self) -> Result<(), Error> {
        let Some(stored) = self.last_stored else {
            self.file.replace(&[])?;
            self.counter = 0;
            return Ok(());
        };
        // The counter starts again here, at 1 and 2. The file's first block is for even counters and its
        // second block for odd ones, so the copy with 2 comes first.
        let mut bytes = stored.encode(2);
        bytes.resize(BLOCK_BYTES as usize, 0);
        bytes.extend(stored.encode(1));
        self.file.replace(&bytes)?;
        self.counter = 2;
        Ok(())
    }

    /// Repeats the last `rewrite` if it failed after renaming the new file into place. Without the repeat, a
    /// power failure could bring back the old file, and so lose whatever is written to the new one.
    fn rewrite_if_in_doubt(&mut self) -> Result<(), Error> {
        if self.file.is_in_doubt() { self.rewrite() } else { Ok(()) }
    }

    /// Writes a position without waiting for the disk. It stays valid until the next `store`.
    pub(super) fn write_unsynced(&mut self, position: Sequence) -> Result<(), Error> {
        self.rewrite_if_in_doubt()?;
        // This position has its own place in the file, so what `store` has written stays intact, and
        // `last_stored` doesn't change. The next `store` raises the counter, which makes this record
        // obsolete.
        self.file.write_at(&encode(self.counter, position), unsynced_offset(self.counter))
    }

    /// Stores a position durably.
    pub(super) fn store(&mut self, stored: StoredPosition) -> Result<(), Error> {
        self.rewrite_if_in_doubt()?;
        // The file has two blocks, which are written in turn. The very first position goes to both blocks, so
        // that one damaged block never makes a consumer start over. Writing both also allocates their disk
        // space, so later writes work on a full disk.
        let copies = if self.counter == 0 { 2 } else { 1 };
        let last_counter = self.counter + copies;
        for counter in self.counter + 1..=last_counter {
            self.file.write_at(&stored.encode(counter), block_offset(counter))?;
        }
        self.counter = last_counter;
        self.last_stored = Some(stored);
        self.file.sync()
    }
}

impl StoredPosition {
    /// Encodes the start of a block: the record, the counts, and the last exception.
    fn encode(&self, counter: u64) -> Vec<u8> {
        let last_exception = encode_last_exception(counter, self.last_exception.unwrap_or(NO_EXCEPTION));
        [&encode(counter, self.position)[..], &self.counts.encode(), &last_exception].concat()
    }
}

/// Encodes the `sequence` of the last rejected or dead-lettered event, with a checksum. The checksum also
/// covers `counter`, the number of this write, so that bytes left over from another write don't pass.
fn encode_last_exception(counter: u64, sequence: Sequence) -> Vec<u8> {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&counter.to_le_bytes()), &sequence.to_le_bytes());
    [&sequence.to_le_bytes()[..], &checksum.to_le_bytes()].concat()
}

/// Returns the newest intact counts of outcomes that fit `position`, or zeros if the file has none.
///
/// The file has two blocks, which are written in turn. `counter`, the number of the last write, selects the
/// newer block.
fn newest_counts(bytes: &[u8], counter: u64, position: Sequence) -> Counts {
    // No more than `position` events can have been counted.
    let fits = |counts: &Counts| counts.total() <= position.unsigned_abs();
    // Releases up to 63fbeac don't store counts. If one of them wrote the newer block, the older block may
    // still have the last counts that were stored.
    let read = |offset| Counts::decode(bytes.get(offset..offset + Counts::BYTES)?).filter(fits);
    read(counts_offset(counter)).or_else(|| read(counts_offset(counter + 1))).unwrap_or_default()
}

/// Returns the sequence of the last rejected or dead-lettered event below the position, as stored with the
/// file's current record. Returns `None` if there is no such event, or the value is missing or damaged.
pub(super) fn last_exception(bytes: &[u8]) -> Option<Sequence> {
    let (counter, _) = newest_counter_and_position(bytes);
    let after_counts = bytes.get(counts_offset(counter) + Counts::BYTES..)?;
    let sequence = Sequence::from_le_bytes(*after_counts.first_chunk()?);
    // A checksum follows the sequence. To verify it, encode both again and compare the bytes.
    let is_intact = after_counts.starts_with(&encode_last_exception(counter, sequence));
    (is_intact && sequence > NO_EXCEPTION).then_some(sequence)
}

/// Whether a record was written to the file, but is no longer readable. The file has two records, which are
/// written in turn. The lost record may have been the newer one, so the position may be out of date.
pub(super) fn has_lost_a_record(bytes: &[u8]) -> bool {
    match (read_record(bytes, 0), read_record(bytes, BLOCK_BYTES)) {
        (Some(_), Some(_)) => false,
        // If the readable record is from the very first write, the other record may never have been written.
        // If it is from a later write, the other record has existed.
        (Some(only), None) | (None, Some(only)) => only.counter > 1,
        // The file is empty until something is written.
        (None, None) => !bytes.is_empty(),
    }
}

/// Returns the counter of writes and the newest position in a file, or `(0, None)` if no synced record is
/// intact.
///
/// The file has two synced records, and the one with the higher counter is current. A third, unsynced record
/// may hold a newer position.
pub(super) fn newest_counter_and_position(bytes: &[u8]) -> (u64, Option<Sequence>) {
    let newest = [0, BLOCK_BYTES].into_iter().filter_map(|offset| read_record(bytes, offset)).max();
    let Some(synced) = newest else { return (0, None) };
    let position = match read_record(bytes, unsynced_offset(synced.counter)) {
        // An unsynced record has the counter of the synced record after which it was written. With any other
        // counter, it is left over from earlier.
        Some(unsynced) if unsynced.counter == synced.counter => unsynced.sequence,
        _ => synced.sequence,
    };
    (synced.counter, Some(position))
}

/// Returns the intact record at this offset of a file, if there is one.
fn read_record(bytes: &[u8], offset: u64) -> Option<Decoded> {
    decode(bytes.get(offset as usize..)?.first_chunk()?)
}

/// Returns the offset of the counts that follow the record with this counter.
fn counts_offset(counter: u64) -> usize {
    (block_offset(counter) + RECORD_BYTES) as usize
}

/// Returns the offset of the block that holds the record with this counter.
fn block_offset(counter: u64) -> u64 {
    counter % 2 * BLOCK_BYTES
}

/// Returns the offset for a position that is written without a sync. `counter` is that of the current synced
/// record.
fn unsynced_offset(counter: u64) -> u64 {
    // The file's two blocks are written in turn, so the next write's block doesn't hold the current record.
    // Writing there can't tear the current record.
    block_offset(counter + 1) + UNSYNCED_OFFSET_BYTES
}

/// Encodes a record: the counter of writes, the position, and a checksum of both.
fn encode(counter: u64, sequence: Sequence) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&counter.to_le_bytes());
    bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..16]);
    bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Returns the counter and the sequence of a record, unless it is damaged or was never written.
fn decode(bytes: &[u8; 24]) -> Option<Decoded> {
    let mut fields = Fields(bytes);
    let (counter, sequence) = (fields.u64()?, fields.i64()?);
    let is_intact = fields.u32()? == crc32c::crc32c(&bytes[..16]);
    (is_intact && counter > 0).then_some(Decoded { counter, sequence })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(position: Sequence, counts: Counts) -> StoredPosition {
        StoredPosition { position, counts, last_exception: None }
    }

    fn read(path: &Path) -> Option<StoredPosition> {
        PositionFile::open(path).expect("opened").last_stored()
    }

    #[test]
    fn an_unsynced_sequence_holds_until_the_next_stored_one() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let mut record = PositionFile::open(&path).expect("opened");
        record.store(at(5, Counts::default())).expect("stored");
        record.write_unsynced(9).expect("written");
        assert_eq!(read(&path).map(|it| it.position), Some(9));
        for sequence in [3, 4] {
            record.store(at(sequence, Counts::default())).expect("stored");
            assert_eq!(read(&path).map(|it| it.position), Some(sequence));
        }
    }

    #[test]
    fn counts_survive_and_what_a_version_without_them_handles_is_uncounted() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let mut record = PositionFile::open(&path).expect("opened");
        let counts = Counts { passed: 3, dead: 2, ..Counts::default() };
        record.store(at(5, counts)).expect("stored");
        assert_eq!(read(&path).expect("stored").counts, counts);
        record.file.write_at(&encode(3, 9), BLOCK_BYTES).expect("written");
        let found = read(&path).expect("stored");
        assert_eq!((found.position, found.counts.fit(9)), (9, Counts { uncounted: 4, ..counts }));
    }

    #[test]
    fn a_torn_write_leaves_the_sequence_before() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let mut record = PositionFile::open(&path).expect("opened");
        assert!(record.last_stored().is_none());
        for sequence in [5, 6, 7] {
            record.store(at(sequence, Counts::default())).expect("stored");
        }
        assert_eq!(read(&path).map(|it| it.position), Some(7));
        record.file.write_at(&[1; 10], 0).expect("written");
        assert_eq!(read(&path).map(|it| it.position), Some(6));
    }
}
