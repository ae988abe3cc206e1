//! A group's dispatcher, connected to the stream's events, the dead letters and the clock.
//!
//! The *dispatcher* decides which event goes to which worker. *Open* events are those that the group has
//! read, but hasn't finished. A *run* is a period in which the group hands out leases, and each lease names
//! its run. A run that has ended is *sealed*: its leases count only for the events below a certain sequence.
//!
//! | module | purpose |
//! |---|---|
//! | `pull` | leases events to a pull |
//! | `reports` | applies the workers' reports |
//! | `letters` | writes the dead letters of failed events |
//! | `retry` | delivers the event of a dead letter again |
//! | `reading` | reads events into the dispatcher |
//! | `runs` | seals runs, and numbers the leases of the current run |
//! | `room` | the memory for open events |
//! | `saving` | encodes the state or its changes for a save |

mod letters;
pub(super) mod pull;
mod reading;
pub(super) mod reports;
mod retry;
mod room;
mod runs;
mod saving;

use std::hash::RandomState;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::dispatcher::{Dispatcher, Millis, State};
use super::events::Events;
use super::stored::{Head, Run, SealedRun};
use super::{GROUP_STAGE_PREFIX, GroupError, GroupOptions};
use crate::memory::{Reservation, Use};
use crate::stream::StreamCore;

/// The limits of one round of a pull. They bound the time for which a pull holds the group's lock, and the
/// memory that its batches keep allocated.
const MAX_ROUND_EVENTS: usize = 1 << 15;
const MAX_ROUND_BYTES: usize = 4 << 20;

/// The dispatcher reserves memory for this many open events at a time. A group may always have this many open
/// events, even if the budget is exhausted.
const RESERVATION_STEP_EVENTS: usize = 512;

#[derive(Debug)]
pub(super) struct GroupState {
    core: Arc<StreamCore>,
    /// The consumer that the group's dead letters name.
    stage: String,
    pub(super) options: GroupOptions,
    pub(super) dispatcher: Dispatcher,
    pub(super) run: Run,
    /// See [`Head::sealed`].
    sealed: Vec<SealedRun>,
    /// Whether the run was loaded from the files. Its leases are then unknown, so it must hand out no more.
    pub(super) is_inherited: bool,
    /// Stored open events that aren't in the dispatcher yet, the newest first. Keys aren't stored, so these
    /// events must be read again. A standby never does that.
    pub(super) unresolved: Vec<(Sequence, State)>,
    /// The hash of the state that was last saved as a whole.
    base_hash: u64,
    /// How many bytes of changes may still be saved. Once the changes have cost as much as the whole state,
    /// it is saved again.
    change_bytes_left: usize,
    /// Increases with every change that must be saved.
    pub(super) version: u64,
    /// The version that was last encoded for a save, which may still be in progress.
    pub(super) encoded_version: u64,
    /// The time at which the dispatcher's clock showed 0.
    origin: Instant,
    last_lease: u64,
    hasher: RandomState,
    pub(super) events: Events,
    memory: Reservation,
    /// The number of open events that the memory budget allows.
    room: usize,
}

impl GroupState {
    /// Creates a group's state. `open` has its stored open events, the oldest first, and `head` has the rest
    /// of the stored state. The open events enter the dispatcher later, in `refresh`.
    pub(super) fn new(
        core: &Arc<StreamCore>,
        name: &str,
        head: Head,
        mut open: Vec<(Sequence, State)>,
    ) -> Self {
        // `unresolved` has the oldest event last, because loading pops the events from its end.
        open.reverse();
        let stage = format!("{GROUP_STAGE_PREFIX}{name}");
        Self {
            core: Arc::clone(core),
            dispatcher: Dispatcher::new(head.frontier, head.counts, head.options.attempts),
            options: head.options,
            run: head.run,
            sealed: head.sealed,
            is_inherited: false,
            unresolved: open,
            base_hash: 0,
            change_bytes_left: 0,
            version: 0,
            encoded_version: 0,
            origin: Instant::now(),
            last_lease: 0,
            hasher: RandomState::new(),
            events: Events::new(core, stage.clone()),
            stage,
            memory: core.options.memory.empty(Use::Ids),
            room: RESERVATION_STEP_EVENTS,
        }
    }

    /// Returns the time on the dispatcher's clock.
    fn now(&self) -> Millis {
        self.origin.elapsed().as_millis() as Millis
    }

    /// Returns the dispatcher's time after this duration. The result is rounded up, so that no lease ends
    /// early.
    pub(super) fn after(&self, duration: Duration) -> Millis {
        (self.origin.elapsed() + duration).as_millis() as Millis + 1
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.dispatcher.next_due().map(|due| self.origin + Duration::from_millis(due))
    }

    /// Returns the sequence below which every event is finished. The stored open events that aren't in the
    /// dispatcher yet count as unfinished, too.
    pub(super) fn position(&self) -> Sequence {
        let oldest_unresolved = self.unresolved.last().map_or(Sequence::MAX, |(sequence, _)| *sequence);
        self.dispatcher.position().min(oldest_unresolved)
    }

    /// Completes loading the group, ends the leases whose time is up, and writes their dead letters.
    pub(super) fn refresh(&mut self) -> Result<(), GroupError> {
        // Seal the run that was loaded from the files. Only a group that a `Mirror` has copied here still
        // needs that, because any other group was sealed when its stream began to lead.
        self.seal_mirrored();
        // Move the stored open events into the dispatcher, except those that retention has removed. Like the
        // sealing, this does nothing once the group is fully loaded.
        self.skipping_missing(Self::load_open_events)?;

        let has_expired = self.dispatcher.expire(self.now());
        // A higher `version` marks the state as needing a save.
        if has_expired {
            self.version += 1;
        }
        self.write_dead_letters()
    }

    pub(super) fn configure(&mut self, options: &GroupOptions) {
        if self.options != *options {
            self.options = options.clone();
            self.dispatcher.attempts = options.attempts;
            self.version += 1;
        }
    }

    /// Continues the group at `to` in a new run, so that no earlier lease counts any more. The unfinished
    /// events below `to` count as skipped.
    pub(super) fn rewind(&mut self, to: Sequence) {
        // The dispatcher counts its own skipped events, but doesn't know those in `unresolved`.
        let skipped = self.unresolved.drain(..).filter(|(sequence, _)| *sequence < to).count();
        self.dispatcher.counts.skipped += skipped as u64;
        self.dispatcher.rewind(to);
        // The new run may deliver events for which the earlier run has made dead letters already.
        let is_rerun = true;
        self.run = Run::new(is_rerun);
        self.sealed = Vec::new();
        self.is_inherited = false;
        self.version += 1;
        // Free the cached events, and the memory that was reserved for the open events.
        self.release();
    }
}
