//! The leader's work for the channels on which it sends: it logs their deliveries, and limits their backlogs.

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
    /// Logs how many messages the receivers have confirmed, if that is due. Also makes the gate refuse
    /// clients' calls for as long as a channel is full.
    pub(crate) fn write_and_limit_backlog<R>(&mut self, gate: &Gate<R>, ports: &Ports, max_backlog: usize) {
        let error_for_clients = ports.channels.full_channel_error(max_backlog);
        let is_channel_full = error_for_clients.is_some();
        // A channel keeps its messages until their delivery is logged. So if one is full, log at once.
        let is_due = is_channel_full || self.written_at.is_none_or(|at| at.elapsed() >= DELIVERED_INTERVAL);
        gate.set_full_channel_error(error_for_clients);
        // Wait until the previous write is processed or lost, or the same deliveries would be logged again.
        self.in_flight.take_if(|receipt| !gate.is_in_flight(receipt));
        if is_due && self.in_flight.is_none() {
            self.write_now(gate, ports);
        }
    }

    /// Logs one entry for each receiver that has confirmed new messages, and returns the sequence after those
    /// entries. Returns `None` if there is nothing to log, or if the log refuses the entries. The next
    /// `write_now` then tries the refused ones again.
    pub(crate) fn write_now<R>(&mut self, gate: &Gate<R>, ports: &Ports) -> Option<Sequence> {
        let deliveries = ports.channels.unlogged_deliveries();
        if deliveries.is_empty() {
            return None;
        }
        // After a failure, `is_handled_in_log` reads `handled` to tell which entries the stages had handled.
        let handled = gate.processed();
        let mut entries = Vec::new();
        for (target, count) in &deliveries {
            entries.push(Entry::Channel(ChannelEntry::Delivered { target, count: *count, handled }));
        }
        self.in_flight = gate.append_for_channel(&entries, Instant::now()).ok();
        self.written_at = Some(Instant::now());
        self.in_flight.as_ref().map(|receipt| receipt.sequence() + 1)
    }
}
