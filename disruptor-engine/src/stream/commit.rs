//! The commit path: how an event gets from a publisher to the disk, and when others may learn of it.
//!
//! ```text
//! publisher -> queue -> writer -> journal -> synced -> confirmer -> committed -> receipts and consumers
//! ```
//!
//! Three sequences divide a stream's events:
//!
//! | sequence | the events below it | moved by |
//! |---|---|---|
//! | next | have a sequence, but a failure of the journal may still lose them | publishers, in `queue` |
//! | synced | are on this machine's disk | `writer`, or the log in `write_ahead` |
//! | committed | are final, so they are acknowledged and consumers get them | the sync, or the confirmer |
//!
//! Without a confirmer, an event is committed as soon as it is synced. With one, the commit follows the
//! confirmer's position.
//!
//! A sequence is announced only once everything that its reader may look for is in place. The batch is in
//! memory or in the journal before it counts as synced, and its timers are active before it counts as
//! committed.
//!
//! A failure of the journal loses the events that weren't synced, and later events get their sequences. A
//! receipt therefore names its event by the sequence and its queue's epoch. `recovery` explains how
//! publishers learn of a loss.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use disruptor_runtime::Sequence;

use super::StreamCore;
use crate::registry::Named;

impl StreamCore {
    /// Returns the sequence below which every event is on the disk. In a replicated stream, these events may
    /// not be committed yet.
    pub(crate) fn synced(&self) -> Sequence {
        // Acquire: pairs with the Release in `announce_synced`, so this thread also finds the synced batch
        // in `self.batch_cache`.
        self.synced.load(Ordering::Acquire)
    }

    /// Whether the stream has stopped writing to disk. Once this has returned true, [`synced`](Self::synced)
    /// returns its final value.
    pub(crate) fn has_stopped_writing(&self) -> bool {
        // Acquire: pairs with the Release in `announce_end`, so this thread sees the last events.
        self.has_stopped_writing.load(Ordering::Acquire)
    }

    /// Announces that nothing more will be written, and then that nothing more will be committed. The
    /// journal's thread must have exited.
    pub(super) fn announce_end(&self) {
        // A write-ahead log, such as Raft's, checks `has_stopped_writing` and commits under this lock. So
        // each of its commits either finishes before the flag is set, or fails. Other streams have no such
        // lock.
        let commit_lock = self.unwritten.as_ref().map(|unwritten| unwritten.lock_commits());
        // Release: pairs with the Acquire in `has_stopped_writing`.
        self.has_stopped_writing.store(true, Ordering::Release);
        drop(commit_lock);
        self.signal.wake_readers();
        // Without a write-ahead log, a consumer that replicates the stream may still commit some events.
        if !self.has_write_ahead_log()
            && let Some(confirmer) = &self.confirmer
        {
            // A confirmer that has stopped reading commits nothing more.
            self.signal
                .wait_until(None, || self.signal.committed() >= self.synced() || !confirmer.is_running());
        }
        self.signal.end();
    }

    /// Announces that every event below this sequence is on the disk.
    pub(super) fn announce_synced(&self, next: Sequence) {
        // Release: pairs with the Acquire in `synced`.
        self.synced.store(next, Ordering::Release);
        if self.confirmer.is_some() {
            // The events are committed only once the confirmer has handled them, so wake it.
            self.signal.wake_readers();
        } else {
            self.commit(next);
        }
    }

    /// Announces that every event below this sequence is committed.
    pub(super) fn commit(&self, next: Sequence) {
        // Activate the events' timers first, so that whoever sees the commit also finds them.
        self.timers.commit(next);
        self.signal.commit(next);
    }

    /// Whether events are committed only after a consumer has handled them.
    pub(crate) fn has_confirmer(&self) -> bool {
        self.confirmer.is_some()
    }

    /// Whether events are committed only after this consumer has handled them.
    pub(crate) fn is_confirmer(&self, consumer: &Arc<Named>) -> bool {
        self.confirmer.as_ref().is_some_and(|confirmer| Arc::ptr_eq(confirmer, consumer))
    }

    /// Announces that `consumer` has moved to `position`.
    pub(crate) fn announce_position(&self, consumer: &Arc<Named>, position: Sequence) {
        if self.is_confirmer(consumer) {
            self.latencies.record_commit(position);
            self.commit(position);
        }
        // Downstream consumers and receipts may be waiting for `consumer`. After `Consumer::hold`, so may the
        // journal's writer.
        self.signal.wake();
    }
}
