//! Decides when an agent handles an urgent message before its backlog of ordinary messages.
//!
//! An urgent message stays in its slot, so its sequence is the same for all agents. The agent reads it from
//! there ahead of its position, and skips the slot when its position gets there.

use std::collections::VecDeque;

use disruptor_runtime::Sequence;

use crate::agents::lanes::MAX_URGENT_IN_A_ROW;
use crate::agents::ring::Notes;

/// What one agent has handled ahead of its position. It outlives the agent's restarts, as the position does.
#[derive(Default)]
pub(crate) struct Overtaking {
    /// The urgent messages that are done, in ascending order.
    handled_early: VecDeque<Sequence>,
    /// How many urgent messages the agent has handled since it last arrived at a message of the backlog.
    urgent_in_a_row: u32,
    /// The last message that has failed. No message may overtake it until it is done, because the agent
    /// remembers attempts, outputs and a dead letter for only one message at a time.
    failed: Option<Sequence>,
}

impl Overtaking {
    /// Returns the next urgent message, if the agent may handle it before the message at `position`.
    pub(super) fn next_urgent(&self, notes: &Notes, agent: &str, position: Sequence) -> Option<Sequence> {
        let search_from = self.handled_early.back().map_or(position, |last| position.max(last + 1));
        let urgent = notes.next_urgent(search_from)?;
        if self.urgent_in_a_row >= MAX_URGENT_IN_A_ROW {
            // Give the normal messages a turn, so that a flood of urgent messages can't starve them.
            return None;
        }
        // The urgent message must not overtake a message that is being retried, or a control message for this
        // agent, such as `Pause`.
        let overtaken = position..urgent;
        let is_retrying = self.failed.is_some_and(|failed| {
            overtaken.contains(&failed) && self.handled_early.binary_search(&failed).is_err()
        });
        (!is_retrying && !notes.has_control(agent, overtaken)).then_some(urgent)
    }

    /// Records that the agent has handled this urgent message early, so that it is skipped in its turn.
    pub(super) fn finish_urgent(&mut self, sequence: Sequence) {
        assert!(
            self.handled_early.back().is_none_or(|last| *last < sequence),
            "urgent messages keep their order"
        );
        self.handled_early.push_back(sequence);
        self.urgent_in_a_row += 1;
    }

    /// Whether the message that the agent's position has reached was handled early. If so, this forgets it.
    pub(super) fn take_if_handled_early(&mut self, sequence: Sequence) -> bool {
        self.handled_early.pop_front_if(|first| *first == sequence).is_some()
    }

    pub(super) fn note_backlog_turn(&mut self) {
        self.urgent_in_a_row = 0;
    }

    pub(super) fn forbid_overtaking(&mut self, failed_message: Sequence) {
        self.failed = Some(failed_message);
    }
}
