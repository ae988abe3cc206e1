//! Timers: events that are stored now and published later.
//!
//! A timer is an event with a due time. Consumers never receive the timer itself. When it is due, a thread
//! publishes the event again, without the due time and with the id `timer/SEQUENCE`. When the stream is
//! opened, it loads timers from the file `timers`, and finds newer timers in the journal.
//!
//! The file begins with the sequence up to which it includes all timers (8 bytes). Each timer follows, with
//! its sequence (8 bytes), its length (8 bytes) and the stored event.

mod schedule;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use disruptor_runtime::Sequence;

use self::schedule::Schedule;
use crate::damage::Findings;
use crate::envelope::Event;
use crate::fields::{Fields, put_bytes};
use crate::lock::lock;
use crate::stream::{StreamCore, wait_until};
use crate::{Error, Message, PublishError, Publisher, files};

/// The timer file is rewritten after this many events, but at most once per [`MIN_SAVE_DELAY`]. As a result,
/// opening the stream only has to scan about this many events for timers.
const SAVE_INTERVAL_EVENTS: Sequence = 100_000;

/// The minimum time between two writes of the timer file. Each write needs two syncs, which slow down the
/// journal's own syncs.
const MIN_SAVE_DELAY: Duration = Duration::from_secs(1);

/// The timer file is rewritten once at least one timer has fired for every this many pending timers.
const PENDING_PER_FIRED_TIMER: usize = 4;

/// The delay before a retry when the stream was unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The system clock may be adjusted, so the timer thread rereads it at least once per this interval.
const MAX_WAIT: Duration = Duration::from_secs(3600);

const FILE: &str = "timers";

/// The timers of a stream.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    path: PathBuf,
    pending: Mutex<Pending>,
    saving: Mutex<()>,
    /// Held while the timer thread fires timers, and while the stream goes idle.
    firing: Mutex<()>,
    /// Wakes the timer thread. Waking it on every commit would cost as much as publishing.
    changed: event_listener::Event,
}

#[derive(Debug, Default)]
struct Pending {
    /// The timers that haven't fired.
    schedule: Schedule,
    /// The number of timers that have fired since the file was written.
    fired_since_save: usize,
    /// Timers whose own event isn't committed yet.
    uncommitted: Vec<NewTimer>,
    /// The file includes all timers below this sequence that hadn't fired when it was written.
    covered_end: Sequence,
    /// Whether the file contains timers. They may have fired since it was written.
    file_has_timers: bool,
    /// Every event below this sequence is committed.
    committed: Sequence,
    /// Identifies the current timer thread. A stream gets a new timer thread each time it wakes.
    generation: u64,
}

#[derive(Debug)]
struct NewTimer {
    sequence: Sequence,
    due: SystemTime,
    stored: Box<[u8]>,
}

impl Pending {
    fn next_due(&self) -> Option<SystemTime> {
        self.schedule.next_due()
    }

    /// Whether enough events were committed since the last save to justify rewriting the file. A save writes
    /// every pending timer, so the threshold rises with the number of timers.
    fn has_many_unsaved(&self) -> bool {
        let events_since_save = self.committed - self.covered_end;
        let pending_timers = self.schedule.len() as Sequence;
        events_since_save >= SAVE_INTERVAL_EVENTS.max(pending_timers)
    }
}

impl Timers {
    /// Loads the timer file of the stream in this directory. Without a file, there are no timers.
    pub(crate) fn open(stream: &Path) -> Result<Self, Error> {
        let path = stream.join(FILE);
        let mut pending = Pending::default();
        if let Some(bytes) = files::read_checksummed(&path)? {
            let damaged =
                || Error::Damaged { path: path.clone(), reason: "the file contains an incomplete timer" };
            let mut fields = Fields(&bytes);
            pending.covered_end = fields.i64().ok_or_else(damaged)?;
            while !fields.0.is_empty() {
                let sequence = fields.i64().ok_or_else(damaged)?;
                let stored = fields.bytes().ok_or_else(damaged)?;
                let due =
                    Event::decode(sequence, stored).and_then(|event| event.due()).ok_or_else(damaged)?;
                pending.schedule.insert(sequence, due, stored.into());
            }
            pending.file_has_timers = !pending.schedule.is_empty();
            pending.committed = pending.covered_end;
        }
        Ok(Self { path, pending: Mutex::new(pending), ..Self::default() })
    }

