//! One named consumer: its position, its outcomes and its saved state.
//!
//! | term | meaning |
//! |---|---|
//! | exception | An event that the consumer has rejected or dead-lettered. Only these outcomes are stored |
//! | note | It is stored as the saved state of a consumer that has no position |
//! | changes | A note with what has changed in a consumer group since its whole state was saved |
//! | slots | Two files to which a group's state or changes are saved in turn. They aren't a ring's slots |
//! | witness | An empty file beside a file. If that file goes missing, the witness shows that it existed |
//! | fence | It makes writes fail once the stream has been closed and then opened again |
//! | findings | The stream's record of damaged files |

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_runtime::Sequence;

use super::counts::Counts;
use super::fence::Fence;
use super::inspect::{self, Flaw};
use super::layout::{CHANGES_PREFIX, GROUP_PREFIX, HOLD_PREFIX, NOTE_PREFIX, OUTCOMES, POSITION, SNAPSHOT};
use super::outcome::{self, Exceptions, Outcome};
use super::record::{Record, Stored};
use super::slots::Slots;
use crate::damage::Findings;
use crate::lock::lock;
use crate::memory::Account;
use crate::{Error, files};

/// The state of a named consumer. It also exists while no [`Consumer`](crate::Consumer) reads under this
/// name.
#[derive(Debug)]
pub(crate) struct Named {
    pub(crate) name: String,
    pub(super) directory: PathBuf,
    pub(super) fence: Arc<Fence>,
    findings: Arc<Findings>,
    /// The file of which one copy was unreadable when the stream was opened.
    pub(super) torn: Mutex<Option<PathBuf>>,
    /// Held while a supervisor moves the position, so that readers see matching position and counts.
    counts: Mutex<Counts>,
    /// Every event below this sequence is handled. The value is -1 until the consumer starts.
    position: AtomicI64,
    /// The position that a restart continues from. The value is -1 until the consumer starts.
    stored_position: AtomicI64,
    /// The first event that the saved state doesn't include, or the maximum sequence if there is no state.
    snapshot: AtomicI64,
    /// The number of times that the state was saved since the stream was opened.
    saves: AtomicU64,
    /// Held while a state is saved, because several threads may save the same note concurrently. Only a
    /// group and its changes have slots, until they are removed.
    pub(super) saving: Mutex<Option<Slots>>,
    pub(crate) is_reading: AtomicBool,
    pub(super) stored: Mutex<Record>,
    pub(crate) exceptions: Mutex<Exceptions>,
    /// The consumers directly upstream.
    pub(crate) before: Vec<Arc<Named>>,
    /// All direct and indirect upstream consumers, in depth-first order. Each consumer is listed only once. A
    /// list with one entry per path would double in size with each pair of parallel stages.
    upstream: Vec<Arc<Named>>,
    /// The number of events by which this consumer may lag before the journal blocks.
    pub(crate) max_lag: AtomicI64,
}

impl Named {
    /// Opens the consumer in this directory, or creates it. `before` has the consumers directly upstream.
    pub(super) fn open(
        directory: PathBuf,
        name: &str,
        before: Vec<Arc<Self>>,
        fence: &Arc<Fence>,
        findings: &Arc<Findings>,
        memory: &Account,
    ) -> Result<Self, Error> {
        let is_new = !directory.is_dir();
        files::create_directories(&directory).map_err(Error::io("create", &directory))?;
        let torn = check_files(&directory, findings)?;
        let position_file = Record::open(&directory.join(POSITION))?;
        let position = position_file.stored().map(|it| it.sequence);
        let counts = position_file.stored().map(|it| it.counts).unwrap_or_default();
        let last_outcome = position_file.stored().and_then(|it| it.last_outcome);
        let exceptions = Exceptions::open(&directory.join(OUTCOMES), last_outcome, memory)?;
        let has_slots = name.starts_with(GROUP_PREFIX) || name.starts_with(CHANGES_PREFIX);
        let slots = if has_slots { Some(Slots::open(&directory)?) } else { None };
        let snapshot = read_snapshot_sequence(&directory, slots.as_ref())?;
        let creation_may_be_unfinished = !is_new && position.is_none() && snapshot.is_none();
        if creation_may_be_unfinished {
            // The process that created the consumer may have crashed before it synced the consumer's
            // directory. Sync it now, so that the names of its files survive a power failure.
            files::sync_parent(&directory.join(POSITION)).map_err(Error::io("sync", &directory))?;
        }
        let upstream = all_upstream(&before);
        Ok(Self {
            name: name.to_owned(),
            directory,
            fence: Arc::clone(fence),
            findings: Arc::clone(findings),
            torn: Mutex::new(torn),
            counts: Mutex::new(counts),
            // -1 means "not started", and `Sequence::MAX` means "no saved state".
            position: position.unwrap_or(-1).into(),
            stored_position: position.unwrap_or(-1).into(),
            snapshot: snapshot.unwrap_or(Sequence::MAX).into(),
            saves: AtomicU64::new(0),
            saving: Mutex::new(slots),
            is_reading: AtomicBool::new(false),
            stored: Mutex::new(position_file),
            exceptions: Mutex::new(exceptions),
            before,
            upstream,
            max_lag: Sequence::MAX.into(),
        })
    }

