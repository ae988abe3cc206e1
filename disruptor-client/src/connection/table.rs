//! The requests in flight. Their slots and buffers are reused, so that a call allocates nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, Frames, LastReply, MAX_QUERIES, MIN_MESSAGE_BYTES, OK};
use disruptor_api::{Code, Refusal, build};
use smallvec::SmallVec;

use super::calls::Calls;
use super::encoding::Encoding;
use super::requests::QueryOptions;
use super::wait_queues::{WaitQueue, WaitQueues};
use crate::error::{Error, Result};

/// A buffer that one large request or reply has grown beyond this size is freed.
pub(super) const MAX_KEPT_BYTES: usize = 4 << 10;

/// The number of calls that may wait for the first welcome.
const FIRST_CREDIT: usize = 4096;

/// This many calls in flight keep a server busy.
const BUSY_CALLS: u64 = 64;

/// More than an acknowledgement and any frame need, without the frame's name and body.
const OVERHEAD_BYTES: usize = 64;

const MAX_FRAME_BYTES: usize = u32::MAX as usize;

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

/// What a request and its caller share. With a small reply, that is one cache line.
#[derive(Default)]
#[repr(align(64))]
struct Slot {
    state: SlotState,
    /// A query's body, and after a success the reply.
    bytes: SmallVec<u8, 32>,
}

#[derive(Default)]
enum SlotState {
    #[default]
    Unanswered,
    Awaited(Waker),
    /// The caller has dropped its handle.
    Forgotten,
    /// With the reply's sequence.
    Replied(i64),
    Failed(Box<Error>),
}

