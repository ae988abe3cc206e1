//! The sender's end of a channel. It does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use disruptor_engine::fields::{Fields, put_bytes};

use crate::stored::position::Position;

/// A batch ends at one of these limits, so that it fits into one request between servers.
const MAX_BATCH_MESSAGES: usize = 4_096;
const MAX_BATCH_BYTES: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    /// The position after this message.
    pub(crate) end: Position,
    pub(crate) input: Arc<[u8]>,
}

impl Message {
    /// Whether to assume that the receiver has applied this message, because the message is no newer than
    /// `receiver`, the position after the last applied message.
    ///
    /// If the sender was restored from a backup, its new messages have later times, so they never count.
    fn counts_as_applied(&self, receiver: Position) -> bool {
        // Compare the times first, because the counts are less reliable. If an operator has accepted a replay
        // with different results, that replay may have sent more or fewer messages than the original run.
        (self.end.time, self.end.message_count) <= (receiver.time, receiver.message_count)
    }
}

/// The messages whose delivery the sender's log doesn't record yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outbox {
    /// The position before the first message.
    start: Position,
    messages: VecDeque<Message>,
    bytes: usize,
}

/// Why a receiver's position isn't a place in the outbox, as after one of the two services was restored from
/// a backup. The channel then halts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("the receiver has lost {0} messages that it had confirmed")]
    ReceiverLost(u64),
    #[error("the receiver has applied messages that the sender has lost or changed")]
    SenderLost,
}

impl Outbox {
    pub(crate) fn start(&self) -> Position {
        self.start
    }

    pub(crate) fn end(&self) -> Position {
        self.messages.back().map_or(self.start, |last| last.end)
    }

    /// The number of messages that the channel has ever had.
    pub(crate) fn total_sent(&self) -> u64 {
        self.end().message_count
    }