    /// Returns the sequence below which every event is handled, or `None` if the consumer has never started.
    pub(crate) fn position(&self) -> Option<Sequence> {
        // Acquire: pairs with the Release in `move_to`, so this thread sees the exceptions below the
        // position.
        Some(self.position.load(Ordering::Acquire)).filter(|position| *position >= 0)
    }

    pub(crate) fn move_to(&self, position: Sequence) {
        // Release: pairs with the Acquire in `position`.
        self.position.store(position, Ordering::Release);
    }

    /// Returns the position with its counts, or `None` if the consumer has never started.
    pub(crate) fn counts(&self) -> Option<(Sequence, Counts)> {
        let counts = lock(&self.counts);
        // The position can move without the counts. `fit` adds the difference to `uncounted`.
        self.position().map(|position| (position, counts.fit(position)))
    }

    /// Moves the position together with its counts.
    #[inline]
    pub(crate) fn advance(&self, position: Sequence, counts: Counts) {
        let mut own = lock(&self.counts);
        *own = counts;
        self.move_to(position);
    }

    /// Records that the consumer rejected or dead-lettered an event.
    pub(crate) fn add_exception(&self, sequence: Sequence, outcome: Outcome) -> Result<(), Error> {
        self.fence.guard(|| lock(&self.exceptions).add(sequence, outcome))
    }

    /// Encodes about `max_bytes` of the exceptions in `from..limit` as records for a replica. The counts of
    /// the consumer's outcomes may follow. Returns the records, and the sequence up to which they are
    /// complete. Returns `None` if the consumer has never started.
    pub(crate) fn export(
        &self,
        from: Sequence,
        limit: Sequence,
        max_bytes: usize,
    ) -> Option<(Vec<u8>, Sequence)> {
        let (position, counts) = self.counts()?;
        let handled_end = position.min(limit);
        let (mut records, end) = lock(&self.exceptions).records(from, handled_end, max_bytes);
        // The counts cover all events below the position. So send them only if the records get that far.
        let reaches_position = end == position;
        // `uncounted` is how far the position has moved without counts. If that is all there is, the replica
        // can derive the counts from the position.
        let has_counted_events = counts.uncounted < counts.total();
        if reaches_position && has_counted_events {
            records.extend(outcome::encode_counts(position, &counts));
        }
        Some((records, end))
    }

    /// Applies what [`export`](Self::export) returned on the leader: replaces the exceptions from `from` on,
    /// and moves the position. The counts are replaced too, if the records include the leader's.
    pub(crate) fn import(&self, from: Sequence, position: Sequence, records: &[u8]) -> Result<(), Error> {
        let leader_counts = self.fence.guard(|| lock(&self.exceptions).replace(from, records))?;
        match leader_counts {
            Some(counts) => self.advance(position, counts),
            None => self.move_to(position),
        }
        Ok(())
    }

    /// Writes a position without syncing it. The position survives a process crash, but not a power failure.
    pub(crate) fn write_unsynced(&self, position: Sequence) -> Result<(), Error> {
        let mut stored = lock(&self.stored);
        self.fence.guard(|| stored.write_unsynced(position))
    }

