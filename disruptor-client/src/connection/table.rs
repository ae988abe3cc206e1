//! The requests in flight. Their slots and buffers are reused, so that a call allocates nothing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, LastReply, MAX_QUERIES, MIN_MESSAGE_BYTES};
use disruptor_api::{Code, Refusal, build};

use super::encoding::Encoding;
use super::requests::QueryOptions;
use super::wait_queues::{WaitQueue, WaitQueues};
use crate::error::Error;

/// A buffer that one large request or reply has grown beyond this size is freed.
pub(super) const MAX_KEPT_BYTES: usize = 4 << 10;

/// The number of calls that may wait for the first welcome.
const FIRST_CREDIT: usize = 4096;

/// More than an acknowledgement and any frame need, without the frame's name and body.
const OVERHEAD_BYTES: usize = 64;

/// The timeout of a query that sets none, as over HTTP.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// What the server's welcome allows.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    pub(super) credit: usize,
    pub(super) max_message_bytes: usize,
}

impl Default for Terms {
    fn default() -> Self {
        Self { credit: FIRST_CREDIT, max_message_bytes: MIN_MESSAGE_BYTES }
    }
}

#[derive(Default)]
struct Slot {
    /// The request's body, and after a success the reply.
    bytes: Vec<u8>,
    /// The reply's sequence, or the error.
    outcome: Option<Result<i64, Box<Error>>>,
    waker: Option<Waker>,
    /// Whether the caller has dropped its handle.
    is_forgotten: bool,
    /// The last sequence that the client had seen when it first sent this call.
    since: Option<i64>,
    /// When the request first had to be retried.
    failing_since: Option<Instant>,
}

struct Query {
    number: u64,
    slot: usize,
    options: QueryOptions,
    is_sent: bool,
    retry_at: Option<Instant>,
}

/// A request of the table.
#[derive(Clone, Copy)]
pub(super) enum Id {
    Call(u64),
    Query(u64),
}

#[derive(Default)]
pub(super) struct Table {
    encoding: Encoding,
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// The slot of each unanswered call, from the number `first` on. The first one is always unanswered.
    calls: VecDeque<Option<usize>>,
    first: u64,
    /// The first call that the current link hasn't sent.
    unsent: u64,
    /// The last acknowledgement that the current link has sent.
    acknowledged: u64,
    queries: Vec<Query>,
    next_query: u64,
    /// The queries that the current link has sent, and that no caller waits for.
    cancelled: Vec<u64>,
    terms: Terms,
    /// The number of requests in the last message that had any.
    last_message_requests: usize,
    /// The last sequence in a welcome, a reply or a heartbeat.
    seen: i64,
    pub(super) last_reply: Option<LastReply>,
    /// The callers that wait until earlier requests are answered.
    blocked: Vec<Waker>,
    wait_queues: WaitQueues,
    /// The callers to wake once the lock is released.
    pub(super) woken: Vec<Waker>,
}

