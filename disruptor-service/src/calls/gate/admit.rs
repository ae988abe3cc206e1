//! Admits the calls and the connections of clients.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{IdempotencyKey, Message, PublishError, Publisher, Receipt};
use disruptor_journal::Sequence;

use super::{Gate, Inner, message};
use crate::base::error::CallError;
use crate::base::sync::lock;
use crate::calls::callers::{Connect, Target, Waiting};
use crate::calls::clients::Mailbox;
use crate::calls::pending::{Deadline, Pending, Promise, promise};
use crate::stored::entry::{Entry, SAME_CLIENT};

/// What happened to a call at the gate.
pub(crate) enum Admission {
    New,
    /// The call's id is already in the log. The collector must run again to answer this retry.
    Retry,
}

/// Describes calls that a client has sent together over a connection.
pub(crate) struct NumberedCalls<'a, R> {
    pub(crate) mailbox: &'a Arc<Mailbox<R>>,
    /// The number of the first call, and the `causation` that describes it.
    pub(crate) number: u64,
    pub(crate) causation: &'a str,
    pub(crate) caller: Option<&'a str>,
    pub(crate) arrived: Instant,
}

/// The entry that opens the session of a new connection.
#[derive(Clone, Copy)]
pub(crate) struct Opening<'a> {
    pub(crate) entry: Entry<'a>,
    pub(crate) arrived: Instant,
}

impl<R> Inner<R> {
    /// Fails unless this many calls that arrived at this time may be published now.
    #[inline]
    fn check(
        &mut self,
        calls: usize,
        arrived: Option<Instant>,
        processed: Sequence,
    ) -> Result<(), CallError> {
        if !self.accepts_calls || self.log.is_none() {
            return Err(CallError::Closed);
        }
        if let Some(refusal) = &self.refusal {
            return Err(refusal.clone());
        }
        let Some(room) = self.max_in_flight.checked_sub(calls) else {
            let reason =
                format!("the batch has {calls} calls: split it into batches of {}", self.max_in_flight);
            return Err(CallError::Invalid { reason });
        };
        // Without this limit, the log could get arbitrarily far ahead of a slow stage.
        let is_full = |last: &Receipt| {
            let in_flight = last.sequence() + 1 - processed;
            in_flight > room as Sequence && !last.is_lost()
        };
        if self.last.as_ref().is_some_and(is_full) || self.is_overtaking(arrived, processed) {
            return Err(CallError::Busy);
        }
        Ok(())
    }

    /// Publishes calls without ids. Returns the sequence of the first call, and leaves the receipt of the
    /// last one in `self.last`. A connection passes the receipt of its `previous` call: if a disk failure has
    /// lost that call, this fails and publishes nothing, so that the client's calls have no gap.
    #[inline]
    fn publish<'a>(
        &mut self,
        previous: Option<&Receipt>,
        calls: impl ExactSizeIterator<Item = Message<'a>> + Clone,
    ) -> Result<Sequence, CallError> {
        let log = self.log.as_mut().ok_or(CallError::Closed)?;
        let published = log.try_publish_in_place(previous, calls, &mut self.last);
        self.note_room(published)
    }

    /// Makes `mailbox` the client's only connection, and returns the receipt of the log's last entry.
    fn replace_connection(&mut self, client: u128, mailbox: &Arc<Mailbox<R>>) -> Result<Receipt, CallError> {
        if !self.accepts_calls {
            return Err(CallError::Closed);
        }
        let last = self.log.as_mut().ok_or(CallError::Closed)?.last_receipt();
        let receipt = self.note_room(last)?;
        if let Some(earlier) = self.connections.insert(client, Arc::clone(mailbox)) {
            earlier.close();
        }
        Ok(receipt)
    }
}

