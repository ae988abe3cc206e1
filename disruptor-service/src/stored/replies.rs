//! The encoded replies of recent calls that have ids. Retries are answered from these replies.

use std::collections::VecDeque;

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::Sequence;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replies {
    /// By ascending sequence.
    index: VecDeque<Span>,
    bytes: VecDeque<u8>,
    /// The number of bytes that were removed from the front of `bytes`.
    removed_bytes: usize,
}

/// Where the bytes of one reply are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    sequence: Sequence,
    /// Counts from the first byte that was ever pushed, including the bytes that were removed since.
    offset: usize,
    length: usize,
}

impl Replies {
    pub(crate) fn push(&mut self, sequence: Sequence, reply: &[u8]) {
        // Count from the first byte ever pushed, so that the offset stays valid when old replies are removed.
        let offset = self.removed_bytes + self.bytes.len();
        self.index.push_back(Span { sequence, offset, length: reply.len() });
        self.bytes.extend(reply);
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<Vec<u8>> {
        let index = self.index.binary_search_by_key(&sequence, |span| span.sequence).ok()?;
        Some(self.bytes_of(self.index[index]).collect())
    }

    fn bytes_of(&self, span: Span) -> impl Iterator<Item = u8> {
        self.bytes.range(span.offset - self.removed_bytes..).take(span.length).copied()
    }

    pub(crate) fn forget_before(&mut self, sequence: Sequence) {
        let old_replies = self.index.partition_point(|span| span.sequence < sequence);
        let old_spans = self.index.drain(..old_replies);
        let old_bytes: usize = old_spans.map(|span| span.length).sum();
        self.bytes.drain(..old_bytes);
        self.removed_bytes += old_bytes;
    }

    /// Appends the number of replies, and then each reply's sequence, length and bytes.
    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        into.extend((self.index.len() as u64).to_le_bytes());
        let mut reply = Vec::new();
        for &span in &self.index {
            // A reply may wrap around the end of the deque, and `put_bytes` needs one slice, so copy it.
            reply.clear();
            reply.extend(self.bytes_of(span));
            into.extend(span.sequence.to_le_bytes());
            put_bytes(into, &reply);
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let mut replies = Self::default();
        for _ in 0..fields.u64()? {
            replies.push(fields.i64()?, fields.bytes()?);
        }
        Some(replies)
    }
}
