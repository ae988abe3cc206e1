//! Runs the code of a stage so that a crash of the process can be traced to it, and applies the *verdict* on
//! the stage's last crash: retry, wait, halt, or dead-letter the event.
//!
//! A `Place` is a stage and the event that it handles. For other work, such as saving a snapshot, the place
//! has an `Activity` as a negative sequence. A *marker* names the place in a file while the stage is there,
//! so it survives a kill. It costs a write, so markers are used only after a crash. An `Attribution` names
//! the place only in memory, for the handler of fatal signals. A stage's *backlog* is the events that were
//! already committed when it started.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Sequence, Stopper};

use super::log::{Place, StageId, hash};
use super::open::{Marker, Open};
use super::signals::Attribution;
use super::verdict::{Record, Verdict};
use super::{Activity, PipelineCrashes};
use crate::stages::handler::Failure;
use crate::util::lock;

/// After one crash, a stage writes markers for at most this many events. After a second crash, it writes
/// markers for its whole backlog.
const MAX_MARKED_EVENTS: u32 = 10_000;

/// After a second crash, a stage writes markers for at least this many events, even if its backlog seems
/// shorter. On a replica, the backlog may not be committed yet when the stages start.
const MIN_MARKED_EVENTS: u32 = 1_000;

/// How long a [paused](Verdict::Paused) stage waits after the server has started.
const PAUSE: Duration = Duration::from_secs(10);

/// Runs the code of one stage so that a crash can be traced to it.
#[derive(Debug)]
pub(crate) struct CrashGuard {
    /// The crash records and markers that the server's stages share. `None` if crashes aren't recorded.
    open: Option<Arc<Open>>,
    id: StageId,
    pipeline: String,
    backlog_end: Sequence,
    /// How many events and activities the stage has begun after a crash, apart from the crash's retry.
    begun_tasks: Cell<u32>,
    /// The sequence of the stage's last crash. `None` if that crash was cleared before this guard was made,
    /// or once the stage retries that sequence.
    crashed_at: Cell<Option<Sequence>>,
}

impl PipelineCrashes {
    /// Returns the guard for a stage. `committed` is the end of the stage's backlog, for whose events the
    /// guard writes markers if the previous process has crashed.
    pub(crate) fn guard(&self, stage: &str, committed: Sequence) -> CrashGuard {
        let id = StageId { pipeline: hash(&self.pipeline), stage: hash(stage) };
        // The sequence of the stage's last crash, unless the stage has got past it since.
        let crashed_at =
            self.open.as_ref().and_then(|open| Some(lock(&open.state).pending(id)?.place.sequence));
        CrashGuard {
            open: self.open.clone(),
            id,
            pipeline: self.pipeline.clone(),
            backlog_end: committed,
            begun_tasks: Cell::new(0),
            crashed_at: Cell::new(crashed_at),
        }
    }
}