    /// Like [`open`](Self::open), but removes a damaged file if the journal can rebuild it. `first` is the
    /// journal's first sequence.
    pub(crate) fn open_or_rebuild(
        stream: &Path,
        first: Sequence,
        findings: &Findings,
    ) -> Result<Self, Error> {
        let path = stream.join(FILE);
        if first > 0 {
            // Without the early events, the file may be a timer's only record, so loss or damage is an error.
            return files::check_not_lost(&path).and_then(|()| Self::open(stream));
        }
        match Self::open(stream) {
            Err(error) if error.damage().is_some() => {
                // The journal has all events, so replaying them finds every timer again.
                std::fs::remove_file(&path).map_err(Error::io("remove", &path))?;
                findings
                    .add_repair(format!("{} was damaged, and is rebuilt from the journal", path.display()));
                Self::open(stream)
            }
            opened => opened,
        }
    }

    /// Verifies the timer file, and returns its size in bytes. A damaged file is rewritten from memory, and
    /// the result is then 0.
    pub(crate) fn scrub(&self, findings: &Findings) -> Result<u64, Error> {
        match files::verify_checksummed(&self.path) {
            Err(error) if error.damage().is_some() => {
                self.save()?;
                findings.add_repair(format!("{} was damaged, and is rewritten", self.path.display()));
                Ok(0)
            }
            verified => verified,
        }
    }

    /// Returns the sequence below which the timer file is complete. To find the timers that the file lacks,
    /// pass the events from this sequence on to [`replay`](Self::replay).
    pub(crate) fn covered_end(&self) -> Sequence {
        lock(&self.pending).covered_end
    }

    /// Returns the first sequence that retention must keep because of timers, or `Sequence::MAX` if timers
    /// need no events.
    pub(crate) fn first_needed(&self) -> Sequence {
        let pending = lock(&self.pending);
        if pending.schedule.is_empty() && !pending.file_has_timers {
            return Sequence::MAX;
        }
        // The file may not reflect the events from `covered_end` on. Such an event may set a timer, or record
        // that a timer in the file has fired. Without the event, a restart would lose the first kind of
        // timer, and fire the second kind again.
        pending.covered_end
    }

    /// Updates the pending timers from an event. `stored` is the event's encoded form.
    ///
    /// The event comes from the journal while the stream is being opened, or from the leader or a backup.
    pub(crate) fn replay(&self, event: &Event<'_>, stored: &[u8]) {
        let mut pending = lock(&self.pending);
        if let Some(due) = event.due() {
            pending.schedule.insert(event.sequence, due, stored.into());
        } else if let Some(fired) = fired_timer(event) {
            pending.schedule.remove(fired);
        }
    }

    /// Remembers the timer that the event `stored` sets, if any. The event isn't committed yet, so the timer
    /// can't fire until `commit` activates it.
    pub(crate) fn add_uncommitted(&self, sequence: Sequence, stored: &[u8]) {
        if let Some(due) = Event::decode(sequence, stored).and_then(|event| event.due()) {
            lock(&self.pending).uncommitted.push(NewTimer { sequence, due, stored: stored.into() });
        }
    }

    /// Forgets the timers that were set by events from `to` on, and rewrites the file. The journal has lost
    /// those events.
    pub(crate) fn roll_back_and_save(&self, to: Sequence) -> Result<(), Error> {
        let mut pending = lock(&self.pending);
        pending.schedule.remove_from(to);
        // `save` marks the new file as complete below `committed`. The events from `covered_end` on may not
        // have been searched for timers yet, so `committed` must not exceed `covered_end`.
        pending.committed = pending.covered_end.min(to);
        drop(pending);
        self.save()
    }

    /// Passes an event from the leader or from a backup to `replay`, so that this stream has the same pending
    /// timers. Only the leader fires timers.
    pub(crate) fn update_from_event(&self, sequence: Sequence, stored: &[u8]) {
        // Due times and ids are optional fields, so an event without such fields concerns no timer.
        if let Some(event) = Event::decode(sequence, stored)
            && event.has_fields()
        {
            self.replay(&event, stored);
        }
    }

    /// Returns the pending timers that were set by events below `first`. A backup or a replica whose events
    /// begin at `first` needs these timers, because it can't find them in its events.
    pub(crate) fn pending_below(&self, first: Sequence) -> Vec<(Sequence, Vec<u8>)> {
        let pending = lock(&self.pending);
        let earlier = pending.schedule.iter().take_while(|(sequence, _)| *sequence < first);
        earlier.map(|(sequence, stored)| (sequence, stored.to_vec())).collect()
    }

