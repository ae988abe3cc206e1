//! Snapshots of a state that was built from events, so that a replay can begin in the middle.

use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::error::Error;
use crate::format::names::Name;
use crate::format::progress::{Progress, TRUNCATED};
use crate::format::snapshot;
use crate::recover::Listing;
use crate::shared::Shared;
use crate::storage::{self, Directory, Entry};
use crate::sync::lock;
use crate::writer::HelperHandle;

/// The snapshots of a journal. Clone it and send it to the thread that owns the state, such as the last
/// stage's thread.
#[derive(Clone, Debug)]
pub struct Snapshots {
    directory: Directory,
    journal: u64,
    writer: Option<(Arc<Shared>, HelperHandle)>,
    /// Reveals a truncation, which this handle can outlive.
    progress: Option<Arc<Progress>>,
}

/// A state, and the events that it was built from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The state covers all events below this sequence. A replay resumes at this sequence.
    pub sequence: Sequence,
    /// The state, as it was encoded.
    pub state: Vec<u8>,
}

impl Snapshots {
    pub(crate) fn of_writer(
        directory: Directory,
        journal: u64,
        shared: Arc<Shared>,
        helper: HelperHandle,
    ) -> Self {
        let progress = Progress::open(&directory).ok().map(Arc::new);
        Self { directory, journal, writer: Some((shared, helper)), progress }
    }

    pub(crate) fn of_reader(directory: Directory, journal: u64) -> Self {
        Self { directory, journal, writer: None, progress: None }
    }

    /// Saves a state that covers exactly the events below `sequence`, which is a journal sequence. When this
    /// returns, the snapshot is on disk, and older snapshots may be removed. Without
    /// [`SyncPolicy::Batch`](crate::SyncPolicy::Batch), the covered events are synced first.
    ///
    /// # Errors
    /// [`Error::NotDurable`] if the journal does not hold all of these events; [`Error::Options`] if this
    /// handle came from a reader; [`Error::Helper`] if the events need a sync and the journal is closed;
    /// [`Error::Io`], also if the journal was closed and then truncated.
    pub fn save(&self, sequence: Sequence, state: &[u8]) -> Result<(), Error> {
        let Some((shared, helper)) = &self.writer else {
            return Err(Error::Options(
                "a reader can't save snapshots: use the handle from `Journal::snapshots`".to_owned(),
            ));
        };
        if (0..=shared.written()).contains(&sequence) && sequence > shared.durable() {
            helper.sync()?;
        }
        if !(0..=shared.durable()).contains(&sequence) {
            return Err(Error::NotDurable { sequence, durable: shared.durable() });
        }
        let path = Name::Snapshot(sequence as u64).within(&self.directory);
        if self.progress.as_ref().is_some_and(|it| it.read().is_ok_and(|it| it.durable == TRUNCATED)) {
            let reason = "the journal was truncated, so the state may include lost events: open it again";
            return Err(Error::io("save", &path)(std::io::Error::other(reason)));
        }
        let unfinished = path.beside(format!("{}.unfinished", Name::Snapshot(sequence as u64)));
        let _saving = lock(&shared.saving);
        let file = storage::create(&unfinished, "snapshot")?;
        let bytes = snapshot::to_bytes(self.journal, sequence, state);
        let written = storage::write_at(&file, &unfinished, "snapshot", &bytes, 0)
            .and_then(|()| storage::sync(&file, &unfinished, "snapshot"))
            .and_then(|()| storage::rename(&unfinished, &path, "snapshot"));
        // A partial snapshot is useless and takes space.
        written.inspect_err(|_| _ = unfinished.remove())?;
        helper.retain(None);
        Ok(())
    }

    /// The sequences of all snapshots, sorted.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn list(&self) -> Result<Vec<Sequence>, Error> {
        let snapshots = Listing::of(&self.directory)?.snapshots;
        Ok(snapshots.into_iter().filter_map(|(sequence, _)| Sequence::try_from(sequence).ok()).collect())
    }

    /// The newest snapshot, if there is one.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the snapshot is not intact. In that case, [`load`](Self::load) the previous
    /// snapshot, or remove the damaged file to continue without it.
    pub fn latest(&self) -> Result<Option<Snapshot>, Error> {
        self.list()?.last().map(|sequence| self.load(*sequence)).transpose()
    }

    /// The snapshot of this sequence.
    ///
    /// # Errors
    /// [`Error::Io`] if there is none, [`Error::Damaged`] if it is not intact.
    pub fn load(&self, sequence: Sequence) -> Result<Snapshot, Error> {
        let path = Name::Snapshot(u64::try_from(sequence).unwrap_or(u64::MAX)).within(&self.directory);
        Ok(Snapshot { sequence, state: read(&path, self.journal, sequence)? })
    }
}

/// Reads the state from a snapshot's file.
pub(crate) fn read(path: &Entry, journal: u64, sequence: Sequence) -> Result<Vec<u8>, Error> {
    let bytes = path.read().map_err(Error::io("read", path))?;
    snapshot::from_bytes(bytes, journal, sequence, path)
}
