//! What a node knows about the damage of its replica, and about its attempts to repair that.
//!
//! An attempt needs the stream to be closed. A leader hands over first if it has a *successor*, which is a
//! standby that can take over.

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
    /// The stream, while it is open.
    stream: Option<Stream>,
    /// What was found while the stream was last open, or what kept it from opening.
    damage: Option<Damage>,
    /// Whether the last attempt to open the stream has succeeded.
    pub(super) opens: bool,
    /// When the last attempt at a repair began.
    pub(super) attempted: Option<Instant>,
    /// Why the last attempt at a repair has failed, as it was logged.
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

    /// Keeps a handle to a stream that has just opened, so that `damage` can ask the stream what it has
    /// found.
    pub(super) fn watch(&mut self, stream: &Stream) {
        let earlier_damage = self.damage.take();
        // Opening doesn't detect the damage that was found while the stream was last open, so report that
        // damage again. Damage that kept the stream from opening is gone, because the stream has opened now.
        let was_found_while_open = self.opens;
        if was_found_while_open && let Some(damage) = earlier_damage {
            stream.report_damage(damage);
        }
        self.stream = Some(stream.clone());
        self.opens = true;
    }

    /// Whether a standby should close its stream for a repair: it is damaged, and no attempt was made
    /// recently.
    pub(super) fn is_due_on_standby(&self) -> bool {
        self.attempted.is_none_or(|at| at.elapsed() >= ATTEMPT_INTERVAL) && self.damage().is_some()
    }

    /// Forgets the damage and the last failure, because a repair has succeeded.
    pub(super) fn note_repair(&mut self) {
        self.damage = None;
        self.failure = None;
    }

    /// Whether enough time has passed for a leader to close its stream for another attempt at a repair. The
    /// caller checks that the leader is damaged and has no successor.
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
        // Ignore damage that may be only a consumer's state that a crash has left half written. That needs no
        // repair, because a new leader sends all consumers' states again.
        damage.filter(|damage| !damage.may_be_torn)
    }
}