struct Query {
    number: u64,
    slot: u32,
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
    free: Vec<u32>,
    /// The number of slots that are `Awaited`.
    awaited: usize,
    calls: Calls,
    /// The first call that the current link hasn't sent.
    unsent: u64,
    /// The last acknowledgement that the current link has sent.
    acknowledged: u64,
    queries: Vec<Query>,
    next_query: u64,
    /// The queries that the current link has sent, and that no caller waits for.
    cancelled: Vec<u64>,
    /// By slot: when an unanswered request first had to be retried.
    failing_since: HashMap<u32, Instant>,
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
        self.calls.len() == 0 && self.queries.is_empty()
    }

    /// Whether a new request will probably stay alone. The first of a burst would take a sync of its own if
    /// it were sent at once, and the others would wait for that sync.
    pub(super) fn expects_lone_request(&self) -> bool {
        self.is_empty() && self.last_message_requests <= 1
    }

    /// Whether no more requests are in flight than the last message had.
    pub(super) fn has_one_message_at_most(&self) -> bool {
        self.calls.len() + self.queries.len() <= self.last_message_requests
    }

    /// Whether so many sent calls are unanswered that the next ones needn't leave at once.
    #[inline]
    pub(super) fn keeps_server_busy(&self) -> bool {
        self.unsent >= self.calls.first() + BUSY_CALLS
    }

    #[inline]
    pub(super) fn unsent_calls(&self) -> u64 {
        self.next_number().saturating_sub(self.unsent)
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.awaited > 0 || !self.blocked.is_empty()
    }

    /// Whether the current link hasn't sent the last call, or the last query.
    pub(super) fn has_unsent(&self) -> bool {
        self.unsent < self.next_number() || self.queries.last().is_some_and(|query| !query.is_sent)
    }

    /// Returns the number of requests so far.
    pub(super) fn issued(&self) -> u64 {
        self.next_number() + self.next_query
    }

    pub(super) fn next_number(&self) -> u64 {
        self.calls.next_number()
    }

    pub(super) fn has_issued(&self, id: Id) -> bool {
        match id {
            Id::Call(number) => number < self.next_number(),
            Id::Query(number) => number < self.next_query,
        }
    }

    /// Returns the slot of a new request. If there is no room, `waker` is woken when there may be.
    #[inline]
    pub(super) fn try_add(
        &mut self,
        body: &[u8],
        query: Option<&QueryOptions>,
        waker: Option<&Waker>,
    ) -> Option<u32> {
        if body.len() > MAX_FRAME_BYTES - OVERHEAD_BYTES {
            return Some(
                self.add_failed(too_large(body.len(), self.terms.max_message_bytes - OVERHEAD_BYTES)),
            );
        }
        let is_full = match query {
            Some(_) => self.queries.len() >= MAX_QUERIES,
            None => self.calls.len() >= self.terms.credit,
        };
        if is_full {
            self.blocked.extend(waker.cloned());
            return None;
        }
        let slot = self.free_slot();
        match query {
            Some(options) => {
                self.slots[slot as usize].bytes.extend_from_slice_copy(body);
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
            None => {
                let (number, input) = (self.calls.next_number(), body);
                match self.encoding {
                    Encoding::Json => self.calls.push(Frame::Call { number, input }, slot),
                    Encoding::Binary => self.calls.push(Frame::BinaryCall { number, input }, slot),
                }
            }
        }
        Some(slot)
    }

    /// Returns the slot of a request that fails without being sent.
    pub(super) fn add_failed(&mut self, error: Error) -> u32 {
        let slot = self.free_slot();
        self.slots[slot as usize].state = SlotState::Failed(Box::new(error));
        slot
    }

    /// Returns the slot of a query that only connects, while there is a link.
    pub(super) fn add_connected(&mut self) -> u32 {
        let index = self.free_slot();
        let slot = &mut self.slots[index as usize];
        slot.bytes.extend_from_slice_copy(b"null");
        slot.state = SlotState::Replied(self.seen);
        index
    }

    #[inline]
    fn free_slot(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            u32::try_from(self.slots.len() - 1).expect("so many slots would take 256 GiB")
        })
    }

    pub(super) fn poll_empty(&mut self, waker: &Waker) -> Poll<()> {
        self.block_unless(self.is_empty(), waker)
    }

    pub(super) fn poll_answered_below(&mut self, number: u64, waker: &Waker) -> Poll<()> {
        self.block_unless(self.calls.first() >= number, waker)
    }

    fn block_unless(&mut self, is_ready: bool, waker: &Waker) -> Poll<()> {
        if is_ready {
            return Poll::Ready(());
        }
        self.blocked.push(waker.clone());
        Poll::Pending
    }

    #[inline]
    pub(super) fn has_outcome(&self, index: u32) -> bool {
        matches!(self.slots[index as usize].state, SlotState::Replied(_) | SlotState::Failed(_))
    }

    /// Returns the queue that the outcome of a request will wake. A call that is already sent gets none.
    #[inline]
    pub(super) fn wait_queue(&mut self, index: u32) -> Option<Arc<WaitQueue>> {
        // A task's waker stays, because it mustn't be dropped under the lock.
        if !matches!(self.slots[index as usize].state, SlotState::Unanswered) {
            return None;
        }
        let unsent_calls = self.calls.unanswered(self.calls.sent_end()).rev().map(|(_, slot)| slot);
        unsent_calls.chain(self.queries.iter().rev().map(|query| query.slot)).find(|slot| *slot == index)?;
        let queue = self.wait_queues.join();
        self.slots[index as usize].state = SlotState::Awaited(Arc::clone(&queue).into());
        self.awaited += 1;
        Some(queue)
    }

    /// If the outcome has arrived, appends the reply to `payload`, frees the slot, and returns the sequence.
    #[inline]
    pub(super) fn take_outcome(
        &mut self,
        index: u32,
        payload: &mut Vec<u8>,
    ) -> Option<Result<i64, Box<Error>>> {
        let slot = &mut self.slots[index as usize];
        let outcome = match std::mem::take(&mut slot.state) {
            SlotState::Replied(sequence) => Ok(sequence),
            SlotState::Failed(error) => Err(error),
            state => {
                slot.state = state;
                return None;
            }
        };
        payload.extend_from_slice(&slot.bytes);
        self.release(index);
        Some(outcome)
    }

    /// Makes the outcome of an unanswered request wake `waker`.
    pub(super) fn await_outcome(&mut self, index: u32, waker: &Waker) {
        match &mut self.slots[index as usize].state {
            SlotState::Awaited(old) => old.clone_from(waker),
            state => {
                *state = SlotState::Awaited(waker.clone());
                self.awaited += 1;
            }
        }
    }

    /// Frees a slot as soon as its request is answered. Returns its waker.
    pub(super) fn forget(&mut self, index: u32) -> Option<Waker> {
        match std::mem::replace(&mut self.slots[index as usize].state, SlotState::Forgotten) {
            SlotState::Awaited(waker) => {
                self.awaited -= 1;
                return Some(waker);
            }
            SlotState::Replied(_) | SlotState::Failed(_) => self.release(index),
            SlotState::Unanswered | SlotState::Forgotten => {}
        }
        None
    }

    /// Stops sending a request, whose caller must then [forget](Self::forget) it. Returns true if it is a call that
    /// no server has seen, or a query.
    pub(super) fn cancel(&mut self, index: u32) -> bool {
        let Some((id, _)) = self.unanswered().find(|(_, slot)| *slot == index) else { return false };
        let sent = self.queries.iter().find(|query| query.slot == index && query.is_sent);
        if let Some(query) = sent {
            self.cancelled.push(query.number);
        }
        let is_unseen = !self.may_be_applied(id);
        self.settle(id, Err(Error::data("the request was cancelled")));
        is_unseen
    }

    /// Whether this unanswered request is a call that a server may have.
    fn may_be_applied(&self, id: Id) -> bool {
        matches!(id, Id::Call(number) if number < self.calls.sent_end())
    }

    #[inline]
    fn release(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        slot.state = SlotState::Unanswered;
        slot.bytes.clear();
        if slot.bytes.capacity() > MAX_KEPT_BYTES {
            slot.bytes = SmallVec::new();
        }
        self.free.push(index);
    }

    /// Returns the `since` of a hello.
    pub(super) fn since(&self) -> Option<i64> {
        self.calls.since()
    }

    #[inline]
    pub(super) fn see(&mut self, sequence: i64) {
        self.seen = self.seen.max(sequence);
    }

    /// Lets the server forget the replies that no caller needs.
    #[inline]
    pub(super) fn write_acknowledgement(&mut self, message: &mut Vec<u8>) {
        if self.acknowledged < self.calls.first() {
            self.acknowledged = self.calls.first();
            Frame::Ack { below: self.acknowledged }.encode(message);
        }
    }

    /// Starts over on a new link, which has sent nothing.
    pub(super) fn begin(&mut self, terms: Terms, sequence: i64) {
        (self.terms, self.seen, self.unsent, self.acknowledged) = (terms, sequence, self.calls.first(), 0);
        self.queries.iter_mut().for_each(|query| query.is_sent = false);
        self.cancelled.clear();
        while let Some(query) = self.queries.iter().find(|query| query.options.only_connects) {
            self.settle(Id::Query(query.number), Ok((sequence, b"null")));
        }
        self.woken.append(&mut self.blocked);
    }

    /// Appends unsent requests to a message, as far as the credit and the size of a message allow.
    /// Returns true if the message is full.
    pub(super) fn write(&mut self, message: &mut Vec<u8>) -> bool {
        let mut requests = 0;
        let is_full = self.write_requests(message, &mut requests);
        self.calls.note_sent(self.unsent, self.seen);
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
            self.unsent = self.unsent.max(self.calls.first());
            let number = self.unsent;
            let end = self.calls.first() + self.calls.len().min(self.terms.credit) as u64;
            if number >= end {
                break;
            }
            match self.calls.input(number).map(<[u8]>::len) {
                None => self.unsent += 1,
                // A server with a higher limit may have taken the call before.
                Some(bytes) if bytes > max_bytes => self.fail(Id::Call(number), too_large(bytes, max_bytes)),
                Some(bytes) if fits(message, bytes) => {
                    self.write_acknowledgement(message);
                    let room = (MIN_MESSAGE_BYTES - OVERHEAD_BYTES).saturating_sub(message.len());
                    let (count, frames) = self.calls.run(number, (end - number) as usize, room);
                    message.extend_from_slice(frames);
                    *requests += count;
                    self.unsent += count as u64;
                }
                Some(_) => return true,
            }
        }
        while let Some(query) = self.queries.iter_mut().find(|it| !it.is_sent && it.retry_at.is_none()) {
            let (QueryOptions { timeout, after, name, .. }, body) =
                (&query.options, &self.slots[query.slot as usize].bytes);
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

    /// Stores the successes with which a message begins, and returns the size of their frames.
    pub(super) fn settle_replies(&mut self, message: &[u8]) -> usize {
        let mut frames = Frames::new(message);
        let bytes = loop {
            let offset = frames.offset();
            let (id, outcome) = match frames.next() {
                Some(Ok(Frame::Reply(outcome))) => (Id::Call(outcome.number), outcome),
                Some(Ok(Frame::Answer(outcome))) => (Id::Query(outcome.number), outcome),
                _ => break offset,
            };
            if outcome.status != OK || !self.store(id, Ok((outcome.sequence, outcome.payload))) {
                break offset;
            }
        };
        self.calls.drop_answered();
        bytes
    }

    /// Stores a request's outcome: the sequence and the payload of its reply, or an error. Returns false if no
    /// such request is unanswered.
    pub(super) fn settle(&mut self, id: Id, outcome: Result<(i64, &[u8])>) -> bool {
        let is_stored = self.store(id, outcome.map_err(Box::new));
        self.calls.drop_answered();
        is_stored
    }

    #[inline(always)]
    fn store(&mut self, id: Id, outcome: Result<(i64, &[u8]), Box<Error>>) -> bool {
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
        if !self.failing_since.is_empty() {
            self.failing_since.remove(&index);
        }
        let slot = &mut self.slots[index as usize];
        slot.bytes.clear();
        let state = match outcome {
            Ok((sequence, payload)) => {
                slot.bytes.extend_from_slice_copy(payload);
                SlotState::Replied(sequence)
            }
            Err(error) => SlotState::Failed(error),
        };
        match std::mem::replace(&mut slot.state, state) {
            SlotState::Forgotten => self.release(index),
            SlotState::Awaited(new) => {
                self.awaited -= 1;
                // The threads of a wait queue share their waker.
                if !self.woken.last().is_some_and(|it| it.will_wake(&new)) {
                    self.woken.push(new);
                }
            }
            _ => {}
        }
        true
    }

    /// Fails an unanswered request with an error that may concern only its last attempt.
    fn fail(&mut self, id: Id, error: Error) {
        let error = if self.may_be_applied(id) { in_doubt(error) } else { error };
        self.settle(id, Err(error));
    }

    #[inline(always)]
    fn remove(&mut self, id: Id) -> Option<u32> {
        match id {
            Id::Call(number) => self.calls.take(number),
            Id::Query(number) => {
                let position = self.queries.iter().position(|query| query.number == number)?;
                Some(self.queries.remove(position).slot)
            }
        }
    }

    fn unanswered(&self) -> impl Iterator<Item = (Id, u32)> {
        let calls = self.calls.unanswered(0).map(|(number, slot)| (Id::Call(number), slot));
        self.queries.iter().map(|query| (Id::Query(query.number), query.slot)).chain(calls)
    }

    /// Gives each request its whole time for retries again.
    pub(super) fn renew_patience(&mut self) {
        self.failing_since.clear();
    }

    /// Fails the requests that have been retried for `limit`. Returns the time that the next one has left, or
    /// `None` if no request remains.
    pub(super) fn give_up(&mut self, error: &Error, limit: Duration) -> Option<Duration> {
        let (now, mut shortest) = (Instant::now(), None::<Duration>);
        for (id, index) in self.unanswered().collect::<Vec<_>>() {
            let left = limit.saturating_sub(now - *self.failing_since.entry(index).or_insert(now));
            if left.is_zero() {
                self.fail(id, error.clone());
            } else {
                shortest = Some(shortest.map_or(left, |shortest| shortest.min(left)));
            }
        }
        shortest
    }

    /// Fails the calls that a server may have, when they can't be repeated safely.
    pub(super) fn give_up_sent_calls(&mut self, error: &Error) {
        let sent = self.unanswered().filter(|(id, _)| self.may_be_applied(*id));
        for (id, _) in sent.collect::<Vec<_>>() {
            self.fail(id, error.clone());
        }
    }

    /// Fails all calls, and leaves the queries.
    pub(super) fn give_up_calls(&mut self, error: &Error) {
        for (number, _) in self.calls.unanswered(0).collect::<Vec<_>>() {
            self.fail(Id::Call(number), error.clone());
        }
    }

    /// Returns a copy of the next request to send over HTTP.
    pub(super) fn next_request(&mut self) -> Option<(Id, Vec<u8>, Option<QueryOptions>)> {
        if let Some(query) = self.queries.first_mut() {
            query.is_sent = true;
            let body = self.slots[query.slot as usize].bytes.to_vec();
            return Some((Id::Query(query.number), body, Some(query.options.clone())));
        }
        let number = self.calls.first();
        let input = self.calls.input(number)?.to_vec();
        self.calls.note_sent(number + 1, self.seen);
        Some((Id::Call(number), input, None))
    }

    /// Lets a query be sent again after `delay`. Returns false if it has been retried for `limit`.
    pub(super) fn retry_query(&mut self, number: u64, delay: Duration, limit: Duration) -> bool {
        let Some(query) = self.queries.iter_mut().find(|query| query.number == number) else {
            return false;
        };
        let now = Instant::now();
        let left = limit.saturating_sub(now - *self.failing_since.entry(query.slot).or_insert(now));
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
