//! Prevents an event or a stage that crashes the process from crashing it again after every restart.
//!
//! Normally, a stage writes nothing, and a record is written only on a fatal signal ([`signals`]). After a
//! crash, each stage sets a marker while it handles each event of its backlog ([`log`]). If the process
//! crashes again, the markers identify the suspect events, even if the process was killed. Suspects are
//! retried one at a time, and [`verdict`] decides what happens to them. [`service`] applies the same records
//! to a service.

mod log;
mod service;
mod signals;
mod verdict;

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use disruptor_engine::{Sequence, Stopper, files};
use serde::{Deserialize, Serialize};

use self::log::{Place, StageId, hash};
use self::signals::Attribution;
use self::verdict::{RELATED_SECONDS, Record, Verdict};
use super::handler::Failure;
use super::view::STOP_CHECK_INTERVAL;
use crate::util::{self, lock};

/// The file that stores the records.
const RECORDS: &str = ".crashes";

/// After one crash, a stage writes markers for at most this many events. After a second crash, it writes
/// markers for its whole backlog.
const MAX_MARKED_EVENTS: u32 = 10_000;

/// After a second crash, a stage writes markers for at least this many events, even if its backlog seems
/// shorter. On a replica, the backlog may not be committed yet when the stages start.
const MIN_MARKED_EVENTS: u32 = 1_000;

/// A suspect event is retried while no other stage runs. This is the longest that the suspect waits for the
/// other stages to finish, and the longest that they wait for the suspect.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a [paused](Verdict::Paused) stage waits after the server has started.
const PAUSE: Duration = Duration::from_secs(10);

/// What a stage does between events. These values are stored in place of a sequence.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activity {
    Start = -1,
    Load = -2,
    Save = -3,
    /// Completing or syncing a batch.
    Finish = -4,
}

/// The crash records of a server. Without a data directory, as in a dry run, it records nothing.
#[derive(Debug, Default)]
pub(crate) struct Crashes(Mutex<Option<Arc<Open>>>);

#[derive(Debug)]
struct Open {
    directory: PathBuf,
    log: File,
    opened: Instant,
    /// The number of consecutive crashes before this process started. Suspects that haven't been retried yet
    /// count as one crash.
    crashes: u64,
    state: Mutex<State>,
    /// Signals that a marker was cleared.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    records: Vec<Record>,
    /// Which slots of the log hold a marker.
    slots: Vec<bool>,
    /// The suspect whose turn it is, and when its turn began.
    turn: Option<(StageId, Instant)>,
    /// Once the server has stopped, the directory may belong to another server.
    is_closed: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    version: u32,
    records: Vec<Record>,
}

/// Marks the server's stop as clean when it is closed or dropped.
#[derive(Debug)]
pub(crate) struct CrashWatch(Option<Arc<Open>>);

impl CrashWatch {
    /// The caller must still hold the lock on the data directory.
    pub(crate) fn close(&self) {
        if let Some(open) = &self.0
            && !std::mem::replace(&mut lock(&open.state).is_closed, true)
        {
            log::remove(&open.directory);
        }
    }
}

impl Drop for CrashWatch {
    fn drop(&mut self) {
        self.close();
    }
}

impl Crashes {
    /// Analyses the previous process's crash, if there was one, and starts to record crashes of this process.
    /// The caller must hold the directory's lock.
    pub(crate) fn watch(&self, directory: &Path) -> CrashWatch {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let stored = fs::read(directory.join(RECORDS)).ok().and_then(|it| serde_json::from_slice(&it).ok());
        let stored = stored.filter(|it: &Stored| it.version == 1).unwrap_or_default().records;
        let (mut records, crash) = (stored.clone(), log::read(directory));
        verdict::expire(&mut records, now);
        crash.iter().for_each(|crash| verdict::judge(&mut records, crash, now));
        let crashes = crash.map_or(0, |crash| {
            let is_related = now.saturating_sub(crash.started) < RELATED_SECONDS;
            if is_related { crash.earlier_crashes.saturating_add(1) } else { 1 }
        });
        let log = match log::create(directory, now, crashes) {
            Ok(log) => log,
            Err(error) => {
                // Only log a warning, because a full disk must not prevent the server from starting.
                let path = directory.display();
                util::log(format_args!("warning: crashes can't be recorded in {path}: {error}"));
                return CrashWatch(None);
            }
        };
        if records != stored {
            store(directory, &records);
        }
        signals::install();
        let has_suspects = records.iter().any(|it| matches!(it.verdict, Verdict::Suspect | Verdict::Paused));
        let open = Arc::new(Open {
            directory: directory.to_owned(),
            log,
            opened: Instant::now(),
            crashes: crashes.max(has_suspects.into()),
            state: Mutex::new(State { records, ..State::default() }),
            changed: Condvar::new(),
        });
        *lock(&self.0) = Some(Arc::clone(&open));
        CrashWatch(Some(open))
    }

