//! One named consumer: its position, its outcomes and its saved state.

use std::mem;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_runtime::Sequence;

use super::alternating::AlternatingFiles;
use super::counts::Counts;
use super::fence::Fence;
use super::inspect::{self, Flaw};
use super::layout::{CHANGES_PREFIX, GROUP_PREFIX, HOLD_PREFIX, NOTE_PREFIX, OUTCOMES, POSITION, SNAPSHOT};
use super::outcome::{self, Exceptions, Outcome};
use super::record::{PositionFile, StoredPosition};
use crate::damage::Findings;
use crate::lock::lock;
use crate::memory::Account;
use crate::{Error, files};

/// What `position` and `stored_position` hold until the consumer starts.
const NOT_STARTED: Sequence = -1;

/// What `state_end` holds while the consumer has no saved state.
const NO_STATE: Sequence = Sequence::MAX;

/// The state of a named consumer. It also exists while no [`Consumer`](crate::Consumer) reads under this
/// name.
#[derive(Debug)]
pub(crate) struct Named {
    pub(crate) name: String,
    pub(super) directory: PathBuf,
    pub(super) fence: Arc<Fence>,
    findings: Arc<Findings>,
    /// The file of which one copy was unreadable when the stream was opened. That copy may have held the last
    /// save, which is then missing from memory too. `accept_torn_files` clears this.
    pub(super) torn_at_open: Mutex<Option<PathBuf>>,
    /// Held while a supervisor moves the position, so that readers see matching position and counts.
    counts: Mutex<Counts>,
    /// Every event below this sequence is handled. It is `NOT_STARTED` until the consumer starts.
    position: AtomicI64,
    /// The position that a restart continues from. It is `NOT_STARTED` until the consumer starts.
    stored_position: AtomicI64,
    /// The first event that the saved state doesn't include, or `NO_STATE`.
    state_end: AtomicI64,
    /// The number of times that the state was saved since the stream was opened.
    saves: AtomicU64,
    /// Held while a state is saved, because several threads may save the same note concurrently. Only a
    /// group and its changes have alternating files, until they are removed.
    pub(super) alternating: Mutex<Option<AlternatingFiles>>,
    pub(crate) is_reading: AtomicBool,
    pub(super) position_file: Mutex<PositionFile>,
    pub(crate) exceptions: Mutex<Exceptions>,
    /// No exception has this sequence or a higher one. Each event is looked up in every upstream consumer,
    /// and this saves their locks. Relaxed: it rises before the position passes the event, and readers of the
    /// position acquire that.
    exceptions_end: AtomicI64,
    pub(crate) direct_upstream: Vec<Arc<Named>>,
    /// All direct and indirect upstream consumers, in depth-first order. Each consumer is listed only once. A
    /// list with one entry per path would double in size with each pair of parallel stages.
    upstream: Vec<Arc<Named>>,
    /// The number of events by which this consumer may lag before the journal blocks.
    pub(crate) max_lag: AtomicI64,
}

