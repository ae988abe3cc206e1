//! Admits the calls and the connections of clients.
//!
//! The *gate* is where calls enter the service's log, and is unrelated to a ring's gates. To *publish* a call
//! is to append it to the log. That returns a *receipt*, which has the entry's sequence, and later tells
//! whether a disk failure has lost the entry. The *collector* is the built-in stage that passes each reply to
//! the caller that is registered here. A *mailbox* receives the replies for one connection.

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
    /// Checks that a batch of `calls` calls may be published now. The stages have processed the entries below
    /// `processed`. `arrived` is when the batch arrived, and `None` means just now.
    ///
    /// `Busy` means that the batch must wait, either for the stages, or for a scheduled call that was already
    /// due when the batch arrived.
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
        // This is set while a channel to another service is full.
        if let Some(refusal) = &self.refusal {
            return Err(refusal.clone());
        }
        // `max_earlier` is how many earlier calls may still be in flight, so that this batch fits the limit.
        let Some(max_earlier) = self.max_in_flight.checked_sub(calls) else {
            let reason =
                format!("the batch has {calls} calls: split it into batches of {}", self.max_in_flight);
            return Err(CallError::Invalid { reason });
        };
        // Without this limit, the log could get arbitrarily far ahead of a slow stage.
        if self.has_more_in_flight_than(max_earlier, processed) {
            return Err(CallError::Busy);
        }
        if self.is_overtaking(arrived, processed) {
            return Err(CallError::Busy);
        }
        Ok(())
    }

    /// Whether the stages must still process more than `limit` entries to get past the last call. They have
    /// processed the entries below `processed`.
    #[inline]
    fn has_more_in_flight_than(&self, limit: usize, processed: Sequence) -> bool {
        let Some(last) = &self.last else { return false };
        let in_flight = last.sequence() + 1 - processed;
        // If a disk failure has lost the last call, the stages will never get to it. Waiting for them
        // wouldn't help then, so the limit doesn't apply.
        in_flight > limit as Sequence && !last.is_lost()
    }

    /// Like `check`, for one call with an id, which may be a retry.
    #[inline]
    fn check_with_id(
        &mut self,
        id: &str,
        arrived: Option<Instant>,
        processed: Sequence,
    ) -> Result<(), CallError> {
        let checked = self.check(1, arrived, processed);
        // `ChannelFull` promises that the call wasn't applied. If the log already has this id, the call is a
        // retry, and that promise would be false. So let it pass: it publishes nothing, and only gets the
        // reply.
        if matches!(checked, Err(CallError::ChannelFull { .. }))
            && let Some(log) = &mut self.log
            && sequence_of(log, id).is_some()
        {
            return Ok(());
        }
        checked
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

    /// Publishes a call with an id, unless the log already has it. The receipt says whether it is new.
    ///
    /// `body_hash` is the hash of the call's HTTP body. It is stored with the call, so that a retry with the
    /// same body is recognised later.
    #[inline]
    fn publish_with_id(
        &mut self,
        id: &str,
        body_hash: Option<u32>,
        call: Message<'_>,
    ) -> Result<Receipt, CallError> {
        let log = self.log.as_mut().ok_or(CallError::Closed)?;
        let call = std::iter::once(call);
        let published = match body_hash {
            Some(hash) => publish_with_hash(log, id, hash, &mut self.hashed_at, call),
            None => log.try_publish_once(IdempotencyKey::new(id), call),
        };
        self.note_room(published)
    }

    /// Registers a connection's request, which the collector answers once it has seen the receipt's entry.
    fn answer_after(&mut self, receipt: &Receipt, request: Connect<R>) {
        let end = receipt.sequence() + 1;
        self.callers.connects.push(Waiting { end, receipt: receipt.clone(), request });
        // Keep the receipt, so that the gate notices if a disk failure loses that entry.
        self.fence = Some(receipt.clone());
    }

    /// Makes `mailbox` the client's only connection, and closes any earlier one. Returns the receipt of the
    /// log's last entry. Once that entry is processed, so are all calls of the client's earlier connections.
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
    /// Publishes a call without blocking, and registers its caller. Returns a handle on which to wait for the
    /// reply. Fails with `CallError::Closed` if the gate isn't accepting calls, as the other `admit` methods
    /// do.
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
        // `publish` has left the call's receipt in `inner.last`.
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
        inner.check_with_id(id, arrived, self.processed())?;
        let receipt = inner.publish_with_id(id, body_hash, message(input, caller))?;
        if receipt.is_new() {
            let receipt = inner.last.insert(receipt);
            let pending = inner.callers.push_single(receipt, Deadline::At(deadline));
            return Ok((pending, Admission::New));
        }
        // This is a retry, so the receipt is that of the first call. The collector answers the retry once it
        // has processed the entries below `end`, which include that call.
        let (request, pending) = promise(deadline);
        inner.callers.retries.push(Waiting { end: receipt.sequence() + 1, receipt, request });
        Ok((pending, Admission::Retry))
    }

    /// Registers a caller for the reply to the call with this id, whatever its input was, and publishes
    /// nothing. Returns that call's sequence, or `None` if the log doesn't know the id.
    pub(crate) fn admit_retry(&self, id: &str, promise: Promise<R>) -> Result<Option<Sequence>, CallError> {
        let inner = &mut *lock(&self.inner);
        if !inner.accepts_calls {
            return Err(CallError::Closed);
        }
        let log = inner.log.as_mut().ok_or(CallError::Closed)?;
        let Some(sequence) = sequence_of(log, id) else { return Ok(None) };
        let receipt = receipt_for_retry(log, inner.last.as_ref(), sequence)?;
        inner.callers.retries.push(Waiting { end: sequence + 1, receipt, request: promise });
        Ok(Some(sequence))
    }

    /// Publishes a batch of calls, which must not be empty, and registers one caller for all their replies.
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

    /// Publishes one or more calls of a connection, and registers its mailbox for the replies.
    ///
    /// `previous` is the receipt of the connection's last call so far, and is updated. If a disk failure has
    /// lost that call, nothing is published.
    pub(crate) fn admit_from_connection<'a>(
        &self,
        NumberedCalls { mailbox, number, causation, caller, arrived }: NumberedCalls<'_, R>,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        previous: &mut Receipt,
    ) -> Result<(), CallError> {
        let inner = &mut *lock(&self.inner);
        // The mailbox is closed if this connection has ended, as when a newer one has replaced it. Check that
        // under the lock. Otherwise the newer connection could look for the client's earlier calls just
        // before these calls are logged, and would miss them.
        if mailbox.is_closed() {
            // On a connection, this error tells the client to connect again.
            return Err(CallError::Recovering);
        }
        inner.check(inputs.len(), Some(arrived), self.processed())?;
        // Only the first call says who has sent it: its `causation` has the client's id and the call's
        // number. In the others, a special `version` means "the same client as in the previous entry".
        let calls = inputs.enumerate().map(|(index, input)| match index {
            0 => message(input, caller).causation(causation),
            _ => Message::new(input).version(SAME_CLIENT),
        });
        let first = inner.publish(Some(previous), calls)?;
        // `publish` has left the receipt of the last of these calls in `inner.last`.
        previous.clone_from(inner.last.as_ref().expect("it was published"));
        inner.callers.push(first, previous, Target::Connection { mailbox: Arc::clone(mailbox), number });
        Ok(())
    }

    /// Connects a client, in up to two steps. The first step has no `opening`: it makes `mailbox` the
    /// client's only connection, and closes any earlier one. If the client needs a new session, a second step
    /// passes `opening`, and logs that entry to open the session.
    ///
    /// Returns the receipt of the log's last entry. The collector answers `request` once it has seen that
    /// entry.
    pub(crate) fn add_connection(
        &self,
        mailbox: &Arc<Mailbox<R>>,
        request: Connect<R>,
        opening: Option<Opening<'_>>,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        let receipt = match opening {
            None => inner.replace_connection(request.client, mailbox)?,
            Some(opening) => self.log_opening(inner, mailbox, opening)?,
        };
        inner.answer_after(&receipt, request);
        Ok(receipt)
    }

    /// Logs the entry that opens the session of a connection, unless that connection was closed.
    fn log_opening(
        &self,
        inner: &mut Inner<R>,
        mailbox: &Mailbox<R>,
        Opening { entry, arrived }: Opening<'_>,
    ) -> Result<Receipt, CallError> {
        // The mailbox is closed if a newer connection of this client has replaced this one. That newer
        // connection may have opened the session already.
        if mailbox.is_closed() {
            // This error tells the caller to try to connect again, even if the service isn't recovering.
            return Err(CallError::Recovering);
        }
        inner.check(1, Some(arrived), self.processed())?;
        inner.publish_sessions(&[entry])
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
    // The log has no lookup by id, so ask whether an empty list of events would be a valid retry. No logged
    // call equals that list. So if the log knows the id, it reports it as reused, with the call's sequence.
    match log.check_key(IdempotencyKey::new(id), []) {
        Err(PublishError::KeyReused { sequence }) => Some(sequence),
        _ => None,
    }
}

