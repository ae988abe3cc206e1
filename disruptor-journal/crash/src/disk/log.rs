//! The undo log. Each record says how to undo a change and is written before that change is made.
//!
//! Records are encoded as postcard. A record's number is its position in the log. A kill may truncate the
//! last record, in which case the program never made the change.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};

use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use serde::{Deserialize, Serialize, Serializer};

use crate::child::{lock, report};

pub(crate) const LOG: &str = "undo";
/// The directory for removed and replaced files, so that they can be restored.
pub(crate) const KEPT: &str = "kept";

/// A change, or a sync that covers changes.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Record<'a> {
    /// Bytes of a file are about to change. `before` is the file's length, `old` the current contents.
    Write {
        node: u64,
        before: u64,
        offset: u64,
        length: u64,
        #[serde(serialize_with = "in_one_piece")]
        old: &'a [u8],
    },
    /// A file or directory is about to be created.
    Create {
        #[serde(borrow, with = "path_bytes")]
        path: &'a Path,
    },
    /// A file is about to be renamed. If `kept` isn't 0, the file that the rename overwrites has been saved
    /// under that number.
    Rename {
        #[serde(with = "path_bytes")]
        from: &'a Path,
        #[serde(with = "path_bytes")]
        to: &'a Path,
        kept: u64,
    },
    /// A file is about to be removed, and a copy is kept so that it can be restored.
    Remove {
        #[serde(with = "path_bytes")]
        path: &'a Path,
        kept: u64,
    },
    /// The change with this number is complete.
    Done { step: u64 },
    /// A file sync has finished. It covers the changes that were logged before the record `begun`.
    Sync { node: u64, begun: u64 },
    /// Like `Sync`, for the entries of a directory.
    SyncDirectory {
        #[serde(with = "path_bytes")]
        path: &'a Path,
        begun: u64,
    },
}

impl<'a> Record<'a> {
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("postcard encodes numbers and bytes")
    }

    /// Reads the first record. Returns `None` at the end of the log, or where a kill has truncated it.
    pub(crate) fn decode(log: &mut &'a [u8]) -> Option<Self> {
        let (record, rest) = postcard::take_from_bytes(log).ok()?;
        *log = rest;
        Some(record)
    }
}

/// A plain slice would be serialized byte by byte, which is slow in unoptimized builds.
fn in_one_piece<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// serde's own form of a path has to be UTF-8.
mod path_bytes {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(path.as_os_str().as_bytes())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<&'de Path, D::Error> {
        Deserialize::deserialize(deserializer).map(|bytes| Path::new(OsStr::from_bytes(bytes)))
    }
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
        let mut name = self.now() + 1;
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

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn log_records_round_trip_and_a_cut_record_ends_the_log() {
        let (a, b) = (Path::new("/a b"), Path::new(OsStr::from_bytes(b"/c\n\xff")));
        let records = [
            Record::Write { node: 7, before: 3, offset: 1, length: 9, old: b"xy" },
            Record::Create { path: a },
            Record::Rename { from: a, to: b, kept: 4 },
            Record::Remove { path: b, kept: 5 },
            Record::Done { step: 6 },
            Record::Sync { node: 7, begun: u64::MAX },
            Record::SyncDirectory { path: a, begun: 9 },
        ];
        let log: Vec<u8> = records.iter().flat_map(Record::encode).collect();
        for length in 0..=log.len() {
            let mut rest = &log[..length];
            let read: Vec<_> = std::iter::from_fn(|| Record::decode(&mut rest)).collect();
            let ends = records.iter().scan(0, |end, record| {
                *end += record.encode().len();
                Some(*end)
            });
            let whole = ends.take_while(|end| *end <= length).count();
            assert_eq!(read, records[..whole], "cut to {length}");
        }
    }
}
