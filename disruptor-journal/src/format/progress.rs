//! A small file that records a journal's durable position. Followers in other processes read it, and recovery
//! tells lost events from a torn write by it.
//!
//! | offset | bytes | content |
//! |---|---|---|
//! | 0 | 8 | `DPJPROGR` |
//! | 8 | 4 | version, 1 |
//! | 12 | 4 | checksum of the bytes 0 to 12 and 16 to 32 |
//! | 16 | 8 | journal |
//! | 24 | 8 | everything below this sequence is on the disk |
//! | 32 | 8 | retention has kept everything from this sequence on |
//! | 40 | 4 | checksum of the bytes 16 to 24 and 32 to 40 |
//!
//! The writer updates the durable position after each sync, but doesn't sync it. It may therefore lag, but is
//! never ahead of the durable data. A file of a release up to dd7a798a has only the first 32 bytes.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Mutex;

use disruptor_runtime::Sequence;
use rustix::fs::OFlags;
use zerocopy::little_endian::{I64, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, transmute};

use crate::error::Error;
use crate::format::{VERSION, checksum};
use crate::storage::{self, Directory, Entry};
use crate::sync::lock;

pub(crate) const NAME: &str = "progress";

/// The last value in a progress file that a truncation has removed.
pub(crate) const TRUNCATED: Sequence = -1;

const MAGIC: [u8; 8] = *b"DPJPROGR";
const SIZE: usize = 32;
const OLDEST_BYTES: usize = 12;

/// How many times a read is retried when it races with a write.
const MAX_ATTEMPTS: usize = 100;

/// What the file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) journal: u64,
    /// Everything below this sequence is on the disk.
    pub(crate) durable: Sequence,
}

impl Record {
    /// Returns `None` without an intact record, which a power failure can cause.
    pub(crate) fn find(directory: &Directory) -> Option<Self> {
        let path = directory.entry(NAME);
        let mut bytes = [0; SIZE];
        path.open(OFlags::RDONLY).ok()?.read_exact_at(&mut bytes, 0).ok()?;
        decode(&bytes, &path).ok()?
    }
}

/// Returns the sequence from which on this journal must have all events, if that is known.
pub(crate) fn find_oldest(directory: &Directory, journal: u64) -> Option<Sequence> {
    let mut bytes = [0; OLDEST_BYTES];
    directory.entry(NAME).open(OFlags::RDONLY).ok()?.read_exact_at(&mut bytes, SIZE as u64).ok()?;
    let oldest = Sequence::from_le_bytes(*bytes.first_chunk()?);
    (bytes == encode_oldest(journal, oldest)).then_some(oldest)
}

/// Records the oldest event, if the journal has this file. Returns the file, for a sync.
pub(crate) fn write_oldest(directory: &Directory, journal: u64, oldest: Sequence) -> Option<File> {
    let file = directory.entry(NAME).open(OFlags::WRONLY).ok()?;
    file.write_all_at(&encode_oldest(journal, oldest), SIZE as u64).ok()?;
    Some(file)
}

