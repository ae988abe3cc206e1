//! An effect's position, and the follow-up calls that hold it back.
//!
//! A *follow-up* is a call that an effect makes to its own service. It waits in the effect's `Outbox`, which
//! is unrelated to a channel's outbox, until the log has committed it. Its *cause* names the call for which
//! the effect ran.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_engine::Position;
use disruptor_journal::Sequence;

use crate::base::declaration::{Declaration, effect_stages};
use crate::base::failure::Failure;
use crate::base::relaxed::Flag;
use crate::base::sync::lock;
use crate::handler::follow_up::FollowUpCall;
use crate::stored::cause::Cause;

/// The follow-up calls of an effect that aren't committed yet.
#[derive(Default)]
pub(crate) struct Outbox {
    pub(crate) calls: VecDeque<FollowUpCall>,
    /// The effect has run for every call below this sequence.
    finished: Sequence,
    /// The cause of the last follow-up that the log has. Earlier ones come from a repeated effect.
    pub(crate) logged: Option<Cause>,
}

impl Outbox {
    /// Returns how far the effect's position may move.
    fn safe_position(&self) -> Sequence {
        match self.calls.front() {
            // Stay at the call that has caused this uncommitted follow-up, so that a crash repeats the effect
            // instead of losing the follow-up.
            Some(follow_up) => follow_up.cause.sequence,
            None => self.finished,
        }
    }
}

/// The state that an effect's stage shares with the rest of the service.
pub(crate) struct EffectPort {
    pub(crate) stage: usize,
    /// The effect has handled every entry below this position.
    pub(crate) position: Option<Position>,
    /// Replaces the stored position in a simulation, or in a process that doesn't own the log.
    unstored: AtomicI64,
    /// True on a standby while the leader runs a build without this effect.
    pub(crate) is_unknown_to_leader: Flag,
    /// The effect's last error. The error stops the service only if the stage's `on_error` policy says so.
    pub(crate) error: Mutex<Option<Failure>>,
    pub(crate) outbox: Mutex<Outbox>,
}

impl EffectPort {
    pub(crate) fn new(stage: usize, position: Option<Position>) -> Self {
        Self {
            stage,
            position,
            unstored: AtomicI64::new(0),
            is_unknown_to_leader: Flag::default(),
            error: Mutex::default(),
            outbox: Mutex::default(),
        }
    }

    /// Returns a port without a stored position for each effect of a service.
    pub(crate) fn unstored<D: Declaration>() -> Arc<[Self]> {
        effect_stages::<D>().map(|stage| Self::new(stage, None)).collect()
    }

    /// Returns the sequence below which the effect has handled every entry.
    pub(crate) fn next(&self) -> Sequence {
        // Relaxed: the position guards no other data.
        self.position.as_ref().map_or_else(|| self.unstored.load(Ordering::Relaxed), Position::get)
    }

    /// Changes the outbox of follow-up calls, and notes that the effect has run for every call below
    /// `finished`. The effect's position then moves as far as the outbox allows.
    pub(crate) fn update_outbox<T>(&self, finished: Sequence, change: impl FnOnce(&mut Outbox) -> T) -> T {
        let mut outbox = lock(&self.outbox);
        let result = change(&mut outbox);
        outbox.finished = outbox.finished.max(finished);
        self.advance(outbox.safe_position());
        result
    }

    /// Like [`update_outbox`](Self::update_outbox), for a caller that has no progress of the effect to
    /// report.
    pub(crate) fn change_outbox<T>(&self, change: impl FnOnce(&mut Outbox) -> T) -> T {
        // `finished` never decreases, so 0 leaves it as it is.
        self.update_outbox(0, change)
    }

    /// Moves the effect's position forward, in memory only. A simulation, or a process that doesn't own the
    /// log, has no stored position, and uses `unstored` instead.
    #[inline]
    pub(crate) fn advance(&self, next: Sequence) {
        match &self.position {
            Some(position) => position.advance(next),
            // Relaxed: the position guards no other data.
            None => _ = self.unstored.fetch_max(next, Ordering::Relaxed),
        }
    }
}
