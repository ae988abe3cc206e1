//! Admits the calls and the connections of clients.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{IdempotencyKey, Message, PublishError, Publisher, Receipt};
use disruptor_journal::Sequence;

use super::{Gate, Inner, message};
use crate::base::error::CallError;
use crate::base::sync::lock;
use crate::calls::callers::{Connect, ReplySink, Waiting};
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
    /// Checks that a batch of `call_count` calls may be published now. The stages have processed the entries
    /// below `processed`. `arrived` is when the batch arrived, and `None` means just now.
    ///
    /// `Busy` means that the batch must wait, either for the stages, or for a scheduled call that was already
    /// due when the batch arrived.
    #[inline]
    fn check_may_publish(
        &mut self,
        call_count: usize,
        arrived: Option<Instant>,
        processed: Sequence,
    ) -> Result<(), CallError> {
        if !self.accepts_calls || self.log.is_none() {
            return Err(CallError::Closed);
        }
        if let Some(error) = &self.full_channel_error {
            return Err(error.clone());
        }
        let Some(room_for_earlier_calls) = self.max_in_flight.checked_sub(call_count) else {
            let reason =
                format!("the batch has {call_count} calls: split it into batches of {}", self.max_in_flight);
            return Err(CallError::Invalid { reason });
        };
        // Without this limit, the log could get arbitrarily far ahead of a slow stage.
        if self.has_more_in_flight_than(room_for_earlier_calls, processed) {
            return Err(CallError::Busy);
        }
        if self.must_wait_for_scheduled(arrived, processed) {
            return Err(CallError::Busy);
        }
        Ok(())
    }

    /// Whether more than `limit` entries are in flight: published, but not yet processed by the stages. This
    /// counts the entries from the sequence `processed` up to and including the last published call.
    #[inline]
    fn has_more_in_flight_than(&self, limit: usize, processed: Sequence) -> bool {
        let Some(last) = &self.last_call_receipt else { return false };
        let in_flight = last.sequence() + 1 - processed;
        // If a disk failure has lost the last call, the stages will never get to it. Waiting for them
        // wouldn't help then, so the limit doesn't apply.
        in_flight > limit as Sequence && !last.is_lost()
    }

    /// Checks that one call with an id may be published now. A retry of a logged call never gets
    /// `ChannelFull`.
    #[inline]
    fn check_may_publish_with_id(
        &mut self,
        id: &str,
        arrived: Option<Instant>,
        processed: Sequence,
    ) -> Result<(), CallError> {
        let checked = self.check_may_publish(1, arrived, processed);
        // `ChannelFull` promises that the call wasn't applied, which would be false for a retry. So let a
        // retry pass. It publishes nothing, and only gets the first call's reply.
        if matches!(checked, Err(CallError::ChannelFull { .. })) && self.is_retry(id) {
            return Ok(());
        }
        checked
    }

    #[inline]
    fn admit_input<'a>(&self, caller: Option<&str>, input: &'a [u8]) -> Result<Cow<'a, [u8]>, CallError> {
        self.readers.as_ref().map_or(Ok(Cow::Borrowed(input)), |readers| readers.admit_call(caller, input))
    }

    #[inline]
    fn is_retry(&mut self, id: &str) -> bool {
        self.log.as_mut().and_then(|log| sequence_of(log, id)).is_some()
    }

    /// Publishes calls without ids, unless a disk failure has lost their client's `previous` call, which
    /// would leave a gap. Returns the sequence of the first call, and leaves the receipt of the last one in
    /// `last_call_receipt`.
    #[inline]
    fn publish<'a>(
        &mut self,
        previous: Option<&Receipt>,
        calls: impl ExactSizeIterator<Item = Message<'a>> + Clone,
    ) -> Result<Sequence, CallError> {
        let log = self.log.as_mut().ok_or(CallError::Closed)?;
        let published = log.try_publish_in_place(previous, calls, &mut self.last_call_receipt);
        self.note_if_full(published)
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
        let batch_of_one = std::iter::once(call);
        let published = match body_hash {
            Some(hash) => publish_with_hash(
                log,
                id,
                hash,
                crate::base::sync::time(self.clock.now()),
                &mut self.last_hashed_call_time,
                batch_of_one,
            ),
            None => log.try_publish_once(IdempotencyKey::new(id), batch_of_one),
        };
        self.note_if_full(published)
    }

    /// Makes `mailbox` the client's only connection, and closes any earlier one.
    ///
    /// Returns the receipt of the log's last entry. By waiting until the stages have processed that entry,
    /// the caller waits for all calls of the client's earlier connections.
    fn replace_connection(&mut self, client: u128, mailbox: &Arc<Mailbox<R>>) -> Result<Receipt, CallError> {
        if !self.accepts_calls {
            return Err(CallError::Closed);
        }
        let last_receipt = self.log.as_mut().ok_or(CallError::Closed)?.last_receipt();
        let receipt = self.note_if_full(last_receipt)?;
        if let Some(earlier) = self.connections.insert(client, Arc::clone(mailbox)) {
            earlier.close();
        }
        Ok(receipt)
    }
}

