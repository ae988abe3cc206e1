//! `rtrb`, with one producer and one consumer. It has no blocking calls, so both ends yield while they wait.

use std::thread;

use ::rtrb::{Consumer, Producer, RingBuffer};

use super::Queue;

/// `rtrb::RingBuffer`.
pub(crate) struct Rtrb;

impl Queue for Rtrb {
    type Sender = Producer<i64>;
    type Receiver = Consumer<i64>;

    fn bounded(slots: usize) -> (Self::Sender, Self::Receiver) {
        RingBuffer::new(slots)
    }

    fn fan_in(slots: usize, senders: usize) -> (Vec<Self::Sender>, Vec<Self::Receiver>) {
        (0..senders).map(|_| Self::bounded(slots)).unzip()
    }

    #[inline(always)]
    fn send(sender: &mut Self::Sender, value: i64) {
        while sender.push(value).is_err() {
            assert!(!sender.is_abandoned(), "the stage lives");
            thread::yield_now();
        }
    }

    #[inline(always)]
    fn next(receiver: &mut Self::Receiver) -> Option<i64> {
        loop {
            // Check for a dropped sender before calling `pop`. In the opposite order, values sent between the
            // two calls would be lost.
            let ended = receiver.is_abandoned();
            match receiver.pop() {
                Ok(value) => return Some(value),
                Err(_) if ended => return None,
                Err(_) => thread::yield_now(),
            }
        }
    }

    #[inline(always)]
    fn drain(mut receivers: Vec<Self::Receiver>, mut each: impl FnMut(i64)) {
        while !receivers.is_empty() {
            let mut taken = 0;
            receivers.retain_mut(|receiver| {
                let ended = receiver.is_abandoned();
                let count = receiver.slots();
                if let Ok(chunk) = receiver.read_chunk(count) {
                    let (before_wrap, after_wrap) = chunk.as_slices();
                    before_wrap.iter().chain(after_wrap).for_each(|value| each(*value));
                    chunk.commit_all();
                }
                taken += count;
                count > 0 || !ended
            });
            if taken == 0 {
                thread::yield_now();
            }
        }
    }
}
