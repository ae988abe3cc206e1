//! The unanswered calls, in the order of their numbers.
//!
//! A caller and the connection's thread often run on different cores, so each cache line that a call touches
//! moves between those cores. The calls therefore lie side by side, and their inputs in one queue of bytes.

use std::collections::VecDeque;

/// Once the queue of inputs is empty, it keeps at most this much memory.
const MAX_KEPT_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
struct Call {
    /// The size of all inputs so far, up to and including this call's.
    input_end: u64,
    /// `None` once the call is answered.
    slot: Option<u32>,
}

#[derive(Default)]
pub(super) struct Calls {
    /// From the number `first` on. The first one is always unanswered.
    calls: VecDeque<Call>,
    first: u64,
    /// Where the first call's input begins, counted like `input_end`.
    first_input: u64,
    inputs: Vec<u8>,
    /// The size of the inputs that have left the front of `inputs`.
    dropped_bytes: u64,
    /// Runs of calls that a server may have: the number after the last one, and the last sequence that the
    /// client had seen when it first sent them.
    sent: VecDeque<(u64, i64)>,
}

impl Calls {
    /// Returns the number of the oldest unanswered call, or else of the next call.
    #[inline]
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    #[inline]
    pub(super) fn next_number(&self) -> u64 {
        self.first + self.calls.len() as u64
    }

    /// Counts the calls from the oldest unanswered one on.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }

    #[inline]
    pub(super) fn push(&mut self, input: &[u8], slot: u32) {
        self.inputs.extend_from_slice(input);
        let input_end = self.dropped_bytes + self.inputs.len() as u64;
        self.calls.push_back(Call { input_end, slot: Some(slot) });
    }

    #[inline]
    fn position(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first)?).ok()
    }

    /// Returns the input of a call, if it is unanswered.
    #[inline]
    pub(super) fn input(&self, number: u64) -> Option<&[u8]> {
        let position = self.position(number)?;
        let end = self.calls.get(position).filter(|call| call.slot.is_some())?.input_end;
        let start = position.checked_sub(1).map_or(self.first_input, |before| self.calls[before].input_end);
        Some(&self.inputs[(start - self.dropped_bytes) as usize..(end - self.dropped_bytes) as usize])
    }

    /// Takes a call as answered. Returns its slot, unless it was answered before.
    #[inline]
    pub(super) fn remove(&mut self, number: u64) -> Option<u32> {
        let position = self.position(number)?;
        let slot = self.calls.get_mut(position)?.slot.take();
        while let Some(&Call { input_end, slot: None }) = self.calls.front() {
            self.calls.pop_front();
            (self.first, self.first_input) = (self.first + 1, input_end);
        }
        while self.sent.front().is_some_and(|(end, _)| *end <= self.first) {
            self.sent.pop_front();
        }
        // Waiting until half of the bytes are needless makes each byte move only once, on average.
        let needless_bytes = (self.first_input - self.dropped_bytes) as usize;
        if 2 * needless_bytes >= self.inputs.len() {
            self.drop_inputs(needless_bytes);
        }
        slot
    }

    fn drop_inputs(&mut self, bytes: usize) {
        self.inputs.drain(..bytes);
        self.dropped_bytes += bytes as u64;
        if self.inputs.is_empty() {
            self.inputs.shrink_to(MAX_KEPT_BYTES);
        }
    }

    /// Returns the number and the slot of each unanswered call, from the number `from` on.
    pub(super) fn unanswered(&self, from: u64) -> impl DoubleEndedIterator<Item = (u64, u32)> {
        let numbers = from.max(self.first)..self.next_number();
        numbers.filter_map(|number| Some((number, self.calls[(number - self.first) as usize].slot?)))
    }

    /// Notes that a server may have the calls below `end`. `seen` is the last sequence that the client has
    /// seen.
    pub(super) fn note_sent(&mut self, end: u64, seen: i64) {
        if end > self.sent_end() {
            self.sent.push_back((end, seen));
        }
    }

    /// Returns the number of the first call that no server has seen.
    pub(super) fn sent_end(&self) -> u64 {
        self.sent.back().map_or(self.first, |(end, _)| *end)
    }

    /// Returns the last sequence that the client had seen when it first sent its oldest unanswered call.
    pub(super) fn since(&self) -> Option<i64> {
        self.sent.front().map(|(_, seen)| *seen)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn calls_keep_their_inputs_and_first_sequences_in_any_order_of_answers() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut calls, mut model) = (Calls::default(), BTreeMap::<u64, (Vec<u8>, Option<i64>)>::new());
        for step in 0..5_000 {
            let (first, next) = (calls.first(), calls.next_number());
            match random.u8(..6) {
                0 | 1 => {
                    let input = vec![step as u8; random.usize(..40)];
                    calls.push(&input, next as u32);
                    model.insert(next, (input, None));
                }
                2 => {
                    let end = random.u64(first..=next);
                    calls.note_sent(end, step);
                    model.range_mut(..end).for_each(|(_, (_, since))| _ = since.get_or_insert(step));
                }
                _ => {
                    let number = random.u64(first.saturating_sub(1)..first + 3);
                    assert_eq!(calls.remove(number), model.remove(&number).map(|_| number as u32));
                }
            }
            assert_eq!(calls.since(), model.values().next().and_then(|(_, since)| *since));
            assert!(calls.unanswered(0).map(|(number, _)| number).eq(model.keys().copied()));
            for (number, (input, since)) in &model {
                assert_eq!(calls.input(*number), Some(&input[..]));
                assert_eq!(*number < calls.sent_end(), since.is_some());
            }
        }
    }
}
