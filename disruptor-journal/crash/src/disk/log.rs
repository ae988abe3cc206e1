//! The undo log. Each record says how to undo a change and is written before that change is made.
//!
//! A record consists of its length (4 bytes, little-endian), a kind, 8-byte numbers, and length-prefixed byte
//! strings. A record's number is its position in the log. A kill may truncate the last record, in which case
//! the program never made the change.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use bytes::Buf;

use crate::child::{lock, report};

pub(crate) const LOG: &str = "undo";
/// The directory for removed and replaced files, so that they can be restored.
pub(crate) const KEPT: &str = "kept";

/// A change, or a sync that covers changes.
#[derive(Debug, PartialEq)]
pub(crate) enum Record<'a> {
    /// Bytes of a file are about to change. `before` is the file's length, `old` the current contents.
    Write { node: u64, before: u64, offset: u64, length: u64, old: &'a [u8] },
    /// A file or directory is about to be created.
    Create { path: &'a Path },
    /// A file is about to be renamed. If `kept` isn't 0, the file that the rename overwrites has been saved
    /// under that number.
    Rename { from: &'a Path, to: &'a Path, kept: u64 },
    /// A file is about to be removed, and a copy is kept so that it can be restored.
    Remove { path: &'a Path, kept: u64 },
    /// The change with this number is complete.
    Done { step: u64 },
    /// A file sync has finished. It covers the changes that were logged before the record `begun`.
    Sync { node: u64, begun: u64 },
    /// Like `Sync`, for the entries of a directory.
    SyncDirectory { path: &'a Path, begun: u64 },
}

impl<'a> Record<'a> {
    fn encode(&self) -> Vec<u8> {
        let (kind, numbers, strings): (u8, Vec<u64>, Vec<&[u8]>) = match self {
            Self::Write { node, before, offset, length, old } => {
                (0, vec![*node, *before, *offset, *length], vec![old])
            }
            Self::Create { path } => (1, vec![], vec![bytes(path)]),
            Self::Rename { from, to, kept } => (2, vec![*kept], vec![bytes(from), bytes(to)]),
            Self::Remove { path, kept } => (3, vec![*kept], vec![bytes(path)]),
            Self::Done { step } => (4, vec![*step], vec![]),
            Self::Sync { node, begun } => (5, vec![*node, *begun], vec![]),
            Self::SyncDirectory { path, begun } => (6, vec![*begun], vec![bytes(path)]),
        };
        let mut encoded = vec![0; 4];
        encoded.push(kind);
        for number in numbers {
            encoded.extend(number.to_le_bytes());
        }
        for string in strings {
            encoded.extend((string.len() as u32).to_le_bytes());
            encoded.extend(string);
        }
        let length = encoded.len() as u32;
        encoded[..4].copy_from_slice(&length.to_le_bytes());
        encoded
    }

    /// Reads the first record. Returns `None` at the end of the log, or where a kill has truncated it.
    pub(crate) fn decode(log: &mut &'a [u8]) -> Option<Self> {
        let length = u32::from_le_bytes(*log.first_chunk()?) as usize;
        let fields = &mut log.split_off(..length)?.get(4..)?;
        Some(match fields.try_get_u8().ok()? {
            0 => Self::Write {
                node: fields.try_get_u64_le().ok()?,
                before: fields.try_get_u64_le().ok()?,
                offset: fields.try_get_u64_le().ok()?,
                length: fields.try_get_u64_le().ok()?,
                old: string(fields)?,
            },
            1 => Self::Create { path: path(fields)? },
            2 => Self::Rename { kept: fields.try_get_u64_le().ok()?, from: path(fields)?, to: path(fields)? },
            3 => Self::Remove { kept: fields.try_get_u64_le().ok()?, path: path(fields)? },
            4 => Self::Done { step: fields.try_get_u64_le().ok()? },
            5 => Self::Sync { node: fields.try_get_u64_le().ok()?, begun: fields.try_get_u64_le().ok()? },
            6 => Self::SyncDirectory { begun: fields.try_get_u64_le().ok()?, path: path(fields)? },
            _ => return None,
        })
    }
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

fn string<'a>(fields: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = fields.try_get_u32_le().ok()?;
    fields.split_off(..length as usize)
}

fn path<'a>(fields: &mut &'a [u8]) -> Option<&'a Path> {
    Some(Path::new(OsStr::from_bytes(string(fields)?)))
}

/// The log of the running program.
#[derive(Debug)]
pub(crate) struct Log {
    directory: PathBuf,
    /// The file and its number of records.
    file: Mutex<(File, u64)>,
}

impl Log {
    /// Returns the log, if the program runs under a harness.
    pub(crate) fn of_session() -> Option<&'static Self> {
        static LOG_OF_SESSION: OnceLock<Option<Log>> = OnceLock::new();
        let log = LOG_OF_SESSION.get_or_init(|| {
            let directory = report()?;
            let file = OpenOptions::new().create_new(true).append(true).open(directory.join(LOG));
            let file = file.expect("the harness made the directory, for one program");
            Some(Self { directory, file: Mutex::new((file, 0)) })
        });
        log.as_ref()
    }

    /// Appends a record, and returns its number.
    pub(crate) fn append(&self, record: &Record<'_>) -> io::Result<u64> {
        let (file, count) = &mut *lock(&self.file);
        file.write_all(&record.encode())?;
        *count += 1;
        Ok(*count - 1)
    }

    pub(crate) fn done(&self, step: u64) -> io::Result<()> {
        self.append(&Record::Done { step }).map(drop)
    }

    /// Returns the number of the next record.
    pub(crate) fn now(&self) -> u64 {
        lock(&self.file).1
    }

    /// Creates a hard link to a file outside the program's directory. Returns the number that identifies the
    /// link, or 0 if the file doesn't exist.
    pub(crate) fn keep(&self, path: &Path) -> io::Result<u64> {
        if !path.exists() {
            return Ok(0);
        }
        let kept = self.now() + 1;
        let mut name = kept;
        // Another thread may have already used this number.
        while let Err(error) = fs::hard_link(path, self.directory.join(KEPT).join(name.to_string())) {
            if error.kind() != io::ErrorKind::AlreadyExists {
                return Err(error);
            }
            name += 1 << 32;
        }
        Ok(name)
    }
}

/// Returns the file's inode number, which stays the same when the file is renamed.
pub(crate) fn node(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_records_round_trip_and_a_cut_record_ends_the_log() {
        let (a, b) = (Path::new("/a b"), Path::new("/c\n"));
        let records = [
            Record::Write { node: 7, before: 3, offset: 1, length: 9, old: b"xy" },
            Record::Create { path: a },
            Record::Rename { from: a, to: b, kept: 4 },
            Record::Remove { path: b, kept: 5 },
            Record::Done { step: 6 },
            Record::Sync { node: 7, begun: 8 },
            Record::SyncDirectory { path: a, begun: 9 },
        ];
        let log: Vec<u8> = records.iter().flat_map(Record::encode).collect();
        for cut in [0, 1, 5, 20] {
            let mut rest = &log[..log.len() - cut];
            let read: Vec<_> = std::iter::from_fn(|| Record::decode(&mut rest)).collect();
            let whole = if cut == 0 { records.len() } else { records.len() - 1 };
            assert_eq!(read, records[..whole], "cut by {cut}");
        }
    }
}
