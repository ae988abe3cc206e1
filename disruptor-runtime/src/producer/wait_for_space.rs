//! How a claim gets its slots: immediately, after a wait, or not at all.

use std::mem::needs_drop;
use std::time::Duration;

use super::write::{abort, closed};
use super::{Producer, ProducerTypes, SlowPath};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::control::{EndCause, State};
use crate::error::{Closed, TooLarge, TryPublishError};
use crate::lap::Lap;
use crate::memory::{AnyMemory, Memory};
use crate::progress::{self, END, HALT, LAST};
use crate::publication::{Claimant, Publication, Refused};
use crate::self_publish::{self, PollerTimeout};
use crate::sync::thread;
use crate::wait::{self, Idle, UNDECLARED_PARK, Wait, next_poll};

/// Claims the next slots. If that fails, `$otherwise` runs on the slow path, and returns either the claim or
/// an error for the caller.
///
/// This is a macro, not a function that returns a `Result`, to keep the fast path short. With such a
/// function, the compiler would merge the fast and slow paths at its return, and then test the `Result` again
/// for every event.
macro_rules! granted {
    // The lap is loaded before the claim, so that a loop can keep it in a register.
    (with lap $producer:ident.$claim:ident($count:expr), |$slow:ident, $refused:ident| $otherwise:expr) => {{
        let lap = $producer.claimant.lap;
        match $crate::publication::Publication::$claim(
            $producer.memory.head(),
            &mut $producer.claimant,
            $count,
        ) {
            Ok(claim) => (claim, lap),
            Err($refused) => ($producer.on_slow_path(|$slow| $otherwise)?, $producer.claimant.lap),
        }
    }};
    ($producer:ident.$claim:ident($count:expr), |$slow:ident, $refused:ident| $otherwise:expr) => {
        match $crate::publication::Publication::$claim(
            $producer.memory.head(),
            &mut $producer.claimant,
            $count,
        ) {
            Ok(claim) => claim,
            Err($refused) => $producer.on_slow_path(|$slow| $otherwise)?,
        }
    };
}

pub(super) use granted;

impl<Types: ProducerTypes> Producer<Types> {
    #[inline(always)]
    pub(super) fn check_size(&self, count: usize) -> Result<(), TooLarge> {
        let ring = self.memory.ring();
        if count <= ring { Ok(()) } else { Err(TooLarge { requested: count, ring }) }
    }
}

