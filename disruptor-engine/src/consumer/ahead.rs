//! For a service, which decodes events while they are being replicated.

use std::ops::Range;
use std::sync::atomic::Ordering;

use disruptor_runtime::Sequence;
use disruptor_runtime::wait::Idle;

use super::Consumer;
use crate::WaitStrategy;

#[doc(hidden)]
impl Consumer {
    /// Lets this consumer read events as soon as they are on the disk. The caller must not act on an event
    /// before it is [committed](Self::ends).
    ///
    /// The consumer must have no name, no upstream consumer and no key filter.
    pub fn read_ahead(&mut self) {
        assert!(
            self.named.is_none() && self.followed.is_none() && self.key_filter.is_none(),
            "it reads all events"
        );
        self.reads_uncommitted = true;
        // This consumer needn't wait for a commit or for an upstream consumer, and has no position to store.
        self.may_use_fast_path = true;
    }

    /// Makes [`wait_until`](Self::wait_until) notice the syncs of a write-ahead log, and not only its
    /// commits.
    pub fn wake_at_syncs(&self) {
        self.core.unwritten.iter().for_each(|unwritten| unwritten.announce_syncs());
    }

    /// Returns the sequences below which events are committed, and below which they are on the disk.
    #[must_use]
    #[inline]
    pub fn ends(&self) -> (Sequence, Sequence) {
        (self.core.signal.committed(), self.core.synced())
    }

    /// Returns the committed events (calls to a service) for which the leader has checked that the outputs
    /// can be read back. The standbys needn't repeat that check.
    ///
    /// The range is empty if the stream has no write-ahead log. See
    /// [`WriteAhead::checked`](crate::replica::WriteAhead::checked).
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

    /// Waits until `is_ready` returns true. `is_ready` gets the pair from [`ends`](Self::ends): the sequence
    /// after the last committed event, and the one after the last event on disk. Returns false if the
    /// consumer is stopped or the stream is closed first.
    pub fn wait_until(
        &mut self,
        wait: WaitStrategy,
        is_ready: impl Fn((Sequence, Sequence)) -> bool,
    ) -> bool {
        // Ask the stream to sync new batches at once, and to keep them in memory for this consumer.
        self.go_live();
        // This gives `None` while the wait must go on.
        let wait_result = || {
            // Read `has_ended` before calling `is_ready`. Otherwise the stream could add its last events and
            // end between the two, and those events would be missed.
            // Relaxed: `stop_requested` guards no other data.
            let is_over = self.core.signal.has_ended() || self.stop_requested.load(Ordering::Relaxed);
            if is_ready(self.ends()) { Some(true) } else { is_over.then_some(false) }
        };
        // Poll for as long as the wait strategy wants to. Once it would park, block on the stream's signal.
        let mut polls = 0;
        loop {
            if let Some(result) = wait_result() {
                return result;
            }
            if let Idle::Park(_) = wait.idle(polls) {
                return self.core.signal.wait_for(wait_result);
            }
            polls = polls.saturating_add(1);
        }
    }
}
