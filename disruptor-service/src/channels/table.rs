//! The ends of all channels of a service, in a run and in a snapshot.
//!
//! The sending end is an *outbox*, which holds the messages for one *target*, the receiving service. The
//! receiving end is an *inbox*, which is only the position after the last accepted message. A *courier* on
//! the sender's leader carries the messages across. A *delivery* is an entry in the sender's log that says
//! how many messages the target has confirmed. Only that entry removes them from the outbox.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use disruptor_engine::Receipt;
use disruptor_engine::fields::{Fields, put_bytes};
use event_listener::Event;

use super::outbox::Outbox;
use crate::base::declaration::Target;
use crate::base::error::CallError;
use crate::base::status::{ChannelState, ChannelStatus};
use crate::base::sync::lock;
use crate::stored::position::Position;

/// A channel that holds this much is full, however few its messages are.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// By the sender's [caller](crate::Caller::as_str).
pub(crate) type Inboxes = BTreeMap<String, Position>;

/// By the name that the declaration gives the target.
pub(crate) type Outboxes = BTreeMap<String, Outbox>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedChannels {
    inboxes: Inboxes,
    outboxes: Outboxes,
}

impl SavedChannels {
    /// Leaves out the outboxes that never had a message, so that a build without channels can load the
    /// snapshot.
    pub(crate) fn new(inboxes: Inboxes, mut outboxes: Outboxes) -> Self {
        outboxes.retain(|_, outbox| outbox.end().next > 0);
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
    pub(crate) received: Mutex<BTreeMap<String, Receipt>>,
    /// Wakes the couriers.
    pub(crate) changed: Event,
}

impl ChannelPorts {
    /// Replaces all inboxes and outboxes with those of a snapshot. `targets` are the ones that this build
    /// declares.
    pub(crate) fn restore(&self, saved: SavedChannels, targets: &[Target]) {
        let SavedChannels { inboxes, mut outboxes } = saved;
        // A snapshot has no outbox for a target that never got a message, but `send` expects one for each
        // declared target.
        for target in targets {
            outboxes.entry(target.name.to_owned()).or_default();
        }
        *lock(&self.inboxes) = inboxes;
        *lock(&self.outboxes) = outboxes;
    }

    pub(crate) fn save(&self) -> SavedChannels {
        SavedChannels::new(lock(&self.inboxes).clone(), lock(&self.outboxes).clone())
    }

    /// Returns the position after the last message that this service has accepted from the sender.
    pub(crate) fn inbox(&self, sender: &str) -> Position {
        lock(&self.inboxes).get(sender).copied().unwrap_or_default()
    }

    /// Moves the sender's inbox past a message, if it is the next one. Returns whether it was. `input` is the
    /// message, and `end` is the position after it.
    pub(crate) fn accept(&self, sender: &str, end: Position, input: &[u8]) -> bool {
        // A position counts and hashes all earlier messages, and holds the time of the last one. So adding
        // this message to the inbox's position gives `end` only if the inbox is directly before the message.
        let message_time = end.time;
        let is_next_message = |inbox: Position| inbox.after(message_time, input) == end;
        self.move_inbox(sender, end, is_next_message)
    }

    /// Moves a sender's inbox to `to`, if `may_move` accepts its current position. Returns true if it has
    /// moved.
    pub(crate) fn move_inbox(&self, sender: &str, to: Position, may_move: impl Fn(Position) -> bool) -> bool {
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
        let mut outboxes = lock(&self.outboxes);
        let outbox = outboxes.get_mut(target).expect("each declared target has an outbox");
        outbox.push(time, input);
        is_full(outbox, max_backlog)
    }

    /// Queues the fact that the target has got the first `delivered` messages of its channel. The collector
    /// calls `apply_delivery` when it reaches the entry that says so.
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

    /// Returns the deliveries that the leader has yet to log. Each is a target's name, and the total number
    /// of messages that the target has confirmed.
    pub(crate) fn confirmations(&self) -> Vec<(String, u64)> {
        let outboxes = lock(&self.outboxes);
        let mut confirmations = Vec::new();
        for (target, progress) in lock(&self.progress).iter() {
            // A logged delivery removes its messages from the outbox, so the number of the outbox's first
            // message is the count that is already logged.
            let logged_as_delivered = outboxes[target].start().next;
            if progress.confirmed > logged_as_delivered {
                confirmations.push((target.clone(), progress.confirmed));
            }
        }
        confirmations
    }

    /// Returns the error for clients' calls while a channel is full, or `None` if no channel is. The error is
    /// `ChannelFull` if a full channel can't deliver its messages. Otherwise it is `Busy`, which only makes
    /// the calls wait.
    pub(crate) fn refusal(&self, max_backlog: usize) -> Option<CallError> {
        let outboxes = lock(&self.outboxes);
        let progress = lock(&self.progress);
        let mut refusal = None;
        for (target, _) in outboxes.iter().filter(|(_, outbox)| is_full(outbox, max_backlog)) {
            if let Some(problem) = progress.get(target).and_then(|it| it.problem.as_ref()) {
                return Some(CallError::ChannelFull {
                    target: target.clone(),
                    reason: problem.reason.clone(),
                });
            }
            refusal = Some(CallError::Busy);
        }
        refusal
    }

    /// Returns the status of each outgoing channel that this build declares, or that still has messages.
    pub(crate) fn status(&self, targets: &[Target], max_backlog: usize) -> Vec<ChannelStatus> {
        let outboxes = lock(&self.outboxes);
        let progress = lock(&self.progress);
        let mut channels = Vec::new();
        for (target, outbox) in outboxes.iter().filter(|(name, outbox)| is_in_use(name, outbox, targets)) {
            let Progress { confirmed, problem } = progress.get(target).cloned().unwrap_or_default();
            // Messages are numbered from 0, and the outbox holds those whose delivery isn't logged yet. So
            // the numbers at its two ends are counts.
            let sent = outbox.end().next;
            let logged_as_delivered = outbox.start().next;
            // `confirmed` may be ahead of the log. But only the leader's courier sets it, so it is 0 on a
            // standby and at the start of a run.
            let delivered = confirmed.max(logged_as_delivered);
            channels.push(ChannelStatus {
                target: target.clone(),
                state: problem.as_ref().map_or(ChannelState::Running, |it| it.state),
                sent,
                backlog: sent - delivered,
                is_full: is_full(outbox, max_backlog),
                stalled: problem.as_ref().map_or(Duration::ZERO, |it| it.since.elapsed()),
                problem: problem.map(|it| it.reason),
            });
        }
        channels
    }
}

/// Returns true if this build declares the target, or if messages of an earlier build still wait for it.
pub(crate) fn is_in_use(name: &str, outbox: &Outbox, targets: &[Target]) -> bool {
    outbox.len() > 0 || targets.iter().any(|target| target.name == name)
}

pub(crate) fn is_full(outbox: &Outbox, max_backlog: usize) -> bool {
    outbox.len() >= max_backlog || outbox.bytes() >= MAX_BACKLOG_BYTES
}