impl<Types: ProducerTypes> SlowPath<'_, Types> {
    /// Claims the next slots, and waits while there is no room.
    pub(super) fn claim_or_wait(&mut self, count: usize) -> Result<Sequence, Closed> {
        match self.memory.head().claim(self.claimant, count) {
            Ok(claim) => Ok(claim),
            Err(pending) => self.wait_for_room(pending, count),
        }
    }

    /// Waits until the stages have finished with the slots that a claim needs.
    #[cold]
    #[inline(never)]
    pub(super) fn wait_for_room(
        &mut self,
        pending: Option<Sequence>,
        count: usize,
    ) -> Result<Sequence, Closed> {
        self.settle();
        if Types::MULTI_PRODUCER && self.claimant.is_diverted() {
            debug_assert!(pending.is_none(), "a producer that gives way hasn't claimed ahead");
            return self.give_way(count);
        }
        let Some(claim) = pending else { return Err(self.closed()) };
        if self.is_beyond_the_last(claim, count) {
            // The pipeline has run out of sequences, so close it. No later claim can succeed either.
            give_up(self.memory, claim, count);
            return Err(self.closed());
        }
        let must_pass = self.must_pass(claim, count);
        let mut pending =
            Pending { memory: self.memory, claim, must_pass, count, gates: &mut self.cold.gates };
        let mut polls: u32 = 0;
        let mut timeout = None;
        loop {
            let head = self.memory.head();
            // Read the closed flag before polling the gates. The claim is then abandoned only if a poll after
            // the close found no room.
            let closed = head.is_closed();
            let (word, room) = pending.poll();
            if room && grant(self.memory, self.claimant, (claim, count), word) {
                std::mem::forget(pending);
                self.note_turns();
                return Ok(claim);
            }
            // With several producers, a close alone doesn't abandon the claim. Other producers may hold later
            // claims, and the draining stages still free slots for all of them. The claim is abandoned only
            // when the pipeline is halted or the slowest gate has ended, because then no later claim can get
            // room either.
            if word & (END | HALT) != 0 || is_halted(self.memory) || (closed && !Types::MULTI_PRODUCER) {
                pending.give_up();
                return Err(self.closed());
            }
            // Computing the timeout once is enough. The claim doesn't change, and this thread's own stages
            // can't advance while the thread waits here.
            let timeout = timeout.get_or_insert_with(|| PollerTimeout::new(self.memory, must_pass));
            let left = timeout.left();
            let mut waits_for_itself = || {
                self_publish::refuses(self.memory, must_pass)
                    || self_publish::refuses_nested(self.memory, must_pass, || pending.poll().0)
            };
            if (polls == 0 && waits_for_itself())
                || (left == Some(Duration::ZERO) && timeout.refuses(self.memory, must_pass))
            {
                pending.give_up();
                return Err(self.closed());
            }
            wake_if_parked(self.memory);
            let over = || (!Types::MULTI_PRODUCER && head.is_closed()) || is_halted(self.memory);
            idle(self.memory, &mut self.cold.wait, polls, left, (&*pending.gates, must_pass, &over));
            polls = next_poll(polls);
        }
    }

    /// Claims the next slots if there is room for them.
    pub(super) fn try_claim(&mut self, count: usize) -> Result<Sequence, Refused> {
        match self.memory.head().try_claim(self.claimant, count) {
            Ok(claim) => Ok(claim),
            Err(refused) => self.poll_and_claim(refused, count),
        }
    }

    /// Polls the gates and retries, for callers that don't wait. Returns the error to report if there is
    /// still no room.
    #[cold]
    #[inline(never)]
    pub(super) fn retry_claim(
        &mut self,
        refused: Refused,
        count: usize,
    ) -> Result<Sequence, TryPublishError> {
        self.poll_and_claim(refused, count).map_err(|refused| match refused {
            Refused::Full => TryPublishError::Full,
            Refused::Closed => TryPublishError::Closed(self.closed()),
        })
    }

    /// Polls the gates and retries the claim. The first attempt used a cached limit, and the stages may have
    /// freed slots since then.
    pub(super) fn poll_and_claim(&mut self, refused: Refused, count: usize) -> Result<Sequence, Refused> {
        self.settle();
        if refused == Refused::Closed {
            return Err(refused);
        }
        let head = self.memory.head();
        loop {
            if self.is_beyond_the_last(self.claimant.next, count) {
                return Err(Refused::Closed);
            }
            let must_pass = self.must_pass(self.claimant.next, count);
            let word = self.cold.gates.poll(self.memory, must_pass, self.memory.ring());
            if progress::count(word) <= must_pass {
                wake_if_parked(self.memory);
                return Err(if word & END != 0 { Refused::Closed } else { Refused::Full });
            }
            if !grant(self.memory, self.claimant, (self.claimant.next, count), word) {
                return Err(Refused::Closed);
            }
            if !Types::MULTI_PRODUCER {
                return Ok(self.claimant.next);
            }
            match head.try_claim(self.claimant, count) {
                // Other producers claimed the slots first, but there may still be room after their claims.
                Err(Refused::Full) => {}
                granted_or_closed => return granted_or_closed,
            }
        }
    }

    /// Returns true, and closes the pipeline, if there are no sequences left for this claim.
    fn is_beyond_the_last(&self, claim: Sequence, count: usize) -> bool {
        let is_beyond = claim + count as i64 > LAST;
        if is_beyond {
            self.memory.cold().control.end_by(EndCause::NoSequence);
            self.memory.close();
        }
        is_beyond
    }

    /// The sequence that every stage must have handled before these slots may be written again.
    pub(super) fn must_pass(&self, claim: Sequence, count: usize) -> Sequence {
        claim + count as i64 - self.memory.ring() as i64 - 1
    }

    pub(super) fn closed(&self) -> Closed {
        closed(self.memory)
    }
}

/// Raises the claimant's limit as far as the gates allow. Call this once there is room for the claim. Returns
/// false once the stream is closed.
///
/// A single producer finds its slots from a base address that is valid for one lap of the ring, so its limit
/// never extends past the current lap. A batch that wraps around the ring therefore always calls this
/// function, and so does the claim after it. The new lap and the new limit must take effect together, so the
/// caller must not run code that may panic before it returns to the producer.
fn grant<M: Memory>(
    memory: &M,
    claimant: &mut Claimant,
    (claim, count): (Sequence, usize),
    word: i64,
) -> bool {
    let ring = memory.ring() as i64;
    let mut limit = (progress::count(word) + ring).min(LAST);
    let mut is_sampled = false;
    if let Some(samples) = memory.cold().control.samples.get() {
        let due;
        (due, is_sampled) =
            samples.claimed(claim..claim + count as i64, memory.ring(), !M::Head::MULTI_PRODUCER);
        limit = limit.min(due);
    }
    if !M::Head::MULTI_PRODUCER {
        claimant.lap = Lap::new(memory.slot(claim as usize), claim);
        limit = limit.min((claim | (ring - 1)) + 1);
    }
    let granted = memory.head().grant(claimant, limit);
    if is_sampled {
        // If a single producer aborts this claim, its next one must replace the sample.
        memory.head().refuse_next_claim();
    }
    // A stage that parks sets a flag in the limit to force the next claim onto this path. `grant` has just
    // cleared that flag, so wake the stage now.
    memory.published().notify_dozing();
    granted
}