    /// Returns the records of one pipeline.
    pub(crate) fn of(&self, pipeline: &str) -> PipelineCrashes {
        PipelineCrashes { open: lock(&self.0).clone(), pipeline: pipeline.to_owned() }
    }
}

/// The crash records of a pipeline.
#[derive(Debug)]
pub(crate) struct PipelineCrashes {
    open: Option<Arc<Open>>,
    pipeline: String,
}

impl PipelineCrashes {
    /// Allows the halted stages to retry.
    pub(crate) fn release(&self) {
        self.forget_if(|verdict| matches!(verdict, Verdict::Halted | Verdict::Paused));
    }

    /// Forgets all crashes, because the pipeline is new or has a new definition.
    pub(crate) fn forget(&self) {
        self.forget_if(|_| true);
    }

    fn forget_if(&self, is_obsolete: impl Fn(Verdict) -> bool) {
        if let Some(open) = &self.open {
            open.forget_if(hash(&self.pipeline), |record| is_obsolete(record.verdict));
        }
    }

    /// Returns the guard for a stage. The stage's backlog ends at the sequence `committed`.
    pub(crate) fn guard(&self, stage: &str, committed: Sequence) -> CrashGuard {
        let id = StageId { pipeline: hash(&self.pipeline), stage: hash(stage) };
        let suspect = self.open.as_ref().and_then(|open| Some(lock(&open.state).pending(id)?.place.sequence));
        CrashGuard {
            open: self.open.clone(),
            id,
            pipeline: self.pipeline.clone(),
            backlog_end: committed,
            marked_events: Cell::new(0),
            suspect: Cell::new(suspect),
        }
    }
}

fn store(directory: &Path, records: &[Record]) {
    let path = directory.join(RECORDS);
    let stored = if records.is_empty() {
        fs::remove_file(&path)
    } else {
        let json = serde_json::to_vec(&Stored { version: 1, records: records.to_vec() });
        files::replace(&path, &json.expect("the records are plain data"))
    };
    if let Err(error) = stored {
        util::log(format_args!("warning: cannot update {}: {error}", path.display()));
    }
}

impl State {
    /// Returns a stage's record, unless the stage has advanced beyond the point of its last crash.
    fn pending(&mut self, id: StageId) -> Option<&mut Record> {
        self.records.iter_mut().find(|record| record.place.id == id && record.verdict != Verdict::Cleared)
    }
}

impl Open {
    fn store(&self, state: &State) {
        if !state.is_closed {
            store(&self.directory, &state.records);
        }
    }

    fn forget_if(&self, pipeline: u64, is_obsolete: impl Fn(&Record) -> bool) {
        let mut state = lock(&self.state);
        let count = state.records.len();
        state.records.retain(|it| it.place.id.pipeline != pipeline || !is_obsolete(it));
        if state.records.len() < count {
            self.store(&state);
        }
    }

    /// Waits until no other suspect is running, and then writes a marker. A suspect also waits until the
    /// other markers are cleared.
    fn mark(&self, place: Place, is_suspect: bool, stopper: &Stopper) -> Marker<'_> {
        let is_recent = |began: Instant| began.elapsed() < ISOLATION_TIMEOUT;
        let mut state = self.wait(stopper, |state| state.turn.is_some_and(|(_, began)| is_recent(began)));
        if is_suspect {
            let began = Instant::now();
            // Claim the turn now. Postdate its start, so that the turn can't expire during the wait below.
            state.turn = Some((place.id, began + ISOLATION_TIMEOUT));
            drop(state);
            state = self.wait(stopper, |state| state.slots.contains(&true) && is_recent(began));
            state.turn = Some((place.id, Instant::now()));
        }
        Marker { open: self, place, slot: self.set_marker(&mut state, place), is_suspect }
    }

    /// Writes a marker to a free slot, and returns the slot.
    fn set_marker(&self, state: &mut State, place: Place) -> usize {
        let slot = state.slots.iter().position(|is_used| !is_used).unwrap_or(state.slots.len());
        let length = state.slots.len().max(slot + 1);
        state.slots.resize(length, false);
        state.slots[slot] = true;
        // A stopped server's file is already unlinked, so this write can't affect another server.
        log::mark(&self.log, slot, Some(place));
        slot
    }

    fn clear_marker(&self, state: &mut State, slot: usize) {
        log::mark(&self.log, slot, None);
        state.slots[slot] = false;
        if state.turn.is_some() {
            self.changed.notify_all();
        }
    }

    fn wait(&self, stopper: &Stopper, must_wait: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        while must_wait(&state) && !stopper.is_stopped() {
            let waited = self.changed.wait_timeout(state, STOP_CHECK_INTERVAL);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state
    }
}

/// A guard that clears a marker when it is dropped. This also happens after a panic, because a caught panic
/// doesn't crash the process.
struct Marker<'a> {
    open: &'a Open,
    place: Place,
    slot: usize,
    is_suspect: bool,
}

