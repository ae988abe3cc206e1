//! Who waits for which replies. A reply finds its waiter by its position in the log.
//!
//! After a disk failure, the log reopens its journal, and reuses the sequences of the calls that were lost. A
//! call's `Receipt` tells whether its journal has failed, and from which sequence on.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use disruptor_engine::Receipt;
use disruptor_journal::Sequence;

use super::clients::{Mailbox, Resumed};
use super::pending::{Deadline, Pending, Promise};
use crate::base::error::CallError;

/// The maximum number of single calls that share a block. A caller that keeps its handle keeps the block.
const MAX_BLOCK_CALLS: Sequence = 1_024;

/// Where the replies to calls with consecutive sequences go.
pub(crate) enum ReplySink<R> {
    /// Each call has its own handle.
    Singles(Promise<R>),
    /// One handle gets all replies at once.
    Batch { promise: Promise<Vec<R>>, so_far: Vec<R> },
    /// A client's connection. `number` is that of the next call.
    Connection { mailbox: Arc<Mailbox<R>>, number: u64 },
}

/// Calls with consecutive sequences, whose replies have one sink.
struct Waiter<R> {
    /// The sequences of the calls that still need a reply. The range is empty if no call does.
    awaited: Range<Sequence>,
    /// True if a disk failure has lost the calls from `awaited.end` on. They fail when the waiter is removed,
    /// after its surviving calls have got their replies.
    has_lost_calls: bool,
    /// The receipt of any of the calls. The same journal took them all.
    receipt: Receipt,
    sink: ReplySink<R>,
}

impl<R> Waiter<R> {
    /// Takes the replies that this waiter awaits out of `replies`, and passes them on. Earlier replies are
    /// dropped, and later ones stay in `replies`.
    ///
    /// `start` is the sequence of the first of `replies`, and must be at most `self.awaited.start`.
    fn take_replies(&mut self, start: Sequence, replies: &mut impl ExactSizeIterator<Item = R>) {
        let calls_without_caller = (self.awaited.start - start) as usize;
        replies.by_ref().take(calls_without_caller).for_each(drop);
        let awaited_calls = (self.awaited.end - self.awaited.start) as usize;
        self.answer(replies.by_ref().take(awaited_calls));
    }

    /// Passes `replies` to `self.sink`. They belong to the first calls in `self.awaited`, in order.
    fn answer(&mut self, replies: impl ExactSizeIterator<Item = R>) {
        let first = self.awaited.start;
        let count = replies.len();
        self.awaited.start += count as Sequence;
        match &mut self.sink {
            ReplySink::Singles(promise) => promise.answer(first, replies),
            ReplySink::Batch { promise, so_far } => {
                so_far.extend(replies);
                // A batch is answered only as a whole. If a disk failure has lost some of its calls, the
                // batch gets no answer here, and fails later.
                if self.awaited.start == self.awaited.end && !self.has_lost_calls {
                    let first_of_batch = self.awaited.end - so_far.len() as Sequence;
                    promise.answer(first_of_batch, [std::mem::take(so_far)].into_iter());
                }
            }
            ReplySink::Connection { mailbox, number } => {
                mailbox.add(*number, first, replies);
                *number += count as u64;
            }
        }
    }

    /// Fails the single call with the sequence `refused` with `refusal`, if this waiter awaits it. Does
    /// nothing for a batch or a connection.
    fn refuse_single(&mut self, refused: Sequence, refusal: &CallError, interrupted: &CallError) {
        let ReplySink::Singles(promise) = &mut self.sink else { return };
        if self.awaited.contains(&refused) {
            promise.fail((refused - self.awaited.start) as usize, interrupted.clone());
            promise.fail(1, refusal.clone());
        }
    }

    fn fail(self, error: &CallError) {
        match self.sink {
            ReplySink::Singles(mut promise) => promise.fail_remaining(error.clone()),
            ReplySink::Batch { promise, .. } => promise.complete(Err(error.clone())),
            // This ends the connection. Its client then connects again, and resends its unanswered calls.
            ReplySink::Connection { mailbox, .. } => mailbox.close(),
        }
    }
}