impl Named {
    /// Opens the consumer in this directory, or creates it.
    pub(super) fn open(
        directory: PathBuf,
        name: &str,
        direct_upstream: Vec<Arc<Self>>,
        fence: &Arc<Fence>,
        findings: &Arc<Findings>,
        memory: &Account,
    ) -> Result<Self, Error> {
        let is_new = !directory.is_dir();
        files::create_directories(&directory).map_err(Error::io("create", &directory))?;
        let torn_at_open = check_files(&directory, findings)?;
        let position_file = PositionFile::open(&directory.join(POSITION))?;
        let (position, counts, last_exception) = match position_file.last_stored() {
            Some(stored) => (Some(stored.position), stored.counts, stored.last_exception),
            None => (None, Counts::default(), None),
        };
        let exceptions = Exceptions::open(&directory.join(OUTCOMES), last_exception, memory)?;
        let has_alternating = name.starts_with(GROUP_PREFIX) || name.starts_with(CHANGES_PREFIX);
        let alternating = has_alternating.then(|| AlternatingFiles::open(&directory)).transpose()?;
        let state_end = read_state_end(&directory, alternating.as_ref())?;
        if !is_new && position.is_none() && state_end.is_none() {
            // The process that created the consumer may have crashed before it synced the consumer's
            // directory. Sync it now, so that the names of its files survive a power failure.
            files::sync_parent(&directory.join(POSITION)).map_err(Error::io("sync", &directory))?;
        }
        let mut upstream: Vec<Arc<Named>> = Vec::new();
        for direct in &direct_upstream {
            for consumer in std::iter::once(direct).chain(&direct.upstream) {
                if !upstream.iter().any(|listed| Arc::ptr_eq(listed, consumer)) {
                    upstream.push(Arc::clone(consumer));
                }
            }
        }
        Ok(Self {
            name: name.to_owned(),
            directory,
            fence: Arc::clone(fence),
            findings: Arc::clone(findings),
            torn_at_open: Mutex::new(torn_at_open),
            counts: Mutex::new(counts),
            position: position.unwrap_or(NOT_STARTED).into(),
            stored_position: position.unwrap_or(NOT_STARTED).into(),
            state_end: state_end.unwrap_or(NO_STATE).into(),
            saves: AtomicU64::new(0),
            alternating: Mutex::new(alternating),
            is_reading: AtomicBool::new(false),
            position_file: Mutex::new(position_file),
            exceptions_end: exceptions.end_sequence().into(),
            exceptions: Mutex::new(exceptions),
            direct_upstream,
            upstream,
            max_lag: Sequence::MAX.into(),
        })
    }

