//! Admits calls to the log, and records which caller is waiting for each reply.
//!
//! Publishing a call and registering its caller happen under the same lock. So when the collector takes that
//! lock, the callers of all calls in its batch are already registered, in sequence order.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{IdempotencyKey, Message, PublishError, Publisher, Receipt, Stream};
use disruptor_journal::Sequence;
use event_listener::{Event, EventListener};
use futures_timer::Delay;

use super::callers::{Callers, Connect, Target, Waiting};
use super::clients::Mailbox;
use super::pending::{Deadline, Pending, Promise, promise};
use super::retry::Reader;
use crate::base::error::CallError;
use crate::base::identity::Caller;
use crate::base::sync::{self, duration_nanos, lock, nanos};
use crate::stored::entry::{Entry, Origin, Record, SAME_CLIENT, SessionEntry};
use crate::stored::timers::NEVER;

/// How long a caller waits if the log itself has refused it. The log then waits for memory or is waking up,
/// and the service hears of neither.
const FULL_LOG_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// What happened to a call at the gate.
pub(crate) enum Admission {
    New,
    /// The call's id is already in the log. The collector must run again to answer this retry.
    Retry,
}

pub(crate) struct Gate<R> {
    inner: Mutex<Inner<R>>,
    /// Every entry below this sequence has passed the collector.
    processed: AtomicI64,
    /// Notified when `processed` or the service's phase changes.
    pub(crate) changed: Event,
    pub(crate) reader: Arc<Reader>,
}

struct Inner<R> {
    /// Present while this replica is the leader, and has replayed its log.
    log: Option<Publisher>,
    accepts_calls: bool,
    /// The receipt of the last call that was published.
    last: Option<Receipt>,
    /// The receipt of the entry for which the last new connection has waited.
    fence: Option<Receipt>,
    /// True if the log has refused the last attempt to publish a call.
    is_log_full: bool,
    /// The time of the last call that was published with the hash of its body.
    hashed_at: SystemTime,
    /// The receipt of the last entry that can change a state: a call, a tick, or that of a session.
    last_change: Option<Receipt>,
    /// When the first scheduled call is due, as far as the collector has seen.
    call_due: u64,
    /// The due time and the receipt of the last scheduled call that was published.
    scheduled: Option<(u64, Receipt)>,
    max_in_flight: usize,
    /// What clients get while a channel is full.
    refusal: Option<CallError>,
    /// Until then, a backup lets no entry of a channel into the log.
    channels_held_until: Option<Instant>,
    callers: Callers<R>,
    /// The callers that a collector has left behind.
    abandoned: Callers<R>,
    /// Each client's only connection that may publish.
    connections: HashMap<u128, Arc<Mailbox<R>>>,
}

/// Returns the event of an entry.
#[inline]
fn message<'a>(payload: &'a [u8], caller: Option<&'a str>) -> Message<'a> {
    caller.into_iter().fold(Message::new(payload), Message::key)
}

/// Returns the sequence of the call with this id, if the log knows the id.
fn sequence_of(log: &mut Publisher, id: &str) -> Option<Sequence> {
    // No call consists of zero events, so the log reports every id that it knows as reused.
    match log.check_key(IdempotencyKey::new(id), []) {
        Err(PublishError::KeyReused { sequence }) => Some(sequence),
        _ => None,
    }
}

impl<R> Inner<R> {
    /// Publishes entries that open or close sessions.
    fn publish_sessions(&mut self, entries: &[Entry<'_>]) -> Result<Receipt, CallError> {
        let encoded: Vec<_> = entries.iter().map(Entry::encode).collect();
        let messages = (entries.iter().zip(&encoded))
            .map(|(entry, (kind, payload))| message(payload, entry.caller()).kind(kind.unwrap_or_default()));
        let published = self.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(messages);
        let receipt = self.note(published)?;
        Ok(self.last_change.insert(receipt).clone())
    }

    /// Returns true if a call that arrived at this time must wait for a scheduled call that was due by then.
    #[inline]
    fn is_overtaking(&mut self, arrived: Option<Instant>, processed: Sequence) -> bool {
        self.scheduled.take_if(|(_, receipt)| receipt.sequence() < processed || receipt.is_lost());
        let due = self.scheduled.as_ref().map_or(self.call_due, |(due, _)| self.call_due.min(*due));
        let waited = || arrived.map_or(0, |arrived| duration_nanos(arrived.elapsed()));
        due != NEVER && due <= nanos(SystemTime::now()).saturating_sub(waited())
    }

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
        let is_full = |last: &Receipt| last.sequence() + 1 - processed > room as Sequence && !last.is_lost();
        if self.last.as_ref().is_some_and(is_full) || self.is_overtaking(arrived, processed) {
            return Err(CallError::Busy);
        }
        Ok(())
    }