fn encode_oldest(journal: u64, oldest: Sequence) -> [u8; OLDEST_BYTES] {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&journal.to_le_bytes()), &oldest.to_le_bytes());
    let mut bytes = [0; OLDEST_BYTES];
    bytes[..8].copy_from_slice(&oldest.to_le_bytes());
    bytes[8..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Writes the file.
#[derive(Debug)]
pub(crate) struct ProgressFile {
    file: File,
    journal: u64,
}

impl ProgressFile {
    /// Opens the file of a journal that this writer has locked.
    pub(crate) fn open(directory: &Directory, journal: u64) -> Result<Self, Error> {
        let path = directory.entry(NAME);
        storage::unshare(&path)?;
        Ok(Self {
            file: path.open(OFlags::WRONLY | OFlags::CREATE).map_err(Error::io("open", &path))?,
            journal,
        })
    }

    /// Records that everything below `durable` is on the disk.
    ///
    /// If this write fails, no data is lost. Followers in other processes just don't see these events until
    /// the next batch.
    pub(crate) fn write(&self, durable: Sequence) {
        let _ = self.file.write_all_at(&encode(self.journal, durable), 0);
    }
}

/// Reads the file.
#[derive(Debug)]
pub(crate) struct Progress {
    file: Mutex<File>,
    path: Entry,
}

impl Progress {
    pub(crate) fn open(directory: &Directory) -> Result<Self, Error> {
        let path = directory.entry(NAME);
        Ok(Self { file: storage::open_to_read(&path)?.into(), path })
    }

    /// Reads the file that has the name now, or else the one that had it last.
    ///
    /// # Errors
    /// [`Error::Damaged`] if there is no intact record, [`Error::Version`], [`Error::Io`].
    pub(crate) fn read(&self) -> Result<Record, Error> {
        let mut file = lock(&self.file);
        // A writer replaces the file if it has another name. Look for that first, so that the last value of
        // the old file is seen. A negative value isn't a position, and must reach the caller.
        let inode = |file: &File| file.metadata().map(|it| it.ino()).ok();
        let new = self.path.open(OFlags::RDONLY).ok().filter(|new| inode(new) != inode(&file));
        let record = self.read_from(&file)?;
        let Some(new) = new.filter(|_| record.durable >= 0) else { return Ok(record) };
        *file = new;
        self.read_from(&file)
    }

    fn read_from(&self, file: &File) -> Result<Record, Error> {
        let mut bytes = [0; SIZE];
        for _ in 0..MAX_ATTEMPTS {
            match file.read_exact_at(&mut bytes, 0) {
                // The writer has created the file and not written it yet.
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {}
                Err(error) => return Err(Error::io("read", &self.path)(error)),
                Ok(()) => {
                    if let Some(record) = decode(&bytes, &self.path)? {
                        return Ok(record);
                    }
                }
            }
            std::thread::yield_now();
        }
        Err(Error::damaged(&self.path, 0, "a record of the journal's progress", "no intact record"))
    }
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Stored {
    magic: [u8; 8],
    version: U32,
    checksum: U32,
    journal: U64,
    durable: I64,
}

/// Returns `None` if the record is half written.
fn decode(bytes: &[u8; SIZE], path: &Entry) -> Result<Option<Record>, Error> {
    let stored: Stored = transmute!(*bytes);
    if stored.magic != MAGIC || stored.checksum != checksum(bytes) {
        return Ok(None);
    }
    if stored.version != VERSION {
        return Err(Error::Version { path: path.to_path_buf(), found: stored.version.get(), known: VERSION });
    }
    Ok(Some(Record { journal: stored.journal.get(), durable: stored.durable.get() }))
}

fn encode(journal: u64, durable: Sequence) -> [u8; SIZE] {
    let mut stored = Stored {
        magic: MAGIC,
        version: VERSION.into(),
        checksum: U32::ZERO,
        journal: journal.into(),
        durable: durable.into(),
    };
    stored.checksum = checksum(stored.as_bytes()).into();
    transmute!(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_the_documented_layout() {
        let (start, end) = (&b"DPJPROGR\x01\0\0\0"[..], [7_u64, 258].map(u64::to_le_bytes).concat());
        let checksum = crc32c::crc32c(&[start, &end].concat()).to_le_bytes();
        assert_eq!(encode(7, 258)[..], [start, &checksum, &end].concat());
    }

    #[test]
    fn progress_is_read_as_written_and_damage_is_an_error() {
        let scratch = tempfile::tempdir().expect("a directory");
        let directory = Directory::open(scratch.path()).expect("it exists");
        let writer = ProgressFile::open(&directory, 7).expect("opened");
        let reader = Progress::open(&directory).expect("opened");
        assert!(matches!(reader.read(), Err(Error::Damaged(_))));
        for durable in [0, 5, Sequence::MAX] {
            writer.write(durable);
            assert_eq!(reader.read().expect("whole"), Record { journal: 7, durable });
        }
        std::fs::write(scratch.path().join(NAME), [0; SIZE]).expect("written");
        assert!(matches!(reader.read(), Err(Error::Damaged(_))));
    }
}
