//! Isolates a service that crashes the process. A service's inputs never become dead letters, because all
//! replicas must apply the same inputs. Instead, the service fails and waits for an operator.
//!
//! A replay must stay fast, so a service writes one marker for its whole recovery rather than one for each
//! input. A fatal signal still identifies the input, because the signal handler writes the thread's place. A
//! kill runs no signal handler, so it shows only that a recovery was running.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_engine::Sequence;
use disruptor_service::Isolation;

use super::log::{Place, StageId, hash};
use super::open::Recorder;
use super::verdict::{CrashRecord, Verdict};
use super::{Activity, PipelineCrashes, signals};
use crate::util::lock;

/// A handler doesn't run again after it has caused this many fatal signals at the same sequence. A failed
/// allocation can happen on any thread, so one signal isn't enough.
const MAX_SIGNALS: u32 = 2;

/// The id of the recovery, which stands in for the id of a handler.
const RECOVERY: u64 = 0;

#[derive(Debug)]
struct ServiceCrashes {
    recorder: Arc<Recorder>,
    name: String,
    pipeline_hash: u64,
    /// No record forbids a handler to run at a higher sequence. Relaxed: the number only saves taking the
    /// records' lock, and it is stored before the service's threads start.
    highest_forbidden: AtomicI64,
    /// Where the recovery's marker is in the file of markers, while a recovery runs.
    recovery_marker_slot: Mutex<Option<usize>>,
}

impl PipelineCrashes {
    /// Returns the hooks that record the crashes of the service whose log is this pipeline. Returns `None` if
    /// crashes aren't recorded, as in a dry run.
    pub(crate) fn isolation(&self) -> Option<Arc<dyn Isolation>> {
        Some(Arc::new(ServiceCrashes {
            recorder: self.recorder.clone()?,
            name: self.pipeline.clone(),
            pipeline_hash: hash(&self.pipeline),
            highest_forbidden: AtomicI64::new(Sequence::MIN),
            recovery_marker_slot: Mutex::default(),
        }))
    }
}

impl ServiceCrashes {
    fn place(&self, handler: u64, sequence: Sequence) -> Place {
        Place { id: StageId { pipeline: self.pipeline_hash, stage: handler }, sequence }
    }

    /// Returns the place of the service's recovery. A recovery has neither a handler nor a sequence, so two
    /// constants stand in for them.
    fn recovery_place(&self) -> Place {
        self.place(RECOVERY, Activity::Start as Sequence)
    }

    /// Whether a record is about a handler of this service that has raised too many fatal signals at one
    /// sequence. The handler must not run at that sequence again.
    fn forbids_handler(&self, record: &CrashRecord) -> bool {
        record.place.id.pipeline == self.pipeline_hash && record.signals >= MAX_SIGNALS
    }

    /// Fails if the handler has crashed the process too often at this input or snapshot.
    #[cold]
    fn check_crash_records(&self, place: Place) -> Result<(), String> {
        let state = lock(&self.recorder.state);
        let forbidding = state.records.iter().find(|it| it.place == place && self.forbids_handler(it));
        let Some(record) = forbidding else { return Ok(()) };
        // Saving a state has no sequence, so `Activity::Save` stands in for one.
        let is_saving = place.sequence == Activity::Save as Sequence;
        let subcommand = if is_saving { "snapshot" } else { "restart" };
        Err(format!(
            "it crashed the server's process {} times, and won't run again until you run \
             `disruptor service {subcommand} {}`",
            record.signals, self.name
        ))
    }

    /// Deletes this service's crash records for the places that `is_obsolete` selects.
    fn forget_if(&self, is_obsolete: impl Fn(Place) -> bool) {
        self.recorder.forget_if(self.pipeline_hash, |record| is_obsolete(record.place));
    }
}

impl Isolation for ServiceCrashes {
    /// Notes that `handler` is about to run at `sequence`, in case it crashes. Fails if `handler` has crashed
    /// at that sequence too often already.
    fn enter(&self, handler: u64, sequence: Option<Sequence>) -> Result<(), String> {
        // `None` means that the handler saves its state. The negative `Activity::Save` then serves as the
        // sequence.
        let place = self.place(handler, sequence.unwrap_or(Activity::Save as Sequence));
        // The check takes a lock, and can't fail above `highest_forbidden`.
        if place.sequence <= self.highest_forbidden.load(Ordering::Relaxed) {
            self.check_crash_records(place)?;
        }
        signals::enter(&self.recorder.running_file, place);
        Ok(())
    }

    fn leave(&self) {
        signals::leave();
    }

    /// Records that the service's recovery begins. Fails if the process has ended too often during earlier
    /// recoveries.
    fn begin_recovery(&self) -> Result<(), String> {
        let mut marker_slot = lock(&self.recovery_marker_slot);
        let mut state = lock(&self.recorder.state);
        let is_halt = |it: &&CrashRecord| it.place == self.recovery_place() && it.verdict == Verdict::Halted;
        if let Some(CrashRecord { kills, .. }) = state.records.iter().find(is_halt) {
            return Err(format!(
                "the server's process ended {kills} times while the service was recovering, possibly because \
                 it ran out of memory"
            ));
        }
        // `enter` looks for earlier crashes of a handler only up to `highest_forbidden`.
        let forbidden =
            state.records.iter().filter(|it| self.forbids_handler(it)).map(|it| it.place.sequence);
        self.highest_forbidden.store(forbidden.max().unwrap_or(Sequence::MIN), Ordering::Relaxed);
        if marker_slot.is_none() {
            *marker_slot = Some(self.recorder.set_marker(&mut state, self.recovery_place()));
        }
        Ok(())
    }

    /// Clears the recovery's marker. Does nothing if that has happened already.
    fn end_recovery(&self) {
        let Some(slot) = lock(&self.recovery_marker_slot).take() else { return };
        self.recorder.clear_marker(&mut lock(&self.recorder.state), slot);
        // The process has survived this recovery, so its crashes during earlier ones no longer count.
        self.forget_if(|place| place == self.recovery_place());
    }

    /// Lets every handler run again, because an operator has restarted the service.
    fn allow_all(&self) {
        self.forget_if(|_| true);
    }

    /// Lets the handlers save their states again, because an operator has requested a snapshot.
    fn allow_snapshots(&self) {
        self.forget_if(|place| place.sequence == Activity::Save as Sequence);
    }
}