    /// Publishes calls without ids, and returns the sequence of the first.
    #[inline]
    fn publish<'a>(
        &mut self,
        previous: Option<&Receipt>,
        calls: impl ExactSizeIterator<Item = Message<'a>> + Clone,
    ) -> Result<Sequence, CallError> {
        let log = self.log.as_mut().ok_or(CallError::Closed)?;
        let published = log.try_publish_in_place(previous, calls, &mut self.last);
        self.note(published)
    }

    #[inline]
    fn note<T>(&mut self, published: Result<T, PublishError>) -> Result<T, CallError> {
        self.is_log_full = matches!(published, Err(PublishError::Full));
        Ok(published?)
    }

    /// Returns the sequence after the last entry that can change a state.
    fn changes_end(&self) -> Sequence {
        let receipts = [&self.last, &self.last_change].into_iter().flatten();
        receipts.filter(|it| !it.is_lost()).map(|it| it.sequence() + 1).max().unwrap_or(0)
    }

    /// Publishes calls with their origins and times.
    fn publish_own(&mut self, calls: &[(Origin, u64, Vec<u8>)]) -> Result<Receipt, CallError> {
        let causations: Vec<_> = calls.iter().map(|(origin, ..)| origin.encode()).collect();
        let messages = calls.iter().zip(&causations).map(|((_, time, input), causation)| {
            Message::new(input).causation(causation).time(sync::time(*time))
        });
        let receipt = self.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(messages)?;
        Ok(self.last_change.insert(receipt).clone())
    }
}

impl<R> Gate<R> {
    pub(crate) fn new() -> Self {
        let inner = Inner {
            log: None,
            accepts_calls: false,
            last: None,
            fence: None,
            is_log_full: false,
            hashed_at: SystemTime::UNIX_EPOCH,
            last_change: None,
            call_due: NEVER,
            scheduled: None,
            max_in_flight: 0,
            refusal: None,
            channels_held_until: None,
            callers: Callers::new(),
            abandoned: Callers::new(),
            connections: HashMap::new(),
        };
        Self {
            inner: Mutex::new(inner),
            processed: AtomicI64::new(0),
            changed: Event::new(),
            reader: Arc::default(),
        }
    }

    #[inline]
    pub(crate) fn processed(&self) -> Sequence {
        // Acquire: pairs with the Release in `set_processed`, so that a later query sees those entries.
        self.processed.load(Ordering::Acquire)
    }

    pub(crate) fn set_processed(&self, next: Sequence) {
        // Release: pairs with the Acquire in `processed`.
        self.processed.store(next, Ordering::Release);
        self.changed.notify(usize::MAX);
    }

    /// Lets the service write its own entries.
    pub(crate) fn connect(&self, log: &Stream, call_due: u64) {
        let mut inner = lock(&self.inner);
        (inner.call_due, inner.scheduled, inner.last_change) = (call_due, None, None);
        (inner.log, inner.max_in_flight) = (Some(log.publisher()), log.ring_size());
    }

    pub(crate) fn accept_calls(&self, accepts: bool) {
        lock(&self.inner).accepts_calls = accepts;
    }

    pub(crate) fn refuse_clients(&self, refusal: Option<CallError>) {
        let mut inner = lock(&self.inner);
        if inner.refusal != refusal {
            inner.refusal = refusal;
            drop(inner);
            self.changed.notify(usize::MAX);
        }
    }

    pub(crate) fn hold_channels(&self, until: Option<Instant>) {
        lock(&self.inner).channels_held_until = until;
        self.changed.notify(usize::MAX);
    }

    /// Rejects all further entries.
    pub(crate) fn disconnect(&self) {
        let mut inner = lock(&self.inner);
        (inner.log, inner.last, inner.accepts_calls) = (None, None, false);
        inner.connections.drain().for_each(|(_, mailbox)| mailbox.close());
    }

