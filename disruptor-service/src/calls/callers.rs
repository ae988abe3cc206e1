//! Who waits for which replies. A reply finds its caller by its position in the log.
//!
//! Single calls with consecutive sequences share a *block*: one `Promise` that holds all their answers. The
//! block is *open* while further calls may join it.
//!
//! After a disk failure, the log reopens its journal, and reuses the sequences of the calls that were *lost*.
//! A call's `Receipt` tells whether its journal has failed, and from which sequence on.

use std::collections::VecDeque;
use std::sync::Arc;

use disruptor_engine::Receipt;
use disruptor_journal::Sequence;

use super::clients::{Mailbox, Resumed};
use super::pending::{Deadline, Pending, Promise};
use crate::base::error::CallError;

/// The maximum number of single calls that share a block. A caller that keeps its handle keeps the block.
const MAX_BLOCK_CALLS: Sequence = 1_024;

/// Where the replies to calls with consecutive sequences go.
pub(crate) enum Target<R> {
    /// Each call has its own handle.
    Singles(Promise<R>),
    /// One handle gets all replies at once.
    Batch { promise: Promise<Vec<R>>, so_far: Vec<R> },
    /// A client's connection. `number` is that of the next call.
    Connection { mailbox: Arc<Mailbox<R>>, number: u64 },
}

/// Calls with consecutive sequences, whose replies have one target.
struct Caller<R> {
    /// The sequence of the next call that needs a reply, and the sequence after the last call.
    next: Sequence,
    end: Sequence,
    /// True if a disk failure has lost the calls from `end` on.
    is_cut: bool,
    /// The receipt of any of the calls. The same journal took them all.
    receipt: Receipt,
    target: Target<R>,
}

impl<R> Caller<R> {
    fn awaits_replies(&self) -> bool {
        self.next < self.end
    }

    /// Passes on this caller's replies. The first of `replies` belongs to the call at `sequence`, which must
    /// be at most `self.next`. Replies before `self.next` have no caller, and are dropped. Replies beyond the
    /// caller's last call stay in `replies`.
    fn take_replies(&mut self, sequence: Sequence, replies: &mut impl ExactSizeIterator<Item = R>) {
        let calls_without_caller = (self.next - sequence) as usize;
        replies.by_ref().take(calls_without_caller).for_each(drop);
        let awaited = (self.end - self.next) as usize;
        self.answer(replies.by_ref().take(awaited));
    }

    /// Passes on the replies to the next calls.
    fn answer(&mut self, replies: impl ExactSizeIterator<Item = R>) {
        let first = self.next;
        let count = replies.len();
        self.next += count as Sequence;
        match &mut self.target {
            Target::Singles(promise) => promise.answer(first, replies),
            Target::Batch { promise, so_far } => {
                so_far.extend(replies);
                // A batch is answered only as a whole. If a disk failure has lost some of its calls,
                // `remove_oldest` fails it instead.
                let has_all_replies = self.next == self.end && !self.is_cut;
                if has_all_replies {
                    let first_of_batch = self.end - so_far.len() as Sequence;
                    promise.answer(first_of_batch, [std::mem::take(so_far)].into_iter());
                }
            }
            Target::Connection { mailbox, number } => {
                mailbox.add(*number, first, replies);
                *number += count as u64;
            }
        }
    }

    /// Stops expecting replies to the calls that a disk failure has lost.
    fn cut_lost_calls(&mut self) {
        if let Some(first_lost) = self.receipt.lost_from()
            && first_lost < self.end
        {
            self.end = first_lost;
            self.is_cut = true;
        }
    }

    /// If this caller waits for the single call at `refused`, fails that call with `refusal`, and the
    /// unanswered calls before it with `interrupted`. Does nothing for a batch or a connection.
    fn refuse_single(&mut self, refused: Sequence, refusal: &CallError, interrupted: &CallError) {
        let Target::Singles(promise) = &mut self.target else { return };
        if (self.next..self.end).contains(&refused) {
            // Calls get their outcomes in order, so the earlier ones must be interrupted first.
            let calls_before_refused = (refused - self.next) as usize;
            promise.fail(calls_before_refused, interrupted.clone());
            promise.fail(1, refusal.clone());
        }
    }

