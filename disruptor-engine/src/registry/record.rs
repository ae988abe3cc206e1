//! A consumer's position, stored in a small file that survives a crash.
//!
//! The file has two records of 24 bytes, each in its own block. A record holds a counter, the position, and a
//! checksum of both. The record with the higher counter is the current one. If a write is torn, the other
//! record is still intact.
//!
//! Each record is followed by the [`Counts`] for its position, and by the sequence of the last outcome below
//! it (8 bytes) with a checksum of the counter and that sequence (4 bytes). Older versions know neither. The
//! outcomes, such as that an event was rejected, are in another file. Knowing the last one reveals if that
//! file is missing, or has an unreadable record that was synced.
//!
//! The older record may be followed by a third record, which has the same counter as the newer record. The
//! third record holds a later position that wasn't synced. It survives a process crash, but may not survive a
//! power failure.

use std::path::Path;

use disruptor_runtime::Sequence;

use super::Counts;
use super::file::LazyFile;
use crate::Error;

const BLOCK_BYTES: u64 = 4096;

const RECORD_BYTES: u64 = 24;

/// The offset of the unsynced record in its block.
const UNSYNCED_OFFSET_BYTES: u64 = 512;

/// A stored sequence.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) file: LazyFile,
    /// The counter of the current record, or 0 if the file has none.
    writes: u64,
    /// What was stored last.
    stored: Option<Stored>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    pub(super) sequence: Sequence,
    pub(super) counts: Counts,
    /// The last event below the sequence that has a record in the file of outcomes.
    pub(super) last_outcome: Option<Sequence>,
}

/// What one record says. A newer record compares as greater, because the counter comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Decoded {
    writes: u64,
    sequence: Sequence,
}

impl Record {
    /// Opens the file, or creates it, and reads its current record.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        let (file, bytes) = LazyFile::read(path)?;
        let (writes, sequence) = current(&bytes);
        let stored = sequence.map(|sequence| Stored {
            sequence,
            counts: newest_counts(&bytes, writes, sequence),
            last_outcome: last_outcome(&bytes),
        });
        Ok(Self { file, writes, stored })
    }

    /// Returns the stored sequence, if there is one, with the newest counts that are consistent with it.
    pub(super) fn stored(&self) -> Option<Stored> {
        self.stored
    }

    /// Replaces the file with two intact copies of what was stored last, or empties it if nothing was.
    pub(super) fn rewrite(&mut self) -> Result<(), Error> {
        let Some(stored) = self.stored else {
            self.file.replace(&[])?;
            self.writes = 0;
            return Ok(());
        };
        // The copies count as the writes 1 and 2. An even write belongs in the first block, so 2 comes first.
        let mut bytes = stored.encode(2);
        bytes.resize(BLOCK_BYTES as usize, 0);
        bytes.extend(stored.encode(1));
        self.file.replace(&bytes)?;
        self.writes = 2;
        Ok(())
    }

    /// Repeats a `rewrite` that has failed after it renamed the new file into place. Until then, a power
    /// failure could bring back the old file, and so lose whatever is written to the new one.
    fn rewrite_if_in_doubt(&mut self) -> Result<(), Error> {
        if self.file.is_in_doubt() { self.rewrite() } else { Ok(()) }
    }

    /// Writes a position as the file's third record, without waiting for the disk. The two synced records and
    /// `self.stored` stay as they are. The next `store` raises the counter, which outdates the third record.
    pub(super) fn write_unsynced(&mut self, sequence: Sequence) -> Result<(), Error> {
        self.rewrite_if_in_doubt()?;
        self.file.write_at(&encode(self.writes, sequence), unsynced_offset(self.writes))
    }

    /// Stores a sequence durably.
    pub(super) fn store(&mut self, stored: Stored) -> Result<(), Error> {
        self.rewrite_if_in_doubt()?;
        // Writes alternate between the two blocks. The first position goes to both, so that one damaged block
        // never makes a consumer start over. That also allocates both, so later writes work on a full disk.
        let copies = if self.writes == 0 { 2 } else { 1 };
        let last_write = self.writes + copies;
        for writes in self.writes + 1..=last_write {
            self.file.write_at(&stored.encode(writes), block_offset(writes))?;
        }
        self.writes = last_write;
        self.stored = Some(stored);
        self.file.sync()
    }
}

impl Stored {
    /// Encodes the start of a block: the record, the counts, and the last outcome, or -1 if there is none.
    fn encode(&self, writes: u64) -> Vec<u8> {
        let last_outcome = encode_outcome(writes, self.last_outcome.unwrap_or(-1));
        [&encode(writes, self.sequence)[..], &self.counts.encode(), &last_outcome].concat()
    }
}

/// Encodes the sequence of the last outcome with a checksum. The checksum also covers the counter `writes`,
/// so that a value left over from another write is rejected.
fn encode_outcome(writes: u64, sequence: Sequence) -> Vec<u8> {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&writes.to_le_bytes()), &sequence.to_le_bytes());
    [&sequence.to_le_bytes()[..], &checksum.to_le_bytes()].concat()
}

/// Returns the newest intact counts that fit `position`, or zeros if the file has none. `writes` is the
/// counter of the current record.
fn newest_counts(bytes: &[u8], writes: u64, position: Sequence) -> Counts {
    // No more than `position` events can have been counted.
    let fits = |counts: &Counts| counts.total() <= position.unsigned_abs();
    if let Some(counts) = read_counts(bytes, counts_offset(writes)).filter(fits) {
        return counts;
    }
    // The current record has no valid counts if an older version wrote it. The other block may then still
    // have the last counts that were stored.
    let in_other_block = counts_offset(writes + 1);
    read_counts(bytes, in_other_block).filter(fits).unwrap_or_default()
}

