//! Decides when an agent handles an urgent message before its backlog.
//!
//! An urgent message stays in its slot, so its sequence is the same for all agents. The agent reads it from
//! there ahead of its position, and skips the slot when its position gets there. The *backlog* is the
//! ordinary messages that wait for the agent.

use std::collections::VecDeque;
use std::ops::Range;

use disruptor_runtime::Sequence;

use crate::agents::lanes::URGENT_IN_A_ROW;
use crate::agents::ring::Notes;

/// What one agent has handled ahead of its position. It outlives the agent's restarts, as the position does.
#[derive(Default)]
pub(crate) struct Overtaking {
    /// The urgent messages that are done, in ascending order.
    done: VecDeque<Sequence>,
    /// How many urgent messages the agent has handled since it last arrived at a message of the backlog.
    in_a_row: u32,
    /// The last message that has failed. No message may overtake it until it is done, because the agent
    /// remembers attempts, outputs and a dead letter for only one message at a time.
    failed: Option<Sequence>,
}

impl Overtaking {
    /// Returns the next urgent message, if the agent may handle it before the message at `position`. `notes`
    /// lists the ring's urgent messages and control messages, and is unrelated to a stream's notes.
    pub(super) fn next(&self, notes: &Notes, agent: &str, position: Sequence) -> Option<Sequence> {
        // Skip the urgent messages that are done already.
        let from = self.done.back().map_or(position, |last_done| position.max(last_done + 1));
        let urgent = notes.next_urgent(from)?;
        if self.in_a_row >= URGENT_IN_A_ROW {
            // It is the backlog's turn, so that a flood of urgent messages can't starve it.
            return None;
        }
        // The urgent message must not overtake a failed message (see the field `failed`), or a control
        // message for this agent, such as `Pause`.
        let overtaken = position..urgent;
        if self.has_unfinished_failure(&overtaken) || notes.has_control(agent, overtaken) {
            return None;
        }
        Some(urgent)
    }

    /// Whether the last message that has failed is among `messages`, and hasn't since been finished as an
    /// urgent message.
    fn has_unfinished_failure(&self, messages: &Range<Sequence>) -> bool {
        self.failed.is_some_and(|failed| messages.contains(&failed) && !self.is_done(failed))
    }

    fn is_done(&self, sequence: Sequence) -> bool {
        self.done.binary_search(&sequence).is_ok()
    }

    /// Records that the agent has handled this urgent message early, so that `arrive` skips it later.
    pub(super) fn finish_urgent(&mut self, sequence: Sequence) {
        assert!(self.done.back().is_none_or(|last| *last < sequence), "urgent messages keep their order");
        self.done.push_back(sequence);
        self.in_a_row += 1;
    }

    /// Notes that the agent's position has reached this message. Returns true if the agent must skip the
    /// message, because it has already handled it as an urgent one.
    pub(super) fn arrive(&mut self, sequence: Sequence) -> bool {
        if self.done.front() == Some(&sequence) {
            self.done.pop_front();
            return true;
        }
        // The message belongs to the backlog, and so ends the row of urgent messages.
        self.in_a_row = 0;
        false
    }

    pub(super) fn note_failure(&mut self, message: Sequence) {
        self.failed = Some(message);
    }
}