impl<R> Gate<R> {
    /// Publishes a call without blocking, and registers its caller. Like the methods that follow, it returns
    /// [`CallError::Closed`] if the gate isn't accepting calls.
    #[inline]
    pub(crate) fn admit(
        &self,
        input: &[u8],
        caller: Option<&str>,
        arrived: Option<Instant>,
        deadline: Deadline,
    ) -> Result<Pending<R>, CallError> {
        let inner = &mut *lock(&self.inner);
        inner.check(1, arrived, self.processed())?;
        inner.publish(None, std::iter::once(input).map(|input| message(input, caller)))?;
        Ok(inner.callers.push_single(inner.last.as_ref().expect("it was published"), deadline))
    }

    /// Like [`admit`](Self::admit), for a call with an id, and perhaps the hash of its body. If the log
    /// already has this call, nothing is published: the result is `Admission::Retry`, and the caller gets the
    /// first call's reply. Fails with `IdReused` if the log has the id with other bytes.
    pub(crate) fn admit_once(
        &self,
        id: &str,
        body_hash: Option<u32>,
        input: &[u8],
        caller: Option<&str>,
        arrived: Option<Instant>,
        deadline: Option<Instant>,
    ) -> Result<(Pending<R>, Admission), CallError> {
        let inner = &mut *lock(&self.inner);
        let call = std::iter::once(message(input, caller));
        let checked = inner.check(1, arrived, self.processed());
        let log = inner.log.as_mut().ok_or(CallError::Closed)?;
        // `ChannelFull` promises that the call wasn't applied. So a retry, whose first call is in the log,
        // must not get that error.
        let is_channel_full = matches!(checked, Err(CallError::ChannelFull { .. }));
        let is_exempt_retry = is_channel_full && sequence_of(log, id).is_some();
        if !is_exempt_retry {
            checked?;
        }
        let published = match body_hash {
            Some(hash) => publish_with_hash(log, id, hash, &mut inner.hashed_at, call),
            None => log.try_publish_once(IdempotencyKey::new(id), call),
        };
        let receipt = inner.note_room(published)?;
        if receipt.is_new() {
            let receipt = inner.last.insert(receipt);
            let pending = inner.callers.push_single(receipt, Deadline::At(deadline));
            return Ok((pending, Admission::New));
        }
        let (request, pending) = promise(deadline);
        inner.callers.retries.push(Waiting { end: receipt.sequence() + 1, receipt, request });
        Ok((pending, Admission::Retry))
    }

    /// Registers a caller for the reply to the call with this id, whatever its input was, and publishes
    /// nothing. Returns that call's sequence, or `None` if the log doesn't know the id.
    pub(crate) fn admit_retry(&self, id: &str, promise: Promise<R>) -> Result<Option<Sequence>, CallError> {
        let mut inner = lock(&self.inner);
        let Inner { log: Some(log), accepts_calls: true, last, callers, .. } = &mut *inner else {
            return Err(CallError::Closed);
        };
        let Some(sequence) = sequence_of(log, id) else { return Ok(None) };
        // The retry needs a receipt only to learn whether the first call is lost. If that call is lost,
        // then so is the last call.
        let receipt = match last {
            Some(last) if last.sequence() >= sequence && !last.is_lost() => last.clone(),
            // An empty batch publishes nothing, and only yields a receipt.
            _ => log.try_publish_batch([])?,
        };
        callers.retries.push(Waiting { end: sequence + 1, receipt, request: promise });
        Ok(Some(sequence))
    }