/// A request that the collector answers once it has seen the entry at `for_sequence`.
pub(crate) struct Waiting<T> {
    pub(crate) for_sequence: Sequence,
    /// The receipt of that entry, or of a later one.
    pub(crate) receipt: Receipt,
    pub(crate) request: T,
}

/// A client that connects.
pub(crate) struct Connect<R> {
    pub(crate) client: u128,
    /// It has sent its unanswered calls after it saw this sequence.
    pub(crate) since: Option<Sequence>,
    pub(crate) promise: Promise<Resumed<R>>,
}

pub(crate) struct Callers<R> {
    /// The waiters of calls that aren't retries, by ascending sequence.
    new_calls: VecDeque<Waiter<R>>,
    /// True if the last waiter has a block that may take further calls.
    has_open_block: bool,
    /// The waiters whose id was already in the log.
    pub(crate) retries: Vec<Waiting<Promise<R>>>,
    pub(crate) connects: Vec<Waiting<Connect<R>>>,
}

impl<R> Callers<R> {
    pub(crate) fn new() -> Self {
        Self { new_calls: VecDeque::new(), has_open_block: false, retries: Vec::new(), connects: Vec::new() }
    }

    /// Registers `sink` for the replies to the calls with the sequences `first..=receipt.sequence()`.
    pub(crate) fn push(&mut self, first: Sequence, receipt: &Receipt, sink: ReplySink<R>) {
        // Only the last waiter's `Promise` can take further single calls, and `sink` becomes the last
        // waiter.
        self.close_block_and_start_timeouts();
        let end = receipt.sequence() + 1;
        assert!(first < end, "a caller waits for at least one call");
        let receipt = receipt.clone();
        self.new_calls.push_back(Waiter { awaited: first..end, has_lost_calls: false, receipt, sink });
    }

    #[inline]
    pub(crate) fn push_single(&mut self, receipt: &Receipt, deadline: Deadline) -> Pending<R> {
        let sequence = receipt.sequence();
        if !self.can_join_open_block(sequence, receipt) {
            self.push(sequence, receipt, ReplySink::Singles(Promise::new()));
            self.has_open_block = true;
        }
        let Some(Waiter { awaited, sink: ReplySink::Singles(promise), .. }) = self.new_calls.back_mut()
        else {
            unreachable!("the last caller has an open block")
        };
        awaited.end = sequence + 1;
        promise.add(deadline)
    }

    /// Whether a single call can share the `Promise` of the single calls just before it.
    #[inline]
    fn can_join_open_block(&self, sequence: Sequence, receipt: &Receipt) -> bool {
        let Some(last) = self.new_calls.back().filter(|_| self.has_open_block) else { return false };
        let is_consecutive = last.awaited.end == sequence;
        let has_room = last.awaited.end - last.awaited.start < MAX_BLOCK_CALLS;
        // A block keeps one receipt to learn of lost calls. That receipt covers only its own journal, and the
        // log opens another journal after a disk failure. So all calls of a block need the same journal.
        is_consecutive && has_room && !last.receipt.is_of_other_journal(receipt)
    }

    /// Lets no further call join the last block, and starts the timeouts of its calls.
    pub(crate) fn close_block_and_start_timeouts(&mut self) {
        if std::mem::take(&mut self.has_open_block)
            && let Some(Waiter { sink: ReplySink::Singles(promise), .. }) = self.new_calls.back()
        {
            promise.start_timeouts();
        }
    }

    /// Moves all waiters of `later`, whose calls follow those of this list, to the end of this list.
    pub(crate) fn append(&mut self, later: &mut Self) {
        later.close_block_and_start_timeouts();
        self.new_calls.append(&mut later.new_calls);
        self.retries.append(&mut later.retries);
        self.connects.append(&mut later.connects);
    }

    /// Fails the waiters whose calls were lost in a disk failure. The log reuses those sequences, so this
    /// must happen before any later reply is passed on.
    pub(crate) fn fail_lost(&mut self) {
        self.fail_lost_new_calls();
        for retry in self.retries.extract_if(.., |retry| retry.receipt.is_lost()) {
            retry.request.complete(Err(CallError::lost()));
        }
        for connect in self.connects.extract_if(.., |connect| connect.receipt.is_lost()) {
            connect.request.promise.complete(Err(CallError::Recovering));
        }
    }

