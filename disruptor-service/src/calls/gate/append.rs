//! Writes the service's own entries and calls, and the entries of channels. No caller waits for them.
//!
//! The service's own calls are *scheduled calls*, which its timers make, and *follow-up calls*, which its
//! effects make. A call's *origin* says who made it, and is stored in its event's field `causation`.
//!
//! An entry that can change a state may cancel scheduled calls. So each function here that writes one keeps
//! its receipt in `last_change`, which `append_scheduled` checks.

use std::time::{Instant, SystemTime};

use disruptor_engine::{Message, Receipt};
use disruptor_journal::Sequence;

use super::{Gate, Inner, Scheduled, kept_end, message};
use crate::base::error::CallError;
use crate::base::identity::Caller;
use crate::base::sync::{self, lock};
use crate::stored::entry::{Entry, OwnCall, Record, SessionEntry};

/// Returns the encoded origin of each entry if the entries are messages from another service, which are
/// logged as `Entry::Call`. Returns nothing if none of them is a message, and panics if only some are.
fn encode_origins(entries: &[Entry<'_>]) -> Vec<String> {
    let mut origins = Vec::new();
    for entry in entries {
        if let Entry::Call { origin, .. } = entry {
            origins.push(origin.encode());
        }
    }
    assert!(
        origins.is_empty() || origins.len() == entries.len(),
        "messages are written apart from other entries"
    );
    origins
}

impl<R> Inner<R> {
    /// Returns the sequence after the last entry that can change a state.
    ///
    /// If a disk failure has lost that entry, returns the sequence after all surviving entries, because any
    /// of them may be a change that the stages haven't handled yet.
    fn changes_end(&self) -> Sequence {
        // `last` is the receipt of the last call from a client, and `last_change` that of the last other
        // change. `kept_end` is the sequence after a receipt's entry, or after the surviving entries if that
        // one was lost.
        let after_last_call = self.last.as_ref().map_or(0, kept_end);
        let after_other_changes = self.last_change.as_ref().map_or(0, kept_end);
        // A call that was lost may be gone from `last`: `take_lost_receipt` removes it, and keeps its
        // `kept_end` in `end_before_loss`.
        let for_lost_call = self.end_before_loss;
        after_last_call.max(after_other_changes).max(for_lost_call)
    }

    /// Fails with `Busy` while a backup keeps the entries of channels out of the log.
    fn check_channels_not_held(&self) -> Result<(), CallError> {
        let is_held = self.channels_held_until.is_some_and(|until| Instant::now() < until);
        if is_held { Err(CallError::Busy) } else { Ok(()) }
    }

    /// Publishes scheduled calls or follow-up calls.
    fn publish_own(&mut self, calls: &[OwnCall]) -> Result<Receipt, CallError> {
        let causations: Vec<_> = calls.iter().map(|call| call.origin.encode()).collect();
        let messages = calls.iter().zip(&causations).map(|(call, causation)| {
            Message::new(&call.input).causation(causation).time(sync::time(call.time))
        });
        let receipt = self.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(messages)?;
        self.last_change = Some(receipt.clone());
        Ok(receipt)
    }
}

impl<R> Gate<R> {
    /// Writes one of the service's own entries, such as a tick or a record of hashes, without blocking.
    pub(crate) fn append(&self, entry: Entry<'_>, time: SystemTime) -> Result<Receipt, CallError> {
        let (kind, payload) = entry.encode();
        let mut message = message(&payload, entry.caller()).time(time);
        if let Entry::Hashes(Record { scheduled: Some(hash), .. }) = entry {
            // The hash of the scheduled and cancelled calls isn't in the payload. It goes into the event's
            // field `version`, which older releases ignore.
            message = message.version(hash);
        }
        if let Some(kind) = kind {
            message = message.kind(kind);
        }
        let mut inner = lock(&self.inner);
        let receipt = inner.log.as_mut().ok_or(CallError::Closed)?.try_publish(message)?;
        if entry.can_change_state() {
            inner.last_change = Some(receipt.clone());
        }
        Ok(receipt)
    }

    /// Returns the sequence after the last entry that can change a state, or 0 if this run has written none.
    pub(crate) fn changes_end(&self) -> Sequence {
        lock(&self.inner).changes_end()
    }

    /// Writes scheduled calls, of which the first was due at `due`.
    ///
    /// The calls were chosen when the stages had handled the entries below `next`. Fails with
    /// [`CallError::Busy`] if the log has a later entry that can change a state, because that entry might
    /// cancel the calls.
    pub(crate) fn append_scheduled(
        &self,
        calls: &[OwnCall],
        next: Sequence,
        due: u64,
    ) -> Result<(), CallError> {
        let mut inner = lock(&self.inner);
        if inner.changes_end() > next {
            return Err(CallError::Busy);
        }
        let receipt = inner.publish_own(calls)?;
        // With this field, `is_overtaking` makes other calls wait until these are processed or lost.
        inner.scheduled = Some(Scheduled { due, receipt });
        Ok(())
    }

    /// Writes the follow-up calls of an effect. They are exempt from the limit on calls in flight, because
    /// the calls in flight may be waiting for that effect. Fails with `Busy` if they must wait for a
    /// scheduled call.
    pub(crate) fn append_follow_ups(
        &self,
        calls: &[OwnCall],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let mut inner = lock(&self.inner);
        // A service that is stopping accepts no calls, and fires no more timers either. Follow-up calls then
        // don't wait for scheduled calls, which would never be written.
        let fires_timers = inner.accepts_calls;
        // Scheduled calls that were due by the time `arrived` go first.
        if fires_timers && inner.is_overtaking(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        inner.publish_own(calls)
    }

    /// Writes entries of channels. Either all of them are messages from another service, or none is. An entry
    /// that isn't a message records a channel's progress, such as how many messages its receiver has
    /// committed. Fails with `Busy` while a backup keeps the entries of channels out of the log.
    ///
    /// Unlike clients' calls, these entries are accepted while a channel is full, because services that send
    /// to each other could otherwise deadlock.
    pub(crate) fn append_for_channel(
        &self,
        entries: &[Entry<'_>],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let encoded: Vec<_> = entries.iter().map(Entry::encode).collect();
        let origins = encode_origins(entries);
        // Only messages have an origin, so `origins` is empty for other entries.
        let are_messages = !origins.is_empty();
        let events = encoded.iter().enumerate().map(|(index, (kind, payload))| {
            let event = message(payload, entries[index].caller()).kind(kind.unwrap_or_default());
            match origins.get(index) {
                Some(origin) => event.causation(origin),
                None => event,
            }
        });
        let inner = &mut *lock(&self.inner);
        if are_messages {
            self.check_messages_may_enter(inner, arrived)?;
        } else {
            inner.check_channels_not_held()?;
        }
        let receipt = inner.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(events)?;
        if entries.iter().any(Entry::can_change_state) {
            inner.last_change = Some(receipt.clone());
        }
        Ok(receipt)
    }

    /// Fails unless messages from another service may enter the log now. Messages are calls, so they need a
    /// gate that accepts calls.
    fn check_messages_may_enter(&self, inner: &mut Inner<R>, arrived: Instant) -> Result<(), CallError> {
        if !inner.accepts_calls {
            return Err(CallError::Closed);
        }
        inner.check_channels_not_held()?;
        // Scheduled calls that were due by the time `arrived` go first.
        if inner.is_overtaking(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        Ok(())
    }

    /// Writes the entries that close sessions. They are exempt from the limit on calls in flight, because
    /// busy clients could otherwise delay them forever.
    pub(crate) fn close_sessions(
        &self,
        closes: &[(SessionEntry, Option<Caller>)],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        // Scheduled calls that were due by the time `arrived` go first.
        if inner.is_overtaking(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        let mut entries = Vec::new();
        for (entry, caller) in closes {
            // Every entry is a `Close`. `Open` is only here to make the pattern complete.
            let (SessionEntry::Close { client, .. } | SessionEntry::Open { client }) = entry;
            // Closing the mailbox ends the client's connection. Do that first, so that none of the
            // connection's calls follows the closing entry.
            if let Some(mailbox) = inner.connections.remove(client) {
                mailbox.close();
            }
            entries.push(Entry::Session(*entry, caller.as_ref().map(Caller::as_str)));
        }
        inner.publish_sessions(&entries)
    }
}

#[cfg(all(test, feature = "faults"))]
mod tests {
    use disruptor_engine::Options;
    use disruptor_journal::faults::{fail, mend};

    use super::*;
    use crate::calls::pending::Deadline;
    use crate::stored::timers::NEVER;

    #[test]
    fn a_lost_call_does_not_hide_the_calls_before_it() {
        const ENOSPC: i32 = 28;
        let scratch = tempfile::tempdir().expect("a directory");
        let options = Options::new().segment_size(16 << 10).max_event(4 << 10);
        let log = options.open(scratch.path()).expect("opened");
        let gate = Gate::<()>::new();
        gate.connect(&log, NEVER);
        gate.accept_calls(true);
        let call = || {
            drop(gate.admit(b"call", None, None, Deadline::At(None)).expect("admitted"));
            let receipt = lock(&gate.inner).last.clone();
            receipt.expect("it was published").wait()
        };
        call().expect("committed");
        fail(scratch.path(), "frame.write.before", 0, ENOSPC);
        call().expect_err("it is lost");
        mend(scratch.path());
        assert_eq!(gate.changes_end(), 1);
        assert!(gate.tend_callers());
        assert_eq!(gate.changes_end(), 1);
    }
}