    /// Takes over the callers that the collector will never answer, so that [`interrupt`](Self::interrupt)
    /// can fail them.
    pub(crate) fn abandon(&self, callers: &mut Callers<R>) {
        lock(&self.inner).abandoned.append(callers);
    }

    /// Fails all callers of a run that has ended. `refused` is the call that the service has skipped by
    /// itself.
    pub(crate) fn interrupt(&self, reason: &dyn std::fmt::Display, refused: Option<Sequence>) {
        let mut inner = lock(&self.inner);
        let mut callers = std::mem::replace(&mut inner.abandoned, Callers::new());
        callers.append(&mut inner.callers);
        drop(inner);
        callers.interrupt(reason, refused);
    }

    /// Publishes a call without blocking, and registers its caller. Like the methods that follow, it returns
    /// [`CallError::Closed`] if the gate isn't accepting calls.
    #[inline]
    pub(crate) fn admit(
        &self,
        (input, caller): (&[u8], Option<&str>),
        arrived: Option<Instant>,
        deadline: Deadline,
    ) -> Result<Pending<R>, CallError> {
        let inner = &mut *lock(&self.inner);
        inner.check(1, arrived, self.processed())?;
        inner.publish(None, std::iter::once(input).map(|input| message(input, caller)))?;
        Ok(inner.callers.push_single(inner.last.as_ref().expect("it was published"), deadline))
    }

    /// Like [`admit`](Self::admit), for a call with an id, and perhaps the hash of its body.
    pub(crate) fn admit_once(
        &self,
        (id, body_hash): (&str, Option<u32>),
        (input, caller): (&[u8], Option<&str>),
        arrived: Option<Instant>,
        deadline: Option<Instant>,
    ) -> Result<(Pending<R>, Admission), CallError> {
        let (inner, call) = (&mut *lock(&self.inner), std::iter::once(message(input, caller)));
        let checked = inner.check(1, arrived, self.processed());
        let log = inner.log.as_mut().ok_or(CallError::Closed)?;
        // A full channel refuses only what it can promise wasn't applied.
        if !matches!(checked, Err(CallError::ChannelFull { .. })) || sequence_of(log, id).is_none() {
            checked?;
        }
        let published = match body_hash {
            Some(hash) => publish_with_hash(log, (id, hash), &mut inner.hashed_at, call),
            None => log.try_publish_once(IdempotencyKey::new(id), call),
        };
        let receipt = inner.note(published)?;
        if receipt.is_new() {
            let pending = inner.callers.push_single(inner.last.insert(receipt), Deadline::At(deadline));
            return Ok((pending, Admission::New));
        }
        let (request, pending) = promise(deadline);
        inner.callers.retries.push(Waiting { end: receipt.sequence() + 1, receipt, request });
        Ok((pending, Admission::Retry))
    }

