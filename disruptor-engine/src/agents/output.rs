//! What an agent publishes while it handles a message.
//!
//! Each output is published once, even if the message that caused it is handled several times. In a durable
//! engine, the outputs of all messages before the stored position are already committed. Replaying those
//! messages therefore publishes nothing. Outputs of later messages may already be in the log. They are
//! recognized by their ids, `agent/NAME/CAUSE/INDEX`.
//!
//! An output's *cause* is the sequence of the message that the agent was handling, and its *index* is its
//! number among the outputs of that cause. Its *root* is the first message in the chain of causes. The
//! *outbox* holds up to `outbox_capacity` outputs while the ring is full.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disruptor_runtime::Sequence;

use super::MessageType;
use super::origin::{Origin, Root};
use super::publisher::TypedPublisher;
use super::settings::Settings;
use super::shared::Shared;
use crate::WhenFull;
use crate::envelope::Event;
use crate::error::{CommitError, PublishError};
use crate::stream::{Receipt, StreamCore};
use crate::supervise::Failure;

/// The time between attempts to flush a durable agent's outbox.
pub(super) const OUTBOX_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How often an agent that waits for a commit checks whether it should stop.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Publishes for one agent.
pub(super) struct Output<M: MessageType> {
    agent: Arc<str>,
    publisher: TypedPublisher<M>,
    outbox: VecDeque<Waiting<M>>,
    outbox_capacity: usize,
    when_full: WhenFull,
    shared: Arc<Shared>,
    /// The message that caused the agent's most recent output, or -1.
    cause: Sequence,
    /// The number of messages that the agent has published for `cause` in this attempt.
    index: usize,
    /// The last message that failed, or -1.
    failed_cause: Sequence,
    /// The number of outputs that the agent published for that message before it failed.
    failed_outputs: usize,
    /// Whether the current message is part of a replay.
    is_replay: bool,
    /// The cause and index of each output that is already in the log although its cause isn't handled yet.
    /// `None` until the log has been read.
    in_log: Option<BTreeSet<(Sequence, usize)>>,
    /// The receipt of the last output, which may not be committed yet.
    last_receipt: Option<Receipt>,
    /// Whether the journal has lost outputs since the position was stored.
    has_lost: bool,
    /// Set if publishing failed for a reason that has nothing to do with the message.
    is_excused: bool,
}

/// A message in the outbox.
struct Waiting<M> {
    message: Option<M>,
    cause: Sequence,
    index: usize,
    root: Root<'static>,
    due: Option<SystemTime>,
}

impl<M: MessageType> Output<M> {
    pub(super) fn new(settings: &Settings<M>, publisher: TypedPublisher<M>, shared: Arc<Shared>) -> Self {
        Self {
            agent: settings.name.as_str().into(),
            publisher,
            outbox: VecDeque::new(),
            outbox_capacity: settings.outbox_messages,
            when_full: settings.when_full,
            shared,
            // In `cause` and `failed_cause`, -1 stands for no message.
            cause: -1,
            index: 0,
            failed_cause: -1,
            failed_outputs: 0,
            is_replay: false,
            in_log: None,
            last_receipt: None,
            has_lost: false,
            is_excused: false,
        }
    }

    /// Prepares for the next message of a durable agent. During a replay, the agent's outputs are dropped,
    /// because they are already in the log.
    #[inline]
    pub(super) fn begin(&mut self, is_replay: bool) {
        self.is_replay = is_replay;
        self.is_excused = false;
    }

    /// Ends a failed attempt at a message. Returns `Failure::Wait`, which is retried without limit, if
    /// publishing failed for a reason that has nothing to do with the message (`is_excused`). Otherwise
    /// returns `Failure::Attempt`, which counts towards making the message a dead letter.
    pub(super) fn fail(&mut self, reason: String) -> Failure {
        self.record_failed_outputs();
        let reason = self.explain_full_outbox(reason);
        let is_excused = std::mem::take(&mut self.is_excused);
        if is_excused { Failure::Wait(reason) } else { Failure::Attempt(reason) }
    }