    /// Resets this consumer, as if it had never started. `recreate` must replace the consumer's files with
    /// new ones, and return a consumer that has them open.
    pub(super) fn start_over(&self, recreate: impl FnOnce() -> Result<Self, Error>) -> Result<(), Error> {
        // Whoever reads or writes the consumer's files waits for one of these locks.
        let mut position_file = lock(&self.position_file);
        let _alternating = lock(&self.alternating);
        let new = self.fence.guard(recreate)?;
        mem::swap(&mut *position_file, &mut *lock(&new.position_file));
        mem::swap(&mut *lock(&self.exceptions), &mut *lock(&new.exceptions));
        *lock(&self.torn_at_open) = None;
        self.advance(NOT_STARTED, Counts::default());
        // Release: as in `store`.
        self.stored_position.store(NOT_STARTED, Ordering::Release);
        // Relaxed: these guard no other data.
        self.state_end.store(NO_STATE, Ordering::Relaxed);
        self.saves.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the sequence below which every event is handled, or `None` if the consumer has never started.
    pub(crate) fn position(&self) -> Option<Sequence> {
        // Acquire: pairs with the Release in `move_to`, so this thread sees which events below the position
        // were rejected or dead-lettered.
        let position = self.position.load(Ordering::Acquire);
        (position > NOT_STARTED).then_some(position)
    }

    pub(crate) fn move_to(&self, position: Sequence) {
        // Release: pairs with the Acquire in `position`.
        self.position.store(position, Ordering::Release);
    }

    /// Returns the position, and how many of the events below it have had each outcome. Returns `None` if the
    /// consumer has never started.
    pub(crate) fn position_and_counts(&self) -> Option<(Sequence, Counts)> {
        let counts = lock(&self.counts);
        // `move_to` doesn't update the counts, so `fit` makes them add up to the position.
        self.position().map(|position| (position, counts.fit(position)))
    }

    /// Moves the position together with its counts.
    #[inline]
    pub(crate) fn advance(&self, position: Sequence, counts: Counts) {
        let mut own = lock(&self.counts);
        *own = counts;
        self.move_to(position);
    }

    pub(crate) fn add_exception(&self, sequence: Sequence, outcome: Outcome) -> Result<(), Error> {
        self.extend_exceptions(|exceptions| exceptions.add(sequence, outcome))
    }

    fn extend_exceptions<T>(
        &self,
        add: impl FnOnce(&mut Exceptions) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.fence.guard(|| {
            let mut exceptions = lock(&self.exceptions);
            let result = add(&mut exceptions);
            self.exceptions_end.store(exceptions.end_sequence(), Ordering::Relaxed);
            result
        })
    }

    /// Encodes the consumer's exceptions in `from..limit` as records for a replica, up to about `max_bytes`.
    /// Returns the records, and the sequence up to which they are complete. Returns `None` if the consumer
    /// has never started.
    pub(crate) fn export_progress(
        &self,
        from: Sequence,
        limit: Sequence,
        max_bytes: usize,
    ) -> Option<(Vec<u8>, Sequence)> {
        let (position, counts) = self.position_and_counts()?;
        let handled_end = position.min(limit);
        let (mut records, end) = lock(&self.exceptions).encode_range(from, handled_end, max_bytes);
        // A last record can carry `counts`: how many events below `position` have had each outcome. Add it
        // only if the other records reach `position` too.
        let reaches_position = end == position;
        // If all events are in `uncounted`, the counts only repeat the position, so the replica needs no
        // record.
        let has_counted_events = counts.uncounted < counts.total();
        if reaches_position && has_counted_events {
            records.extend(outcome::encode_counts(position, &counts));
        }
        Some((records, end))
    }

    /// Replaces the exceptions starting at `from` with the `records` that the leader has exported, and moves
    /// the consumer to `position`. If the records include the leader's counts, the counts are replaced too.
    pub(crate) fn import_progress(
        &self,
        from: Sequence,
        position: Sequence,
        records: &[u8],
    ) -> Result<(), Error> {
        let leader_counts = self.extend_exceptions(|exceptions| exceptions.replace(from, records))?;
        match leader_counts {
            Some(counts) => self.advance(position, counts),
            None => self.move_to(position),
        }
        Ok(())
    }

    /// Writes a position without syncing it. The position survives a process crash, but not a power failure.
    pub(crate) fn write_unsynced(&self, position: Sequence) -> Result<(), Error> {
        let mut position_file = lock(&self.position_file);
        self.fence.guard(|| position_file.write_unsynced(position))
    }

    /// Syncs the exceptions, and then stores the position.
    pub(crate) fn store(&self) -> Result<(), Error> {
        let mut position_file = lock(&self.position_file);
        let Some((position, counts)) = self.position_and_counts() else { return Ok(()) };
        self.fence.guard(|| {
            let mut exceptions = lock(&self.exceptions);
            exceptions.sync(position)?;
            // Store the last exception's sequence with the position. A later check can then notice if the
            // file of exceptions has lost its end.
            let last_exception = exceptions.pin_last_below(position);
            drop(exceptions);
            files::crash_point("position.store");
            position_file.store(StoredPosition { position, counts, last_exception })
        })?;
        // A stream may have a thousand consumer groups, so a group doesn't keep its file open.
        if self.is_group() {
            position_file.file.close();
        }
        // Release: pairs with the Acquire in `lowest_position`. A thread that sees this position there also
        // sees every snapshot below the position, which retention relies on.
        self.stored_position.store(position, Ordering::Release);
        Ok(())
    }

    /// Stores the position if it differs from the stored position. In either case, syncs the exceptions.
    pub(crate) fn store_if_moved(&self) -> Result<(), Error> {
        let position = self.position();
        // Relaxed: the value only decides whether to write.
        if position.is_some_and(|position| position != self.stored_position.load(Ordering::Relaxed)) {
            return self.store();
        }
        self.fence.guard(|| lock(&self.exceptions).sync(position.unwrap_or(0)))
    }

    /// Closes the consumer's files until the next write.
    pub(crate) fn close_files(&self) {
        lock(&self.position_file).file.close();
        lock(&self.exceptions).file.close();
    }

    /// Whether a [`Consumer`](crate::Consumer) with this name exists now.
    pub(crate) fn is_running(&self) -> bool {
        // Relaxed: a caller that waits for this flag is woken after each change, and then reads it again.
        self.is_reading.load(Ordering::Relaxed)
    }

    /// Returns the first event that isn't part of the saved state, if there is a state.
    pub(crate) fn state_end(&self) -> Option<Sequence> {
        // Relaxed: this value guards no other data. The state is read from a file, which also stores the
        // state's sequence.
        let next = self.state_end.load(Ordering::Relaxed);
        (next != NO_STATE).then_some(next)
    }

    /// Whether the saved state includes events from `end` on. A state that turns out to be damaged doesn't
    /// count, and is reported.
    pub(crate) fn has_state_beyond(&self, end: Sequence) -> bool {
        if self.state_end().is_none_or(|state_end| state_end <= end) {
            return false;
        }
        // `state_end` may have been read without the rest of the state, which may be large. So verify the
        // checksum before relying on it.
        match self.verify_state() {
            Ok(()) => true,
            Err(damage @ Error::Damaged { .. }) => {
                // The state's true end is unknown, and 0 makes retention keep all events for a replay.
                self.findings.report_if_damage(&damage);
                // Relaxed: this value guards no other data.
                self.state_end.store(0, Ordering::Relaxed);
                false
            }
            // Any other error, such as a failed read, doesn't show damage. A later load may succeed, so trust
            // `state_end`.
            Err(_) => true,
        }
    }

    /// Reads the whole saved state, to verify its checksum.
    fn verify_state(&self) -> Result<(), Error> {
        if self.is_part_of_group() {
            self.load_snapshot().map(drop)
        } else {
            files::verify_checksummed(&self.snapshot_path()).map(drop)
        }
    }

    pub(crate) fn snapshot_path(&self) -> PathBuf {
        self.directory.join(SNAPSHOT)
    }

    /// Saves a state that includes every event below `next`.
    pub(crate) fn save_snapshot(&self, next: Sequence, state: &[u8]) -> Result<(), Error> {
        let mut alternating = lock(&self.alternating);
        let contents = [&next.to_le_bytes(), state].concat();
        self.fence.guard(|| match &mut *alternating {
            Some(alternating) => alternating.write(&contents),
            None => {
                let path = self.snapshot_path();
                files::replace_checksummed(&path, &contents)?;
                files::add_witness(&path);
                Ok(())
            }
        })?;
        self.state_end.store(next, Ordering::Relaxed);
        self.saves.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn saves(&self) -> u64 {
        // Relaxed: the counter guards no other data, because the state is read from a file.
        self.saves.load(Ordering::Relaxed)
    }

    /// Returns the saved state, if there is one, together with the first sequence that it doesn't include.
    /// Reports any damage to `findings` too.
    pub(crate) fn load_snapshot(&self) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
        let loaded = self.read_snapshot();
        match &loaded {
            Ok(Some(_)) => {}
            Ok(None) => {
                // The state's file may have vanished. Report that, but let the load succeed, because deleting
                // the file is a way to make the consumer start over.
                if let Err(error) = files::check_not_lost(&self.snapshot_path()) {
                    self.findings.report_if_damage(&error);
                }
            }
            Err(error) => self.findings.report_if_damage(error),
        }
        loaded
    }

    fn read_snapshot(&self) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
        if self.is_part_of_group()
            && let Some(contents) =
                lock(&self.alternating).as_ref().map_or(Ok(None), AlternatingFiles::read)?
        {
            return split_snapshot(self.snapshot_path(), contents);
        }
        // A group with empty alternating files gets here too, because a replica that ran release 63fbeac may
        // have stored the group's state in `snapshot`.
        load_snapshot(self.snapshot_path())
    }