    /// The number of messages that have left the outbox, because their delivery is logged.
    pub(crate) fn total_logged_as_delivered(&self) -> u64 {
        self.start.message_count
    }

    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, time: u64, input: &[u8]) {
        let end = self.end().after(time, input);
        self.messages.push_back(Message { end, input: input.into() });
        self.bytes += input.len();
    }

    /// Removes the messages that are among the first `delivered` ones of the channel.
    pub(crate) fn forget_delivered(&mut self, delivered: u64) {
        while self.start.message_count < delivered
            && let Some(first) = self.messages.pop_front()
        {
            self.start = first.end;
            self.bytes -= first.input.len();
        }
        let numbered = self.end().message_count.wrapping_sub(self.start.message_count);
        assert_eq!(numbered, self.len() as u64, "the messages of an outbox are numbered without gaps");
        assert!(self.bytes == 0 || !self.messages.is_empty(), "an empty outbox counts no bytes");
    }

    /// Returns how many of the outbox's messages lie before `receiver`, the receiver's position.
    ///
    /// Fails unless `receiver` is the outbox's start or the end of one of its messages. The sender or the
    /// receiver has then lost or changed messages.
    pub(crate) fn count_received(&self, receiver: Position) -> Result<usize, Mismatch> {
        if receiver == self.start {
            return Ok(0);
        }
        if receiver.message_count < self.start.message_count {
            return Err(Mismatch::ReceiverLost(self.start.message_count - receiver.message_count));
        }
        let messages_past_start = receiver.message_count - self.start.message_count;
        let count = usize::try_from(messages_past_start).unwrap_or(usize::MAX);
        // The count alone proves nothing, because a sender that was restored from a backup gives old numbers
        // to new messages. So compare the whole position, which includes a time and a hash.
        let last = count.checked_sub(1).and_then(|index| self.messages.get(index));
        if last.is_some_and(|last| last.end == receiver) { Ok(count) } else { Err(Mismatch::SenderLost) }
    }

    /// Returns the messages that follow the position `receiver`, up to the limits of a batch. The batch is
    /// empty if that position doesn't match this outbox.
    pub(crate) fn batch(&self, receiver: Position) -> Vec<Message> {
        let Ok(already_received) = self.count_received(receiver) else { return Vec::new() };
        let mut batch = Vec::new();
        let mut bytes = 0;
        for message in self.messages.range(already_received..).take(MAX_BATCH_MESSAGES) {
            bytes += message.input.len();
            // Always take the first message. Otherwise a message above `MAX_BATCH_BYTES` would never be sent.
            if bytes > MAX_BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(message.clone());
        }
        if let Some(first) = batch.first() {
            let messages_ahead = first.end.message_count.wrapping_sub(receiver.message_count);
            assert_eq!(messages_ahead, 1, "a batch continues the receiver's position");
        }
        batch
    }

    /// Returns the position from which to continue a channel that has halted because the receiver's position,
    /// `receiver`, doesn't match this outbox.
    ///
    /// If the sender was restored from a backup, its outbox may begin with messages that the receiver has
    /// already applied. The returned position is just after those messages.
    pub(crate) fn resume_at(&self, receiver: Position) -> Position {
        let applied = self.messages.iter().take_while(|message| message.counts_as_applied(receiver));
        applied.last().map_or(self.start, |message| message.end)
    }

    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        self.start.encode(into);
        into.extend((self.messages.len() as u64).to_le_bytes());
        for message in &self.messages {
            // Of a message's position, only the time is stored. `decode` computes the rest again.
            into.extend(message.end.time.to_le_bytes());
            put_bytes(into, &message.input);
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let mut outbox = Self { start: Position::decode(fields)?, ..Self::default() };
        for _ in 0..fields.u64()? {
            let time = fields.u64()?;
            let input = fields.bytes()?;
            outbox.push(time, input);
        }
        Some(outbox)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent_at(times: &[u64]) -> Outbox {
        let mut outbox = Outbox::default();
        times.iter().for_each(|time| outbox.push(*time, b"pay"));
        outbox
    }

    #[test]
    fn a_receiver_gets_what_follows_its_position() {
        let outbox = sent_at(&[10, 20, 30]);
        let numbers = |receiver| Vec::from_iter(outbox.batch(receiver).iter().map(|it| it.end.message_count));
        assert_eq!(numbers(Position::default()), [1, 2, 3]);
        assert_eq!(numbers(sent_at(&[10, 20]).end()), [3]);
        assert_eq!(outbox.count_received(outbox.end()), Ok(3));
    }

    #[test]
    fn a_restored_sender_is_noticed_even_if_it_has_sent_the_same_bytes_again() {
        let receiver = sent_at(&[10, 20, 30]).end();
        for times in [&[10][..], &[10, 40, 50], &[10, 40, 50, 60]] {
            let restored = sent_at(times);
            assert_eq!(restored.count_received(receiver), Err(Mismatch::SenderLost));
            assert_eq!(restored.batch(receiver), []);
            assert_eq!(restored.resume_at(receiver), sent_at(&[10]).end());
        }
    }

    #[test]
    fn a_restored_receiver_is_noticed_once_its_messages_are_forgotten() {
        let receiver = sent_at(&[10]).end();
        let mut outbox = sent_at(&[10, 20, 30, 40]);
        assert_eq!(outbox.count_received(receiver), Ok(1));
        outbox.forget_delivered(3);
        assert_eq!(outbox.count_received(receiver), Err(Mismatch::ReceiverLost(2)));
        assert_eq!(outbox.resume_at(receiver), sent_at(&[10, 20, 30]).end());
    }

    #[test]
    fn a_delivery_covers_no_later_message_if_a_replay_has_sent_fewer() {
        let mut outbox = sent_at(&[10]);
        outbox.forget_delivered(2);
        outbox.push(30, b"pay");
        assert_eq!((outbox.start(), outbox.len(), outbox.bytes()), (sent_at(&[10]).end(), 1, 3));
        assert_eq!(outbox.resume_at(sent_at(&[10, 20]).end()), outbox.start());
    }

    #[test]
    fn a_message_above_the_size_of_a_batch_travels_alone() {
        let mut outbox = Outbox::default();
        outbox.push(1, &vec![0; MAX_BATCH_BYTES + 1]);
        outbox.push(2, b"pay");
        assert_eq!(outbox.batch(Position::default()).len(), 1);
    }
}