    /// Records how many outputs the current cause has had, so that its retry doesn't publish them again.
    fn record_failed_outputs(&mut self) {
        // There is no current cause if the agent has published nothing since its start or its last failure.
        let has_current_cause = self.cause >= 0;
        if !has_current_cause {
            return;
        }
        let has_failed_before = self.failed_cause == self.cause;
        if has_failed_before {
            // An earlier attempt may have got further than this one.
            self.failed_outputs = self.failed_outputs.max(self.index);
        } else {
            self.failed_cause = self.cause;
            self.failed_outputs = self.index;
        }
        // Clear the cause, so that `publish` numbers the retry's outputs from 0 again.
        self.cause = -1;
    }

    /// Returns `reason`, the text of the handler's error. If the outbox is full and `reason` quotes
    /// `PublishError::Full`, that quote is replaced with a text that names the fix.
    fn explain_full_outbox(&self, reason: String) -> String {
        if self.outbox.len() < self.outbox_capacity {
            return reason;
        }
        let with_fix = format!(
            "the ring and the agent's outbox of {} messages are full: raise `AgentOptions::outbox` or \
             `EngineBuilder::ring`",
            self.outbox_capacity
        );
        reason.replace(&PublishError::Full.to_string(), &with_fix)
    }

    /// Publishes a message caused by `cause`, either now or at its due time. It is skipped if an earlier
    /// attempt has published it, and waits in the outbox if the ring is full.
    pub(super) fn publish(
        &mut self,
        cause: Sequence,
        message: M,
        root: Root<'_>,
        due: Option<SystemTime>,
    ) -> Result<(), PublishError> {
        if self.is_replay {
            return Ok(());
        }
        // The outputs of each cause are numbered from 0.
        if cause != self.cause {
            self.cause = cause;
            self.index = 0;
        }
        // The publisher leaves the message in its `Option` after an error, so that it can go to the outbox.
        let mut message = Some(message);
        if !self.was_published_before() {
            self.publish_or_queue(&mut message, root, due)?;
        }
        self.index += 1;
        Ok(())
    }

    /// Whether an earlier attempt has already published the next output of the current cause.
    #[inline]
    fn was_published_before(&self) -> bool {
        let output = (self.cause, self.index);
        let is_in_log = self.in_log.as_ref().is_some_and(|outputs| outputs.contains(&output));
        let is_from_failed_attempt = self.failed_cause == self.cause && self.index < self.failed_outputs;
        is_in_log || is_from_failed_attempt
    }

    /// Publishes the next output of the current cause, or puts it in the outbox if the ring is full. If the
    /// outbox is full too, `when_full` decides.
    #[inline]
    fn publish_or_queue(
        &mut self,
        message: &mut Option<M>,
        root: Root<'_>,
        due: Option<SystemTime>,
    ) -> Result<(), PublishError> {
        // The outbox goes first, so that the outputs keep their order.
        let is_outbox_empty = self.flush()?;
        if is_outbox_empty && self.try_publish(message, &root, due)? {
            return Ok(());
        }
        if self.outbox.len() < self.outbox_capacity {
            let (cause, index) = (self.cause, self.index);
            let root = root.into_owned();
            self.outbox.push_back(Waiting { message: message.take(), cause, index, root, due });
            self.shared.set_outbox(self.outbox.len());
            Ok(())
        } else if self.when_full == WhenFull::Drop {
            self.shared.drop_message();
            Ok(())
        } else {
            Err(self.excuse(PublishError::Full))
        }
    }

    /// Publishes the next output of the current cause. Returns false if the ring is full.
    #[inline]
    fn try_publish(
        &mut self,
        message: &mut Option<M>,
        root: &Root<'_>,
        due: Option<SystemTime>,
    ) -> Result<bool, PublishError> {
        let agent = Arc::clone(&self.agent);
        let origin = Origin { agent: &agent, cause: self.cause, index: self.index, root: root.clone(), due };
        match self.publisher.publish_for(message, &origin) {
            Ok(receipt) => {
                self.remember(receipt);
                Ok(true)
            }
            Err(PublishError::Full) => Ok(false),
            Err(error) => Err(self.excuse(error)),
        }
    }