/// Returns a receipt for a retry of the call at `sequence`. The receipt tells the retry if a disk failure
/// loses that call. `last` is the receipt of the last call that was published.
fn receipt_for_retry(
    log: &mut Publisher,
    last: Option<&Receipt>,
    sequence: Sequence,
) -> Result<Receipt, PublishError> {
    match last {
        // The receipt of a later call will do, because a failure that loses a call loses all later ones too.
        Some(last) if last.sequence() >= sequence && !last.is_lost() => Ok(last.clone()),
        // `last` is missing, too old or lost. An empty batch publishes nothing, and yields a fresh receipt.
        _ => log.try_publish_batch([]),
    }
}

/// Publishes one call with the hash of its body, unless the log already has its id. `previous_time` is the
/// time of the last call that was published this way, and is updated.
fn publish_with_hash<'a>(
    log: &mut Publisher,
    id: &str,
    hash: u32,
    previous_time: &mut SystemTime,
    call: impl Iterator<Item = Message<'a>> + Clone,
) -> Result<Receipt, PublishError> {
    // The log reads consecutive events as one batch if they have the same time, and ids such as `a` and
    // `a/1`. Two separate calls can have such ids, so give each call a different time from the previous one.
    let time = now_other_than(*previous_time);
    let hashed_call = call.clone().map(|event| {
        // Set the id on the event itself. Publishing with an `IdempotencyKey` would overwrite `version`,
        // which must hold the hash.
        let event = event.id(id).time(time);
        // The hash goes into `version`, which the log ignores when it compares a retry with the first call.
        // A leader of an earlier release adds no hash to a retry. If the hash were in the payload or a text
        // field, which are compared, such a leader would refuse even an exact retry.
        event.version(hash)
    });
    let receipt = log.try_publish_batch(hashed_call)?;
    if receipt.is_new() {
        *previous_time = time;
    } else {
        // The log knows the id, and has skipped the call without comparing the input. `check_key` compares
        // it, and fails if it differs from the first call's.
        log.check_key(IdempotencyKey::new(id), call)?;
    }
    Ok(receipt)
}

/// Returns the current time, or a microsecond later if the current time equals `taken`.
fn now_other_than(taken: SystemTime) -> SystemTime {
    let now = SystemTime::now();
    if now == taken { now + Duration::from_micros(1) } else { now }
}
