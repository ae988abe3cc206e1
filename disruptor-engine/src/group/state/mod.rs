//! A group's dispatcher, connected to the stream's events, the dead letters and the clock.
//!
//! | module | purpose |
//! |---|---|
//! | `pull` | leases events to a pull |
//! | `reports` | applies the workers' reports |
//! | `letters` | writes the dead letters of failed events |
//! | `retry` | delivers the event of a dead letter again |
//! | `reading` | reads events into the dispatcher |
//! | `terms` | seals terms, and numbers the leases of the current term |
//! | `room` | the memory for open events |
//! | `saving` | encodes the state or its changes for a save |

mod letters;
pub(super) mod pull;
mod reading;
pub(super) mod reports;
mod retry;
mod room;
mod saving;
mod terms;

use std::hash::RandomState;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::dispatcher::{Dispatcher, Millis, State};
use super::events::Events;
use super::stored::{Head, LeaseTerm, SealedTerm};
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
    name_in_letters: String,
    pub(super) options: GroupOptions,
    pub(super) dispatcher: Dispatcher,
    pub(super) term: LeaseTerm,
    /// See [`Head::sealed_terms`].
    sealed_terms: Vec<SealedTerm>,
    /// Whether the term was loaded from the files. Its leases are then unknown, so it must hand out no more.
    pub(super) is_term_inherited: bool,
    /// Stored open events that aren't in the dispatcher yet, the newest first. Keys aren't stored, so these
    /// events must be read again. A standby never does that.
    pub(super) not_in_dispatcher: Vec<(Sequence, State)>,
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
    clock_origin: Instant,
    last_lease: u64,
    hasher: RandomState,
    pub(super) events: Events,
    memory: Reservation,
    /// How many open events the group may have without reserving more memory.
    budgeted_events: usize,
}

impl GroupState {
    /// The `open` events, the oldest first, wait in `not_in_dispatcher` until `refresh` moves them into the
    /// dispatcher.
    pub(super) fn new(
        core: &Arc<StreamCore>,
        name: &str,
        head: Head,
        mut open: Vec<(Sequence, State)>,
    ) -> Self {
        // Put the oldest event last, because loading pops the events from the end.
        open.reverse();
        let name_in_letters = format!("{GROUP_STAGE_PREFIX}{name}");
        Self {
            core: Arc::clone(core),
            dispatcher: Dispatcher::new(head.frontier, head.counts, head.options.attempts),
            options: head.options,
            term: head.term,
            sealed_terms: head.sealed_terms,
            is_term_inherited: false,
            not_in_dispatcher: open,
            base_hash: 0,
            change_bytes_left: 0,
            version: 0,
            encoded_version: 0,
            clock_origin: Instant::now(),
            last_lease: 0,
            hasher: RandomState::new(),
            events: Events::new(core, name_in_letters.clone()),
            name_in_letters,
            memory: core.options.memory.empty(Use::Leases),
            budgeted_events: RESERVATION_STEP_EVENTS,
        }
    }

    #[inline]
    pub(super) fn mark_unsaved(&mut self) {
        self.version += 1;
    }

    fn now(&self) -> Millis {
        self.clock_origin.elapsed().as_millis() as Millis
    }

    /// Returns the time that the dispatcher's clock will show after `duration`. `as_millis` rounds down, so
    /// this adds 1 to keep a lease from ending early.
    pub(super) fn time_after(&self, duration: Duration) -> Millis {
        (self.clock_origin.elapsed() + duration).as_millis() as Millis + 1
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.dispatcher.next_due().map(|due| self.clock_origin + Duration::from_millis(due))
    }

    /// Returns the sequence below which every event is finished.
    pub(super) fn position(&self) -> Sequence {
        let oldest_to_load = self.not_in_dispatcher.last().map_or(Sequence::MAX, |(sequence, _)| *sequence);
        self.dispatcher.position().min(oldest_to_load)
    }

    /// Completes loading the group, ends the leases whose time is up, and writes their dead letters.
    pub(super) fn refresh(&mut self) -> Result<(), GroupError> {
        self.ensure_inherited_term_is_sealed();
        self.skipping_removed_events(Self::load_open_events)?;
        if self.dispatcher.expire(self.now()) {
            self.mark_unsaved();
        }
        self.write_dead_letters()
    }

    pub(super) fn configure(&mut self, options: &GroupOptions) {
        if self.options != *options {
            self.options = options.clone();
            self.dispatcher.attempts = options.attempts;
            self.mark_unsaved();
        }
    }

    /// Moves the group to the event `to`. The unfinished events below `to` count as skipped, and all earlier
    /// leases become invalid.
    pub(super) fn rewind(&mut self, to: Sequence) {
        // `dispatcher.rewind` doesn't see the events in `not_in_dispatcher`, so count those here.
        let skipped = self.not_in_dispatcher.drain(..).filter(|(sequence, _)| *sequence < to).count();
        self.dispatcher.counts.skipped += skipped as u64;
        self.dispatcher.rewind(to);
        // Each lease contains the id of its term, so replacing the terms invalidates the leases.
        self.term = LeaseTerm { is_rerun: true, ..self.term.with_new_id() };
        self.sealed_terms = Vec::new();
        self.is_term_inherited = false;
        self.mark_unsaved();
        self.release_memory();
    }
}
