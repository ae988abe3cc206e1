//! Gives a turn to the producers that wait without a claim: those with a deadline, and futures.
//!
//! They can't claim slots that aren't free yet, because a claim can't be given back. Other producers do claim
//! ahead, and would get every slot of a full ring. So while anybody waits without a claim, the others stop
//! claiming ahead and leave room for it. They never wait for it to take that room.

use std::time::{Duration, Instant};

use super::wait_for_space::{idle, is_halted};
use super::{ProducerTypes, SlowPath};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::error::Closed;
use crate::memory::{AnyMemory, Memory};
use crate::progress::{self, END, HALT, LAST};
use crate::publication::{Publication, Refused};
use crate::self_publish;
use crate::wait::next_poll;

/// The longest park of a producer that gives way. Nobody wakes it if the producer that it gives way to gives
/// up.
const MAX_PARK: Duration = Duration::from_millis(1);

/// For how long a producer leaves free slots unused while the stages don't advance. The stages may be waiting
/// for this very thread, for example for a claim that it holds.
const MAX_STALL: Duration = Duration::from_millis(100);

impl<Types: ProducerTypes> SlowPath<'_, Types> {
    /// Whether another producer waits without a claim.
    pub(super) fn must_give_way(&self) -> bool {
        Types::MULTI_PRODUCER && self.memory.cold().control.turns.slots() > 0
    }

    /// Sends this producer's next claim to [`Self::give_way`] if it must.
    pub(super) fn note_turns(&mut self) {
        if self.must_give_way() {
            self.claimant.divert();
        }
    }

    /// Claims slots only if there is also room for those that wait without a claim. Once the waits that
    /// were under way have ended, it claims ahead again, so that later ones can't starve it either.
    #[cold]
    pub(super) fn give_way(&mut self, count: usize) -> Result<Sequence, Closed> {
        let (memory, head, ring) = (self.memory, self.memory.head(), self.memory.ring());
        let turns = &memory.cold().control.turns;
        self.claimant.next = head.claimed();
        let (ticket, mut polls, mut stall) = (turns.next_ticket(), 0, None);
        // A thread that handles or writes this ring's events may be the one that has to make room.
        while turns.has_earlier(ticket) && !self_publish::holds_back(memory) {
            let spared = turns.slots().min(ring - count);
            let must_pass = self.must_pass(self.claimant.next, count + spared);
            let word = self.cold.gates.poll(memory, must_pass, ring);
            self.claimant.limit = (progress::count(word) + (ring - spared) as i64).min(LAST);
            match head.try_claim(self.claimant, count) {
                Ok(claim) => {
                    self.note_turns();
                    return Ok(claim);
                }
                Err(Refused::Full) if word & (END | HALT) == 0 && !is_halted(memory) => {}
                Err(_) => break,
            }
            if self.claimant.next + count as i64 <= progress::count(word) + ring as i64 {
                stall.take_if(|(before, _)| *before != word);
                if stall.get_or_insert_with(|| (word, Instant::now())).1.elapsed() > MAX_STALL {
                    break;
                }
            }
            let must_pass = self.must_pass(self.claimant.next, count + spared);
            let waits_on = (&self.cold.gates, must_pass, &(|| head.is_closed()) as &dyn Fn() -> bool);
            idle(memory, &mut self.cold.wait, polls, Some(MAX_PARK), waits_on);
            polls = next_poll(polls);
        }
        let claim = self.claim_or_wait(count)?;
        self.note_turns();
        Ok(claim)
    }
}