    /// Stops waiting for the calls in `new_calls` that a disk failure has lost. A waiter with no surviving
    /// call fails at once.
    fn fail_lost_new_calls(&mut self) {
        // `lost_from` is `None` if the disk hasn't failed since the oldest call was published. Then no later
        // call is lost either.
        if self.new_calls.front().is_none_or(|oldest| oldest.receipt.lost_from().is_none()) {
            return;
        }
        for mut waiter in std::mem::take(&mut self.new_calls) {
            if let Some(first_lost) = waiter.receipt.lost_from()
                && first_lost < waiter.awaited.end
            {
                waiter.awaited.end = first_lost;
                waiter.has_lost_calls = true;
            }
            if !waiter.awaited.is_empty() {
                // Keep the waiter for its surviving calls. Its lost calls fail once the others have replies.
                self.new_calls.push_back(waiter);
            } else {
                waiter.fail(&CallError::lost());
            }
        }
    }

    /// Returns the sequence of the first call that needs a reply, or `Sequence::MAX` if nobody waits.
    pub(crate) fn first_awaited(&self) -> Sequence {
        self.new_calls.front().map_or(Sequence::MAX, |waiter| waiter.awaited.start)
    }

    /// Passes each of `replies` to the waiter that awaits it. They are the replies to consecutive calls, from
    /// the sequence `first` on. Some of these calls may have no waiter.
    pub(crate) fn answer(&mut self, first: Sequence, replies: &mut impl ExactSizeIterator<Item = R>) {
        let mut replies_start = first;
        let mut last_mailbox = None::<Arc<Mailbox<R>>>;
        while let Some(waiter) = self.new_calls.front_mut() {
            if waiter.awaited.start >= replies_start + replies.len() as Sequence {
                break;
            }
            if waiter.awaited.start < replies_start {
                // `replies` begin after the reply that this waiter needs next. A waiter gets its replies only
                // in order, so its remaining calls must fail.
                self.remove_oldest_and_fail_unanswered();
                continue;
            }
            waiter.take_replies(replies_start, replies);
            if let ReplySink::Connection { mailbox, .. } = &waiter.sink
                && last_mailbox.as_ref().is_none_or(|last| !Arc::ptr_eq(last, mailbox))
                && let Some(earlier) = last_mailbox.replace(Arc::clone(mailbox))
            {
                earlier.wake();
            }
            if !waiter.awaited.is_empty() {
                break;
            }
            replies_start = waiter.awaited.start;
            self.remove_oldest_and_fail_unanswered();
        }
        // This thread serves only one socket, so that many connections still spread over the server's
        // threads.
        if let Some(last) = last_mailbox {
            last.send_or_wake();
        }
    }

    fn remove_oldest_and_fail_unanswered(&mut self) {
        let waiter = self.new_calls.pop_front().expect("the queue isn't empty");
        if waiter.has_lost_calls || !waiter.awaited.is_empty() {
            waiter.fail(&CallError::lost());
        }
    }

    /// Fails all waiters. Calls and retries get `Interrupted`, which leaves open whether they were applied.
    ///
    /// `refused` is the sequence of a call that the service has skipped, so that it certainly had no effect.
    /// That call gets `Invalid` instead if it was a single call, and its retries always do.
    pub(crate) fn interrupt(self, reason: &dyn std::fmt::Display, refused: Option<Sequence>) {
        let interrupted = CallError::interrupted(reason);
        let refusal = CallError::Invalid { reason: reason.to_string() };
        for mut waiter in self.new_calls {
            if let Some(refused) = refused {
                waiter.refuse_single(refused, &refusal, &interrupted);
            }
            waiter.fail(&interrupted);
        }
        for Waiting { for_sequence: retried_call, request, .. } in self.retries {
            let error = if Some(retried_call) == refused { &refusal } else { &interrupted };
            request.complete(Err(error.clone()));
        }
        for connect in self.connects {
            connect.request.promise.complete(Err(CallError::Recovering));
        }
    }
}