    /// Syncs the exceptions (the rejected and dead-lettered events), and then stores the position.
    pub(crate) fn store(&self) -> Result<(), Error> {
        let mut stored = lock(&self.stored);
        let Some((position, counts)) = self.counts() else { return Ok(()) };
        self.fence.guard(|| {
            let mut exceptions = lock(&self.exceptions);
            exceptions.sync(position)?;
            // `witness` returns the sequence of the last exception below the position. Store it with the
            // position, so that damage to the file of exceptions can be detected.
            let last_outcome = exceptions.witness(position);
            drop(exceptions);
            files::point("position.store");
            stored.store(Stored { sequence: position, counts, last_outcome })
        })?;
        // A stream may have a thousand groups, so they keep no file open.
        if self.is_group() {
            stored.file.close();
        }
        // Release: pairs with the Acquire in `lowest_position`, so that `needed` also sees every snapshot
        // below the position.
        self.stored_position.store(position, Ordering::Release);
        Ok(())
    }

    /// Like [`store`](Self::store), but doesn't write a position that is stored already. It still syncs the
    /// exceptions.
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
        lock(&self.stored).file.close();
        lock(&self.exceptions).file.close();
    }

    /// Whether a [`Consumer`](crate::Consumer) with this name exists now.
    pub(crate) fn is_read(&self) -> bool {
        // Relaxed: a caller that waits for this flag is woken after each change, and then reads it again.
        self.is_reading.load(Ordering::Relaxed)
    }

    /// Returns the first event that isn't part of the saved state, if there is a state.
    pub(crate) fn snapshot(&self) -> Option<Sequence> {
        // Relaxed: this value guards no other data. The state is read from a file, which also stores the
        // state's sequence.
        Some(self.snapshot.load(Ordering::Relaxed)).filter(|next| *next < Sequence::MAX)
    }

    /// Whether the saved state includes events from `end` on. A state that turns out to be damaged doesn't
    /// count, and is reported.
    pub(crate) fn has_state_beyond(&self, end: Sequence) -> bool {
        let seems_beyond = self.snapshot().is_some_and(|next| next > end);
        if !seems_beyond {
            return false;
        }
        // Opening the consumer may have read only the state's sequence, because a state may be large. So
        // verify the checksum before relying on that sequence.
        match self.verify_state() {
            Ok(()) => true,
            Err(damage @ Error::Damaged { .. }) => {
                self.distrust_state(&damage);
                false
            }
            // Any other error, such as a failed read, doesn't show damage. A later load may succeed, so trust
            // the sequence.
            Err(_) => true,
        }
    }

    /// Reads the whole saved state, to verify its checksum.
    fn verify_state(&self) -> Result<(), Error> {
        if self.is_part_of_group() {
            self.load_snapshot().map(drop)
        } else {
            files::verify(&self.snapshot_path()).map(drop)
        }
    }

    /// Reports a damaged state, and treats it as if it included no event. Its true sequence is unknown, and 0
    /// makes retention keep all events for a replay.
    fn distrust_state(&self, damage: &Error) {
        self.findings.notice(damage);
        // Relaxed: as in `snapshot`.
        self.snapshot.store(0, Ordering::Relaxed);
    }

    pub(crate) fn snapshot_path(&self) -> PathBuf {
        self.directory.join(SNAPSHOT)
    }

    /// Saves a state that includes every event below `next`.
    pub(crate) fn save_snapshot(&self, next: Sequence, state: &[u8]) -> Result<(), Error> {
        let mut slots = lock(&self.saving);
        // A group or its changes go to the slots, which is faster. Any other state replaces the file
        // `snapshot`.
        let contents = [&next.to_le_bytes(), state].concat();
        self.fence.guard(|| match &mut *slots {
            Some(slots) => slots.write(&contents),
            None => {
                let path = self.snapshot_path();
                files::replace_checksummed(&path, &contents).map(|()| files::add_witness(&path))
            }
        })?;
        self.snapshot.store(next, Ordering::Relaxed);
        self.saves.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the number of times that the state was saved since the stream was opened.
    pub(crate) fn saves(&self) -> u64 {
        // Relaxed: the counter guards no other data, because the state is read from a file.
        self.saves.load(Ordering::Relaxed)
    }

    /// Returns the first event that the saved state doesn't include, and that state. Returns `None` if there
    /// is no saved state. Damage is also recorded in the stream's findings.
    pub(crate) fn load_snapshot(&self) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
        let loaded = self.read_snapshot();
        match &loaded {
            Ok(Some(_)) => {}
            Ok(None) => {
                // Report it if there was a state whose file has vanished. The load still succeeds, because
                // deleting that file is a way to make the consumer start over.
                if let Err(error) = files::check_not_lost(&self.snapshot_path()) {
                    self.findings.notice(&error);
                }
            }
            Err(error) => self.findings.notice(error),
        }
        loaded
    }

    /// Reads the saved state, from the two alternating files of a group (`Slots`) or from the file
    /// `snapshot`.
    fn read_snapshot(&self) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
        if self.is_part_of_group()
            && let Some(contents) = self.read_slots()?
        {
            return split_snapshot(self.snapshot_path(), contents);
        }
        // A group with empty slots gets here too, because a replica that ran an earlier release may have
        // stored the group's state in `snapshot`.
        load_snapshot(self.snapshot_path())
    }

    /// Returns what was last saved to the slots, or `None` if they are empty or were removed.
    fn read_slots(&self) -> Result<Option<Vec<u8>>, Error> {
        lock(&self.saving).as_ref().map_or(Ok(None), Slots::read)
    }

    pub(crate) fn is_group(&self) -> bool {
        self.name.starts_with(GROUP_PREFIX)
    }

    /// Whether this note holds the changes of a group.
    pub(crate) fn is_changes(&self) -> bool {
        self.name.starts_with(CHANGES_PREFIX)
    }

    /// Whether this is a group, or the note with a group's changes. Only these have slots.
    pub(super) fn is_part_of_group(&self) -> bool {
        self.is_group() || self.is_changes()
    }

    /// Returns the name of the note that holds this group's changes.
    pub(crate) fn changes_name(&self) -> String {
        self.name.replacen(GROUP_PREFIX, CHANGES_PREFIX, 1)
    }

    /// Whether this consumer only holds a note. A consumer that has a position isn't a note, whatever its
    /// name.
    pub(crate) fn is_note(&self) -> bool {
        self.name.starts_with(NOTE_PREFIX) && self.position().is_none()
    }

    /// Returns the first event that the consumer may need after a restart, or `None` if it has never started.
    /// Retention keeps the events from there on. On a standby, the leader has removed the events below
    /// `released`, as in [`Options::release_before`](crate::Options::release_before).
    pub(super) fn needed(&self, released: Sequence) -> Option<Sequence> {
        let position = self.lowest_position()?;
        let snapshot = self.snapshot();
        // A state that is older than the position is brought up to date by a replay, which needs its events.
        let resumes_at = snapshot.map_or(position, |next| next.min(position));
        // A consumer that can skip events doesn't need those that the leader has removed.
        let skips_to = if self.can_skip_events(snapshot.is_some()) { released } else { 0 };
        Some(resumes_at.max(skips_to))
    }

    /// Returns the lower of the stored position and the current one, or `None` if there is neither.
    ///
    /// The current one counts too, because a replica may begin to lead before its next checkpoint has stored
    /// a new or rewound position.
    fn lowest_position(&self) -> Option<Sequence> {
        // Acquire: pairs with the Release in `store`.
        let stored = Some(self.stored_position.load(Ordering::Acquire)).filter(|position| *position >= 0);
        [stored, self.position()].into_iter().flatten().min()
    }

    /// Whether the consumer can go on without events that were removed before it has handled them.
    fn can_skip_events(&self, has_saved_state: bool) -> bool {
        // Only a group can skip events despite its state.
        if self.is_group() {
            return true;
        }
        // Any other state needs every event to get up to date. A consumer named `_hold-…` can't skip either:
        // it exists only to keep events for a state that is stored elsewhere.
        !has_saved_state && !self.name.starts_with(HOLD_PREFIX)
    }

    /// Returns the name of a direct or indirect upstream consumer that has rejected or dead-lettered this
    /// event. Such an event is *withheld*: this consumer doesn't get it.
    pub(crate) fn withheld_by(&self, sequence: Sequence) -> Option<String> {
        self.upstream.iter().find(|it| it.has_exception(sequence)).map(|it| it.name.clone())
    }

    /// Whether this consumer rejected or dead-lettered the event.
    pub(crate) fn has_exception(&self, sequence: Sequence) -> bool {
        lock(&self.exceptions).get(sequence).is_some()
    }

    /// Rolls the consumer back after a truncation that has left only these `events`. For a group, the caller
    /// must first remove the truncated events from the saved state, with `saved::seal`.
    pub(crate) fn cut(&self, events: Range<Sequence>) -> Result<(), Error> {
        // A saved state that includes a truncated event must be rebuilt by a replay. A group is exempt,
        // because the caller has repaired its state.
        let must_start_over = !self.is_group() && self.has_state_beyond(events.end);
        let has_moved =
            if must_start_over { self.move_back_for_replay(&events) } else { self.move_back_to(events.end) };
        lock(&self.exceptions).forget_from(events.end)?;
        if has_moved {
            self.store()?;
        }
        // Move the state aside last. After a crash before this point, the state is still ahead of the events,
        // which shows that the rollback must be repeated.
        if must_start_over {
            self.move_state_aside()?;
        }
        Ok(())
    }

    /// Moves the position back to where a replay of these `events` begins. Returns whether the position has
    /// changed.
    fn move_back_for_replay(&self, events: &Range<Sequence>) -> bool {
        let Some((position, Counts { expired, .. })) = self.counts() else { return false };
        // A replay begins after the `expired` events, which retention removed before the consumer got them.
        // Only their number is known, so assume that they had the sequences `0..expired`.
        let end_of_expired = expired.cast_signed();
        let replay_start = events.start.max(end_of_expired);
        // The truncation may have cut the stream back to before the end of the expired events.
        let to = replay_start.min(events.end);
        let is_ahead = position > to;
        if is_ahead {
            self.restart_at(to, expired);
        }
        is_ahead
    }

    /// Moves the position back to `to`, if it is beyond that. Returns whether the position has changed.
    fn move_back_to(&self, to: Sequence) -> bool {
        let Some((position, Counts { expired, .. })) = self.counts() else { return false };
        let is_ahead = position > to;
        if is_ahead {
            self.restart_at(to, expired);
        }
        is_ahead
    }

    /// Sets an earlier position, and resets the counts, which can't be rolled back. Only the count of
    /// `expired` events stays, up to the new position, because a later replay begins after those events.
    fn restart_at(&self, position: Sequence, expired: u64) {
        self.advance(position, Counts { expired: expired.min(position.unsigned_abs()), ..Counts::default() });
    }

    /// Renames the file of the saved state, so that the consumer has no state.
    fn move_state_aside(&self) -> Result<(), Error> {
        let path = self.snapshot_path();
        // Remove the witness first, or the renamed file would be reported as lost.
        files::remove_witness(&path).map_err(Error::io("move", &path))?;
        files::rename(&path, &path.with_extension("cut")).map_err(Error::io("move", &path))?;
        // Relaxed: the stream is closed, and only this thread uses it.
        self.snapshot.store(Sequence::MAX, Ordering::Relaxed);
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
/// The position and a group's state are each stored in two copies. If one copy is unreadable, this succeeds,
/// and returns the path of the file with that copy.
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
fn read_snapshot_sequence(directory: &Path, slots: Option<&Slots>) -> Result<Option<Sequence>, Error> {
    // An error from the slots is ignored here, so that it doesn't keep the stream from opening. It is
    // reported when the group is loaded.
    if let Some(slots) = slots
        && let Ok(Some(contents)) = slots.read()
        && let Some(next) = contents.first_chunk()
    {
        return Ok(Some(Sequence::from_le_bytes(*next)));
    }
    // Other consumers have their state in the file `snapshot`. So may a group that an earlier release saved.
    let path = directory.join(SNAPSHOT);
    let next = files::read_sequence(&path)?;
    if next.is_some() {
        // An earlier process may have crashed during its save, before it synced the directory and added the
        // witness. Do both now, or a power failure could undo that save after this process has relied on it.
        files::sync_parent(&path).map_err(Error::io("sync", directory))?;
        files::add_witness(&path);
    }
    Ok(next)
}

/// Returns these consumers and all their upstream consumers, each of them once.
fn all_upstream(before: &[Arc<Named>]) -> Vec<Arc<Named>> {
    let mut upstream: Vec<Arc<Named>> = Vec::new();
    for consumer in before.iter().flat_map(|direct| [direct].into_iter().chain(&direct.upstream)) {
        if !upstream.iter().any(|known| Arc::ptr_eq(known, consumer)) {
            upstream.push(Arc::clone(consumer));
        }
    }
    upstream
}

pub(super) fn load_snapshot(path: PathBuf) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    files::read(&path)?.map_or(Ok(None), |contents| split_snapshot(path, contents))
}

/// Splits a snapshot into the first event that it doesn't include, and the state. `path` is for the error.
fn split_snapshot(path: PathBuf, mut contents: Vec<u8>) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    let Some(next) = contents.first_chunk().copied().map(Sequence::from_le_bytes) else {
        return Err(Error::Damaged { path, reason: "it has less than 8 bytes" });
    };
    contents.drain(..8);
    Ok(Some((next, contents)))
}
