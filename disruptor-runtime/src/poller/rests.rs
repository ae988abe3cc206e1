//! Short pauses between polls, like the pauses in a stage's own loop.

use std::time::{Duration, Instant};

use super::{Poller, View};
use crate::barrier::Barrier;
use crate::memory::Memory;
use crate::publication::Publication;
use crate::stage::adaptive_pause::{AdaptivePause, Source};
use crate::wait::{Wait, next_poll};

/// Decides whether a dedicated polling thread pauses after a small batch, so that more events can accumulate.
/// See [`AdaptivePause`].
#[doc(hidden)]
#[derive(Debug)]
pub struct Rests {
    pause: AdaptivePause,
    source: Source,
}

impl<M: Memory, B: Barrier<M>, W: Wait, V: View<M::Event>> Poller<M, B, W, V> {
    /// Creates the state for [`rest`](Self::rest).
    #[doc(hidden)]
    #[must_use]
    pub fn rests(&self) -> Rests {
        let source = Source::of::<M::Event>(B::FIRST && M::Head::MULTI_PRODUCER);
        // Keep pausing if that raises throughput by 10 %, instead of the 50 % that a stage requires. A
        // polling thread makes a function call per event, so pauses speed it up less.
        let source = source.with_gain(1.1);
        Rests { pause: AdaptivePause::new(&self.wait, source), source }
    }

    /// Waits for at most `limit` until events are available or the stream ends, but handles no events. Call
    /// [`poll`](Self::poll) afterwards. This pair of calls is faster than [`poll_within`](Self::poll_within),
    /// because the compiler can inline the closure into the loop of `poll`.
    #[doc(hidden)]
    pub fn wait_within(&mut self, limit: Duration) {
        let begun = Instant::now();
        let mut polls: u32 = 0;
        while matches!(self.available(1), Ok(None)) {
            let left = limit.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return;
            }
            if self.idle(polls, left) {
                polls = 0;
            }
            polls = next_poll(polls);
        }
    }

    /// Pauses briefly to let events accumulate, if measurements show that this raises throughput. Call this
    /// after each poll that handled all available events, and pass their number as `events`. `at_once` is
    /// true if the previous poll also handled events.
    #[doc(hidden)]
    pub fn rest(&self, rests: &mut Rests, events: usize, at_once: bool) {
        let (next, counters) = (self.place.next, &self.memory.stage(self.word).counters);
        rests.pause.after_batch(rests.source, (next - events as i64, next), at_once, counters);
    }
}