    /// Publishes at least one call, and registers one caller for all replies.
    pub(crate) fn admit_batch<'a>(
        &self,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        caller: Option<&str>,
        arrived: Option<Instant>,
        deadline: Option<Instant>,
    ) -> Result<Pending<Vec<R>>, CallError> {
        let (inner, count) = (&mut *lock(&self.inner), inputs.len());
        inner.check(count, arrived, self.processed())?;
        let (first, (promise, pending)) =
            (inner.publish(None, inputs.map(|input| message(input, caller)))?, promise(deadline));
        let target = Target::Batch(promise, Vec::with_capacity(count));
        inner.callers.push(first, inner.last.as_ref().expect("it was published"), target);
        Ok(pending)
    }

    /// Publishes at least one call of a connection. `causation` describes the first, which has this number.
    pub(crate) fn admit_from_connection<'a>(
        &self,
        (mailbox, number): (&Arc<Mailbox<R>>, u64),
        (causation, caller): (&str, Option<&str>),
        arrived: Instant,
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
        inner.callers.push(first, previous, Target::Connection(Arc::clone(mailbox), number));
        Ok(())
    }

    /// Replaces a client's connection. The collector answers the request once it has seen every entry that is
    /// in the log now, and `opening` after them. Returns the receipt of the last of these entries.
    pub(crate) fn add_connection(
        &self,
        mailbox: &Arc<Mailbox<R>>,
        request: Connect<R>,
        opening: Option<(Entry<'_>, Instant)>,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        let receipt = if let Some((entry, arrived)) = opening {
            // A newer connection of this client may have opened the session since this one has looked.
            if mailbox.is_closed() {
                return Err(CallError::Recovering);
            }
            inner.check(1, Some(arrived), self.processed())?;
            inner.publish_sessions(&[entry])?
        } else {
            let last =
                inner.log.as_mut().filter(|_| inner.accepts_calls).ok_or(CallError::Closed)?.last_receipt();
            let receipt = inner.note(last)?;
            inner.connections.insert(request.client, Arc::clone(mailbox)).inspect(|earlier| earlier.close());
            receipt
        };
        inner.callers.connects.push(Waiting {
            end: receipt.sequence() + 1,
            receipt: receipt.clone(),
            request,
        });
        Ok(inner.fence.insert(receipt).clone())
    }

    /// Ends the connections of these sessions, so that no call follows their closing entries, and writes those.
    /// They don't wait for room among the calls in flight, which busy clients would never leave.
    pub(crate) fn close_sessions(
        &self,
        closes: &[(SessionEntry, Option<Caller>)],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let inner = &mut *lock(&self.inner);
        if inner.is_overtaking(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        let mut entries = Vec::new();
        for (entry @ (SessionEntry::Close { client, .. } | SessionEntry::Open { client }), caller) in closes {
            inner.connections.remove(client).inspect(|mailbox| mailbox.close());
            entries.push(Entry::Session(*entry, caller.as_ref().map(Caller::as_str)));
        }
        inner.publish_sessions(&entries)
    }

    pub(crate) fn remove_connection(&self, client: u128, mailbox: &Arc<Mailbox<R>>) {
        let connections = &mut lock(&self.inner).connections;
        if connections.get(&client).is_some_and(|current| Arc::ptr_eq(current, mailbox)) {
            connections.remove(&client);
        }
    }

    /// Returns how long a caller that was refused may wait for a [change](Self::changed) before it tries again.
    pub(crate) fn retry_interval(&self) -> Option<Duration> {
        lock(&self.inner).is_log_full.then_some(FULL_LOG_RETRY_INTERVAL)
    }

    /// Returns a future that completes when a refused request may succeed.
    pub(crate) fn changed(self: &Arc<Self>) -> Changed<R> {
        Changed { gate: Arc::clone(self), listener: self.changed.listen(), delay: None }
    }

    /// Registers a caller for the reply to the call with this id, whatever its input was, and publishes
    /// nothing. Returns that call's sequence, or `None` if the log doesn't know the id.
    pub(crate) fn admit_retry(&self, id: &str, promise: Promise<R>) -> Result<Option<Sequence>, CallError> {
        let mut inner = lock(&self.inner);
        let Inner { log: Some(log), accepts_calls: true, last, callers, .. } = &mut *inner else {
            return Err(CallError::Closed);
        };
        let Some(sequence) = sequence_of(log, id) else { return Ok(None) };
        // The receipt only has to show a loss of that call. If it is lost, then so is the last call.
        let receipt = match last {
            Some(last) if last.sequence() >= sequence && !last.is_lost() => last.clone(),
            _ => log.try_publish_batch([])?,
        };
        callers.retries.push(Waiting { end: sequence + 1, receipt, request: promise });
        Ok(Some(sequence))
    }

    /// Writes one of the service's own entries without blocking.
    pub(crate) fn append(&self, entry: Entry<'_>, time: SystemTime) -> Result<Receipt, CallError> {
        let (kind, payload) = entry.encode();
        let mut message = Message::new(&payload).time(time);
        if let Entry::Hashes(Record { scheduled: Some(hash), .. }) = entry {
            message = message.version(hash);
        }
        let mut inner = lock(&self.inner);
        let log = inner.log.as_mut().ok_or(CallError::Closed)?;
        let receipt = log.try_publish(kind.map_or(message, |kind| message.kind(kind)))?;
        if entry == Entry::Tick {
            inner.last_change = Some(receipt.clone());
        }
        Ok(receipt)
    }

    /// Returns the sequence after the last entry that can change a state, or 0 if this run has written none.
    pub(crate) fn changes_end(&self) -> Sequence {
        lock(&self.inner).changes_end()
    }

    /// Writes scheduled calls, unless an entry at or after `next` may have cancelled them.
    pub(crate) fn append_scheduled(
        &self,
        calls: &[(Origin, u64, Vec<u8>)],
        next: Sequence,
        due: u64,
    ) -> Result<(), CallError> {
        let mut inner = lock(&self.inner);
        if inner.changes_end() > next {
            return Err(CallError::Busy);
        }
        inner.scheduled = Some((due, inner.publish_own(calls)?));
        Ok(())
    }

    /// Writes follow-up calls. They don't wait for room among the calls in flight, because their effect may
    /// be what holds those calls up.
    pub(crate) fn append_follow_ups(
        &self,
        calls: &[(Origin, u64, Vec<u8>)],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let mut inner = lock(&self.inner);
        // A service that is stopping fires no more timers, so there is nothing to wait for.
        if inner.accepts_calls && inner.is_overtaking(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        inner.publish_own(calls)
    }

    /// Writes messages, or other entries of channels. They pass a full channel, or a cycle could deadlock.
    pub(crate) fn append_for_channel(
        &self,
        entries: &[Entry<'_>],
        arrived: Instant,
    ) -> Result<Receipt, CallError> {
        let encoded: Vec<_> = entries.iter().map(Entry::encode).collect();
        let mut causations = Vec::new();
        for entry in entries {
            if let Entry::Call { origin, .. } = entry {
                causations.push(origin.encode());
            }
        }
        let are_messages = !causations.is_empty();
        assert!(
            !are_messages || causations.len() == entries.len(),
            "messages are written apart from other entries"
        );
        let events = encoded.iter().enumerate().map(|(index, (kind, payload))| {
            let event = message(payload, entries[index].caller()).kind(kind.unwrap_or_default());
            if are_messages { event.causation(&causations[index]) } else { event }
        });
        let inner = &mut *lock(&self.inner);
        if are_messages && !inner.accepts_calls {
            return Err(CallError::Closed);
        }
        let is_held = inner.channels_held_until.is_some_and(|until| Instant::now() < until);
        if is_held || are_messages && inner.is_overtaking(Some(arrived), self.processed()) {
            return Err(CallError::Busy);
        }
        let receipt = inner.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(events)?;
        if are_messages {
            inner.last_change = Some(receipt.clone());
        }
        Ok(receipt)
    }

    /// Starts the timeouts of the latest calls, in case the collector is stuck. Returns true if some caller may
    /// wait for a call that was lost in a disk failure.
    pub(crate) fn tend_callers(&self) -> bool {
        let mut inner = lock(&self.inner);
        inner.callers.seal();
        inner.last.take_if(|last| last.is_lost()).is_some()
            || inner.fence.take_if(|it| it.is_lost()).is_some()
    }

    /// Moves all registered callers to the collector's list. The gate learns of scheduled calls here, so
    /// before the calls that scheduled them are answered.
    pub(crate) fn take_callers(&self, into: &mut Callers<R>, call_due: u64) {
        let mut inner = lock(&self.inner);
        inner.call_due = call_due;
        into.append(&mut inner.callers);
    }
}

/// The future of [`Gate::changed`].
pub(crate) struct Changed<R> {
    gate: Arc<Gate<R>>,
    listener: EventListener,
    delay: Option<Delay>,
}

impl<R> Future for Changed<R> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Pin::new(&mut self.listener).poll(context).is_ready() {
            return Poll::Ready(());
        }
        self.delay = self.delay.take().or_else(|| self.gate.retry_interval().map(Delay::new));
        self.delay.as_mut().map_or(Poll::Pending, |delay| Pin::new(delay).poll(context))
    }
}

/// Like `try_publish_once` for one call, and stores the hash as the envelope's `version`.
///
/// The log compares every other field when it sees an id again. So with the hash anywhere else, a leader of
/// an earlier release would refuse an exact retry. An idempotency key occupies `version`, but a plain id
/// doesn't.
fn publish_with_hash<'a>(
    log: &mut Publisher,
    (id, hash): (&str, u32),
    hashed_at: &mut SystemTime,
    call: impl Iterator<Item = Message<'a>> + Clone,
) -> Result<Receipt, PublishError> {
    // The log would take the plain ids `a` and `a/1` for one batch if they had the same time.
    let now = SystemTime::now();
    let time = if now == *hashed_at { now + Duration::from_micros(1) } else { now };
    let receipt = log.try_publish_batch(call.clone().map(|it| it.id(id).version(hash).time(time)))?;
    if receipt.is_new() {
        *hashed_at = time;
    } else {
        log.check_key(IdempotencyKey::new(id), call)?;
    }
    Ok(receipt)
}