    pub(crate) fn is_group(&self) -> bool {
        self.name.starts_with(GROUP_PREFIX)
    }

    /// Whether this is the note that holds the changes of a group.
    pub(crate) fn is_changes_note(&self) -> bool {
        self.name.starts_with(CHANGES_PREFIX)
    }

    /// Whether this is a group, or the note with a group's changes. Only these have alternating files.
    pub(crate) fn is_part_of_group(&self) -> bool {
        self.is_group() || self.is_changes_note()
    }

    pub(crate) fn changes_name(&self) -> String {
        self.name.replacen(GROUP_PREFIX, CHANGES_PREFIX, 1)
    }

    /// Whether this consumer exists only to hold a [note](crate::Stream::save_note) as its saved state. A
    /// consumer that has a position isn't a note, even if its name has the prefix.
    pub(crate) fn is_note(&self) -> bool {
        self.name.starts_with(NOTE_PREFIX) && self.position().is_none()
    }

    /// Whether this is a hold: a position that exists only to keep retention from removing events.
    pub(crate) fn is_hold(&self) -> bool {
        self.name.starts_with(HOLD_PREFIX)
    }

    /// Returns the first event that retention must keep for this consumer, or `None` if it has never started.
    ///
    /// On a standby, `released` says that the leader has removed the events below that sequence: see
    /// [`Options::release_before`](crate::Options::release_before).
    pub(super) fn first_needed(&self, released: Sequence) -> Option<Sequence> {
        let position = self.lowest_position()?;
        let state_end = self.state_end();
        // A state that lags behind the position catches up by replaying the events in between.
        let resumes_at = state_end.map_or(position, |state_end| state_end.min(position));
        // A consumer that can skip events gives up those that the leader has removed. A group can, even with
        // a saved state. Any other saved state needs every event, and so does a hold, whose state is
        // elsewhere.
        let needs_every_event = !self.is_group() && (state_end.is_some() || self.is_hold());
        let may_skip_below = if needs_every_event { 0 } else { released };
        Some(resumes_at.max(may_skip_below))
    }

