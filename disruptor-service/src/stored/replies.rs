//! The encoded replies of recent calls that have ids. Retries are answered from these replies.

use std::collections::VecDeque;
use std::sync::Arc;

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::Sequence;

/// A larger reply has an allocation of its own, which a snapshot shares, and is dropped first.
const MAX_SMALL_BYTES: usize = 4 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replies {
    /// The small replies, by ascending sequence.
    index: VecDeque<Span>,
    bytes: VecDeque<u8>,
    /// The number of bytes that were removed from the front of `bytes`.
    removed_bytes: usize,
    /// By ascending sequence.
    large: VecDeque<(Sequence, Arc<[u8]>)>,
    large_bytes: usize,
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
        if reply.len() > MAX_SMALL_BYTES {
            self.large_bytes += reply.len();
            return self.large.push_back((sequence, reply.into()));
        }
        // Count from the first byte ever pushed, so that the offset stays valid when old replies are removed.
        let offset = self.removed_bytes + self.bytes.len();
        self.index.push_back(Span { sequence, offset, length: reply.len() });
        self.bytes.extend(reply);
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<Vec<u8>> {
        if let Ok(index) = self.large.binary_search_by_key(&sequence, |(sequence, _)| *sequence) {
            return Some(self.large[index].1.to_vec());
        }
        let index = self.index.binary_search_by_key(&sequence, |span| span.sequence).ok()?;
        Some(self.bytes_of(self.index[index]).collect())
    }

    fn bytes_of(&self, span: Span) -> impl Iterator<Item = u8> {
        self.bytes.range(span.offset - self.removed_bytes..).take(span.length).copied()
    }

    pub(crate) fn forget_before(&mut self, sequence: Sequence) {
        while let Some((_, reply)) = self.large.pop_front_if(|(oldest, _)| *oldest < sequence) {
            self.large_bytes -= reply.len();
        }
        self.forget_small(self.index.partition_point(|span| span.sequence < sequence));
    }

    pub(crate) fn bytes(&self) -> usize {
        self.index.len() * size_of::<Span>() + self.bytes.len() + self.large_bytes
    }

    /// Drops the oldest replies until the rest has at most `max_bytes`. The large ones go first, so that a
    /// few of them don't push out the replies of all other callers.
    pub(crate) fn shrink_to(&mut self, max_bytes: usize) {
        while self.bytes() > max_bytes {
            match self.large.pop_front() {
                Some((_, reply)) => self.large_bytes -= reply.len(),
                // Dropping many at once spares the next batches this work.
                None => self.forget_small(self.index.len().div_ceil(16)),
            }
        }
    }

    fn forget_small(&mut self, count: usize) {
        let old_bytes: usize = self.index.drain(..count).map(|span| span.length).sum();
        self.bytes.drain(..old_bytes);
        self.removed_bytes += old_bytes;
        self.index.shrink_to(4 * self.index.len());
        self.bytes.shrink_to(4 * self.bytes.len());
    }

    /// Appends the number of replies, and then each reply's sequence, length and bytes.
    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        into.extend(((self.index.len() + self.large.len()) as u64).to_le_bytes());
        let mut put = |sequence: Sequence, reply: &[u8]| {
            into.extend(sequence.to_le_bytes());
            put_bytes(into, reply);
        };
        let (mut reply, mut large) = (Vec::new(), self.large.iter().peekable());
        for &span in &self.index {
            while let Some((sequence, reply)) = large.next_if(|(sequence, _)| *sequence < span.sequence) {
                put(*sequence, reply);
            }
            // A reply may wrap around the end of the deque, and `put_bytes` needs one slice, so copy it.
            reply.clear();
            reply.extend(self.bytes_of(span));
            put(span.sequence, &reply);
        }
        large.for_each(|(sequence, reply)| put(*sequence, reply));
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let mut replies = Self::default();
        for _ in 0..fields.u64()? {
            replies.push(fields.i64()?, fields.bytes()?);
        }
        Some(replies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_replies_survive_a_snapshot_and_are_dropped_before_small_ones() {
        let mut replies = Replies::default();
        for sequence in 0..6 {
            replies.push(sequence, &vec![sequence as u8; if sequence % 2 == 0 { 8 } else { 10_000 }]);
        }
        let mut bytes = Vec::new();
        replies.encode(&mut bytes);
        assert_eq!(Replies::decode(&mut Fields(&bytes)).as_ref(), Some(&replies));
        let mut kept_within = |max_bytes| {
            replies.shrink_to(max_bytes);
            Vec::from_iter((0..6).filter_map(|sequence| Some(replies.get(sequence)?[0])))
        };
        assert_eq!(kept_within(15_000), [0, 2, 4, 5]);
        assert_eq!(kept_within(70), [2, 4]);
        assert_eq!(kept_within(0), [0; 0]);
    }
}
