//! The errors of a journal. Each names the file, the cause and the fix.

use std::io;
use std::path::{Path, PathBuf};

use disruptor_runtime::{BoxError, Fatal, Sequence};
use thiserror::Error;

/// Why a journal could not be opened, written, read or truncated.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed. If the journal was being written, it rejects all further operations. The
    /// state of the disk is unknown after a failed write or sync, and a retry would hide any data loss.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Another writer has the journal open.
    #[error(
        "{} is being written by another process or another `Journal`: there can be only one writer; stop \
         the other one, or read with `Reader`",
        path.display()
    )]
    Locked {
        /// The journal's directory.
        path: PathBuf,
    },
    /// The journal is damaged in a way that a crash can't cause. Nothing was changed.
    #[error(transparent)]
    Damaged(#[from] Box<Damage>),
    /// There is no journal in this directory.
    #[error("{} holds no journal: there is no file whose name ends with .segment", path.display())]
    NoJournal {
        /// The directory.
        path: PathBuf,
    },
    /// A file has a format version that this release can't read.
    #[error(
        "{} has format version {found}, but this release reads version {known}: use the release that wrote \
         it",
        path.display()
    )]
    Version {
        /// The file.
        path: PathBuf,
        /// The file's version.
        found: u32,
        /// The version that this release reads.
        known: u32,
    },
    /// An option has an invalid value.
    #[error("{0}")]
    Options(String),
    /// An event could not be encoded. Neither the event nor the rest of its batch is in the journal.
    #[error("cannot encode the event with sequence {sequence}: {source}")]
    Encode {
        /// Its sequence in the journal.
        sequence: Sequence,
        /// The cause.
        source: BoxError,
    },
    /// An event could not be decoded, and was not replayed.
    #[error("cannot decode the event with sequence {sequence}: {source}")]
    Decode {
        /// Its sequence in the journal.
        sequence: Sequence,
        /// The cause.
        source: BoxError,
    },
    /// An event is too large for a segment.
    #[error(
        "the event with sequence {sequence} has {bytes} bytes, but the maximum for this segment size is \
         {most}: make segments larger with `Options::segment_size`"
    )]
    TooLarge {
        /// Its sequence in the journal.
        sequence: Sequence,
        /// Its encoded size.
        bytes: usize,
        /// The maximum size.
        most: usize,
    },
    /// Retention has removed these events.
    #[error(
        "sequence {wanted} is no longer in the journal, which begins with {first}: replay from a snapshot, \
         or increase retention"
    )]
    Gone {
        /// The requested sequence.
        wanted: Sequence,
        /// The oldest sequence that is still retained.
        first: Sequence,
    },
    /// The journal ends before this sequence.
    #[error("the journal ends before sequence {wanted}: its next sequence is {next}")]
    Beyond {
        /// The requested sequence.
        wanted: Sequence,
        /// The sequence after the last event.
        next: Sequence,
    },
    /// During a replay into the pipeline, an event differs from the stored one.
    #[error(
        "the event that arrived as sequence {sequence} differs from the one in the journal: replay all \
         resumed events into the pipeline before anything else is published"
    )]
    NotReplayed {
        /// Its sequence in the journal.
        sequence: Sequence,
    },
    /// A replay was started in a shared ring that already had events, or a replay into a shared ring was
    /// interrupted. If the replay went ahead, stages that are still running in other processes would get some
    /// events twice, or miss some.
    #[error(
        "the shared ring has outlived an earlier process, so a replay would leave its stages with the wrong \
         state: stop all processes of the pipeline, create the ring with `Options::discard`, and replay into \
         the new one"
    )]
    RingInUse,
    /// After a restart, a shared ring redelivered an event, but the journal has a different event at that
    /// sequence.
    #[error(
        "the shared ring redelivered the event with sequence {sequence}, but the journal holds a different \
         event at that sequence: the journal or the event encoding has changed since the stage's process \
         died; restart the earlier build, or create the ring with `Options::discard` and replay into it"
    )]
    RingDiffers {
        /// Its sequence in the journal.
        sequence: Sequence,
    },
    /// The pipeline has ended and accepts no events.
    #[error(transparent)]
    Closed(#[from] disruptor_runtime::Closed),
    /// A batch's last event never reached the journal's stage, so the batch was not synced.
    #[error(
        "the journal missed the end of the batch before sequence {sequence}, so its events are not durable: \
         make the journal a separate stage, or the first handler in `All`"
    )]
    EndMissed {
        /// The ring's sequence of the event that came next.
        sequence: Sequence,
    },
    /// The journal failed earlier, and has rejected all operations since.
    #[error("the journal failed earlier and accepts no more events: {0}")]
    Failed(String),
    /// The thread that prepares segments has exited.
    #[error("the thread that prepares segments has ended: {0}")]
    Helper(String),
    /// A snapshot covers events that are not durable in the journal.
    #[error(
        "a snapshot of sequence {sequence} covers events that are not durable in the journal, which ends at \
         {durable}"
    )]
    NotDurable {
        /// The snapshot's sequence.
        sequence: Sequence,
        /// The sequence after the last durable event.
        durable: Sequence,
    },
}

/// Where a journal is damaged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "{} is damaged at offset {offset}: {found}, where {expected} is expected{}; nothing was changed: restore \
     the file from a backup, or examine the remaining data (`inspect`, `dump`) and remove the damaged tail \
     (`truncate`)",
    path.display(),
    survivor_text(.survivor)
)]
pub struct Damage {
    /// The file.
    pub path: PathBuf,
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// What should be there.
    pub expected: String,
    /// What is there.
    pub found: String,
    /// The file and offset of an intact frame after the damage. This frame was written when the missing data
    /// was already durable, which proves that a crash didn't cause the loss.
    pub survivor: Option<(PathBuf, u64)>,
}

fn survivor_text(survivor: &Option<(PathBuf, u64)>) -> String {
    survivor.as_ref().map_or_default(|(path, offset)| {
        format!(" (a durable frame follows in {} at offset {offset})", path.display())
    })
}

impl Error {
    /// Whether the operation failed because the disk is full, or a quota is used up.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }

    /// Returns the file if it is damaged, missing or on a bad block.
    #[must_use]
    pub fn damaged_file(&self) -> Option<&Path> {
        match self {
            Self::Damaged(damage) => Some(&damage.path),
            Self::NoJournal { path } => Some(path),
            Self::Io { action: "read", path, .. } => Some(path),
            Self::Io { path, source, .. } if source.kind() == io::ErrorKind::NotFound => {
                path.extension().is_some_and(|extension| extension == "segment").then_some(path)
            }
            _ => None,
        }
    }

    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    pub(crate) fn damaged(
        path: &Path,
        offset: u64,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        let (expected, found) = (expected.into(), found.into());
        Self::Damaged(Box::new(Damage { path: path.to_owned(), offset, expected, found, survivor: None }))
    }
}

/// Every error of the journal stops the pipeline.
impl From<Error> for Fatal {
    fn from(error: Error) -> Self {
        Self::new(error)
    }
}
