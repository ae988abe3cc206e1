//! What an agent publishes while it handles a message.
//!
//! Each output is published once, even if the message that caused it is handled several times. In a durable
//! engine, the outputs of all messages before the stored position are already committed. Replaying those
//! messages therefore publishes nothing. Outputs of later messages may already be in the journal. They are
//! recognized by their ids, `agent/NAME/CAUSE/INDEX`.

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

/// A cause that stands for no message.
const NO_CAUSE: Sequence = -1;

/// Publishes for one agent.
pub(super) struct Output<M: MessageType> {
    agent: Arc<str>,
    publisher: TypedPublisher<M>,
    outbox: VecDeque<Queued<M>>,
    outbox_capacity: usize,
    when_full: WhenFull,
    shared: Arc<Shared>,
    /// The cause of the agent's most recent output: the sequence of the message that it was handling, or
    /// `NO_CAUSE`.
    cause: Sequence,
    /// The index of the next output among those of `cause` in this attempt.
    next_index: usize,
    /// The last message that failed, or `NO_CAUSE`.
    failed_cause: Sequence,
    /// The number of outputs that the agent published for that message before it failed.
    failed_output_count: usize,
    /// Whether the current message is part of a replay.
    is_replay: bool,
    /// The cause and index of each output that is already in the journal although its cause isn't handled
    /// yet. `None` until the journal has been read.
    outputs_in_journal: Option<BTreeSet<(Sequence, usize)>>,
    /// The receipt of the last output, which may not be committed yet.
    last_receipt: Option<Receipt>,
    /// Whether the journal has lost outputs since the position was stored.
    has_lost_outputs: bool,
    /// Set if publishing failed for a reason that has nothing to do with the message.
    has_unrelated_error: bool,
}