    /// Returns the lower of the stored position and the current one, or `None` if there is neither.
    ///
    /// A restart continues from the stored position. But a replica may begin to lead before it has stored a
    /// new or rewound position, so the current position matters too.
    fn lowest_position(&self) -> Option<Sequence> {
        // Acquire: pairs with the Release in `store`.
        let stored = self.stored_position.load(Ordering::Acquire);
        self.position().into_iter().chain((stored > NOT_STARTED).then_some(stored)).min()
    }

    /// Returns the name of a direct or indirect upstream consumer that has rejected or dead-lettered this
    /// event. Such an event is withheld: this consumer doesn't get it.
    pub(crate) fn withheld_by(&self, sequence: Sequence) -> Option<String> {
        self.upstream.iter().find(|it| it.has_exception(sequence)).map(|it| it.name.clone())
    }

    /// Whether this consumer, or one upstream of it, has rejected or dead-lettered the event.
    #[inline]
    pub(crate) fn withholds_from_followers(&self, sequence: Sequence) -> bool {
        self.has_exception(sequence) || self.withheld_by(sequence).is_some()
    }

    #[inline]
    pub(crate) fn has_exception(&self, sequence: Sequence) -> bool {
        sequence < self.exceptions_end.load(Ordering::Relaxed)
            && lock(&self.exceptions).get(sequence).is_some()
    }

    /// Rolls the consumer back after a truncation that has left only the `remaining` events. For a group, the
    /// caller must first remove the truncated events from the saved state, with `saved::roll_back`.
    pub(crate) fn cut(&self, remaining: Range<Sequence>) -> Result<(), Error> {
        let end = remaining.end;
        // A saved state that includes a truncated event must be rebuilt by a replay. A group is exempt,
        // because the caller has repaired its state.
        let must_start_over = !self.is_group() && self.has_state_beyond(end);
        let mut has_moved = false;
        if let Some((position, Counts { expired, .. })) = self.position_and_counts() {
            // A consumer that starts over replays the remaining events, except those that it counted as
            // expired. Their sequences aren't known, so assume that they were `0..expired`.
            let to = if must_start_over { remaining.start.max(expired.cast_signed()).min(end) } else { end };
            has_moved = position > to;
            if has_moved {
                // The counts of outcomes can't be rolled back. A later replay needs `expired`, though.
                self.advance(to, Counts { expired: expired.min(to.unsigned_abs()), ..Counts::default() });
            }
        }
        lock(&self.exceptions).forget_from(end)?;
        if has_moved {
            self.store()?;
        }
        // This step must come last. If the process crashes earlier, the saved state still includes truncated
        // events, which shows that the rollback must be repeated.
        if must_start_over {
            self.move_state_aside()?;
        }
        Ok(())
    }