impl CrashGuard {
    /// Calls `run`, which handles the event at `sequence`. Fails instead if the verdict on an earlier crash
    /// forbids that.
    #[inline]
    pub(crate) fn handle<T>(
        &self,
        sequence: Sequence,
        stopper: &Stopper,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(open) = &self.open else { return run() };
        let place = Place { id: self.id, sequence };
        // `open.crashes` counts the crashes in a row before this process. A clean stop resets that count, but
        // keeps the verdicts, so check the stage's own last crash too.
        let follows_crash = open.crashes > 0 || self.crashed_at.get().is_some();
        // Both guards last until `run` returns. If the process is killed meanwhile, the marker tells the next
        // process this place. On a fatal signal, the attribution makes the signal handler record it.
        let _marker = if follows_crash { self.admit(open, place, stopper)? } else { None };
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

    /// Prepares the stage to run the event or activity at `place` after a crash, or fails if the verdict on
    /// that crash forbids it. Returns a marker if one is needed. A marker tells the next process what the
    /// stage was doing if this one is killed.
    fn admit<'a>(
        &self,
        open: &'a Open,
        place: Place,
        stopper: &Stopper,
    ) -> Result<Option<Marker<'a>>, Failure> {
        if let Some(record) = self.due_record(open, place) {
            if let Some(refusal) = self.refusal(open, &record) {
                return Err(refusal);
            }
            // The places differ only if the stage is starting, and had crashed in another activity, such as
            // saving a snapshot. The retry of that activity comes later.
            let is_retry_of_crash = record.place == place;
            if is_retry_of_crash {
                self.crashed_at.set(None);
                // `mark_suspect` waits for a limited time to run this stage alone, so that another crash has
                // only one possible cause. If the process survives, dropping the marker clears the verdict.
                return Ok(Some(open.mark_suspect(place, stopper)));
            }
        }
        Ok(self.mark_if_needed(open, place, stopper))
    }

    /// Counts this event or activity, and sets a marker for it if needed. After one crash, the start of the
    /// stage's backlog gets markers. After several crashes in a row, the whole backlog does.
    fn mark_if_needed<'a>(&self, open: &'a Open, place: Place, stopper: &Stopper) -> Option<Marker<'a>> {
        let earlier_tasks = self.begun_tasks.get();
        self.begun_tasks.set(earlier_tasks.saturating_add(1));
        // An activity has a negative sequence, so it always counts as part of the backlog.
        let is_in_backlog = place.sequence < self.backlog_end;
        let needs_marker = match open.crashes {
            0 => false,
            1 => is_in_backlog && earlier_tasks < MAX_MARKED_EVENTS,
            // Mark the first events even beyond `backlog_end`. On a replica, that end can be too low, because
            // the backlog may not have been committed yet when the stage started.
            _ => is_in_backlog || earlier_tasks < MIN_MARKED_EVENTS,
        };
        if needs_marker { Some(open.mark(place, stopper)) } else { None }
    }

    /// Returns the record of the stage's last crash, if its verdict applies at `place`.
    fn due_record(&self, open: &Open, place: Place) -> Option<Record> {
        let crashed_at = self.crashed_at.get()?;
        if !verdict_applies(crashed_at, place.sequence) {
            return None;
        }
        lock(&open.state).pending(self.id).cloned()
    }

    /// Returns why the stage must not retry the event or activity at which it last crashed, or `None` if it
    /// may retry.
    fn refusal(&self, open: &Open, record: &Record) -> Option<Failure> {
        // `signals` and `kills` count the crashes at `place`. `stage_signals` counts the stage's fatal
        // signals at all places.
        let Record { place, signals, kills, stage_signals, .. } = *record;
        let task = describe_task(place.sequence);
        let killed = format!(
            "the server's process was killed {kills} times while the stage was {task}, possibly because it \
             ran out of memory"
        );
        let remedy = format!("fix the cause, and then run `disruptor pipeline start {}`", self.pipeline);
        match record.verdict {
            Verdict::Cleared | Verdict::Suspect => None,
            // `opened` is when this server started.
            Verdict::Paused if open.opened.elapsed() >= PAUSE => None,
            Verdict::Paused => Some(Failure::Halt(format!("{killed}; the stage will try once more"))),
            // There was no fatal signal at this place, so only kills have halted the stage.
            Verdict::Halted if signals == 0 => Some(Failure::Halt(format!("{killed}; {remedy}"))),
            Verdict::Halted => Some(Failure::Halt(format!(
                "the stage has crashed the server's process {stage_signals} times, the last time while \
                 {task}; {remedy}"
            ))),
            // `Failure::Event` fails only this event, which becomes a dead letter. The stage continues.
            Verdict::DeadLetter => Some(Failure::Event(format!(
                "the stage crashed the server's process {signals} times while handling this event"
            ))),
        }
    }
}

/// Whether the verdict on a crash at `crashed_at` applies at `sequence`. It applies where the crash happened.
/// If that was outside an event, such as while saving a snapshot, it also applies when the stage starts.
fn verdict_applies(crashed_at: Sequence, sequence: Sequence) -> bool {
    // An `Activity` is stored as a negative sequence.
    let was_outside_event = crashed_at < 0;
    let is_starting = sequence == Activity::Start as Sequence;
    sequence == crashed_at || (was_outside_event && is_starting)
}

/// Says what a stage does at a place with this sequence, which is an event or an activity.
fn describe_task(sequence: Sequence) -> String {
    match sequence {
        at if at == Activity::Start as Sequence => "starting".to_owned(),
        at if at == Activity::Load as Sequence => "loading its snapshot".to_owned(),
        at if at == Activity::Save as Sequence => "saving a snapshot".to_owned(),
        at if at == Activity::Finish as Sequence => "completing a batch".to_owned(),
        event => format!("handling event {event}"),
    }
}