    /// Publishes the messages in the outbox. Returns whether the outbox is now empty.
    #[inline]
    pub(super) fn flush(&mut self) -> Result<bool, PublishError> {
        if self.outbox.is_empty() { Ok(true) } else { self.flush_outbox() }
    }

    /// Publishes the outbox's messages in order. Returns false if the ring fills up first.
    fn flush_outbox(&mut self) -> Result<bool, PublishError> {
        while let Some(mut waiting) = self.outbox.pop_front() {
            let agent = Arc::clone(&self.agent);
            let Waiting { cause, index, ref root, due, .. } = waiting;
            let origin = Origin { agent: &agent, cause, index, root: root.clone(), due };
            match self.publisher.publish_for(&mut waiting.message, &origin) {
                Ok(receipt) => self.remember(receipt),
                Err(error) => {
                    self.outbox.push_front(waiting);
                    self.shared.set_outbox(self.outbox.len());
                    return if error == PublishError::Full { Ok(false) } else { Err(self.excuse(error)) };
                }
            }
        }
        self.shared.set_outbox(0);
        Ok(true)
    }

    /// Keeps the receipt of the last output. Its commit shows that the earlier outputs are committed too,
    /// unless the journal has been reopened in between. In that case, this waits for the previous receipt.
    fn remember(&mut self, receipt: Receipt) {
        let from_before_reopening = self.last_receipt.take_if(|it| it.is_of_other_journal(&receipt));
        if let Some(previous) = from_before_reopening {
            // The new receipt can't show whether the earlier outputs were lost, so find that out now.
            self.has_lost |= previous.wait().is_err();
        }
        self.last_receipt = Some(receipt);
    }

    pub(super) fn has_lost(&self) -> bool {
        self.has_lost
    }

    /// Waits until all outputs are committed. If some are lost, this returns `Failure::Rewind`, so that the
    /// supervisor redelivers the messages from the stored position on, which publishes those outputs again.
    pub(super) fn sync(&mut self, stream: &StreamCore) -> Result<(), Failure> {
        // This loop doesn't spin, because `try_settle_outputs` waits briefly before it returns false.
        while !self.try_settle_outputs()? {
            // When stopping, don't wait for a disk that can't be written.
            if self.shared.stops() && stream.is_unavailable() {
                return Err(Failure::Wait(CommitError::Timeout.to_string()));
            }
        }
        if self.has_lost { Err(Failure::Rewind(CommitError::Lost.to_string())) } else { Ok(()) }
    }

    /// Flushes the outbox, and waits briefly. Returns true once every output is committed or lost.
    fn try_settle_outputs(&mut self) -> Result<bool, Failure> {
        let is_outbox_empty = self.flush().map_err(|error| Failure::Wait(error.to_string()))?;
        if !is_outbox_empty {
            std::thread::sleep(OUTBOX_POLL_INTERVAL);
            return Ok(false);
        }
        Ok(self.settle_last_receipt())
    }

    /// Waits briefly until the last output is committed or lost, notes a loss, and forgets the receipt.
    /// Returns false, and keeps the receipt, if the outcome is still unknown.
    fn settle_last_receipt(&mut self) -> bool {
        let Some(receipt) = &self.last_receipt else { return true };
        match receipt.wait_within(COMMIT_POLL_INTERVAL) {
            Ok(_) => {}
            Err(CommitError::Timeout) => return false,
            Err(_) => self.has_lost = true,
        }
        self.last_receipt = None;
        true
    }

