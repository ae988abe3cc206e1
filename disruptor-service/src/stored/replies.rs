//! The encoded replies of recent calls that have ids. Retries are answered from these replies.

use std::collections::VecDeque;

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::Sequence;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replies {
    /// The sequence, offset and length of each reply, by ascending sequence. Offsets include `removed`.
    index: VecDeque<(Sequence, usize, usize)>,
    bytes: VecDeque<u8>,
    /// The number of bytes that were removed from the front of `bytes`.
    removed: usize,
}

impl Replies {
    pub(crate) fn push(&mut self, sequence: Sequence, reply: &[u8]) {
        self.index.push_back((sequence, self.removed + self.bytes.len(), reply.len()));
        self.bytes.extend(reply);
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<Vec<u8>> {
        let (_, offset, length) = self.index[self.index.binary_search_by_key(&sequence, |it| it.0).ok()?];
        Some(self.range(offset, length).collect())
    }

    fn range(&self, offset: usize, length: usize) -> impl Iterator<Item = u8> {
        self.bytes.range(offset - self.removed..).take(length).copied()
    }

    pub(crate) fn forget_before(&mut self, sequence: Sequence) {
        let old = self.index.partition_point(|it| it.0 < sequence);
        let bytes: usize = self.index.drain(..old).map(|(.., length)| length).sum();
        self.bytes.drain(..bytes);
        self.removed += bytes;
    }

    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        into.extend((self.index.len() as u64).to_le_bytes());
        let mut reply = Vec::new();
        for &(sequence, offset, length) in &self.index {
            reply.clear();
            reply.extend(self.range(offset, length));
            into.extend(sequence.to_le_bytes());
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