/// A message in the outbox.
struct Queued<M> {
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
            cause: NO_CAUSE,
            next_index: 0,
            failed_cause: NO_CAUSE,
            failed_output_count: 0,
            is_replay: false,
            outputs_in_journal: None,
            last_receipt: None,
            has_lost_outputs: false,
            has_unrelated_error: false,
        }
    }

    /// Prepares for the next message of a durable agent. If the message is replayed, whatever the agent
    /// publishes for it is dropped, because the journal already has those outputs.
    #[inline]
    pub(super) fn begin_message(&mut self, is_replay: bool) {
        self.is_replay = is_replay;
        self.has_unrelated_error = false;
    }

    /// Ends a failed attempt at a message, and records which outputs the retry must skip. Normally returns
    /// `Failure::Attempt`, which counts towards making the message a dead letter. Returns `Failure::Wait`,
    /// which is retried without limit, if publishing failed for a reason unrelated to the message.
    pub(super) fn end_failed_attempt(&mut self, mut reason: String) -> Failure {
        self.record_failed_outputs();
        if self.outbox.len() >= self.outbox_capacity {
            let with_fix = format!(
                "the ring and the agent's outbox of {} messages are full: raise `AgentOptions::outbox` or \
                 `EngineBuilder::ring`",
                self.outbox_capacity
            );
            // The handler's error usually quotes the error that `publish` has returned.
            reason = reason.replace(&PublishError::Full.to_string(), &with_fix);
        }
        if std::mem::take(&mut self.has_unrelated_error) {
            Failure::Wait(reason)
        } else {
            Failure::Attempt(reason)
        }
    }

    /// After a failure, records how many outputs the agent has published for the message `self.cause`, so
    /// that a retry of that message doesn't publish them again.
    fn record_failed_outputs(&mut self) {
        // There is no current cause if the agent has published nothing since its start or its last failure.
        if self.cause < 0 {
            return;
        }
        if self.failed_cause == self.cause {
            // This attempt has `next_index` outputs, but an earlier attempt may have got further.
            self.failed_output_count = self.failed_output_count.max(self.next_index);
        } else {
            self.failed_cause = self.cause;
            self.failed_output_count = self.next_index;
        }
        // Clear the cause, so that `publish` numbers the retry's outputs from 0 again.
        self.cause = NO_CAUSE;
    }

    /// Publishes an output, unless this is a replay or an earlier attempt has published it. If the ring is
    /// full, the output waits in the outbox.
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
        if cause != self.cause {
            self.cause = cause;
            self.next_index = 0;
        }
        let mut message = Some(message);
        if !self.was_published_before() {
            self.publish_or_queue(&mut message, root, due)?;
        }
        self.next_index += 1;
        Ok(())
    }

    #[inline]
    fn was_published_before(&self) -> bool {
        let output = (self.cause, self.next_index);
        let is_in_journal = self.outputs_in_journal.as_ref().is_some_and(|outputs| outputs.contains(&output));
        let is_from_failed_attempt =
            self.failed_cause == self.cause && self.next_index < self.failed_output_count;
        is_in_journal || is_from_failed_attempt
    }

    /// Publishes `message`, or queues it in the outbox if the ring is full. If the outbox is full too,
    /// `when_full` decides whether to drop the message or to fail.
    #[inline]
    fn publish_or_queue(
        &mut self,
        message: &mut Option<M>,
        root: Root<'_>,
        due: Option<SystemTime>,
    ) -> Result<(), PublishError> {
        // Publish the queued messages first, so that the agent's messages keep their order.
        if self.flush_outbox()? && self.try_publish(message, &root, due)? {
            return Ok(());
        }
        if self.outbox.len() < self.outbox_capacity {
            let (cause, index) = (self.cause, self.next_index);
            let root = root.into_owned();
            self.outbox.push_back(Queued { message: message.take(), cause, index, root, due });
            self.shared.set_outbox_len(self.outbox.len());
            Ok(())
        } else if self.when_full == WhenFull::Drop {
            self.shared.count_dropped_output();
            Ok(())
        } else {
            Err(self.note_error(PublishError::Full))
        }
    }

    /// Publishes `message` as the next output of the handled message `self.cause`. Returns false, and leaves
    /// the message in its `Option`, if the ring is full.
    #[inline]
    fn try_publish(
        &mut self,
        message: &mut Option<M>,
        root: &Root<'_>,
        due: Option<SystemTime>,
    ) -> Result<bool, PublishError> {
        let agent = Arc::clone(&self.agent);
        let (cause, index) = (self.cause, self.next_index);
        let origin = Origin { agent: &agent, cause, index, root: root.clone(), due };
        match self.publisher.try_publish_output(message, &origin) {
            Ok(receipt) => {
                self.replace_last_receipt(receipt);
                Ok(true)
            }
            Err(PublishError::Full) => Ok(false),
            Err(error) => Err(self.note_error(error)),
        }
    }

    /// Publishes the messages in the outbox. Returns whether the outbox is now empty.
    #[inline]
    pub(super) fn flush_outbox(&mut self) -> Result<bool, PublishError> {
        if self.outbox.is_empty() { Ok(true) } else { self.publish_queued() }
    }

    fn publish_queued(&mut self) -> Result<bool, PublishError> {
        while let Some(mut queued) = self.outbox.pop_front() {
            let agent = Arc::clone(&self.agent);
            let Queued { cause, index, ref root, due, .. } = queued;
            let origin = Origin { agent: &agent, cause, index, root: root.clone(), due };
            match self.publisher.try_publish_output(&mut queued.message, &origin) {
                Ok(receipt) => self.replace_last_receipt(receipt),
                Err(error) => {
                    self.outbox.push_front(queued);
                    self.shared.set_outbox_len(self.outbox.len());
                    return if error == PublishError::Full { Ok(false) } else { Err(self.note_error(error)) };
                }
            }
        }
        self.shared.set_outbox_len(0);
        Ok(true)
    }

    /// Keeps the receipt of the newest output, in place of the previous receipt. One receipt is normally
    /// enough: once an output is committed, so are all earlier outputs.
    fn replace_last_receipt(&mut self, receipt: Receipt) {
        let from_before_reopening = self.last_receipt.take_if(|it| it.is_of_other_journal(&receipt));
        if let Some(previous) = from_before_reopening {
            // The journal was reopened between the two outputs, so the previous one may be lost even if the
            // new one is committed. Wait for the previous receipt to find out.
            self.has_lost_outputs |= previous.wait().is_err();
        }
        self.last_receipt = Some(receipt);
    }

    pub(super) fn has_lost_outputs(&self) -> bool {
        self.has_lost_outputs
    }

    /// Waits until all the agent's outputs are committed, including those still queued in the outbox.
    ///
    /// Returns `Failure::Rewind` if the journal has lost an output. The agent then restarts at its stored
    /// position, handles the messages from there again, and so publishes the lost output again.
    pub(super) fn flush_and_await_commit(&mut self, stream: &StreamCore) -> Result<(), Failure> {
        // This loop doesn't spin, because `try_settle_outputs` waits briefly before it returns false.
        while !self.try_settle_outputs()? {
            // When stopping, don't wait for a disk that can't be written.
            if self.shared.is_told_to_stop() && stream.is_unavailable() {
                return Err(Failure::Wait(CommitError::Timeout.to_string()));
            }
        }
        if self.has_lost_outputs { Err(Failure::Rewind(CommitError::Lost.to_string())) } else { Ok(()) }
    }

    /// Flushes the outbox, and waits briefly. Returns true once every output is committed or lost.
    fn try_settle_outputs(&mut self) -> Result<bool, Failure> {
        if !self.flush_outbox().map_err(|error| Failure::Wait(error.to_string()))? {
            std::thread::sleep(OUTBOX_POLL_INTERVAL);
            return Ok(false);
        }
        let Some(receipt) = &self.last_receipt else { return Ok(true) };
        match receipt.wait_within(COMMIT_POLL_INTERVAL) {
            Ok(_) => {}
            Err(CommitError::Timeout) => return Ok(false),
            Err(_) => self.has_lost_outputs = true,
        }
        self.last_receipt = None;
        Ok(true)
    }

    /// Prepares a durable agent to start at `position`. An earlier run may already have handled messages
    /// beyond that point. So this finds their outputs in the journal, to avoid publishing them twice.
    pub(super) fn prepare_start(&mut self, stream: &StreamCore, position: Sequence) -> Result<(), Failure> {
        // `has_lost_outputs` can be set earlier, but `flush_and_await_commit` reports the loss only once no
        // output is pending.
        if self.has_lost_outputs && self.outbox.is_empty() && self.last_receipt.is_none() {
            self.has_lost_outputs = false;
            self.outputs_in_journal = None;
            self.cause = NO_CAUSE;
            self.failed_cause = NO_CAUSE;
            self.failed_output_count = 0;
        }
        // `outputs_in_journal` is `None` only at the first start, and after a loss. After an
        // ordinary failure, this `Output` still knows which outputs the retry must skip.
        if self.outputs_in_journal.is_some() {
            return Ok(());
        }
        if stream.is_unavailable() {
            return Err(Failure::Wait("the stream's journal can't be written now".to_owned()));
        }
        let found = self
            .find_outputs_in_journal(stream, position)
            .map_err(|error| Failure::Wait(error.to_string()))?;
        self.outputs_in_journal = Some(found);
        Ok(())
    }

    /// Returns the cause and the index of each output in the journal whose cause is at or after `position`.
    fn find_outputs_in_journal(
        &self,
        stream: &StreamCore,
        position: Sequence,
    ) -> Result<BTreeSet<(Sequence, usize)>, disruptor_journal::Error> {
        let journal = stream.tail();
        let prefix = format!("agent/{}/", self.agent);
        // An output always comes after its cause, so there is no need to read before `position`.
        let mut events = journal.follow(position.max(journal.first_sequence()?))?;
        let mut found = BTreeSet::new();
        // Read `end` only once, or fast publishers could keep the loop from ending. Messages that are added
        // later can't be outputs from before the agent's start.
        let end = stream.next_sequence();
        while events.next_sequence() < end
            && let Some(stored) = events.next_event()?
        {
            if let Some(event) = Event::decode(stored.sequence, stored.bytes)
                && event.has_fields()
                && let Some(id) = event.id()
                && let Some((cause, index)) = id.strip_prefix(&prefix).and_then(|rest| rest.split_once('/'))
                && let (Ok(cause), Ok(index)) = (cause.parse::<Sequence>(), index.parse())
                && cause >= position
            {
                found.insert((cause, index));
            }
        }
        Ok(found)
    }

    /// Forgets the outputs of messages that won't be redelivered.
    pub(super) fn forget_before(&mut self, position: Sequence) {
        if let Some(outputs) = &mut self.outputs_in_journal {
            *outputs = outputs.split_off(&(position, 0));
        }
    }

    /// Returns a publishing error unchanged. If the message being handled isn't to blame for the error, this
    /// sets `has_unrelated_error`, so that the failure doesn't use up one of the message's attempts.
    fn note_error(&mut self, error: PublishError) -> PublishError {
        self.has_unrelated_error |= match error {
            PublishError::Unavailable { .. } | PublishError::IdUnknown { .. } | PublishError::Closed => true,
            // In an engine without a journal, the agent itself may be what keeps the ring full. Unlimited
            // retries might then never end, so the failure must count.
            PublishError::Full => !self.publisher.is_in_memory(),
            _ => false,
        };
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
            output.outbox.push_back(Queued { message: Some(1), cause: 0, index, root, due: None });
        }
        shared.set_outbox_len(6);
        assert_eq!(output.flush_outbox(), Ok(false));
        assert_eq!(shared.outbox_len(), 2);
    }
}