/// Wakes stages that are parked although the ring is full. A stage can only be in that state if it missed the
/// wake-up for the latest events.
fn wake_if_parked<M: Memory>(memory: &M) {
    if !M::Head::MULTI_PRODUCER && memory.head().refuses_claims() {
        memory.published().notify();
    }
}

/// Waits briefly, using `wait`, for the gates to pass `must_pass`. The wait may slightly exceed `left`, and
/// stops once `over` returns true.
#[inline]
pub(super) fn idle<M: Memory, G: Barrier<M>, W: Wait>(
    memory: &M,
    wait: &mut W,
    polls: u32,
    left: Option<Duration>,
    (gates, must_pass, over): (&G, Sequence, &dyn Fn() -> bool),
) {
    match wait.idle(polls) {
        Idle::Look | Idle::Timeout => {}
        Idle::Park(limit) => {
            let limit = limit.into_iter().chain(left).min();
            wait::park(wait, memory, (gates, must_pass), limit, over);
        }
    }
}

/// True once the pipeline is halted. This reads the pipeline's state, because the halt flag in the gates'
/// progress words can get lost. A poller that is handling events during the halt overwrites the flag in its
/// word, and may never be polled again.
pub(super) fn is_halted<M: Memory>(memory: &M) -> bool {
    memory.cold().control.state() == State::Halted
}

/// Abandons a claim that will never get room. The stream ends before that claim's first sequence.
fn give_up<M: Memory>(memory: &M, claim: Sequence, count: usize) {
    if M::Head::MULTI_PRODUCER && needs_drop::<M::Event>() {
        memory.cold().control.end.give_up(claim..claim + count as i64);
    }
    memory.close();
    memory.head().abandon(claim);
    memory.published().notify();
}

/// A claim that is waiting for free slots, that is, for the gates to pass `must_pass`. It is granted if the
/// slots become free, and abandoned otherwise. If the producer's wait strategy panics, the destructor marks
/// the slots as holes, which stages skip.
struct Pending<'a, M: Memory, G: Barrier<M>> {
    memory: &'a M,
    claim: Sequence,
    must_pass: Sequence,
    count: usize,
    gates: &'a mut G,
}

impl<M: Memory, G: Barrier<M>> Pending<'_, M, G> {
    /// Returns the gates' progress word, and whether there is room.
    fn poll(&mut self) -> (i64, bool) {
        let word = self.gates.poll(self.memory, self.must_pass, self.memory.ring());
        (word, progress::count(word) > self.must_pass)
    }

    /// Abandons the claim, because the stages have ended or are about to end. If its slots have become free
    /// by now, they are marked as holes, which stages skip. Otherwise the stream ends before the claim's
    /// first sequence.
    fn give_up(mut self) {
        let (_, room) = self.poll();
        self.settle(room);
        std::mem::forget(self);
    }

    fn settle(&mut self, room: bool) {
        if !M::Head::MULTI_PRODUCER {
            return;
        }
        let memory = self.memory;
        if room {
            abort(memory, self.claim, self.count);
        } else {
            give_up(memory, self.claim, self.count);
        }
    }
}

impl<M: Memory, G: Barrier<M>> Drop for Pending<'_, M, G> {
    fn drop(&mut self) {
        if !M::Head::MULTI_PRODUCER {
            return;
        }
        // The wait strategy has panicked, but the claim can't just be forgotten. Stages would stop at it, and
        // never reach the later events of other producers. So wait for room with plain sleeps, and then mark
        // the slots as holes.
        let mut pause = UNDECLARED_PARK;
        loop {
            let (word, room) = self.poll();
            if room || word & (END | HALT) != 0 || is_halted(self.memory) {
                return self.settle(room);
            }
            thread::sleep(pause);
            pause = (pause * 2).min(MAX_SLEEP);
        }
    }
}

/// The maximum time to sleep between polls for a pending claim, after the producer's wait strategy has
/// panicked.
const MAX_SLEEP: Duration = Duration::from_millis(1);