    /// Fails the calls that have no reply.
    fn fail(self, error: &CallError) {
        match self.target {
            Target::Singles(mut promise) => {
                let all_remaining = usize::MAX;
                promise.fail(all_remaining, error.clone());
            }
            Target::Batch { promise, .. } => promise.complete(Err(error.clone())),
            // This ends the connection. Its client then connects again, and resends its unanswered calls.
            Target::Connection { mailbox, .. } => mailbox.close(),
        }
    }
}

/// A request that the collector answers once it has seen the entries below `end`.
pub(crate) struct Waiting<T> {
    pub(crate) end: Sequence,
    /// The receipt of the entry before `end`, or of a later one.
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

/// The callers that are waiting.
pub(crate) struct Callers<R> {
    /// The callers of calls that aren't retries, by ascending sequence.
    new_calls: VecDeque<Caller<R>>,
    /// True if the last caller has a block that may take further calls.
    has_open_block: bool,
    /// The callers whose id was already in the log.
    pub(crate) retries: Vec<Waiting<Promise<R>>>,
    pub(crate) connects: Vec<Waiting<Connect<R>>>,
}

impl<R> Callers<R> {
    pub(crate) fn new() -> Self {
        Self { new_calls: VecDeque::new(), has_open_block: false, retries: Vec::new(), connects: Vec::new() }
    }

    /// Registers `target` for the replies to the calls with the sequences `first..=receipt.sequence()`.
    pub(crate) fn push(&mut self, first: Sequence, receipt: &Receipt, target: Target<R>) {
        // Later single calls must not join a block that began before these calls.
        self.seal();
        let end = receipt.sequence() + 1;
        assert!(first < end, "a caller waits for at least one call");
        let receipt = receipt.clone();
        self.new_calls.push_back(Caller { next: first, end, is_cut: false, receipt, target });
    }

    /// Adds the caller of the receipt's call. Consecutive single calls share a block of answers, so most of
    /// them allocate nothing.
    #[inline]
    pub(crate) fn push_single(&mut self, receipt: &Receipt, deadline: Deadline) -> Pending<R> {
        let sequence = receipt.sequence();
        if !self.can_join_open_block(sequence, receipt) {
            self.push(sequence, receipt, Target::Singles(Promise::new()));
            self.has_open_block = true;
        }
        let Some(Caller { end, target: Target::Singles(promise), .. }) = self.new_calls.back_mut() else {
            unreachable!("the last caller has an open block")
        };
        *end = sequence + 1;
        promise.add(deadline)
    }

    /// Whether the single call with this sequence and receipt can share the block of the calls before it.
    #[inline]
    fn can_join_open_block(&self, sequence: Sequence, receipt: &Receipt) -> bool {
        if !self.has_open_block {
            return false;
        }
        let Some(last) = self.new_calls.back() else { return false };
        let is_consecutive = last.end == sequence;
        let has_room = last.end - last.next < MAX_BLOCK_CALLS;
        // A block has only one receipt to tell which of its calls are lost, so it can't span two journals.
        is_consecutive && has_room && !last.receipt.is_of_other_journal(receipt)
    }

    /// Closes the block of answers that the latest single calls share, so that the next call begins a new
    /// block. This starts the timeouts of the block's calls.
    pub(crate) fn seal(&mut self) {
        let had_open_block = std::mem::take(&mut self.has_open_block);
        if had_open_block && let Some(Caller { target: Target::Singles(promise), .. }) = self.new_calls.back()
        {
            promise.seal();
        }
    }

    /// Moves all callers of `later`, whose calls follow those of this list, to the end of this list.
    pub(crate) fn append(&mut self, later: &mut Self) {
        // Close the open block of `later`, which starts the timeouts of its calls. No call can join that
        // block once it has moved.
        later.seal();
        self.new_calls.append(&mut later.new_calls);
        self.retries.append(&mut later.retries);
        self.connects.append(&mut later.connects);
    }