    /// Publishes at least one call, and registers one caller for all replies.
    pub(crate) fn admit_batch<'a>(
        &self,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        caller: Option<&str>,
        arrived: Option<Instant>,
        deadline: Option<Instant>,
    ) -> Result<Pending<Vec<R>>, CallError> {
        let inner = &mut *lock(&self.inner);
        let count = inputs.len();
        inner.check(count, arrived, self.processed())?;
        let first = inner.publish(None, inputs.map(|input| message(input, caller)))?;
        let (promise, pending) = promise(deadline);
        let target = Target::Batch { promise, so_far: Vec::with_capacity(count) };
        inner.callers.push(first, inner.last.as_ref().expect("it was published"), target);
        Ok(pending)
    }

    /// Publishes at least one call of a connection, unless its `previous` call was lost.
    pub(crate) fn admit_from_connection<'a>(
        &self,
        NumberedCalls { mailbox, number, causation, caller, arrived }: NumberedCalls<'_, R>,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        previous: &mut Receipt,
    ) -> Result<(), CallError> {
        let inner = &mut *lock(&self.inner);
        // Under this lock, because a new connection must find every call of the one that it closes.
        if mailbox.is_closed() {
            return Err(CallError::Recovering);
        }
        inner.check(inputs.len(), Some(arrived), self.processed())?;
        let calls = inputs.enumerate().map(|(index, input)| match index {
            0 => message(input, caller).causation(causation),
            _ => Message::new(input).version(SAME_CLIENT),
        });
        let first = inner.publish(Some(previous), calls)?;
        previous.clone_from(inner.last.as_ref().expect("it was published"));
        inner.callers.push(first, previous, Target::Connection { mailbox: Arc::clone(mailbox), number });
        Ok(())
    }

    /// Makes `mailbox` the client's only connection, and closes any earlier one. With `opening`, it instead
    /// logs the entry that opens the session of a connection that was added before.
    ///
    /// The collector answers `request` once it has seen every entry that is then in the log. Returns the
    /// receipt of the last of these entries.
    pub(crate) fn add_connection(
        &self,
        mailbox: &Arc<Mailbox<R>>,
        request: Connect<R>,
        opening: Option<Opening<'_>>,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        let receipt = if let Some(Opening { entry, arrived }) = opening {
            // A newer connection of this client may have opened the session since this one has looked.
            if mailbox.is_closed() {
                return Err(CallError::Recovering);
            }
            inner.check(1, Some(arrived), self.processed())?;
            inner.publish_sessions(&[entry])?
        } else {
            inner.replace_connection(request.client, mailbox)?
        };
        inner.callers.connects.push(Waiting {
            end: receipt.sequence() + 1,
            receipt: receipt.clone(),
            request,
        });
        inner.fence = Some(receipt.clone());
        Ok(receipt)
    }

    /// Forgets a client's connection, unless a newer one has replaced it.
    pub(crate) fn remove_connection(&self, client: u128, mailbox: &Arc<Mailbox<R>>) {
        let connections = &mut lock(&self.inner).connections;
        if connections.get(&client).is_some_and(|current| Arc::ptr_eq(current, mailbox)) {
            connections.remove(&client);
        }
    }
}

/// Returns the sequence of the call with this id, if the log knows the id.
fn sequence_of(log: &mut Publisher, id: &str) -> Option<Sequence> {
    // Check the id with an empty list of events. No logged call equals that, so the log reports every id that
    // it knows as reused, together with the sequence.
    match log.check_key(IdempotencyKey::new(id), []) {
        Err(PublishError::KeyReused { sequence }) => Some(sequence),
        _ => None,
    }
}

/// Like `try_publish_once` for one call, but also stores the hash of the call's body in the event's
/// `version`. `hashed_at` is the time of the last call that was published this way.
///
/// When the log sees an id again, it compares the payload and the text fields, but not `version`. So with the
/// hash in one of those, a leader of an earlier release would refuse an exact retry. An idempotency key would
/// use `version` itself, so the call is published with a plain id.
fn publish_with_hash<'a>(
    log: &mut Publisher,
    id: &str,
    hash: u32,
    hashed_at: &mut SystemTime,
    call: impl Iterator<Item = Message<'a>> + Clone,
) -> Result<Receipt, PublishError> {
    // The log would take the plain ids `a` and `a/1` for one batch if they had the same time.
    let now = SystemTime::now();
    let time = if now == *hashed_at { now + Duration::from_micros(1) } else { now };
    let receipt = log.try_publish_batch(call.clone().map(|event| event.id(id).version(hash).time(time)))?;
    if receipt.is_new() {
        *hashed_at = time;
    } else {
        // The log has skipped the call because of its id alone, so compare the input as well.
        log.check_key(IdempotencyKey::new(id), call)?;
    }
    Ok(receipt)
}
