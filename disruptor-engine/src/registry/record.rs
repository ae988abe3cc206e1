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

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use disruptor_runtime::Sequence;

use super::Counts;
use crate::{Error, files};

const BLOCK: u64 = 4096;

const RECORD_BYTES: u64 = 24;

/// The offset of the unsynced record in its block.
const UNSYNCED_OFFSET_BYTES: u64 = 512;

/// A stored sequence.
#[derive(Debug)]
pub(super) struct Record {
    file: File,
    path: PathBuf,
    writes: u64,
}

impl Record {
    /// Opens the file. Also returns the stored sequence, if there is one.
    pub(super) fn open(path: &Path) -> Result<(Self, Option<Sequence>), Error> {
        let file = files::open_or_create(path)?;
        let read = |offset: u64| {
            let mut bytes = [0; 24];
            file.read_exact_at(&mut bytes, offset).ok().and_then(|()| decode(&bytes))
        };
        let synced = [0, BLOCK].into_iter().filter_map(read).max();
        let writes = synced.map_or(0, |(writes, _)| writes);
        let unsynced = read(unsynced_offset(writes)).filter(|(after, _)| *after == writes);
        let sequence = unsynced.or(synced).map(|(_, sequence)| sequence);
        Ok((Self { file, path: path.to_owned(), writes }, sequence))
    }

    /// Returns the newest counts that can belong to this position.
    pub(super) fn counts(&self, position: Sequence) -> Counts {
        let read = |block: u64| {
            let mut bytes = [0; Counts::BYTES];
            self.file.read_exact_at(&mut bytes, block % 2 * BLOCK + RECORD_BYTES).ok()?;
            Counts::decode(&bytes).filter(|counts| counts.total() <= position.unsigned_abs())
        };
        read(self.writes).or_else(|| read(self.writes + 1)).unwrap_or_default()
    }

    /// Writes a sequence without waiting for the disk.
    pub(super) fn write_unsynced(&self, sequence: Sequence) -> Result<(), Error> {
        files::write_at(&self.file, &self.path, &encode(self.writes, sequence), unsynced_offset(self.writes))
    }

    /// Stores a sequence durably.
    pub(super) fn store(&mut self, sequence: Sequence, counts: &Counts) -> Result<(), Error> {
        self.writes += 1;
        let bytes = [&encode(self.writes, sequence)[..], &counts.encode()].concat();
        files::write_at(&self.file, &self.path, &bytes, self.writes % 2 * BLOCK)?;
        files::sync(&self.file, &self.path)
    }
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
        let (mut record, _) = Record::open(&path).expect("opened");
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
        let (mut record, _) = Record::open(&path).expect("opened");
        let counts = Counts { passed: 3, dead: 2, ..Counts::default() };
        record.store(5, &counts).expect("stored");
        assert_eq!(Record::open(&path).expect("opened").0.counts(5), counts);
        record.file.write_all_at(&encode(2, 9), 0).expect("written");
        let (record, position) = Record::open(&path).expect("opened");
        assert_eq!((position, record.counts(9).fit(9)), (Some(9), Counts { uncounted: 4, ..counts }));
    }

    #[test]
    fn a_torn_write_leaves_the_sequence_before() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("position");
        let (mut record, none) = Record::open(&path).expect("opened");
        assert_eq!(none, None);
        for sequence in [5, 6, 7] {
            record.store(sequence, &Counts::default()).expect("stored");
        }
        assert_eq!(Record::open(&path).expect("opened").1, Some(7));
        record.file.write_all_at(&[1; 10], BLOCK).expect("written");
        assert_eq!(Record::open(&path).expect("opened").1, Some(6));
    }
}
