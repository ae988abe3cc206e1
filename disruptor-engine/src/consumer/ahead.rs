//! For a service, which decodes events while they are being replicated.

use std::ops::Range;
use std::sync::atomic::Ordering;

use disruptor_runtime::Sequence;
use disruptor_runtime::wait::Idle;

use super::Consumer;
use crate::WaitStrategy;

#[doc(hidden)]
impl Consumer {
    /// Lets a consumer without a name read events as soon as they are on the disk. Its user must not act on
    /// an event before it is [committed](Self::ends).
    pub fn read_ahead(&mut self) {
        assert!(self.named.is_none() && self.after.is_none() && self.key.is_none(), "it reads all events");
        self.reads_uncommitted = true;
        // Take whole batches without checking each event. This consumer needn't wait for a commit or for an
        // upstream consumer, and it has no position to store.
        self.takes_batches = true;
    }

    /// Returns the sequences below which events are committed, and below which they are on the disk.
    #[must_use]
    #[inline]
    pub fn ends(&self) -> (Sequence, Sequence) {
        (self.core.signal.committed(), self.core.synced())
    }

    /// Returns the sequences of the committed calls whose outputs the service has checked on the leader. The
    /// standbys needn't check them again; see [`WriteAhead::checked`](crate::replica::WriteAhead::checked).
    /// The range is empty if the stream has no write-ahead log.
    #[must_use]
    pub fn checked(&self) -> Range<Sequence> {
        // Only a stream with a write-ahead log has `unwritten`.
        self.core.unwritten.as_ref().map_or(0..0, |unwritten| unwritten.checked())
    }

    /// Sets [`checked`](Self::checked) on a leader.
    pub fn set_checked(&self, events: Range<Sequence>) {
        if let Some(unwritten) = &self.core.unwritten {
            unwritten.set_checked(events);
        }
    }

    /// Waits until `is_ready` accepts the [`ends`](Self::ends). Returns false if the consumer is stopped or
    /// the stream ends first.
    pub fn wait_until(
        &mut self,
        wait: WaitStrategy,
        is_ready: impl Fn((Sequence, Sequence)) -> bool,
    ) -> bool {
        // Ask the stream to sync new batches at once, and to keep them in memory for this consumer.
        self.go_live();
        // `check` returns this function's result, or `None` to keep waiting.
        let check = || {
            // Relaxed: the flag guards no other data.
            let is_over = self.core.signal.has_ended() || self.stops.load(Ordering::Relaxed);
            if is_ready(self.ends()) {
                Some(true)
            } else if is_over {
                Some(false)
            } else {
                None
            }
        };
        // Poll for as long as the wait strategy wants to. Once it would park, block on the stream's signal.
        let mut polls = 0;
        loop {
            if let Some(found) = check() {
                return found;
            }
            if let Idle::Park(_) = wait.idle(polls) {
                return self.core.signal.wait_for(check);
            }
            polls = polls.saturating_add(1);
        }
    }
}
