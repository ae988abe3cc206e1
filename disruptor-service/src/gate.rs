//! Admits calls to the log, and records which caller is waiting for each reply.
//!
//! Publishing a call and registering its caller happen under the same lock. So when the collector takes that
//! lock, the callers of all calls in its batch are already registered, in sequence order.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::SystemTime;

use disruptor_engine::{IdempotencyKey, Message, Publisher, Receipt, Stream};
use disruptor_journal::Sequence;
use event_listener::Event;

use crate::entry::Entry;
use crate::error::CallError;
use crate::pending::{Answer, Promise};
use crate::sync::lock;

/// A caller that is waiting for the replies to calls with consecutive sequences.
pub(crate) struct Caller<R> {
    /// The sequence of the next reply that this caller needs.
    pub(crate) next: Sequence,
    /// The receipt of the caller's last call.
    pub(crate) receipt: Receipt,
    promise: Promised<R>,
}

pub(crate) enum Promised<R> {
    One(Promise<R>),
    /// The promise, and the replies so far.
    Batch(Promise<Vec<R>>, Vec<R>),
}

impl<R> Caller<R> {
    /// Adds a reply that isn't the caller's last one.
    #[inline]
    pub(crate) fn push(&mut self, reply: R) {
        if let Promised::Batch(_, replies) = &mut self.promise {
            replies.push(reply);
        }
        self.next += 1;
    }

    /// Adds the last reply, and wakes the caller.
    #[inline]
    pub(crate) fn complete(self, reply: R) {
        // After a disk failure, the log reuses the lost sequences, so the reply may belong to another call.
        if self.receipt.is_lost() {
            return self.fail(CallError::lost());
        }
        match self.promise {
            Promised::One(promise) => promise.complete(Ok(Answer::new(self.next, reply))),
            Promised::Batch(promise, mut replies) => {
                let first = self.next - replies.len() as Sequence;
                replies.push(reply);
                promise.complete(Ok(Answer::new(first, replies)));
            }
        }
    }

    pub(crate) fn fail(self, error: CallError) {
        match self.promise {
            Promised::One(promise) => promise.complete(Err(error)),
            Promised::Batch(promise, _) => promise.complete(Err(error)),
        }
    }
}

/// The callers that are waiting.
pub(crate) struct Callers<R> {
    /// The callers of new calls, by ascending sequence.
    pub(crate) new: VecDeque<Caller<R>>,
    /// The callers whose id was already in the log.
    pub(crate) retries: Vec<Caller<R>>,
}

impl<R> Callers<R> {
    pub(crate) fn new() -> Self {
        Self { new: VecDeque::new(), retries: Vec::new() }
    }

    /// Returns an error to the callers whose calls were lost in a disk failure.
    pub(crate) fn fail_lost(&mut self) {
        while self.new.back().is_some_and(|last| last.receipt.is_lost()) {
            self.new.pop_back().expect("the queue isn't empty").fail(CallError::lost());
        }
        self.retries.extract_if(.., |it| it.receipt.is_lost()).for_each(|it| it.fail(CallError::lost()));
    }

    fn push(&mut self, caller: Caller<R>) {
        // The log reuses a sequence only if the call that first had it was lost in a disk failure. So fail
        // any waiting caller with this sequence or a later one.
        while self.new.back().is_some_and(|last| last.receipt.sequence() >= caller.next) {
            self.new.pop_back().expect("the queue isn't empty").fail(CallError::lost());
        }
        self.new.push_back(caller);
    }
}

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
}

struct Inner<R> {
    /// Present while this replica is the leader, and has replayed its log.
    log: Option<Publisher>,
    accepts_calls: bool,
    /// The receipt of the last call that was published.
    last: Option<Receipt>,
    max_in_flight: usize,
    callers: Callers<R>,
    abandoned: Vec<Caller<R>>,
}

impl<R> Gate<R> {
    pub(crate) fn new() -> Self {
        let inner = Inner {
            log: None,
            accepts_calls: false,
            last: None,
            max_in_flight: 0,
            callers: Callers::new(),
            abandoned: Vec::new(),
        };
        Self { inner: Mutex::new(inner), processed: AtomicI64::new(0), changed: Event::new() }
    }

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
    pub(crate) fn connect(&self, log: &Stream) {
        let mut inner = lock(&self.inner);
        (inner.log, inner.max_in_flight) = (Some(log.publisher()), log.ring_size());
    }

