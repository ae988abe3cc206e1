//! The file `ring`, which maps the current batch of a shared ring to journal sequences.
//! `docs/reference/journal-format.md` describes its format.
//!
//! The file is never synced. It only has to survive a process crash, because a reboot also removes the ring.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

use disruptor_runtime::Sequence;
use rustix::fs::OFlags;
use zerocopy::little_endian::{I64, U32, U64, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use crate::error::Error;
use crate::format::VERSION;
use crate::storage::{Directory, Entry};

pub(crate) const NAME: &str = "ring";

const MAGIC: [u8; 8] = *b"DPJRINGP";

/// The last batch that the journal's stage has begun in a shared ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RingBatch {
    pub(crate) ring: u128,
    /// Where the batch begins in the ring.
    pub(crate) checkpoint: Sequence,
    /// The journal's sequence of its first event.
    pub(crate) first: Sequence,
    /// The journal sequence after the batch's last event, or `None` if the batch extends to the end of the
    /// journal.
    pub(crate) end: Option<Sequence>,
    /// Whether the batch belongs to an unfinished replay that `Journal::resume` started.
    pub(crate) is_replay: bool,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Record {
    magic: [u8; 8],
    version: U32,
    flags: U32,
    journal: U64,
    ring: U128,
    checkpoint: I64,
    first: I64,
    end: I64,
}

/// The file of a journal that this writer has locked.
#[derive(Debug)]
pub(crate) struct RingFile {
    file: File,
    path: Entry,
    journal: u64,
}

impl RingFile {
    pub(crate) fn open(directory: &Directory, journal: u64) -> Result<Self, Error> {
        let path = directory.entry(NAME);
        let file = path.open(OFlags::RDWR | OFlags::CREATE).map_err(Error::io("open", &path))?;
        Ok(Self { file, path, journal })
    }

    /// Returns `None` unless the file has a record of this journal. Only a power failure can leave a partial
    /// record, and in that case the shared ring no longer exists either.
    pub(crate) fn read(&self) -> Result<Option<RingBatch>, Error> {
        let mut record = Record::new_zeroed();
        match self.file.read_exact_at(record.as_mut_bytes(), 0) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            read => read.map_err(Error::io("read", &self.path))?,
        }
        let is_own = record.magic == MAGIC && record.version == VERSION && record.journal == self.journal;
        Ok(is_own.then(|| RingBatch {
            ring: record.ring.get(),
            checkpoint: record.checkpoint.get(),
            first: record.first.get(),
            end: Some(record.end.get()).filter(|end| *end >= 0),
            is_replay: record.flags.get() & 1 != 0,
        }))
    }

    pub(crate) fn write(&self, batch: RingBatch) -> Result<(), Error> {
        let record = Record {
            magic: MAGIC,
            version: VERSION.into(),
            flags: u32::from(batch.is_replay).into(),
            journal: self.journal.into(),
            ring: batch.ring.into(),
            checkpoint: batch.checkpoint.into(),
            first: batch.first.into(),
            end: batch.end.unwrap_or(-1).into(),
        };
        self.file.write_all_at(record.as_bytes(), 0).map_err(Error::io("write", &self.path))
    }
}
