//! Waits for room in a stream's queue, and for the sync of events that linger.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use disruptor_runtime::Sequence;
use event_listener::EventListener;
use futures_timer::Delay;

use super::{State, Stream, StreamCore};

/// How long a publisher waits before it tries again, if no sync is under way. The publisher is then waiting
/// for memory, or for an idle stream to wake, and neither sends a signal.
const IDLE_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Set once any event of a stream has lingered. Until then, waiters needn't take a lock to end a linger.
#[derive(Debug, Default)]
pub(super) struct HasLingered(AtomicBool);

impl HasLingered {
    /// The flag is never cleared.
    #[inline]
    pub(super) fn set(&self) {
        // Check first, so that only the first of many publishes writes to the shared flag.
        if !self.get() {
            // Relaxed: a thread that still sees `false` doesn't hurry the sync, so it merely waits longer.
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    fn get(&self) -> bool {
        // Relaxed: a thread that still sees `false` doesn't hurry the sync, so it merely waits longer.
        self.0.load(Ordering::Relaxed)
    }
}

/// The future of [`Stream::room`].
pub(super) struct Room {
    core: Arc<StreamCore>,
    changed: EventListener,
    delay: Option<Delay>,
}

impl Room {
    pub(super) fn new(core: &Arc<StreamCore>) -> Self {
        Self { core: Arc::clone(core), changed: core.signal.listen(), delay: None }
    }
}

impl Future for Room {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Pin::new(&mut self.changed).poll(context).is_ready() {
            return Poll::Ready(());
        }
        // Events take up room in the queue until they are synced, so start any sync that is being delayed.
        self.core.hurry();
        let is_syncing = matches!(&*self.core.state(), State::Open(queue) if queue.has_unsynced_events());
        if is_syncing {
            // The end of the sync wakes `changed`, so no timer is needed.
            return Poll::Pending;
        }
        // Otherwise no signal may come, so let the publisher try again after a short delay.
        Pin::new(self.delay.get_or_insert_with(|| Delay::new(IDLE_RETRY_INTERVAL))).poll(context)
    }
}

impl StreamCore {
    /// Syncs the events that [linger](crate::Publisher::linger), because someone waits for them.
    #[inline]
    pub(crate) fn hurry(&self) {
        if self.has_lingered.get()
            && let State::Open(queue) = &*self.state()
        {
            queue.hurry();
        }
    }
}

impl Stream {
    /// Returns a future that completes when the queue may have room again. Create it before the attempt that
    /// may fail with [`PublishError::Full`](crate::PublishError::Full), so that no change is missed.
    pub fn room(&self) -> impl Future<Output = ()> + Send + Unpin + use<> {
        Room::new(&self.core)
    }

    /// Syncs the events that [linger](crate::Publisher::linger), which means that their sync was allowed to
    /// wait. The future completes once they are on the disk, or the journal has failed.
    pub fn flush(&self) -> impl Future<Output = ()> + Send + use<> {
        self.core.hurry();
        // Take the next sequence now, so that the future doesn't wait for events that are published later.
        let sync_future = self
            .core
            .has_lingered
            .get()
            .then(|| wait_until_synced(Arc::clone(&self.core), self.next_sequence()));
        async move {
            if let Some(sync_future) = sync_future {
                sync_future.await;
            }
        }
    }
}

/// Waits until the events below `end` are on the disk, or the journal has failed.
async fn wait_until_synced(core: Arc<StreamCore>, end: Sequence) {
    // A failure of the journal can lose events, and so lower the next sequence below `end`. Don't wait for
    // the lost ones.
    let is_synced = || core.synced() >= end.min(core.next_sequence());
    core.signal.wait_until_async(|| is_synced() || core.is_unavailable()).await;
}
