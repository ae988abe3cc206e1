//! What a node knows about the damage of its replica, and about its attempts to repair that.

use std::time::Duration;

use disruptor_engine::{ConsumeError, Damage, Stream};
use tokio::time::Instant;

use crate::Error;

/// A replica that opens despite its damage keeps working for this long between two attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(3);

/// A leader without a successor interrupts its clients for an attempt, so it waits longer between two.
const LEADER_ATTEMPT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Healing {
    stream: Option<Stream>,
    /// What was found while the stream was last open, or what kept it from opening.
    damage: Option<Damage>,
    /// Whether the last attempt to open the stream has succeeded.
    pub(super) opens: bool,
    pub(super) attempted: Option<Instant>,
    /// Why the last attempt has failed, as it was logged.
    pub(super) failure: Option<String>,
}

pub(super) fn damage_of(error: &Error) -> Option<Damage> {
    match error {
        Error::Stream(error) | Error::Read(ConsumeError::Stream(error)) => error.damage(),
        _ => None,
    }
}

impl Healing {
    /// Records that the stream couldn't be truncated or opened, and the damage that the error names, if any.
    /// Errors that don't come from the stream are ignored.
    pub(super) fn fail(&mut self, error: &Error) {
        if let Error::Stream(error) | Error::Read(ConsumeError::Stream(error)) = error {
            self.damage = error.damage();
            self.opens = false;
        }
    }

    /// Starts to watch a stream that has just opened, for damage.
    pub(super) fn watch(&mut self, stream: &Stream) {
        let earlier_damage = self.damage.take();
        // Damage that kept the stream from opening is gone, because the stream has opened. Other damage is
        // still there, and opening doesn't find it again, so tell the stream.
        let has_opened_last_time = self.opens;
        if has_opened_last_time && let Some(damage) = earlier_damage {
            stream.report_damage(damage);
        }
        self.stream = Some(stream.clone());
        self.opens = true;
    }

    /// Whether a standby should close its stream, so that it can be repaired.
    pub(super) fn is_due_on_standby(&self) -> bool {
        self.attempted.is_none_or(|at| at.elapsed() >= ATTEMPT_INTERVAL) && self.damage().is_some()
    }

    pub(super) fn note_repair(&mut self) {
        self.damage = None;
        self.failure = None;
    }

    /// Whether a damaged leader without a successor may close its stream for another attempt to repair it.
    pub(super) fn is_due_on_leader(&self) -> bool {
        self.attempted.is_none_or(|at| at.elapsed() >= LEADER_ATTEMPT_INTERVAL)
    }

    /// Lets go of the stream before it is closed, and remembers its damage.
    pub(super) fn release(&mut self) {
        self.damage = self.damage();
        self.stream = None;
    }

    /// Returns the damage that needs a repair: what the open stream reports, or else what was last recorded.
    pub(super) fn damage(&self) -> Option<Damage> {
        let damage = self.stream.as_ref().map_or_else(|| self.damage.clone(), Stream::damage);
        // A saved state that a crash may have left half written needs no repair, because a new leader sends
        // all states again.
        damage.filter(|damage| !damage.may_be_torn)
    }
}