    /// Drops the uncommitted timers of the events from `first_lost` on, which never reached the disk.
    pub(crate) fn forget_from(&self, first_lost: Sequence) {
        lock(&self.pending).uncommitted.retain(|timer| timer.sequence < first_lost);
    }

    /// Records that the events below `committed` are committed, so that their timers can fire. Wakes the
    /// timer thread if these events have set new timers, or if the timer file now needs saving.
    pub(crate) fn commit(&self, committed: Sequence) {
        let mut pending = lock(&self.pending);

        // Wake the timer thread only at the moment when the file begins to need saving.
        let needed_saving = pending.has_many_unsaved();
        pending.committed = pending.committed.max(committed);
        let now_needs_saving = !needed_saving && pending.has_many_unsaved();
        let Pending { uncommitted, schedule, .. } = &mut *pending;
        let mut has_new_timers = false;
        for timer in uncommitted.extract_if(.., |timer| timer.sequence < committed) {
            schedule.insert(timer.sequence, timer.due, timer.stored);
            has_new_timers = true;
        }
        drop(pending);
        if has_new_timers || now_needs_saving {
            self.wake();
        }
    }

    pub(crate) fn wake(&self) {
        self.changed.notify(usize::MAX);
    }

    pub(crate) fn next_due(&self) -> Option<SystemTime> {
        lock(&self.pending).next_due()
    }

    /// Returns the number that identifies the current timer thread. A thread that was started with another
    /// number must exit.
    pub(crate) fn generation(&self) -> u64 {
        lock(&self.pending).generation
    }

    /// Makes the timer thread exit without writing anything, for example because the stream goes idle. The
    /// thread exits when it sees that `generation` has changed.
    pub(crate) fn retire_thread(&self) {
        lock(&self.pending).generation += 1;
        self.wake();
    }

    /// Keeps the timer thread from firing until the result is dropped. Returns `None` if it is firing now.
    pub(crate) fn try_pause(&self) -> Option<MutexGuard<'_, ()>> {
        self.firing.try_lock().ok()
    }

    /// Rewrites the timer file if doing so lets retention remove events, or makes the stream much faster to
    /// open next time.
    pub(crate) fn save_if_useful(&self) {
        let first_needed = self.first_needed();
        let pending = lock(&self.pending);
        // The timers make retention keep the events from `first_needed` on. A save raises `first_needed` to
        // at least `committed`.
        let helps_retention = first_needed < pending.committed;
        let helps_opening = pending.has_many_unsaved();
        drop(pending);
        if helps_retention || helps_opening {
            // If saving fails, the next open just has to scan more events.
            let _ = self.save();
        }
    }

    /// Rewrites the timer file. The file begins with the sequence `committed`, and then lists the pending
    /// timers. It is complete for the events below that sequence.
    pub(crate) fn save(&self) -> Result<(), Error> {
        let _one_at_a_time = lock(&self.saving);
        let pending = lock(&self.pending);
        let committed = pending.committed;
        let has_timers = !pending.schedule.is_empty();
        let mut bytes = committed.to_le_bytes().to_vec();
        for (sequence, stored) in pending.schedule.iter() {
            bytes.extend(sequence.to_le_bytes());
            put_bytes(&mut bytes, stored);
        }
        drop(pending);
        files::replace_checksummed(&self.path, &bytes)?;
        if has_timers {
            files::add_witness(&self.path);
        }
        let mut pending = lock(&self.pending);
        pending.covered_end = committed;
        pending.file_has_timers = has_timers;
        pending.fired_since_save = 0;
        Ok(())
    }

    /// Rewrites the timer file only if enough timers have fired, or enough events have arrived, to justify
    /// the cost. Skipping the write is safe, because the journal also records which timers have fired.
    fn save_if_outdated(&self) -> Result<(), Error> {
        let pending = lock(&self.pending);
        // A save writes every pending timer. So wait until the number of fired timers reaches a fixed share
        // of the number of pending ones.
        let has_many_fired = pending.fired_since_save * PENDING_PER_FIRED_TIMER >= pending.schedule.len();
        let is_outdated = has_many_fired || pending.has_many_unsaved();
        drop(pending);
        if is_outdated { self.save() } else { Ok(()) }
    }
}

