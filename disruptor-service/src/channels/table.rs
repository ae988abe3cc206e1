//! The ends of all channels of a service, in a run and in a snapshot.
//!
//! A message leaves its outbox only when the sender's own log records its delivery.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use disruptor_engine::Receipt;
use disruptor_engine::fields::{Fields, put_bytes};
use event_listener::Event;

use super::outbox::Outbox;
use super::targets::Targets;
use crate::base::error::CallError;
use crate::base::relaxed::Number;
use crate::base::status::{ChannelState, ChannelStatus};
use crate::base::sync::lock;
use crate::stored::position::Position;

/// A channel that holds this much is full, however few its messages are.
pub(crate) const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// The receiving ends, each only the position after the last accepted message. They are keyed by the sender's
/// [caller](crate::Caller::as_str).
pub(crate) type Inboxes = BTreeMap<String, Position>;

/// By the name that the declaration gives the target, followed by `-INDEX` for a partition.
pub(crate) type Outboxes = BTreeMap<String, Outbox>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedChannels {
    inboxes: Inboxes,
    outboxes: Outboxes,
}

impl SavedChannels {
    /// Prepares the channels for a snapshot. Leaves out the outboxes that never had a message, so that a
    /// build without channels can load the snapshot.
    pub(crate) fn new(inboxes: Inboxes, mut outboxes: Outboxes) -> Self {
        outboxes.retain(|_, outbox| outbox.total_sent() > 0);
        Self { inboxes, outboxes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inboxes.is_empty() && self.outboxes.is_empty()
    }

    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        into.extend((self.inboxes.len() as u64).to_le_bytes());
        for (sender, position) in &self.inboxes {
            put_bytes(into, sender.as_bytes());
            position.encode(into);
        }
        into.extend((self.outboxes.len() as u64).to_le_bytes());
        for (target, outbox) in &self.outboxes {
            put_bytes(into, target.as_bytes());
            outbox.encode(into);
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let read_name = |fields: &mut Fields<'_>| Some(str::from_utf8(fields.bytes()?).ok()?.to_owned());
        let mut saved = Self::default();
        for _ in 0..fields.u64()? {
            saved.inboxes.insert(read_name(fields)?, Position::decode(fields)?);
        }
        for _ in 0..fields.u64()? {
            saved.outboxes.insert(read_name(fields)?, Outbox::decode(fields)?);
        }
        Some(saved)
    }
}

/// What the leader's courier knows about its receiver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// The number of messages that the receiver has confirmed.
    pub(crate) confirmed: u64,
    pub(crate) problem: Option<Problem>,
}

#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(crate) state: ChannelState,
    pub(crate) reason: String,
    pub(crate) since: Instant,
}

/// The channels of one run. Whoever needs `outboxes` and `progress` locks them in that order.
#[derive(Default)]
pub(crate) struct ChannelPorts {
    /// The sequencer changes them. It reads a message only when that is committed.
    pub(crate) inboxes: Mutex<Inboxes>,
    /// The collector fills them, so they have only the messages of committed calls.
    pub(crate) outboxes: Mutex<Outboxes>,
    /// The target and the count of each logged delivery that hasn't reached the collector yet.
    deliveries: Mutex<VecDeque<(String, u64)>>,
    pub(crate) progress: Mutex<BTreeMap<String, Progress>>,
    /// The receipt of the last entry that was logged for each sender.
    pub(crate) last_receipts: Mutex<BTreeMap<String, Receipt>>,
    /// Wakes the couriers.
    pub(crate) changed: Event,
    /// What the memory budget allows for one outbox, or 0 until the collector has asked it.
    max_bytes: Number,
    /// Set by `restore`.
    targets: OnceLock<Targets>,
}

impl ChannelPorts {
    /// Replaces all inboxes and outboxes with those of a snapshot. `targets` are the ones that this build
    /// declares.
    pub(crate) fn restore(&self, saved: SavedChannels, targets: Targets) {
        let SavedChannels { inboxes, mut outboxes } = saved;
        // A snapshot has no outbox for a target that never got a message, but `send` expects one for each
        // declared target.
        for channel in targets.channels() {
            outboxes.entry(channel.to_owned()).or_default();
        }
        self.targets.set(targets).expect("a run restores its channels once");
        *lock(&self.inboxes) = inboxes;
        *lock(&self.outboxes) = outboxes;
    }

    pub(crate) fn targets(&self) -> &Targets {
        self.targets.get().expect("the channels are restored before the stages run")
    }

    /// Returns true if this build has the channel, or if messages of an earlier build still wait in it.
    pub(crate) fn is_in_use(&self, name: &str, outbox: &Outbox) -> bool {
        outbox.len() > 0 || self.targets().channels().any(|channel| channel == name)
    }

    pub(crate) fn save(&self) -> SavedChannels {
        SavedChannels::new(lock(&self.inboxes).clone(), lock(&self.outboxes).clone())
    }

    /// Returns the position after the last message that this service has accepted from the sender.
    pub(crate) fn accepted_until(&self, sender: &str) -> Position {
        lock(&self.inboxes).get(sender).copied().unwrap_or_default()
    }

    /// Accepts the message `input` if it is the next one from `sender`, and returns whether it was.
    /// `after_message` is the channel's position directly after that message.
    pub(crate) fn accept(&self, sender: &str, after_message: Position, input: &[u8]) -> bool {
        // A position counts and hashes all earlier messages, so only the next message leads from `inbox` to
        // `after_message`.
        let is_next_message = |inbox: Position| inbox.after(after_message.time, input) == after_message;
        self.move_inbox_if(sender, after_message, is_next_message)
    }

