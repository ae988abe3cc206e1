//! The errors of a journal. Each names the file, the cause and the remedy.

use std::io;
use std::path::{Path, PathBuf};

use disruptor_runtime::{BoxError, Fatal, Sequence};
use thiserror::Error;

/// Why a journal could not be opened, written, read or truncated.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The operating system refused an operation. A journal that was being written refuses everything from
    /// now on: nobody can know what a failed write or sync has left on the disk, and a retry would hide the
    /// loss.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another writer has the journal open.
    #[error(
        "{} is being written by another process or another `Journal`: there can be one writer; end it, or \
         read with `Reader`",
        path.display()
    )]
    Locked {
        /// The journal's directory.
        path: PathBuf,
    },
    /// The journal is damaged in a way that no crash explains. Nothing was changed.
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
        "{} has version {found} of the format, and this is made for version {known}: use the release that \
         wrote it",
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
        "the event with sequence {sequence} has {bytes} bytes, and a segment holds one of at most {most}: \
         make segments larger with `Options::segment_size`"
    )]
    TooLarge {
        /// Its sequence in the journal.
        sequence: Sequence,
        /// Its encoded size.
        bytes: usize,
        /// The largest possible size.
        most: usize,
    },
    /// Retention has removed these events.
    #[error(
        "sequence {wanted} is not in the journal any more: it begins with {first}; replay from a snapshot, \
         or keep more"
    )]
    Gone {
        /// The requested sequence.
        wanted: Sequence,
        /// The first sequence that is left.
        first: Sequence,
    },
    /// The journal ends before this sequence.
    #[error("the journal ends before sequence {wanted}: the next it takes has {next}")]
    Beyond {
        /// The requested sequence.
        wanted: Sequence,
        /// The sequence after the last event.
        next: Sequence,
    },
    /// During a replay into the pipeline, an event differs from the stored one.
    #[error(
        "the event that came as sequence {sequence} is not the one that the journal holds there: \
         replay into the pipeline all that was resumed, before anything else is published"
    )]
    NotReplayed {
        /// Its sequence in the journal.
        sequence: Sequence,
    },
    /// A replay was begun in a shared ring that has had events before, or has been interrupted there. The
    /// stages that outlived the replaying process would get events twice, or miss some.
    #[error(
        "the shared ring has outlived an earlier process, so a replay would leave its stages with the wrong \
         state: stop all processes of the pipeline, create the ring with `Options::discard`, and replay into \
         the new one"
    )]
    RingInUse,
    /// After a restart, a shared ring has delivered an event again, and the journal has another one there.
    #[error(
        "the shared ring delivers the event with sequence {sequence} again, but the journal holds another one \
         there: the journal was changed, or events are encoded differently, since the stage's process died; \
         restart the earlier build, or create the ring with `Options::discard` and replay into it"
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
        "the batch before sequence {sequence} ended without a word to the journal, whose events are not \
         durable: \
         let the journal be a stage of its own, or the first in `All`"
    )]
    EndMissed {
        /// The ring's sequence of the event that came next.
        sequence: Sequence,
    },
    /// The journal has failed before and refuses everything since.
    #[error("the journal has failed before and takes nothing more: {0}")]
    Failed(String),
    /// The thread that prepares segments has ended.
    #[error("the thread that prepares segments has ended: {0}")]
    Helper(String),
    /// A snapshot covers events that are not durable in the journal.
    #[error(
        "a snapshot of sequence {sequence} stands for events that are not durable in the journal, which \
         ends at {durable}"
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
    "{} is damaged at offset {offset}: {found}, where {expected} is expected{}; nothing was changed: \
     restore the file from a copy, \
     or look with the tools at what is left (`inspect`, `dump`) and cut it off there (`truncate`)",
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
    /// A later whole frame that proves the damage, since it was written after the missing part was durable:
    /// file and offset.
    pub survivor: Option<(PathBuf, u64)>,
}

fn survivor_text(survivor: &Option<(PathBuf, u64)>) -> String {
    survivor.as_ref().map_or_else(String::new, |(path, offset)| {
        format!(" (a durable frame follows in {} at offset {offset})", path.display())
    })
}

impl Error {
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