/// Returns the sequence of the timer that published this event, if a timer did.
fn fired_timer(event: &Event<'_>) -> Option<Sequence> {
    let id = event.id()?;
    // A timer gives its event an id like `timer/7`. A client's idempotency key is stored as an id too, and
    // may look the same.
    if event.idempotency_key().is_some() {
        return None;
    }
    id.strip_prefix("timer/")?.parse().ok()
}

/// What the timer thread has to do.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Work {
    next_due: Option<SystemTime>,
    must_save: bool,
}

impl Work {
    fn of(core: &StreamCore) -> Self {
        let pending = lock(&core.timers.pending);
        // A standby ignores due times, because only the leader fires timers.
        let next_due = if core.is_standby() { None } else { pending.next_due() };
        Self { next_due, must_save: pending.has_many_unsaved() }
    }

    /// Returns the time until a timer is due or the file must be saved, or `None` if neither is pending.
    /// `worked_at` is when the timer thread last did work, or else when it started.
    fn time_left(self, worked_at: Instant) -> Option<Duration> {
        let until_timer = self.next_due.map(|due| due.duration_since(SystemTime::now()).unwrap_or_default());
        if !self.must_save {
            return until_timer;
        }
        // The thread's last work may have included a save, and saves shouldn't follow each other closely.
        let until_save = MIN_SAVE_DELAY.saturating_sub(worked_at.elapsed());
        Some(until_timer.map_or(until_save, |until_timer| until_timer.min(until_save)))
    }
}

/// Runs the timer thread, which publishes timers when they are due, and keeps their file up to date.
/// `generation` identifies this thread.
pub(crate) fn run(core: &Arc<StreamCore>, generation: u64) {
    let is_retired = || core.timers.generation() != generation;
    let must_exit = || core.is_closed() || is_retired();
    let mut publisher = Publisher::for_timers(Arc::clone(core));
    let mut worked_at = Instant::now();
    while !must_exit() {
        core.update_retention();
        let work = Work::of(core);
        let time_left = work.time_left(worked_at);
        if time_left != Some(Duration::ZERO) {
            let deadline = time_left.map(|left| Instant::now() + left.min(MAX_WAIT));
            wait_until(&core.timers.changed, deadline, || Work::of(core) != work || must_exit());
            continue;
        }
        // The stream can't go idle while this lock is held.
        let _firing = lock(&core.timers.firing);
        // The thread may have been retired while it waited for the lock.
        if is_retired() {
            return;
        }
        worked_at = Instant::now();
        let has_fired_all = core.is_standby() || fire(core, &mut publisher);
        // A timer that can't fire must not keep the file from being saved, because retention waits for that.
        if core.timers.save_if_outdated().is_err() || !has_fired_all {
            wait_until(&core.timers.changed, Some(Instant::now() + RETRY_DELAY), || core.is_closed());
        }
    }
    // If the stream is closing, save the file one last time. A retired thread must not write anything.
    if !is_retired() {
        // If saving fails, the next open just has to scan more events.
        let _ = core.timers.save();
    }
}

/// Publishes all timers that are due, and removes them once their events are committed. Returns false if any
/// of them must be tried again.
fn fire(core: &StreamCore, publisher: &mut Publisher) -> bool {
    let due = lock(&core.timers.pending).schedule.due(SystemTime::now());
    let mut firings = Vec::new();
    for (sequence, stored) in &due {
        let event = Event::decode(*sequence, stored).expect("it was decoded before");
        // The id records in the journal which timer has fired, and lets the stream drop a repeated firing as
        // a duplicate. With `time: None`, the event gets the time at which it is published.
        let id = format!("timer/{sequence}");
        match publisher.publish(Message { due: None, time: None, ..event.message() }.id(&id)) {
            Ok(receipt) => firings.push((*sequence, receipt)),
            // The event doesn't fit into a segment. Its timer stays pending until the stream is opened with
            // larger segments, and the other timers can still fire.
            Err(PublishError::TooLarge { .. }) => {}
            Err(_) => break,
        }
    }
    // A timer has fired only once its event is committed. Waiting for the last receipt alone isn't enough:
    // - The journal may have failed between two events, and lost the earlier one.
    // - The last event may have been dropped as a duplicate. Its receipt is then that of the older original.
    firings.retain(|(_, receipt)| receipt.wait().is_ok());
    let mut pending = lock(&core.timers.pending);
    pending.fired_since_save += firings.len();
    for (timer, _) in &firings {
        pending.schedule.remove(*timer);
    }
    firings.len() == due.len()
}
