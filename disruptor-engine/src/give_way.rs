//! Keeps long work in the background from delaying calls.

use disruptor_runtime::Sequence;

/// So many small events take about a tenth of a millisecond.
const EVENTS_PER_TURN: Sequence = 1 << 10;

/// Call this for each event. A thread that has just been woken may otherwise wait for this one's whole time
/// slice, which is milliseconds.
#[inline]
pub(crate) fn give_way(sequence: Sequence) {
    if sequence % EVENTS_PER_TURN == 0 {
        std::thread::yield_now();
    }
}