impl Drop for Marker<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.open.state);
        self.open.clear_marker(&mut state, self.slot);
        if self.is_suspect {
            state.turn.take_if(|(id, _)| *id == self.place.id);
            state.pending(self.place.id).into_iter().for_each(|record| record.verdict = Verdict::Cleared);
            self.open.store(&state);
        }
    }
}

/// Runs the code of one stage so that a crash can be traced to it.
#[derive(Debug)]
pub(crate) struct CrashGuard {
    open: Option<Arc<Open>>,
    id: StageId,
    pipeline: String,
    backlog_end: Sequence,
    marked_events: Cell<u32>,
    /// The sequence of the stage's last crash. `None` once the stage has advanced beyond that sequence.
    suspect: Cell<Option<Sequence>>,
}

impl CrashGuard {
    /// Handles an event, unless the event has crashed the process too many times.
    #[inline]
    pub(crate) fn handle<T>(
        &self,
        sequence: Sequence,
        stopper: &Stopper,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(open) = &self.open else { return run() };
        let place = Place { id: self.id, sequence };
        let is_watched = open.crashes > 0 || self.suspect.get().is_some();
        let _marker = if is_watched { self.admit(open, place, stopper)? } else { None };
        let _attribution = Attribution::new(&open.log, place);
        run()
    }

    /// Like [`handle`](Self::handle), for the stage's other work.
    pub(crate) fn perform<T>(
        &self,
        activity: Activity,
        stopper: &Stopper,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.handle(activity as Sequence, stopper, run)
    }

    /// Attributes fatal signals to an activity, but writes no marker. Use this for frequent work, and for
    /// work that waits for the network. With a marker, such work would become a suspect whenever the process
    /// is killed.
    #[inline]
    pub(crate) fn attribute<T>(&self, activity: Activity, run: impl FnOnce() -> T) -> T {
        let place = Place { id: self.id, sequence: activity as Sequence };
        let _attribution = self.open.as_ref().map(|open| Attribution::new(&open.log, place));
        run()
    }

    fn admit<'a>(
        &self,
        open: &'a Open,
        place: Place,
        stopper: &Stopper,
    ) -> Result<Option<Marker<'a>>, Failure> {
        let suspect = self.suspect.get();
        // If the last crash happened outside an event, such as while saving a snapshot, apply the verdict
        // when the stage starts.
        let is_due = suspect.is_some_and(|at| at < 0) && place.sequence == Activity::Start as Sequence;
        if is_due || suspect == Some(place.sequence) {
            let record = lock(&open.state).pending(self.id).cloned();
            record.as_ref().and_then(|record| self.refusal(open, record)).map_or(Ok(()), Err)?;
            if record.is_some_and(|record| record.place == place) {
                self.suspect.set(None);
                return Ok(Some(open.mark(place, true, stopper)));
            }
        }
        let (count, is_in_backlog) = (self.marked_events.get(), place.sequence < self.backlog_end);
        let is_marked = match open.crashes {
            0 => false,
            1 => is_in_backlog && count < MAX_MARKED_EVENTS,
            _ => is_in_backlog || count < MIN_MARKED_EVENTS,
        };
        self.marked_events.set(count.saturating_add(1));
        Ok(is_marked.then(|| open.mark(place, false, stopper)))
    }

    /// Returns the reason why the stage must not retry the event or activity at which it last crashed.
    fn refusal(&self, open: &Open, record: &Record) -> Option<Failure> {
        let Record { place, signals, kills, stage_signals, .. } = *record;
        let task = match place.sequence {
            at if at == Activity::Start as Sequence => "starting".to_owned(),
            at if at == Activity::Load as Sequence => "loading its snapshot".to_owned(),
            at if at == Activity::Save as Sequence => "saving a snapshot".to_owned(),
            at if at == Activity::Finish as Sequence => "completing a batch".to_owned(),
            at => format!("handling event {at}"),
        };
        let killed = format!(
            "the server's process was killed {kills} times while the stage was {task}, possibly because it \
             ran out of memory"
        );
        let remedy = format!("fix the cause, and then run `disruptor pipeline start {}`", self.pipeline);
        Some(match record.verdict {
            Verdict::Cleared | Verdict::Suspect => return None,
            Verdict::Paused if open.opened.elapsed() >= PAUSE => return None,
            Verdict::Paused => Failure::Halt(format!("{killed}; the stage will try once more")),
            Verdict::Halted if signals == 0 => Failure::Halt(format!("{killed}; {remedy}")),
            Verdict::Halted => Failure::Halt(format!(
                "the stage has crashed the server's process {stage_signals} times, the last time while \
                 {task}; {remedy}"
            )),
            Verdict::DeadLetter => Failure::Event(format!(
                "the stage crashed the server's process {signals} times while handling this event"
            )),
        })
    }
}
