//! The unanswered calls, in the order of their numbers.
//!
//! A caller and the connection's thread often run on different cores, so each cache line that a call touches
//! moves between those cores. The calls therefore lie side by side, and their frames in one queue of bytes.

use std::collections::VecDeque;
use std::convert::Infallible;

use disruptor_api::wire::{Frame, Frames};

/// Once the queue of frames is empty, it keeps at most this much memory.
const MAX_KEPT_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
struct Call {
    /// The size of all frames so far, up to and including this call's.
    frame_end: u64,
    /// `None` once the call is answered.
    slot: Option<u32>,
}

#[derive(Default)]
pub(super) struct Calls {
    /// From the number `first` on. The first one is always unanswered.
    calls: VecDeque<Call>,
    first: u64,
    /// Where the first call's frame begins, counted like `frame_end`.
    first_frame: u64,
    frames: Vec<u8>,
    /// The size of the frames that have left the front of `frames`.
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

    /// Adds the call with the [next number](Self::next_number).
    #[inline(always)]
    pub(super) fn push(&mut self, call: Frame<'_>, slot: u32) {
        let Ok(()) = call.encode_with(&mut self.frames, |_| Ok::<_, Infallible>(()));
        let frame_end = self.dropped_bytes + self.frames.len() as u64;
        self.calls.push_back(Call { frame_end, slot: Some(slot) });
    }

    #[inline]
    fn position(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first)?).ok()
    }

    /// Returns how many unanswered calls follow from `number` on, up to an answered one, and their frames.
    /// There are at most `max_calls`, and a second one only within `max_bytes`.
    pub(super) fn run(&self, number: u64, max_calls: usize, max_bytes: usize) -> (usize, &[u8]) {
        let Some(position) = self.position(number).filter(|it| *it < self.len()) else { return (0, &[]) };
        let start = position.checked_sub(1).map_or(self.first_frame, |before| self.calls[before].frame_end);
        let (mut count, mut end) = (0, start);
        for call in self.calls.range(position..).take(max_calls).take_while(|call| call.slot.is_some()) {
            if count > 0 && call.frame_end - start > max_bytes as u64 {
                break;
            }
            (count, end) = (count + 1, call.frame_end);
        }
        (count, &self.frames[(start - self.dropped_bytes) as usize..(end - self.dropped_bytes) as usize])
    }

    /// Returns the input of a call, if it is unanswered.
    pub(super) fn input(&self, number: u64) -> Option<&[u8]> {
        match Frames::new(self.run(number, 1, 0).1).next()? {
            Ok(Frame::Call { input, .. } | Frame::BinaryCall { input, .. }) => Some(input),
            _ => unreachable!("the queue has only calls"),
        }
    }

    /// Takes a call as answered. Returns its slot, unless it was answered before. Before any other method,
    /// [`drop_answered`](Self::drop_answered) must follow.
    #[inline]
    pub(super) fn take(&mut self, number: u64) -> Option<u32> {
        let position = self.position(number)?;
        self.calls.get_mut(position)?.slot.take()
    }

    /// Drops the answered calls before the oldest unanswered one.
    pub(super) fn drop_answered(&mut self) {
        let answered = self.calls.iter().take_while(|call| call.slot.is_none()).count();
        let Some(last) = self.calls.drain(..answered).next_back() else { return };
        (self.first, self.first_frame) = (self.first + answered as u64, last.frame_end);
        while self.sent.front().is_some_and(|(end, _)| *end <= self.first) {
            self.sent.pop_front();
        }
        // Waiting until half of the bytes are needless makes each byte move only once, on average.
        let needless_bytes = (self.first_frame - self.dropped_bytes) as usize;
        if 2 * needless_bytes >= self.frames.len() {
            self.drop_frames(needless_bytes);
        }
    }

    fn drop_frames(&mut self, bytes: usize) {
        self.frames.drain(..bytes);
        self.dropped_bytes += bytes as u64;
        if self.frames.is_empty() {
            self.frames.shrink_to(MAX_KEPT_BYTES);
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
                    calls.push(Frame::Call { number: next, input: &input }, next as u32);
                    model.insert(next, (input, None));
                }
                2 => {
                    let end = random.u64(first..=next);
                    calls.note_sent(end, step);
                    model.range_mut(..end).for_each(|(_, (_, since))| _ = since.get_or_insert(step));
                }
                _ => {
                    let number = random.u64(first.saturating_sub(1)..first + 3);
                    assert_eq!(calls.take(number), model.remove(&number).map(|_| number as u32));
                    calls.drop_answered();
                }
            }
            assert_eq!(calls.since(), model.values().next().and_then(|(_, since)| *since));
            assert!(calls.unanswered(0).map(|(number, _)| number).eq(model.keys().copied()));
            let (max_calls, max_bytes) = (random.usize(1..9), random.usize(..150));
            let (mut count, mut frames) = (0, Vec::new());
            for number in (calls.first()..).take(max_calls) {
                let Some((input, _)) = model.get(&number) else { break };
                let mut longer = frames.clone();
                Frame::Call { number, input }.encode(&mut longer);
                if count > 0 && longer.len() > max_bytes {
                    break;
                }
                (count, frames) = (count + 1, longer);
            }
            assert_eq!(calls.run(calls.first(), max_calls, max_bytes), (count, &frames[..]));
            for (number, (input, since)) in &model {
                assert_eq!(calls.input(*number), Some(&input[..]));
                assert_eq!(*number < calls.sent_end(), since.is_some());
            }
        }
    }
}