    /// Moves a sender's inbox to `to`, if `may_move` accepts its current position. Returns true if it has
    /// moved.
    pub(crate) fn move_inbox_if(
        &self,
        sender: &str,
        to: Position,
        may_move: impl Fn(Position) -> bool,
    ) -> bool {
        let mut inboxes = lock(&self.inboxes);
        let inbox = inboxes.get_mut(sender);
        // A sender without an inbox is at the start.
        let current = inbox.as_deref().copied().unwrap_or_default();
        if !may_move(current) {
            return false;
        }
        if let Some(inbox) = inbox {
            *inbox = to;
        } else {
            inboxes.insert(sender.to_owned(), to);
        }
        true
    }

    /// Adds a message to an outbox, and returns true if the outbox is then full.
    pub(crate) fn send(&self, target: &str, time: u64, input: &[u8], max_backlog: usize) -> bool {
        let channel = self.targets().channel_of(target, input);
        let mut outboxes = lock(&self.outboxes);
        let outbox = outboxes.get_mut(channel).expect("each declared target has an outbox");
        outbox.push(time, input);
        self.is_full(outbox, max_backlog)
    }

    /// Notes a log entry which says that `target` has got the first `delivered` messages of its channel. The
    /// messages stay in the outbox until that entry has passed the stages, and `apply_delivery` is called.
    pub(crate) fn queue_delivery(&self, target: &str, delivered: u64) {
        lock(&self.deliveries).push_back((target.to_owned(), delivered));
    }

    /// Takes the oldest delivery that `queue_delivery` has queued, and removes the delivered messages from
    /// the target's outbox.
    pub(crate) fn apply_delivery(&self) {
        let (target, delivered) = lock(&self.deliveries).pop_front().expect("the sequencer has queued it");
        if let Some(outbox) = lock(&self.outboxes).get_mut(&target) {
            outbox.forget_delivered(delivered);
        }
    }

    /// Returns each target that has confirmed more messages than the log records as delivered, with the total
    /// number of messages that it has confirmed.
    pub(crate) fn unlogged_deliveries(&self) -> Vec<(String, u64)> {
        let outboxes = lock(&self.outboxes);
        let mut deliveries = Vec::new();
        for (target, progress) in lock(&self.progress).iter() {
            if progress.confirmed > outboxes[target].total_logged_as_delivered() {
                deliveries.push((target.clone(), progress.confirmed));
            }
        }
        deliveries
    }

    /// Returns the error for clients' calls while a channel is full, or `None` if no channel is. The error is
    /// `ChannelFull` if a full channel can't deliver its messages. Otherwise it is `Busy`, which only makes
    /// the calls wait.
    pub(crate) fn full_channel_error(&self, max_backlog: usize) -> Option<CallError> {
        let outboxes = lock(&self.outboxes);
        let progress = lock(&self.progress);
        let mut error = None;
        for (target, outbox) in outboxes.iter() {
            if !self.is_full(outbox, max_backlog) {
                continue;
            }
            if let Some(Progress { problem: Some(problem), .. }) = progress.get(target) {
                return Some(CallError::ChannelFull {
                    target: target.clone(),
                    reason: problem.reason.clone(),
                });
            }
            error = Some(CallError::Busy);
        }
        error
    }

    /// Returns the status of each outgoing channel that this build declares, or that still has messages.
    pub(crate) fn status(&self, max_backlog: usize) -> Vec<ChannelStatus> {
        let outboxes = lock(&self.outboxes);
        let progress = lock(&self.progress);
        let mut channels = Vec::new();
        for (target, outbox) in outboxes.iter().filter(|(name, outbox)| self.is_in_use(name, outbox)) {
            let Progress { confirmed, problem } = progress.get(target).cloned().unwrap_or_default();
            let sent = outbox.total_sent();
            // The target confirms messages before the log records their delivery, so `confirmed` is usually
            // ahead. But only a leader sets `confirmed`. On a standby, and right after a start or a recovery,
            // it is 0, and the logged count is ahead.
            let delivered = confirmed.max(outbox.total_logged_as_delivered());
            let (state, stalled) = match &problem {
                Some(problem) => (problem.state, problem.since.elapsed()),
                None => (ChannelState::Running, Duration::ZERO),
            };
            channels.push(ChannelStatus {
                target: target.clone(),
                state,
                sent,
                backlog: sent - delivered,
                is_full: self.is_full(outbox, max_backlog),
                stalled,
                problem: problem.map(|problem| problem.reason),
            });
        }
        channels
    }

    /// Returns the size of the messages in all outboxes, and the number of outboxes.
    pub(crate) fn backlog(&self) -> (usize, usize) {
        let outboxes = lock(&self.outboxes);
        (outboxes.values().map(Outbox::bytes).sum(), outboxes.len())
    }

    pub(crate) fn set_limit(&self, max_bytes: usize) {
        self.max_bytes.set(max_bytes as i64);
    }

    pub(crate) fn is_full(&self, outbox: &Outbox, max_backlog: usize) -> bool {
        let max_bytes = match self.max_bytes.get() {
            0 => MAX_BACKLOG_BYTES,
            bytes => bytes as usize,
        };
        outbox.len() >= max_backlog || outbox.bytes() >= max_bytes
    }
}