    /// Prepares for a start of a durable agent at `position`. The log may already have outputs whose cause is
    /// at or after `position`. This lists them in `in_log`, so that they aren't published twice.
    pub(super) fn restart(&mut self, stream: &StreamCore, position: Sequence) -> Result<(), Failure> {
        if self.has_reported_loss() {
            self.forget_outputs();
        }
        // Read the log only at the first start, and again after the journal has lost outputs. After an
        // ordinary failure, `failed_outputs` tells the retry which outputs to skip.
        if self.in_log.is_some() {
            return Ok(());
        }
        if stream.is_unavailable() {
            return Err(Failure::Wait("the stream's journal can't be written now".to_owned()));
        }
        let found = self.read_log(stream, position).map_err(|error| Failure::Wait(error.to_string()))?;
        self.in_log = Some(found);
        Ok(())
    }

    /// Whether `sync` has reported lost outputs, so that the supervisor has rewound.
    fn has_reported_loss(&self) -> bool {
        // `sync` reports a loss once no output waits for the ring or for its commit.
        self.has_lost && self.outbox.is_empty() && self.last_receipt.is_none()
    }

    /// Forgets which outputs were published, and that some of them were lost.
    fn forget_outputs(&mut self) {
        self.has_lost = false;
        self.in_log = None;
        self.cause = -1;
        self.failed_cause = -1;
        self.failed_outputs = 0;
    }

    /// Returns the cause and the index of this agent's outputs in the log, for the causes from `position` on.
    /// An output always follows its cause, so the log is read only from there.
    fn read_log(
        &self,
        stream: &StreamCore,
        position: Sequence,
    ) -> Result<BTreeSet<(Sequence, usize)>, disruptor_journal::Error> {
        let journal = stream.tail();
        let prefix = format!("agent/{}/", self.agent);
        let cause_and_index = |event: Event<'_>| {
            let (cause, index) = event.id()?.strip_prefix(&prefix)?.split_once('/')?;
            let cause: Sequence = cause.parse().ok()?;
            let index: usize = index.parse().ok()?;
            if cause >= position { Some((cause, index)) } else { None }
        };
        let mut events = journal.follow(position.max(journal.first_sequence()?))?;
        let mut found = BTreeSet::new();
        // Read the end of the log only once, or fast publishers could keep this loop from ending. Messages
        // that are added later can't be outputs from before the agent's start.
        let end = stream.next_sequence();
        while events.next_sequence() < end
            && let Some(stored) = events.next_event()?
        {
            if let Some(event) = Event::decode(stored.sequence, stored.bytes).filter(Event::has_fields) {
                found.extend(cause_and_index(event));
            }
        }
        Ok(found)
    }

    /// Forgets the outputs of messages that won't be redelivered.
    pub(super) fn forget_before(&mut self, position: Sequence) {
        if let Some(outputs) = &mut self.in_log {
            *outputs = outputs.split_off(&(position, 0));
        }
    }

    /// Sets `is_excused` if the error isn't the current message's fault, so that it doesn't count as a failed
    /// attempt. Returns the error unchanged.
    fn excuse(&mut self, error: PublishError) -> PublishError {
        let is_unrelated_to_message = match error {
            PublishError::Unavailable { .. } | PublishError::Closed => true,
            // In an in-memory engine, the agent itself may keep the ring full, so waiting may not help.
            PublishError::Full => !self.publisher.is_in_memory(),
            _ => false,
        };
        self.is_excused |= is_unrelated_to_message;
        error
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::agents::publisher::Target;
    use crate::agents::ring;

    #[test]
    fn the_reported_size_follows_a_partial_flush() {
        // The poller reads nothing, so the ring takes four messages.
        let (ring, _pollers) = ring::open::<u64>(4, &[], "< risk >", vec!["risk".to_owned()]).expect("built");
        let publisher = TypedPublisher::new(Target::Memory(ring.publisher()), Arc::default());
        let shared = Arc::new(Shared::new("risk", "risk", Instant::now(), None));
        let mut output = Output::new(&Settings::new("risk".to_owned()), publisher, Arc::clone(&shared));
        for index in 0..6 {
            let root = Root::Sequence(0);
            output.outbox.push_back(Waiting { message: Some(1), cause: 0, index, root, due: None });
        }
        shared.set_outbox(6);
        assert_eq!(output.flush(), Ok(false));
        assert_eq!(shared.outbox(), 2);
    }
}
