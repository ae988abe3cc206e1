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
    pub(super) last_open_succeeded: bool,
    /// When the last attempt at a repair began.
    pub(super) last_attempt_at: Option<Instant>,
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
    pub(super) fn note_failed_open(&mut self, error: &Error) {
        if let Error::Stream(error) | Error::Read(ConsumeError::Stream(error)) = error {
            self.damage = error.damage();
            self.last_open_succeeded = false;
        }
    }

    /// Records that `stream` has opened, and keeps a handle for `Self::damage`.
    pub(super) fn note_opened(&mut self, stream: &Stream) {
        let earlier_damage = self.damage.take();
        // If the previous open failed, `earlier_damage` was the cause, and must be gone now. Otherwise it was
        // found in the running stream. Opening doesn't detect such damage, so tell the new `stream`.
        let was_found_while_open = self.last_open_succeeded;
        if was_found_while_open && let Some(damage) = earlier_damage {
            stream.report_damage(damage);
        }
        self.stream = Some(stream.clone());
        self.last_open_succeeded = true;
    }

    /// Whether a standby should close its stream for a repair: it is damaged, and no attempt was made
    /// recently.
    pub(super) fn is_due_on_standby(&self) -> bool {
        self.last_attempt_at.is_none_or(|at| at.elapsed() >= ATTEMPT_INTERVAL) && self.damage().is_some()
    }

    /// Forgets the damage and the last failure, because a repair has succeeded.
    pub(super) fn note_repair(&mut self) {
        self.damage = None;
        self.failure = None;
    }

    /// Whether enough time has passed for a leader to attempt another repair, for which it must close its
    /// stream. The caller checks that there is damage, and that no standby can take over.
    pub(super) fn is_due_on_leader(&self) -> bool {
        self.last_attempt_at.is_none_or(|at| at.elapsed() >= LEADER_ATTEMPT_INTERVAL)
    }

    /// Lets go of the stream before it is closed, and remembers its damage.
    pub(super) fn release(&mut self) {
        self.damage = self.damage();
        self.stream = None;
    }

    /// Returns the damage that needs a repair: what the open stream reports, or else what was last recorded.
    pub(super) fn damage(&self) -> Option<Damage> {
        let damage = match &self.stream {
            Some(stream) => stream.damage()?,
            None => self.damage.clone()?,
        };
        // `may_be_torn` means that the damage may be just a consumer's state that a crash has left half
        // written. That needs no repair, because a new leader sends all consumers' states again.
        if damage.may_be_torn { None } else { Some(damage) }
    }
}
