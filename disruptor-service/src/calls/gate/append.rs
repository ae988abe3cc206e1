//! Writes the service's own entries and calls, and the entries of channels. No caller waits for them.
//!
//! An entry that can change a state may cancel scheduled calls. So each function here that writes one keeps
//! its receipt in `last_change`, which `append_scheduled` checks.

use std::borrow::Cow;
use std::time::{Instant, SystemTime};

use disruptor_engine::{Message, Receipt};
use disruptor_journal::Sequence;

use super::{Gate, Inner, Scheduled, kept_end, message};
use crate::base::error::CallError;
use crate::base::identity::Caller;
use crate::base::sync::{self, lock};
use crate::stored::entry::{Entry, HashRecord, Origin, OwnCall, SessionEntry};

impl<R> Inner<R> {
    /// Returns the sequence after the last log entry that can change a stage's state.
    ///
    /// If a disk failure has lost that entry, returns the sequence after all surviving entries, because any
    /// of them may be a change that the stages haven't handled yet.
    fn changes_end(&self) -> Sequence {
        let after_client_calls = self.last_call_receipt.as_ref().map_or(0, kept_end);
        let after_other_changes = self.last_change.as_ref().map_or(0, kept_end);
        // `take_lost_receipt` may have removed `last_call_receipt`. `surviving_calls_end` then has the value
        // that `after_client_calls` would have had.
        after_client_calls.max(after_other_changes).max(self.surviving_calls_end)
    }

    fn check_channels_not_held(&self) -> Result<(), CallError> {
        if self.channels_held_until.is_some_and(|until| Instant::now() < until) {
            Err(CallError::Busy)
        } else {
            Ok(())
        }
    }

    fn publish_own<'a>(&mut self, calls: &'a [OwnCall]) -> Result<Receipt, CallError> {
        let causations: Vec<_> = calls.iter().map(|call| call.origin.encode()).collect();
        let admit = |call: &'a OwnCall| match self.readers.as_ref().map(|readers| readers.admit(&call.input))
        {
            Some(Ok(input)) => Ok(input),
            // The effect waits for the other voters. A timer can't, because all later calls wait for it, and
            // a voter that can't read its call has already failed to schedule it.
            Some(Err(_)) if matches!(call.origin, Origin::Effect(..)) => Err(CallError::Busy),
            _ => Ok(Cow::Borrowed(&call.input[..])),
        };
        let inputs = calls.iter().map(admit).collect::<Result<Vec<_>, _>>()?;
        let (kind, payload) = Entry::Tick.encode();
        let tick = |time| Message::new(&payload).kind(kind.unwrap_or_default()).time(sync::time(time));
        let messages = calls.iter().zip(&causations).zip(&inputs).flat_map(|((call, causation), input)| {
            let message = Message::new(input).causation(causation).time(sync::time(call.time));
            call.tick_before.map(tick).into_iter().chain([message])
        });
        let receipt = self.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(messages)?;
        self.last_change = Some(receipt.clone());
        Ok(receipt)
    }
}

impl<R> Gate<R> {
    /// Writes one of the service's own entries, such as a tick or a record of hashes, without blocking.
    pub(crate) fn append(&self, entry: Entry<'_>) -> Result<Receipt, CallError> {
        self.append_at(entry, None)
    }

    /// Like [`append`](Self::append), with another time than the present.
    pub(crate) fn append_at(&self, entry: Entry<'_>, time: Option<SystemTime>) -> Result<Receipt, CallError> {
        let (kind, payload) = entry.encode();
        let mut message = message(&payload, entry.caller());
        if let Some(time) = time {
            message = message.time(time);
        }
        if let Entry::Hashes(HashRecord { schedule_hash: Some(hash), .. }) = entry {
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

    /// Writes calls that timers have scheduled. The first of them was due at the time `due`.
    ///
    /// `calls` were chosen when the stages had handled the entries below `handled_end`. Fails with
    /// [`CallError::Busy`] if a later entry can change a state, because that entry might cancel `calls`.
    pub(crate) fn append_scheduled(
        &self,
        calls: &[OwnCall],
        handled_end: Sequence,
        due: u64,
    ) -> Result<(), CallError> {
        let mut inner = lock(&self.inner);
        let has_unhandled_change = inner.changes_end() > handled_end;
        if has_unhandled_change {
            return Err(CallError::Busy);
        }
        let receipt = inner.publish_own(calls)?;
        // This holds back the calls that arrived after `due`, until `calls` are processed or lost.
        inner.scheduled_in_flight = Some(Scheduled { due, receipt });
        Ok(())
    }

    /// Writes the calls that an effect makes to its own service. Fails with `Busy` if an unfinished scheduled
    /// call was already due at the time `arrived`.
    ///
    /// The limit on calls in flight doesn't apply, because the calls in flight may be waiting for the effect.
    pub(crate) fn append_follow_ups(
        &self,
        calls: &[OwnCall],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let mut inner = lock(&self.inner);
        // A service that is stopping accepts no calls, and fires no timers. Its scheduled calls would never
        // be written, so don't wait for them.
        if inner.accepts_calls && inner.must_wait_for_scheduled(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        inner.publish_own(calls)
    }

    /// Writes a batch of entries for a channel between services. The entries are either all messages from
    /// another service, or all records of the channel's progress.
    ///
    /// Fails with `Busy` while a backup keeps such entries out of the log. A full channel holds back clients'
    /// calls, but not these entries: two services that send to each other could otherwise deadlock.
    pub(crate) fn append_for_channel(
        &self,
        entries: &[Entry<'_>],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let encoded: Vec<_> = entries.iter().map(Entry::encode).collect();
        // Only messages have an origin, which says where in its channel the message belongs.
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
        let are_messages = !origins.is_empty();
        let events = entries.iter().enumerate().map(|(index, entry)| {
            let (kind, payload) = &encoded[index];
            let event = message(payload, entry.caller()).kind(kind.unwrap_or_default());
            if are_messages { event.causation(&origins[index]) } else { event }
        });
        let inner = &mut *lock(&self.inner);
        if are_messages {
            if !inner.accepts_calls {
                return Err(CallError::Closed);
            }
            inner.check_channels_not_held()?;
            if inner.must_wait_for_scheduled(Some(arrived), self.processed()) {
                return Err(CallError::Busy);
            }
        } else {
            inner.check_channels_not_held()?;
        }
        let receipt = inner.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(events)?;
        if entries.iter().any(Entry::can_change_state) {
            inner.last_change = Some(receipt.clone());
        }
        Ok(receipt)
    }

    /// Writes the entries that close sessions. Fails with `Busy` if an unfinished scheduled call was already
    /// due at the time `arrived`.
    ///
    /// The limit on calls in flight doesn't apply, because busy clients could then delay these entries
    /// forever.
    pub(crate) fn close_sessions(
        &self,
        closes: &[(SessionEntry, Option<Caller>)],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        if inner.must_wait_for_scheduled(Some(arrived), self.processed()) {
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
        gate.start_accepting_calls();
        let call = || {
            drop(gate.admit(b"call", None, None, Deadline::At(None)).expect("admitted"));
            let receipt = lock(&gate.inner).last_call_receipt.clone();
            receipt.expect("it was published").wait()
        };
        call().expect("committed");
        fail(scratch.path(), "frame.write.before", 0, ENOSPC);
        call().expect_err("it is lost");
        mend(scratch.path());
        assert_eq!(gate.changes_end(), 1);
        assert!(gate.start_timeouts_and_check_for_loss());
        assert_eq!(gate.changes_end(), 1);
    }
}