impl<R> Gate<R> {
    /// Publishes a call without blocking, and registers its caller. Returns a handle on which to wait for the
    /// reply.
    #[inline]
    pub(crate) fn admit(
        &self,
        input: &[u8],
        caller: Option<&str>,
        arrived: Option<Instant>,
        deadline: Deadline,
    ) -> Result<Pending<R>, CallError> {
        let inner = &mut *lock(&self.inner);
        inner.check_may_publish(1, arrived, self.processed())?;
        let input = inner.admit_input(caller, input)?;
        let batch_of_one = std::iter::once(&*input).map(|input| message(input, caller));
        inner.publish(None, batch_of_one)?;
        let receipt = inner.last_call_receipt.as_ref().expect("it was published");
        Ok(inner.callers.push_single(receipt, deadline))
    }

    /// Publishes a call with an id, and registers its caller. `body_hash` is the hash of its HTTP body.
    ///
    /// If the log already has this call, nothing is published: the result is `Admission::Retry`, and the
    /// caller gets the first call's reply. Fails with `IdReused` if the log has the id with other bytes.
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
        inner.check_may_publish_with_id(id, arrived, self.processed())?;
        // A retry logs nothing.
        let input = match inner.admit_input(caller, input) {
            Err(_) if inner.is_retry(id) => Cow::Borrowed(input),
            admitted => admitted?,
        };
        let receipt = inner.publish_with_id(id, body_hash, message(&input, caller))?;
        if receipt.is_new() {
            let receipt = inner.last_call_receipt.insert(receipt);
            let pending = inner.callers.push_single(receipt, Deadline::At(deadline));
            return Ok((pending, Admission::New));
        }
        // This is a retry, so the receipt is that of the first call with this id. The retry is answered once
        // the stages have processed that call.
        let (request, pending) = promise(deadline);
        inner.callers.retries.push(Waiting { for_sequence: receipt.sequence(), receipt, request });
        Ok((pending, Admission::Retry))
    }

    /// Registers `promise` for the reply to the logged call with this id. Publishes nothing, and compares no
    /// inputs. Returns the logged call's sequence, or `None` if the log doesn't know the id.
    pub(crate) fn admit_retry(&self, id: &str, promise: Promise<R>) -> Result<Option<Sequence>, CallError> {
        let inner = &mut *lock(&self.inner);
        if !inner.accepts_calls {
            return Err(CallError::Closed);
        }
        let log = inner.log.as_mut().ok_or(CallError::Closed)?;
        let Some(sequence) = sequence_of(log, id) else { return Ok(None) };
        let receipt = match &inner.last_call_receipt {
            // The receipt of a later call will do, because a failure that loses a call loses all later ones
            // too.
            Some(last) if last.sequence() >= sequence && !last.is_lost() => last.clone(),
            // An empty batch writes nothing, and returns a receipt for the log's last entry.
            _ => log.try_publish_batch([])?,
        };
        inner.callers.retries.push(Waiting { for_sequence: sequence, receipt, request: promise });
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
        inner.check_may_publish(count, arrived, self.processed())?;
        let first = if inner.readers.is_none() {
            inner.publish(None, inputs.map(|input| message(input, caller)))?
        } else {
            let inputs =
                inputs.map(|input| inner.admit_input(caller, input)).collect::<Result<Vec<_>, _>>()?;
            inner.publish(None, inputs.iter().map(|input| message(input, caller)))?
        };
        let (promise, pending) = promise(deadline);
        let sink = ReplySink::Batch { promise, so_far: Vec::with_capacity(count) };
        let last_receipt = inner.last_call_receipt.as_ref().expect("it was published");
        inner.callers.push(first, last_receipt, sink);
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
        // When a client reconnects, the new connection closes this mailbox under the same lock, and then
        // looks up which of the client's calls are logged. That lookup would miss a call that is logged
        // later. So a closed connection must publish nothing.
        if mailbox.is_closed() {
            // On a connection, this error tells the client to connect again.
            return Err(CallError::Recovering);
        }
        inner.check_may_publish(inputs.len(), Some(arrived), self.processed())?;
        let calls = inputs.enumerate().map(
            #[inline(always)]
            |(index, input)| match index {
                0 => message(input, caller).causation(causation),
                _ => Message::new(input).version(SAME_CLIENT),
            },
        );
        let first = inner.publish(Some(previous), calls)?;
        previous.clone_from(inner.last_call_receipt.as_ref().expect("it was published"));
        inner.callers.push(first, previous, ReplySink::Connection { mailbox: Arc::clone(mailbox), number });
        Ok(())
    }

    /// Connecting a client takes one or two steps, and this performs one of them:
    ///
    /// 1. Without `opening`, it makes `mailbox` the client's only connection, and closes any earlier one.
    /// 2. With `opening`, it logs the entry that opens a session. Only a client that needs a new session
    ///    takes this step.
    ///
    /// Both steps return the receipt of the log's last entry. `request` is answered once the stages have
    /// processed that entry.
    pub(crate) fn add_connection(
        &self,
        mailbox: &Arc<Mailbox<R>>,
        request: Connect<R>,
        opening: Option<Opening<'_>>,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        let receipt = match opening {
            None => inner.replace_connection(request.client, mailbox)?,

            // A newer connection of this client has closed the mailbox, and may have opened the session
            // already. The error makes the caller connect again.
            Some(_) if mailbox.is_closed() => return Err(CallError::Recovering),
            Some(Opening { entry, arrived }) => {
                inner.check_may_publish(1, Some(arrived), self.processed())?;
                inner.publish_sessions(&[entry])?
            }
        };
        let for_sequence = receipt.sequence();
        inner.callers.connects.push(Waiting { for_sequence, receipt: receipt.clone(), request });
        // Keep the receipt, so that the gate notices if a disk failure loses that entry.
        inner.last_connect = Some(receipt.clone());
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
    // The log has no lookup by id. But `check_key` fails if the id was used for other events, and its error
    // has their sequence. Pass no events, which differs from every logged call.
    match log.check_key(IdempotencyKey::new(id), []) {
        Err(PublishError::KeyReused { sequence }) => Some(sequence),
        _ => None,
    }
}

