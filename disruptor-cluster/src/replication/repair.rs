//! Repairs a damaged replica from another one. Everything here waits for the disk.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use disruptor_engine::replica::{Batch, ConsumerFiles};
use disruptor_engine::{Damage, Sequence};
use disruptor_journal::tools::{Gap, Patch, Salvage};
use disruptor_journal::{Check, Error as JournalError, Reader};
use rustix::io::Errno;

/// The size of the events in one response, which become one frame.
const PAGE_BYTES: usize = 1 << 20;

/// The part of a stream to which a file belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Events,
    DeadLetters,
    Consumer(String),
    Timers,
}

impl Part {
    /// Returns the part that has the damaged file. `stream` is the stream's directory.
    pub(crate) fn of(stream: &Path, damage: &Damage) -> Self {
        // `damage.path` is absolute, so the directory must be absolute too for the comparisons.
        let stream = std::path::absolute(stream).unwrap_or_else(|_| stream.to_owned());
        match ConsumerFiles::owner(&stream, &damage.path) {
            Some(consumer) => Self::Consumer(consumer.to_owned()),
            None if damage.path.starts_with(stream.join("dead")) => Self::DeadLetters,
            None if damage.path == stream.join("timers") => Self::Timers,
            None => Self::Events,
        }
    }

    pub(crate) fn journal(&self, stream: &Path) -> Option<PathBuf> {
        match self {
            Self::Events => Some(stream.join("journal")),
            Self::DeadLetters => Some(stream.join("dead").join("journal")),
            Self::Consumer(_) | Self::Timers => None,
        }
    }
}

/// Whether this error of the OS shows that a file is missing or broken. Any other error, such as a lack of
/// file descriptors, memory or permissions, says nothing about the file's contents.
pub(crate) fn is_broken_file(error: &io::Error) -> bool {
    match Errno::from_io_error(error) {
        Some(Errno::IO | Errno::NOENT | Errno::NOTDIR | Errno::ISDIR) => true,
        // With these, a file system reports damage to its own structures.
        #[cfg(target_os = "linux")]
        Some(Errno::BADMSG | Errno::UCLEAN) => true,
        // With these, a direct read reports a bad sector.
        #[cfg(target_os = "linux")]
        Some(Errno::NODATA | Errno::ILSEQ) => true,
        Some(_) => false,
        None => error.kind() == ErrorKind::UnexpectedEof,
    }
}

/// Whether this error shows that a journal has lost data. After any other error, the data may be intact.
pub(crate) fn is_loss(error: &JournalError) -> bool {
    match error {
        JournalError::Damaged(_) | JournalError::NoJournal { .. } => true,
        JournalError::Io { source, .. } => is_broken_file(source),
        _ => false,
    }
}

/// Opens a journal for salvage, and fails with `NoJournal` only if the journal is really lost. Callers
/// give up data after that error, so a lack of file descriptors, for example, must not look like it.
pub(crate) fn open_salvage(journal: &Path) -> Result<Salvage, JournalError> {
    match Salvage::open(journal) {
        Err(JournalError::NoJournal { .. }) => {}
        opened => return opened,
    }
    // `Salvage::open` also returns `NoJournal` if it can't open the files, whatever the cause. So open a
    // `Reader`, whose error names the real cause.
    match Reader::open_checked(journal, Check::Tail).err() {
        Some(error) if !is_loss(&error) => Err(error),
        // Either the data is really lost, or the cause has passed meanwhile. A second attempt tells which.
        _ => Salvage::open(journal),
    }
}

/// Returns a gap in the journal, or `None` if it finds none. The file in `damage` is a hint where to search.
///
/// Fails with [`ErrorKind::InvalidData`] if too little of the journal is left to tell where its gap is. After
/// any other error, a later search may succeed.
pub(crate) fn find_gap(journal: &Path, damage: &Damage) -> io::Result<Option<Gap>> {
    let found = open_salvage(journal).and_then(|salvage| salvage.find_gap(&damage.path));
    found.map_err(|error| {
        let kind = if is_loss(&error) { ErrorKind::InvalidData } else { ErrorKind::Other };
        io::Error::new(kind, error)
    })
}

/// Returns up to about `PAGE_BYTES` of a journal's intact events, beginning at `from`. The batch is empty if
/// the event `from` is lost.
pub(crate) fn salvage_events(journal: &Path, from: Sequence) -> io::Result<Batch> {
    let mut batch = Batch::default();
    batch.begin(from);
    // `read` continues for as long as this returns true.
    let add = |event: &[u8]| {
        batch.push(event);
        batch.size() < PAGE_BYTES
    };
    Salvage::open(journal).and_then(|salvage| salvage.read(from, add)).map_err(io::Error::other)?;
    Ok(batch)
}

/// Begins to fill a gap. The journal is locked meanwhile, and changes only when the patch is finished.
pub(crate) fn begin_patch(journal: &Path, gap: Gap) -> io::Result<Patch> {
    Salvage::open(journal).and_then(|salvage| Patch::begin(salvage, gap)).map_err(io::Error::other)
}

/// Appends the events of `batch`, which another replica has sent, from the patch's next sequence up to `end`.
/// Fails if that adds no event.
pub(crate) fn add_events(patch: &mut Patch, batch: &Batch, end: Sequence) -> io::Result<()> {
    let next = patch.next_sequence();
    let events: Vec<_> = (next..end).map_while(|sequence| batch.get(sequence)).collect();
    if events.is_empty() {
        return Err(io::Error::other(format!("no other server has sent event {next}")));
    }
    patch.append(&events).map_err(io::Error::other)
}
