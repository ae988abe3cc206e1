//! The leader's work for the channels on which it sends: it logs their deliveries, and limits their backlogs.
//!
//! A *delivery* is an entry which says how many messages a receiver has confirmed. Applying it removes those
//! messages from the outbox. The `Gate` admits calls and other entries to the service's log.

use std::time::{Duration, Instant};

use disruptor_engine::Receipt;
use disruptor_journal::Sequence;

use crate::calls::gate::Gate;
use crate::ring::ports::Ports;
use crate::stored::entry::{ChannelEntry, Entry};

/// How often deliveries are logged. Until then, all replicas keep the messages.
const DELIVERED_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct DeliveryWriter {
    /// When the last entries were written, and their receipt until they are processed or lost.
    written_at: Option<Instant>,
    in_flight: Option<Receipt>,
}

impl DeliveryWriter {
    /// Logs how many messages the receivers have confirmed, if that is due. It also makes the gate refuse the
    /// calls of clients while a channel is full, and admit them again once none is.
    pub(crate) fn write<R>(&mut self, gate: &Gate<R>, ports: &Ports, max_backlog: usize) {
        let refusal = ports.channels.refusal(max_backlog);
        let is_channel_full = refusal.is_some();
        // Only a logged delivery makes room in a full channel, so don't wait for the interval then.
        let is_due = is_channel_full || self.written_at.is_none_or(|at| at.elapsed() >= DELIVERED_INTERVAL);
        gate.refuse_clients(refusal);
        // Forget the receipt of the previous entries once they are processed or lost. Write no new ones until
        // then, because `confirmations` still returns their deliveries.
        self.in_flight.take_if(|receipt| !gate.is_in_flight(receipt));
        if is_due && self.in_flight.is_none() {
            self.write_now(gate, ports);
        }
    }

    /// Logs the confirmed deliveries, and returns the sequence after those entries. Returns `None` if there
    /// are none, or if the log refuses them. Refused deliveries aren't forgotten: the next call tries them
    /// again.
    pub(crate) fn write_now<R>(&mut self, gate: &Gate<R>, ports: &Ports) -> Option<Sequence> {
        let confirmations = ports.channels.confirmations();
        if confirmations.is_empty() {
            return None;
        }
        // Each delivery also records how far the stages have got. `is_handled_in_log` reads that later, as
        // proof that they have handled an entry.
        let handled = gate.processed();
        let mut entries = Vec::new();
        for (target, count) in &confirmations {
            entries.push(Entry::Channel(ChannelEntry::Delivered { target, count: *count, handled }));
        }
        self.in_flight = gate.append_for_channel(&entries, Instant::now()).ok();
        self.written_at = Some(Instant::now());
        // The receipt is that of the last entry.
        self.in_flight.as_ref().map(|receipt| receipt.sequence() + 1)
    }
}