    /// Fails the callers whose calls were lost in a disk failure. The log reuses those sequences, so this
    /// must happen before any later reply is passed on.
    pub(crate) fn fail_lost(&mut self) {
        self.fail_lost_new_calls();
        for retry in self.retries.extract_if(.., |it| it.receipt.is_lost()) {
            retry.request.complete(Err(CallError::lost()));
        }
        for connect in self.connects.extract_if(.., |it| it.receipt.is_lost()) {
            connect.request.promise.complete(Err(CallError::Recovering));
        }
    }

    /// The part of `fail_lost` for the callers of new calls.
    fn fail_lost_new_calls(&mut self) {
        let Some(oldest) = self.new_calls.front() else { return };
        // A failed journal is replaced by a new one. So if the oldest caller's journal hasn't failed, no
        // later caller has lost a call either.
        if oldest.receipt.lost_from().is_none() {
            return;
        }
        for mut caller in std::mem::take(&mut self.new_calls) {
            caller.cut_lost_calls();
            if caller.awaits_replies() {
                // The caller's remaining calls are in the log, and still get replies. After the last of those
                // replies, `remove_oldest` fails any lost calls.
                self.new_calls.push_back(caller);
            } else {
                caller.fail(&CallError::lost());
            }
        }
    }

    /// Returns the sequence of the first call that needs a reply, or `Sequence::MAX` if nobody waits.
    pub(crate) fn next(&self) -> Sequence {
        self.new_calls.front().map_or(Sequence::MAX, |caller| caller.next)
    }

    /// Passes on the replies to consecutive calls, starting with the call at `sequence`. Some of these calls
    /// may have no caller.
    pub(crate) fn answer(&mut self, mut sequence: Sequence, replies: &mut impl ExactSizeIterator<Item = R>) {
        while let Some(caller) = self.new_calls.front_mut()
            && caller.next < sequence + replies.len() as Sequence
        {
            if caller.next < sequence {
                // The replies have passed this caller's next call without answering it. A caller gets its
                // replies in order, so it can get no more. `remove_oldest` fails its calls as lost.
                self.remove_oldest();
                continue;
            }
            caller.take_replies(sequence, replies);
            if caller.awaits_replies() {
                // The replies have run out.
                return;
            }
            sequence = caller.next;
            self.remove_oldest();
        }
    }

    /// Removes the oldest caller of new calls. Any of its calls that have no reply fail as lost.
    fn remove_oldest(&mut self) {
        let caller = self.new_calls.pop_front().expect("the queue isn't empty");
        let has_lost_calls_in_disk_failure = caller.is_cut;
        if has_lost_calls_in_disk_failure || caller.awaits_replies() {
            caller.fail(&CallError::lost());
        }
    }

    /// Fails all callers. Calls and retries get `Interrupted`, which leaves open whether a call was applied.
    /// Open connections are closed, and clients that are connecting get `Recovering`.
    ///
    /// `refused` is the sequence of a call that the service has skipped, and that certainly had no effect.
    /// Its retries get `Invalid` instead. So does its caller, if it was a single call.
    pub(crate) fn interrupt(self, reason: &dyn std::fmt::Display, refused: Option<Sequence>) {
        let interrupted = CallError::interrupted(reason);
        let refusal = CallError::Invalid { reason: reason.to_string() };
        for mut caller in self.new_calls {
            if let Some(refused) = refused {
                caller.refuse_single(refused, &refusal, &interrupted);
            }
            caller.fail(&interrupted);
        }
        for Waiting { end, request, .. } in self.retries {
            // A retry waits for the entries up to and including its original call.
            let retried_call = end - 1;
            let error = if Some(retried_call) == refused { &refusal } else { &interrupted };
            request.complete(Err(error.clone()));
        }
        for connect in self.connects {
            connect.request.promise.complete(Err(CallError::Recovering));
        }
    }
}