    pub(crate) fn accept_calls(&self, accepts: bool) {
        lock(&self.inner).accepts_calls = accepts;
    }

    /// Rejects all further entries.
    pub(crate) fn disconnect(&self) {
        let mut inner = lock(&self.inner);
        (inner.log, inner.last, inner.accepts_calls) = (None, None, false);
    }

    /// Takes over the callers that the collector will never answer, so that [`interrupt`](Self::interrupt)
    /// can fail them.
    pub(crate) fn abandon(&self, callers: &mut Callers<R>) {
        lock(&self.inner).abandoned.extend(callers.new.drain(..).chain(callers.retries.drain(..)));
    }

    /// Fails all callers of a run that has ended.
    pub(crate) fn interrupt(&self, reason: &dyn std::fmt::Display) {
        let mut inner = lock(&self.inner);
        let Callers { new, retries } = std::mem::replace(&mut inner.callers, Callers::new());
        let abandoned = std::mem::take(&mut inner.abandoned);
        drop(inner);
        let error = CallError::interrupted(reason);
        abandoned.into_iter().chain(new).chain(retries).for_each(|caller| caller.fail(error.clone()));
    }

    /// Publishes calls without blocking, and registers their caller. An id may be given only with a single
    /// call. Returns [`CallError::Closed`] if the gate isn't accepting calls.
    pub(crate) fn admit<'a>(
        &self,
        id: Option<&str>,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        promise: Promised<R>,
    ) -> Result<Admission, CallError> {
        let (count, messages) = (inputs.len(), inputs.map(Message::new));
        let mut inner = lock(&self.inner);
        let Inner { log: Some(log), accepts_calls: true, last, max_in_flight, callers, .. } = &mut *inner
        else {
            return Err(CallError::Closed);
        };
        if count > *max_in_flight {
            let reason = format!("the batch has {count} calls: split it into batches of {max_in_flight}");
            return Err(CallError::Invalid { reason });
        }
        // Without this limit, the log could get arbitrarily far ahead of a slow stage.
        let room = (*max_in_flight - count) as Sequence;
        if last.as_ref().is_some_and(|last| last.sequence() + 1 - self.processed() > room && !last.is_lost())
        {
            return Err(CallError::Busy);
        }
        let receipt = match id {
            Some(id) => log.try_publish_once(IdempotencyKey::new(id), messages)?,
            None => log.try_publish_batch(messages)?,
        };
        let is_new = receipt.is_new();
        let caller = Caller { next: receipt.sequence() + 1 - count as Sequence, receipt, promise };
        if is_new {
            *last = Some(caller.receipt.clone());
            callers.push(caller);
            Ok(Admission::New)
        } else {
            callers.retries.push(caller);
            Ok(Admission::Retry)
        }
    }

    /// Writes one of the service's own entries without blocking.
    pub(crate) fn append(&self, entry: Entry<'_>, time: SystemTime) -> Result<Receipt, CallError> {
        let (kind, payload) = entry.encode();
        let message = Message::new(&payload).time(time);
        let mut inner = lock(&self.inner);
        let log = inner.log.as_mut().ok_or(CallError::Closed)?;
        Ok(log.try_publish(kind.map_or(message, |kind| message.kind(kind)))?)
    }

    /// Returns true if the last call was lost in a disk failure. Each loss is reported only once.
    pub(crate) fn take_loss(&self) -> bool {
        lock(&self.inner).last.take_if(|last| last.is_lost()).is_some()
    }

    /// Moves all registered callers to the collector's list.
    pub(crate) fn take_callers(&self, into: &mut Callers<R>) {
        let callers = &mut lock(&self.inner).callers;
        if into.new.is_empty() {
            std::mem::swap(&mut into.new, &mut callers.new);
        } else {
            callers.new.drain(..).for_each(|caller| into.push(caller));
        }
        into.retries.append(&mut callers.retries);
    }
}