impl Table {
    pub(super) fn new(encoding: Encoding) -> Self {
        Self { encoding, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty() && self.queries.is_empty()
    }

    /// Whether a new request will probably stay alone. The first of a burst would take a sync of its own if it
    /// were sent at once, and the others would wait for that sync.
    pub(super) fn expects_lone_request(&self) -> bool {
        self.is_empty() && self.last_message_requests <= 1
    }

    /// Whether no more requests are in flight than the last message had.
    pub(super) fn has_one_message_at_most(&self) -> bool {
        self.calls.len() + self.queries.len() <= self.last_message_requests
    }

    /// Returns the number of requests so far.
    pub(super) fn issued(&self) -> u64 {
        self.next_number() + self.next_query
    }

    pub(super) fn next_number(&self) -> u64 {
        self.first + self.calls.len() as u64
    }

    pub(super) fn has_issued(&self, id: Id) -> bool {
        match id {
            Id::Call(number) => number < self.next_number(),
            Id::Query(number) => number < self.next_query,
        }
    }

    /// Returns the slot of a new request. If there is no room, `waker` is woken when there may be.
    pub(super) fn try_add(
        &mut self,
        body: &[u8],
        query: Option<&QueryOptions>,
        waker: Option<&Waker>,
    ) -> Option<usize> {
        let is_full = match query {
            Some(_) => self.queries.len() >= MAX_QUERIES,
            None => self.calls.len() >= self.terms.credit,
        };
        if is_full {
            self.blocked.extend(waker.cloned());
            return None;
        }
        let slot = self.free_slot();
        self.slots[slot].bytes.extend_from_slice(body);
        match query {
            Some(options) => {
                let number = self.next_query;
                self.next_query += 1;
                self.queries.push(Query {
                    number,
                    slot,
                    options: options.clone(),
                    is_sent: false,
                    retry_at: None,
                });
            }
            None => self.calls.push_back(Some(slot)),
        }
        Some(slot)
    }

    /// Returns the slot of a request that fails without being sent.
    pub(super) fn add_failed(&mut self, error: Error) -> usize {
        let slot = self.free_slot();
        self.slots[slot].outcome = Some(Err(Box::new(error)));
        slot
    }

    #[inline]
    fn free_slot(&mut self) -> usize {
        self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        })
    }

    pub(super) fn poll_empty(&mut self, waker: &Waker) -> Poll<()> {
        if self.is_empty() {
            return Poll::Ready(());
        }
        self.blocked.push(waker.clone());
        Poll::Pending
    }

    pub(super) fn poll_answered_below(&mut self, number: u64, waker: &Waker) -> Poll<()> {
        if self.first >= number {
            return Poll::Ready(());
        }
        self.blocked.push(waker.clone());
        Poll::Pending
    }

    pub(super) fn has_outcome(&self, index: usize) -> bool {
        self.slots[index].outcome.is_some()
    }

    /// Returns the queue that the outcome of a request will wake. A call that is already sent gets none.
    pub(super) fn wait_queue(&mut self, index: usize) -> Option<Arc<WaitQueue>> {
        let slot = &mut self.slots[index];
        // A task's waker stays, because it mustn't be dropped under the lock.
        if slot.since.is_some() || slot.outcome.is_some() || slot.waker.is_some() {
            return None;
        }
        let queue = self.wait_queues.join();
        slot.waker = Some(Arc::clone(&queue).into());
        Some(queue)
    }

    /// Swaps the reply into `payload`, frees the slot, and returns the reply's sequence.
    pub(super) fn poll_outcome(
        &mut self,
        index: usize,
        payload: &mut Vec<u8>,
        waker: &Waker,
    ) -> Poll<Result<i64, Error>> {
        let slot = &mut self.slots[index];
        let Some(outcome) = slot.outcome.take() else {
            slot.waker.get_or_insert_with(|| waker.clone()).clone_from(waker);
            return Poll::Pending;
        };
        std::mem::swap(&mut slot.bytes, payload);
        self.release(index);
        Poll::Ready(outcome.map_err(|error| *error))
    }

    /// Frees a slot as soon as its request is answered. Returns its waker.
    pub(super) fn forget(&mut self, index: usize) -> Option<Waker> {
        let slot = &mut self.slots[index];
        slot.is_forgotten = true;
        let waker = slot.waker.take();
        if slot.outcome.take().is_some() {
            self.release(index);
        }
        waker
    }

    /// Stops sending a request, whose caller must then [forget](Self::forget) it. Returns true if it is a call that
    /// no server has seen, or a query.
    pub(super) fn cancel(&mut self, index: usize) -> bool {
        let Some((id, _)) = self.unanswered().find(|(_, slot)| *slot == index) else { return false };
        let sent = self.queries.iter().find(|query| query.slot == index && query.is_sent);
        if let Some(query) = sent {
            self.cancelled.push(query.number);
        }
        let is_unseen = self.slots[index].since.is_none();
        self.settle(id, Err(Error::data("the request was cancelled")));
        is_unseen
    }

    fn release(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        slot.bytes.clear();
        if slot.bytes.capacity() > MAX_KEPT_BYTES {
            slot.bytes = Vec::new();
        }
        (slot.is_forgotten, slot.since, slot.failing_since) = (false, None, None);
        self.free.push(index);
    }

    /// Returns the `since` of a hello.
    pub(super) fn since(&self) -> Option<i64> {
        self.calls.iter().flatten().find_map(|slot| self.slots[*slot].since)
    }

    pub(super) fn see(&mut self, sequence: i64) {
        self.seen = self.seen.max(sequence);
    }

    /// Lets the server forget the replies that no caller needs.
    #[inline]
    pub(super) fn write_acknowledgement(&mut self, message: &mut Vec<u8>) {
        if self.acknowledged < self.first {
            self.acknowledged = self.first;
            Frame::Ack { below: self.first }.encode(message);
        }
    }

    /// Starts over on a new link, which has sent nothing.
    pub(super) fn begin(&mut self, terms: Terms, sequence: i64) {
        (self.terms, self.seen, self.unsent, self.acknowledged) = (terms, sequence, self.first, 0);
        self.queries.iter_mut().for_each(|query| query.is_sent = false);
        self.cancelled.clear();
        self.woken.append(&mut self.blocked);
    }

    /// Appends unsent requests to a message, as far as the credit and the size of a message allow.
    /// Returns true if the message is full.
    pub(super) fn write(&mut self, message: &mut Vec<u8>) -> bool {
        let mut requests = 0;
        let is_full = self.write_requests(message, &mut requests);
        if requests > 0 {
            self.last_message_requests = requests;
        }
        is_full
    }

    fn write_requests(&mut self, message: &mut Vec<u8>, requests: &mut usize) -> bool {
        self.wait_queues.end_message();
        self.cancelled.drain(..).for_each(|number| Frame::Cancel { number }.encode(message));
        let max_bytes = self.terms.max_message_bytes - OVERHEAD_BYTES;
        let fits = |message: &Vec<u8>, bytes| {
            message.is_empty() || message.len() + bytes + OVERHEAD_BYTES <= MIN_MESSAGE_BYTES
        };
        loop {
            self.unsent = self.unsent.max(self.first);
            let (number, position) = (self.unsent, (self.unsent - self.first) as usize);
            let Some(&entry) = self.calls.get(position).filter(|_| position < self.terms.credit) else {
                break;
            };
            if let Some(index) = entry {
                let slot = &self.slots[index];
                let bytes = slot.bytes.len();
                if bytes > max_bytes {
                    let error = too_large(bytes, max_bytes);
                    // A server with a higher limit may have taken the call before.
                    let error = if slot.since.is_some() { in_doubt(error) } else { error };
                    self.settle(Id::Call(number), Err(error));
                } else if fits(message, bytes) {
                    self.write_acknowledgement(message);
                    let slot = &mut self.slots[index];
                    slot.since.get_or_insert(self.seen);
                    *requests += 1;
                    match self.encoding {
                        Encoding::Json => Frame::Call { number, input: &slot.bytes }.encode(message),
                        Encoding::Binary => Frame::BinaryCall { number, input: &slot.bytes }.encode(message),
                    }
                } else {
                    return true;
                }
            }
            self.unsent += 1;
        }
        while let Some(query) = self.queries.iter_mut().find(|it| !it.is_sent && it.retry_at.is_none()) {
            let (QueryOptions { timeout, after, name }, body) =
                (&query.options, &self.slots[query.slot].bytes);
            let (number, name) = (query.number, name.as_deref().unwrap_or_default());
            let bytes = name.len() + body.len();
            if bytes > max_bytes || name.len() > u16::MAX.into() {
                self.settle(Id::Query(number), Err(too_large(bytes, max_bytes)));
            } else if fits(message, bytes) {
                let timeout_millis =
                    timeout.unwrap_or(QUERY_TIMEOUT).as_millis().try_into().unwrap_or(u32::MAX);
                let after = after.unwrap_or(disruptor_api::wire::LINEARIZABLE);
                Frame::Query { number, after, timeout_millis, name, body }.encode(message);
                query.is_sent = true;
                *requests += 1;
            } else {
                return true;
            }
        }
        false
    }

    /// Stores a request's outcome: the sequence and the payload of its reply, or an error. Returns false if no
    /// such request is unanswered.
    pub(super) fn settle(&mut self, id: Id, outcome: Result<(i64, &[u8]), Error>) -> bool {
        if let (Id::Call(number), Ok((sequence, _))) = (id, &outcome) {
            self.see(*sequence);
            if self.last_reply.is_none_or(|last| last.number < number) {
                self.last_reply = Some(LastReply { number, sequence: *sequence });
            }
        }
        let Some(index) = self.remove(id) else { return false };
        if !self.blocked.is_empty() {
            self.woken.append(&mut self.blocked);
        }
        let slot = &mut self.slots[index];
        if slot.is_forgotten {
            self.release(index);
            return true;
        }
        slot.bytes.clear();
        slot.outcome = Some(outcome.map_err(Box::new).map(|(sequence, payload)| {
            slot.bytes.extend_from_slice(payload);
            sequence
        }));
        // The threads of a wait queue share their waker.
        let waker = slot.waker.take().filter(|new| !self.woken.last().is_some_and(|it| it.will_wake(new)));
        self.woken.extend(waker);
        true
    }

    fn remove(&mut self, id: Id) -> Option<usize> {
        match id {
            Id::Call(number) => {
                let slot = self.calls.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)?.take();
                while let Some(None) = self.calls.front() {
                    self.calls.pop_front();
                    self.first += 1;
                }
                slot
            }
            Id::Query(number) => {
                let position = self.queries.iter().position(|query| query.number == number)?;
                Some(self.queries.remove(position).slot)
            }
        }
    }

    fn unanswered(&self) -> impl Iterator<Item = (Id, usize)> {
        let calls =
            (self.first..).zip(&self.calls).filter_map(|(number, slot)| Some((Id::Call(number), (*slot)?)));
        self.queries.iter().map(|query| (Id::Query(query.number), query.slot)).chain(calls)
    }

    /// Gives each request its whole time for retries again.
    pub(super) fn renew_patience(&mut self) {
        self.slots.iter_mut().for_each(|slot| slot.failing_since = None);
    }

    /// Fails the requests that have been retried for `limit`. Returns the time that the next one has left, or
    /// `None` if no request remains.
    pub(super) fn give_up(&mut self, error: &Error, limit: Duration) -> Option<Duration> {
        let (now, mut shortest) = (Instant::now(), None::<Duration>);
        for (id, index) in self.unanswered().collect::<Vec<_>>() {
            let slot = &mut self.slots[index];
            let left = limit.saturating_sub(now - *slot.failing_since.get_or_insert(now));
            if left.is_zero() {
                let error = if slot.since.is_some() { in_doubt(error.clone()) } else { error.clone() };
                self.settle(id, Err(error));
            } else {
                shortest = Some(shortest.map_or(left, |shortest| shortest.min(left)));
            }
        }
        shortest
    }

    /// Fails the calls that a server may have, when they can't be repeated safely.
    pub(super) fn give_up_sent_calls(&mut self, error: &Error) {
        let sent = self.unanswered().filter(|(_, slot)| self.slots[*slot].since.is_some());
        for (id, _) in sent.collect::<Vec<_>>() {
            self.settle(id, Err(in_doubt(error.clone())));
        }
    }

    /// Returns a copy of the next request to send over HTTP.
    pub(super) fn next_request(&mut self) -> Option<(Id, Vec<u8>, Option<QueryOptions>)> {
        let (id, slot) = self.unanswered().next()?;
        match self.queries.first_mut() {
            Some(query) => query.is_sent = true,
            None => self.slots[slot].since = Some(self.seen),
        }
        Some((id, self.slots[slot].bytes.clone(), self.queries.first().map(|query| query.options.clone())))
    }

    /// Lets a query be sent again after `delay`. Returns false if it has been retried for `limit`.
    pub(super) fn retry_query(&mut self, number: u64, delay: Duration, limit: Duration) -> bool {
        let Some(query) = self.queries.iter_mut().find(|query| query.number == number) else {
            return false;
        };
        let now = Instant::now();
        let left = limit.saturating_sub(now - *self.slots[query.slot].failing_since.get_or_insert(now));
        (query.is_sent, query.retry_at) = (false, Some(now + delay.min(left)));
        !left.is_zero()
    }

    /// Releases the queries whose delay has passed, and returns when the next delay ends.
    pub(super) fn release_queries(&mut self, now: Instant) -> Option<Instant> {
        self.queries.iter_mut().for_each(|query| query.retry_at = query.retry_at.filter(|at| *at > now));
        self.queries.iter().filter_map(|query| query.retry_at).min()
    }

    /// Returns the longest timeout that a caller has set for a query in flight.
    pub(super) fn extra_time(&self) -> Duration {
        self.queries.iter().filter_map(|query| query.options.timeout).max().unwrap_or_default()
    }
}