    /// Renames the file of the saved state, so that the consumer has no state.
    fn move_state_aside(&self) -> Result<(), Error> {
        let path = self.snapshot_path();
        // Remove the witness first, or `path` would be reported as lost after the rename.
        files::remove_witness(&path).map_err(Error::io("move", &path))?;
        // A retention by age erases the moved file by its last write, which for a state may be long ago.
        std::fs::File::open(&path)
            .and_then(|file| file.set_modified(std::time::SystemTime::now()))
            .map_err(Error::io("move", &path))?;
        files::rename(&path, &path.with_extension("cut")).map_err(Error::io("move", &path))?;
        // Relaxed: the stream is closed, and only this thread uses it.
        self.state_end.store(NO_STATE, Ordering::Relaxed);
        Ok(())
    }

    /// Returns what the consumer did with an event, or `None` if it hasn't handled the event yet.
    pub(super) fn outcome(&self, sequence: Sequence) -> Option<Outcome> {
        if self.position()? <= sequence {
            return None;
        }
        if let Some(outcome) = lock(&self.exceptions).get(sequence) {
            return Some(outcome.clone());
        }
        Some(self.withheld_by(sequence).map_or(Outcome::Handled, |by| Outcome::Withheld { by }))
    }
}

/// Reports any damage to a consumer's files, and fails if its position or its outcomes can't be trusted.
///
/// Returns the path of a torn file, if there is one.
fn check_files(directory: &Path, findings: &Findings) -> Result<Option<PathBuf>, Error> {
    let Some(flaw) = inspect::inspect(directory)? else { return Ok(None) };
    if let Some(damage) = flaw.damage() {
        findings.report(damage);
    }
    match flaw {
        Flaw::Lost(error) => Err(error),
        Flaw::Torn(path) => Ok(Some(path)),
        // A missing or damaged state fails only the loading of that state.
        Flaw::State(_) => Ok(None),
    }
}

/// Returns the first event that a consumer's saved state doesn't include, if there is a state. If that state
/// is in the file `snapshot`, this also makes the file's name durable.
fn read_state_end(
    directory: &Path,
    alternating: Option<&AlternatingFiles>,
) -> Result<Option<Sequence>, Error> {
    // An error must not keep the stream from opening. It is reported when the group is loaded.
    if let Some(alternating) = alternating
        && let Ok(Some(contents)) = alternating.read()
        && let Some(next) = contents.first_chunk()
    {
        return Ok(Some(Sequence::from_le_bytes(*next)));
    }
    // Other consumers have their state in the file `snapshot`. Release 63fbeac may have put a group's
    // state there too.
    let path = directory.join(SNAPSHOT);
    let next = files::read_sequence(&path)?;
    if next.is_some() {
        // The process that saved the snapshot may have crashed before the two steps below, so repeat them.
        // Without the sync, a power failure could undo a save that this process has relied on.
        files::sync_parent(&path).map_err(Error::io("sync", directory))?;
        files::add_witness(&path);
    }
    Ok(next)
}

pub(super) fn load_snapshot(path: PathBuf) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    let Some(contents) = files::read_checksummed(&path)? else { return Ok(None) };
    split_snapshot(path, contents)
}

/// Splits a snapshot into the first event that it doesn't include, and the state. `path` is for the error.
fn split_snapshot(path: PathBuf, mut contents: Vec<u8>) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    let Some(next) = contents.first_chunk().copied().map(Sequence::from_le_bytes) else {
        return Err(Error::Damaged { path, reason: "it has less than 8 bytes" });
    };
    contents.drain(..size_of::<Sequence>());
    Ok(Some((next, contents)))
}