fn read_counts(bytes: &[u8], offset: usize) -> Option<Counts> {
    Counts::decode(bytes.get(offset..offset + Counts::BYTES)?)
}

/// Returns [`Stored::last_outcome`] of a file's current record.
pub(super) fn last_outcome(bytes: &[u8]) -> Option<Sequence> {
    let (writes, _) = current(bytes);
    let after_counts = bytes.get(counts_offset(writes) + Counts::BYTES..)?;
    let sequence = Sequence::from_le_bytes(*after_counts.first_chunk()?);
    // Encoding the sequence again yields the checksum that must follow it.
    let is_intact = after_counts.starts_with(&encode_outcome(writes, sequence));
    // A position without an outcome below it is stored with -1.
    if is_intact && sequence >= 0 { Some(sequence) } else { None }
}

/// Whether one of the two records was written, but is no longer readable. The lost record may have been the
/// current one, so the file's position may be out of date.
pub(super) fn lacks_record(bytes: &[u8]) -> bool {
    match (read_record(bytes, 0), read_record(bytes, BLOCK_BYTES)) {
        (Some(_), Some(_)) => false,
        // After write 1, the other block may never have been written. From write 2 on, both have had a
        // record.
        (Some(only), None) | (None, Some(only)) => only.writes > 1,
        // The file is empty until something is written.
        (None, None) => !bytes.is_empty(),
    }
}

/// Returns the counter of writes and the position in a file's current record, or `(0, None)` if neither block
/// begins with an intact record. If an unsynced position was written after that record, it is returned in
/// place of the record's own.
pub(super) fn current(bytes: &[u8]) -> (u64, Option<Sequence>) {
    let newest = [0, BLOCK_BYTES].into_iter().filter_map(|offset| read_record(bytes, offset)).max();
    let Some(synced) = newest else { return (0, None) };
    let position = match read_record(bytes, unsynced_offset(synced.writes)) {
        // An unsynced record has the counter of the synced record after which it was written. With any other
        // counter, it is left over from earlier.
        Some(unsynced) if unsynced.writes == synced.writes => unsynced.sequence,
        _ => synced.sequence,
    };
    (synced.writes, Some(position))
}

/// Returns the intact record at this offset of a file, if there is one.
fn read_record(bytes: &[u8], offset: u64) -> Option<Decoded> {
    decode(bytes.get(offset as usize..)?.first_chunk()?)
}

/// Returns the offset of the counts that follow the record with this counter.
fn counts_offset(writes: u64) -> usize {
    (block_offset(writes) + RECORD_BYTES) as usize
}

/// Returns the offset of the block that holds the record with this counter.
fn block_offset(writes: u64) -> u64 {
    writes % 2 * BLOCK_BYTES
}

/// Returns the offset for a position that is written without a sync, while the current synced record has the
/// counter `writes`. The offset is in the other block, so that writing there can't tear the current record.
fn unsynced_offset(writes: u64) -> u64 {
    block_offset(writes + 1) + UNSYNCED_OFFSET_BYTES
}

/// Encodes a record: the counter of writes, the position, and a checksum of both.
fn encode(writes: u64, sequence: Sequence) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&writes.to_le_bytes());
    bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..16]);
    bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Returns the counter and the sequence of a record, unless it is damaged or was never written.
fn decode(bytes: &[u8; 24]) -> Option<Decoded> {
    let number = |at: usize| bytes[at..at + 8].try_into().map(u64::from_le_bytes).expect("eight bytes");
    let is_whole = bytes[16..20] == crc32c::crc32c(&bytes[..16]).to_le_bytes();
    let writes = number(0);
    if is_whole && writes > 0 { Some(Decoded { writes, sequence: number(8) as Sequence }) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(sequence: Sequence, counts: Counts) -> Stored {
        Stored { sequence, counts, last_outcome: None }
    }

    fn read(path: &Path) -> Option<Stored> {
        Record::open(path).expect("opened").stored()
    }

    #[test]
    fn an_unsynced_sequence_holds_until_the_next_stored_one() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let mut record = Record::open(&path).expect("opened");
        record.store(at(5, Counts::default())).expect("stored");
        record.write_unsynced(9).expect("written");
        assert_eq!(read(&path).map(|it| it.sequence), Some(9));
        for sequence in [3, 4] {
            record.store(at(sequence, Counts::default())).expect("stored");
            assert_eq!(read(&path).map(|it| it.sequence), Some(sequence));
        }
    }

    #[test]
    fn counts_survive_and_what_a_version_without_them_handles_is_uncounted() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let mut record = Record::open(&path).expect("opened");
        let counts = Counts { passed: 3, dead: 2, ..Counts::default() };
        record.store(at(5, counts)).expect("stored");
        assert_eq!(read(&path).expect("stored").counts, counts);
        record.file.write_at(&encode(3, 9), BLOCK_BYTES).expect("written");
        let found = read(&path).expect("stored");
        assert_eq!((found.sequence, found.counts.fit(9)), (9, Counts { uncounted: 4, ..counts }));
    }

    #[test]
    fn a_torn_write_leaves_the_sequence_before() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let mut record = Record::open(&path).expect("opened");
        assert!(record.stored().is_none());
        for sequence in [5, 6, 7] {
            record.store(at(sequence, Counts::default())).expect("stored");
        }
        assert_eq!(read(&path).map(|it| it.sequence), Some(7));
        record.file.write_at(&[1; 10], 0).expect("written");
        assert_eq!(read(&path).map(|it| it.sequence), Some(6));
    }
}