#[cold]
fn too_large(bytes: usize, max_bytes: usize) -> Error {
    build!(Refusal {
        status: 413,
        title: "Payload Too Large".to_owned(),
        detail: format!(
            "the request has {bytes} bytes, and a message to the service holds at most {max_bytes}"
        ),
        help: Some(
            "send less data, or raise `max_event` in the definition of the service's pipeline".to_owned()
        ),
    })
    .into()
}

/// Corrects an error that says that a call had no effect, although an earlier attempt may have had one.
fn in_doubt(error: Error) -> Error {
    match error {
        Error::Unreachable { .. } => error.after_sending(),
        // This error names the call that has failed, and what the operator can do.
        error if error.code() == Some(Code::ServiceFailed) => error,
        error if error.is_without_effect() => build!(Refusal {
            status: 504,
            code: Code::OutcomeUnknown,
            title: "Gateway Timeout".to_owned(),
            detail: format!("the call may have been applied: {}", error.text()),
            help: Some("query the service to learn whether it has applied the call".to_owned()),
        })
        .into(),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_as_lone_only_after_a_message_of_one() {
        let mut table = Table::default();
        let mut is_lone_after = |calls| {
            let first = table.next_number();
            (0..calls).for_each(|_| _ = table.try_add(b"1", None, None));
            table.write(&mut Vec::new());
            assert!(!table.expects_lone_request() && table.has_one_message_at_most());
            (first..first + calls).for_each(|number| _ = table.settle(Id::Call(number), Ok((0, b"2"))));
            table.write(&mut Vec::new());
            table.expects_lone_request()
        };
        assert_eq!([1, 64, 2, 1].map(&mut is_lone_after), [true, false, false, true]);
    }

    #[test]
    fn the_threads_of_a_message_need_one_wake_up_and_their_queue_is_reused() {
        let mut table = Table::default();
        let mut send = |calls| {
            let slots: Vec<_> = (0..calls).map(|_| table.try_add(b"1", None, None).expect("room")).collect();
            let queues: Vec<_> = slots.iter().map(|slot| table.wait_queue(*slot).expect("unsent")).collect();
            table.write(&mut Vec::new());
            Arc::as_ptr(&queues[0])
        };
        let (first, second) = (send(3), send(2));
        assert_ne!(first, second);
        (0..5).for_each(|number| assert!(table.settle(Id::Call(number), Ok((0, b"2")))));
        assert_eq!(std::mem::take(&mut table.woken).len(), 2);
        let slot = table.try_add(b"1", None, None).expect("room");
        assert_eq!(table.wait_queue(slot).as_ref().map(Arc::as_ptr), Some(first));
    }
}
