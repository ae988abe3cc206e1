//! A consumer's position, stored in a small file that survives a crash.
//!
//! The file has two records of 24 bytes, each in its own block. A record holds a counter, the position, and a
//! checksum of both. The record with the higher counter is the current one. If a write is torn, the other
//! record is still intact.
//!
//! Each record is followed by the [`Counts`] for its position. Older versions neither read nor write the
//! counts.
//!
//! The older record may be followed by a third record, which has the same counter as the newer record. The
//! third record holds a later position that wasn't synced. It survives a process crash, but may not survive a
//! power failure.

use std::path::Path;

use disruptor_runtime::Sequence;

use super::Counts;
use super::file::LazyFile;
use crate::Error;

const BLOCK: u64 = 4096;

const RECORD_BYTES: u64 = 24;

/// The offset of the unsynced record in its block.
const UNSYNCED_OFFSET_BYTES: u64 = 512;

/// A stored sequence.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) file: LazyFile,
    writes: u64,
}

impl Record {
    /// Opens the file. Also returns the stored sequence, if there is one, and the newest counts that are
    /// consistent with that sequence.
    pub(super) fn open(path: &Path) -> Result<(Self, Option<Sequence>, Counts), Error> {
        let (file, bytes) = LazyFile::read(path)?;
        let (writes, sequence) = current(&bytes);
        let read_counts = |block: u64| {
            let stored = bytes.get((block % 2 * BLOCK + RECORD_BYTES) as usize..)?.get(..Counts::BYTES)?;
            Counts::decode(stored).filter(|counts| counts.total() <= sequence.unwrap_or(0).unsigned_abs())
        };
        let counts = read_counts(writes).or_else(|| read_counts(writes + 1)).unwrap_or_default();
        Ok((Self { file, writes }, sequence, counts))
    }

    /// Writes a sequence without waiting for the disk.
    pub(super) fn write_unsynced(&mut self, sequence: Sequence) -> Result<(), Error> {
        self.file.write_at(&encode(self.writes, sequence), unsynced_offset(self.writes))
    }

    /// Stores a sequence durably.
    pub(super) fn store(&mut self, sequence: Sequence, counts: &Counts) -> Result<(), Error> {
        let writes = self.writes + 1;
        let bytes = [&encode(writes, sequence)[..], &counts.encode()].concat();
        if writes == 1 {
            // Allocate the other block too, so that a consumer can advance on a full disk.
            self.file.write_at(&[0], 0)?;
        }
        self.file.write_at(&bytes, writes % 2 * BLOCK)?;
        self.writes = writes;
        self.file.sync()
    }
}

/// Returns the counter and the sequence of a file's current record.
pub(super) fn current(bytes: &[u8]) -> (u64, Option<Sequence>) {
    let read = |offset: u64| decode(bytes.get(offset as usize..)?.first_chunk()?);
    let synced = [0, BLOCK].into_iter().filter_map(read).max();
    let writes = synced.map_or(0, |(writes, _)| writes);
    let unsynced = read(unsynced_offset(writes)).filter(|(after, _)| *after == writes);
    (writes, unsynced.or(synced).map(|(_, sequence)| sequence))
}

fn unsynced_offset(writes: u64) -> u64 {
    (writes + 1) % 2 * BLOCK + UNSYNCED_OFFSET_BYTES
}

fn encode(writes: u64, sequence: Sequence) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&writes.to_le_bytes());
    bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[..16]);
    bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8; 24]) -> Option<(u64, Sequence)> {
    let number = |at: usize| bytes[at..at + 8].try_into().map(u64::from_le_bytes).expect("eight bytes");
    let is_whole = bytes[16..20] == crc32c::crc32c(&bytes[..16]).to_le_bytes();
    (is_whole && number(0) > 0).then(|| (number(0), number(8) as Sequence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsynced_sequence_holds_until_the_next_stored_one() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let (mut record, ..) = Record::open(&path).expect("opened");
        record.store(5, &Counts::default()).expect("stored");
        record.write_unsynced(9).expect("written");
        assert_eq!(Record::open(&path).expect("opened").1, Some(9));
        for sequence in [3, 4] {
            record.store(sequence, &Counts::default()).expect("stored");
            assert_eq!(Record::open(&path).expect("opened").1, Some(sequence));
        }
    }

    #[test]
    fn counts_survive_and_what_a_version_without_them_handles_is_uncounted() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let (mut record, ..) = Record::open(&path).expect("opened");
        let counts = Counts { passed: 3, dead: 2, ..Counts::default() };
        record.store(5, &counts).expect("stored");
        assert_eq!(Record::open(&path).expect("opened").2, counts);
        record.file.write_at(&encode(2, 9), 0).expect("written");
        let (_, position, found) = Record::open(&path).expect("opened");
        assert_eq!((position, found.fit(9)), (Some(9), Counts { uncounted: 4, ..counts }));
    }

    #[test]
    fn a_torn_write_leaves_the_sequence_before() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let (mut record, none, _) = Record::open(&path).expect("opened");
        assert_eq!(none, None);
        for sequence in [5, 6, 7] {
            record.store(sequence, &Counts::default()).expect("stored");
        }
        assert_eq!(Record::open(&path).expect("opened").1, Some(7));
        record.file.write_at(&[1; 10], BLOCK).expect("written");
        assert_eq!(Record::open(&path).expect("opened").1, Some(6));
    }
}
