//! Runs the code of a stage so that a crash of the process can be traced to it, and applies the verdict on
//! the stage's last crash: retry, wait, halt, or dead-letter the event.
//!
//! A marker survives a kill, but costs a write, so markers are used only after a crash.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Sequence, Stopper};

use super::log::{Place, StageId, hash};
use super::open::{Marker, Recorder};
use super::signals::Attribution;
use super::verdict::{CrashRecord, Verdict};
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
    /// `None` if crashes aren't recorded.
    recorder: Option<Arc<Recorder>>,
    id: StageId,
    pipeline: String,
    backlog_end: Sequence,
    /// How many events and activities the stage has begun after a crash, apart from the crash's retry.
    visited_places: Cell<u32>,
    /// The sequence of the stage's last crash. `None` if that crash was cleared before this guard was made,
    /// or once the stage retries that sequence.
    crashed_at: Cell<Option<Sequence>>,
}

impl PipelineCrashes {
    /// Returns the guard for a stage. Its backlog, the events before `backlog_end`, was already committed
    /// when the stage started, so one of those events may have crashed the previous process.
    pub(crate) fn guard(&self, stage: &str, backlog_end: Sequence) -> CrashGuard {
        let id = StageId { pipeline: hash(&self.pipeline), stage: hash(stage) };
        let crashed_at =
            self.recorder.as_ref().and_then(|it| Some(lock(&it.state).uncleared_record(id)?.place.sequence));
        CrashGuard {
            recorder: self.recorder.clone(),
            id,
            pipeline: self.pipeline.clone(),
            backlog_end,
            visited_places: Cell::new(0),
            crashed_at: Cell::new(crashed_at),
        }
    }
}

impl CrashGuard {
    /// Calls `run`, which handles the event at `sequence`. Fails instead if the stage has crashed there
    /// before, and isn't allowed to retry.
    #[inline]
    pub(crate) fn handle<T>(
        &self,
        sequence: Sequence,
        stopper: &Stopper,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(recorder) = &self.recorder else { return run() };
        let place = Place { id: self.id, sequence };
        // A clean stop resets `consecutive_crashes`, but not `crashed_at`, so check both.
        let follows_crash = recorder.consecutive_crashes > 0 || self.crashed_at.get().is_some();
        let _marker = if follows_crash { self.refuse_or_mark(recorder, place, stopper)? } else { None };
        let _attribution = Attribution::new(&recorder.running_file, place);
        run()
    }

    /// Calls `run`, which performs `activity`. Fails instead if the verdict on an earlier crash forbids that.
    pub(crate) fn run_or_refuse<T>(
        &self,
        activity: Activity,
        stopper: &Stopper,
        run: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.handle(activity as Sequence, stopper, run)
    }

    /// Calls `run`, and blames `activity` if this thread raises a fatal signal meanwhile.
    ///
    /// Unlike [`run_or_refuse`](Self::run_or_refuse), this never blames `activity` if the process is killed.
    /// So prefer it for work that a kill would often interrupt by chance: frequent work, and work that waits
    /// for the network.
    #[inline]
    pub(crate) fn blame_crash_on<T>(&self, activity: Activity, run: impl FnOnce() -> T) -> T {
        let place = Place { id: self.id, sequence: activity as Sequence };
        let _attribution = self.recorder.as_ref().map(|it| Attribution::new(&it.running_file, place));
        run()
    }

    /// Fails if an earlier crash forbids the stage to run the event or activity at `place`. Otherwise returns
    /// a `Marker` if one is needed.
    fn refuse_or_mark<'a>(
        &self,
        recorder: &'a Recorder,
        place: Place,
        stopper: &Stopper,
    ) -> Result<Option<Marker<'a>>, Failure> {
        if let Some(record) = self.crash_that_applies(recorder, place) {
            if let Some(refusal) = self.refusal(recorder, &record) {
                return Err(refusal);
            }
            // The places differ if the stage is only starting, and `record` is a crash in a later activity,
            // such as saving a snapshot. That activity is retried when the stage reaches it.
            if record.place == place {
                self.crashed_at.set(None);
                // If the process survives the retry, dropping this marker clears the verdict.
                return Ok(Some(recorder.wait_to_run_alone_and_mark(place, stopper)));
            }
        }
        let earlier_places = self.visited_places.get();
        self.visited_places.set(earlier_places.saturating_add(1));
        // An activity has a negative sequence, so it always counts as backlog.
        let is_in_backlog = place.sequence < self.backlog_end;
        let needs_marker = match recorder.consecutive_crashes {
            0 => false,
            // A marker costs a write, so mark only the start of the backlog.
            1 => is_in_backlog && earlier_places < MAX_MARKED_EVENTS,
            // On a replica, `backlog_end` can be too low, because older events may not have been committed
            // yet when the stage started.
            _ => is_in_backlog || earlier_places < MIN_MARKED_EVENTS,
        };
        Ok(needs_marker.then(|| recorder.mark(place, stopper)))
    }

    /// Returns the record of the stage's last crash, if its verdict applies at `place`.
    fn crash_that_applies(&self, recorder: &Recorder, place: Place) -> Option<CrashRecord> {
        self.crashed_at.get().filter(|crashed_at| verdict_applies(*crashed_at, place.sequence))?;
        lock(&recorder.state).uncleared_record(self.id).cloned()
    }

    /// Returns why the stage must not retry the event or activity at which it last crashed, or `None` if it
    /// may retry.
    fn refusal(&self, recorder: &Recorder, record: &CrashRecord) -> Option<Failure> {
        let CrashRecord { place, signals: signals_here, kills, stage_signals: signals_anywhere, .. } =
            *record;
        let task = describe_task(place.sequence);
        let killed = format!(
            "the server's process was killed {kills} times while the stage was {task}, possibly because it \
             ran out of memory"
        );
        let remedy = format!("fix the cause, and then run `disruptor pipeline start {}`", self.pipeline);
        match record.verdict {
            Verdict::Cleared | Verdict::Suspect => None,
            // The stage keeps retrying after a `Failure::Halt`, so a pause ends by itself.
            Verdict::Paused if recorder.server_started.elapsed() >= PAUSE => None,
            Verdict::Paused => Some(Failure::Halt(format!("{killed}; the stage will try once more"))),
            // There was no fatal signal at this place, so only kills have halted the stage.
            Verdict::Halted if signals_here == 0 => Some(Failure::Halt(format!("{killed}; {remedy}"))),
            Verdict::Halted => Some(Failure::Halt(format!(
                "the stage has crashed the server's process {signals_anywhere} times, the last time while \
                 {task}; {remedy}"
            ))),
            Verdict::DeadLetter => Some(Failure::Event(format!(
                "the stage crashed the server's process {signals_here} times while handling this event"
            ))),
        }
    }
}

/// Whether the verdict on a stage's crash at `crashed_at` applies when the stage reaches `sequence`.
fn verdict_applies(crashed_at: Sequence, sequence: Sequence) -> bool {
    // The verdict on a crash in an activity, which has a negative sequence, already applies when the stage
    // starts.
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