/// Publishes one call, with the `hash` of its HTTP body, unless the log already has its `id`. `previous_time`
/// is the time that this function gave to the previous call, and is updated.
fn publish_with_hash<'a>(
    log: &mut Publisher,
    id: &str,
    hash: u32,
    now: SystemTime,
    previous_time: &mut SystemTime,
    batch_of_one: impl Iterator<Item = Message<'a>> + Clone,
) -> Result<Receipt, PublishError> {
    // The log takes consecutive events for one batch if they have the same time, and ids like `a` and `a/1`.
    // Clients can choose such ids for separate calls, so make the times differ.
    let time = if now == *previous_time { now + Duration::from_micros(1) } else { now };
    let hashed_call = batch_of_one.clone().map(|event| {
        // Set the id on the event itself. Publishing with an `IdempotencyKey` would overwrite `version`,
        // which must hold the hash.
        // The hash goes into `version`, because the log ignores that field when it compares a retry with the
        // first call. A stored call may have no hash, and its exact retry must not be refused.
        event.id(id).time(time).version(hash)
    });
    let receipt = log.try_publish_batch(hashed_call)?;
    if receipt.is_new() {
        *previous_time = time;
    } else {
        // The log knows the id, and has skipped the call without comparing the input. `check_key` fails if
        // the input differs from that of the first call with this id.
        log.check_key(IdempotencyKey::new(id), batch_of_one)?;
    }
    Ok(receipt)
}
