//! A pipeline with the state that its clients share.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::replica::Mirror;
use disruptor_engine::{
    Condition, IdempotencyKey, Message, PublishError, Publisher, Receipt, Sequence, Start,
};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{timeout, timeout_at};

use super::Instance;
use crate::letters::SettlementCache;
use crate::pipeline::Pipeline;
use crate::util::lock;

/// The longest time that a request waits for room in a full queue.
const FULL_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time that a reader waits for a sync.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of idle publishers that a pipeline keeps for later requests.
const MAX_IDLE_PUBLISHERS: usize = 64;

const MAX_GROUP_THREADS: usize = 64;

/// A pipeline that clients can use.
#[derive(Debug)]
pub(crate) struct Hosted {
    pub(crate) pipeline: Pipeline,
    pub(crate) settlements: SettlementCache,
    pub(crate) instance: Option<Instance>,
    pub(crate) deletion: Deletion,
    /// Limits the threads that wait for the pipeline's groups, so that other pipelines still get threads.
    pub(crate) group_threads: Arc<Semaphore>,
    publishers: Arc<Mutex<Vec<Publisher>>>,
    /// The hashes of the idempotency keys with a [`Claim`].
    claimed_keys: Mutex<HashSet<u64>>,
    /// Notified when a claim is dropped.
    key_released: Notify,
    /// Caches the last result of [`time_of`](Self::time_of), because all followers of an idle pipeline ask
    /// for the same event.
    cached_time: Mutex<Option<(Sequence, SystemTime)>>,
    is_definition_confirmed: AtomicBool,
}

impl Hosted {
    pub(super) fn new(pipeline: Pipeline, instance: Option<Instance>) -> Self {
        let publishers = Arc::<Mutex<Vec<Publisher>>>::default();
        // When the stream goes idle, drop the publishers that are kept for later requests, to free their
        // buffers. The hook gets only a weak reference. A strong one would form a cycle, because the stream
        // owns the hook, and each publisher refers to the stream.
        let kept = Arc::downgrade(&publishers);
        pipeline.stream().on_idle(move || {
            if let Some(kept) = kept.upgrade() {
                *lock(&kept) = Vec::new();
            }
        });
        Self {
            settlements: SettlementCache::new(pipeline.stream()),
            pipeline,
            instance,
            deletion: Deletion::default(),
            group_threads: Arc::new(Semaphore::new(MAX_GROUP_THREADS)),
            publishers,
            claimed_keys: Mutex::default(),
            key_released: Notify::new(),
            cached_time: Mutex::default(),
            is_definition_confirmed: AtomicBool::new(false),
        }
    }

    /// Records that this server leads the replicated pipeline with its current definition, and lets retention
    /// act on that definition.
    pub(crate) fn confirm_definition(&self) {
        Mirror::new(self.pipeline.stream()).suspend_expiry(false);
        // Relaxed: the flag publishes no other data. A thread that misses it only asks the cluster again.
        self.is_definition_confirmed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_definition_confirmed(&self) -> bool {
        // Relaxed: see the store in `confirm_definition`.
        self.is_definition_confirmed.load(Ordering::Relaxed)
    }

    /// Drops the publishers that are kept for later requests. Call this before the pipeline is closed.
    pub(super) fn drop_publishers(&self) {
        lock(&self.publishers).clear();
    }

    /// Calls `publish` with an idle or a new publisher, and keeps that publisher for later requests.
    fn with_publisher(
        &self,
        publish: &mut impl FnMut(&mut Publisher) -> Result<Receipt, PublishError>,
    ) -> Result<Receipt, PublishError> {
        let kept = lock(&self.publishers).pop();
        let mut publisher = kept.unwrap_or_else(|| self.pipeline.stream().publisher());
        let published = publish(&mut publisher);
        let mut publishers = lock(&self.publishers);
        if publishers.len() < MAX_IDLE_PUBLISHERS {
            publishers.push(publisher);
        }
        published
    }

    /// Publishes events with consecutive sequences. If the queue is full or the pipeline is waking, this
    /// waits.
    ///
    /// A large request publishes its events in several calls, and passes the preceding call's receipt as
    /// `previous`. If the journal has lost the events of `previous`, this fails and publishes nothing. So a
    /// failed request may store only its first events, but never leaves a gap.
    pub(crate) async fn publish<'a>(
        &self,
        previous: Option<&Receipt>,
        key: Option<IdempotencyKey<'_>>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
    ) -> Result<Receipt, PublishError> {
        self.retry_while_full(move |publisher| publisher.try_publish_after(previous, key, messages.clone()))
            .await
    }

    /// Publishes the messages only if `condition` holds. If the queue is full or the pipeline is waking, this
    /// waits.
    pub(crate) async fn publish_if(
        &self,
        condition: Condition<'_>,
        key: Option<IdempotencyKey<'_>>,
        messages: &[Message<'_>],
    ) -> Result<Receipt, PublishError> {
        self.retry_while_full(|publisher| {
            // Checking the condition reads the index and the journal, which blocks this thread.
            tokio::task::block_in_place(|| publisher.try_publish_if(condition, key, messages))
        })
        .await
    }

    /// Calls `publish`, and repeats it for up to `FULL_TIMEOUT` while it returns `Full`. `Full` means that
    /// the queue has no room, that the stream is still waking from idleness, or that a conditional publish
    /// must check its condition again.
    async fn retry_while_full(
        &self,
        mut publish: impl FnMut(&mut Publisher) -> Result<Receipt, PublishError>,
    ) -> Result<Receipt, PublishError> {
        // Most requests succeed at once, so try once without `wait_for_room`, which registers for a
        // notification.
        match self.with_publisher(&mut publish) {
            // Box this future, so that the futures of all other requests stay small.
            Err(PublishError::Full) => Box::pin(self.wait_for_room(publish)).await,
            published => published,
        }
    }

    /// Calls `publish` again whenever the queue may have room, until the result is anything but `Full`. After
    /// `FULL_TIMEOUT`, it fails with `Full`, or with `Unavailable` if the pipeline is still idle.
    async fn wait_for_room(
        &self,
        mut publish: impl FnMut(&mut Publisher) -> Result<Receipt, PublishError>,
    ) -> Result<Receipt, PublishError> {
        let stream = self.pipeline.stream();
        let deadline = Instant::now() + FULL_TIMEOUT;
        while Instant::now() < deadline {
            // Listen before the attempt, so that room which appears in between isn't missed.
            let room = stream.room();
            let published = self.with_publisher(&mut publish);
            if !matches!(published, Err(PublishError::Full)) {
                return published;
            }
            // Ignore a timeout, because the loop's condition notices it.
            let _ = timeout_at(deadline.into(), room).await;
        }
        // A stream also returns `Full` while it is idle, and each attempt has asked it to wake. If it is
        // still idle, the problem isn't a full queue, but that the stream couldn't wake in time.
        if stream.idle_since().is_some() {
            let reason = "the pipeline is idle, and too many other pipelines are waking".to_owned();
            return Err(PublishError::Unavailable { reason });
        }
        Err(PublishError::Full)
    }

    /// Syncs the events whose sync was postponed, which makes them readable. Call this before reading events
    /// for a client. If the disk stalls, this gives up after `FLUSH_TIMEOUT`.
    ///
    /// A service postpones the sync of its output events. Without a flush, a client could have the service's
    /// reply to a call, but not find the output events of that call.
    pub(crate) async fn flush(&self) {
        let _ = timeout(FLUSH_TIMEOUT, self.pipeline.stream().flush()).await;
    }

    /// Waits until no other request has claimed this idempotency key, and then claims it. Other requests that
    /// claim the key wait until the returned `Claim` is dropped.
    pub(crate) async fn claim(&self, key: &str) -> Claim<'_> {
        loop {
            // Listen before the attempt, so that a release right after the attempt isn't missed.
            let released = self.key_released.notified();
            {
                let mut claimed = lock(&self.claimed_keys);
                // Only the key's hash is stored. If two keys collide, one request merely waits for the other.
                let hash = claimed.hasher().hash_one(key);
                if claimed.insert(hash) {
                    return Claim { hosted: self, hash };
                }
            }
            released.await;
        }
    }

    /// Returns the time of a committed event, unless retention has removed it.
    pub(crate) fn time_of(&self, sequence: Sequence) -> Option<SystemTime> {
        self.time_of_keyed(sequence, None)
    }

    /// Like `time_of`. With a `key`, this finds only an event with that key, but through the index.
    pub(crate) fn time_of_keyed(&self, sequence: Sequence, key: Option<&str>) -> Option<SystemTime> {
        let stream = self.pipeline.stream();
        if !(0..stream.committed()).contains(&sequence) {
            return None;
        }
        if let Some(time) = stream.recent_time_of(sequence) {
            return Some(time);
        }
        if let Some((cached_sequence, time)) = *lock(&self.cached_time)
            && cached_sequence == sequence
        {
            return Some(time);
        }
        // This may block for a while: the newest segment has no index, so the lookup may read the whole
        // segment.
        let time = tokio::task::block_in_place(|| {
            let mut consumer = stream.consumer(Start::At(sequence));
            if let Some(key) = key {
                consumer = consumer.with_key(key);
            }
            match consumer.try_next() {
                Ok(Some(event)) if event.sequence == sequence => Some(event.time()),
                _ => None,
            }
        })?;
        *lock(&self.cached_time) = Some((sequence, time));
        Some(time)
    }
}

/// Exclusive use of an idempotency key in a pipeline. A request to several pipelines checks the key in every
/// pipeline before it publishes anything. No other request may use the key between the check and the
/// publishing.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    hosted: &'a Hosted,
    hash: u64,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        lock(&self.hosted.claimed_keys).remove(&self.hash);
        self.hosted.key_released.notify_waiters();
    }
}

/// Tells readers that their stream was closed for a deletion, without keeping the pipeline open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deletion(Arc<AtomicBool>);

impl Deletion {
    /// Records that the pipeline is being deleted. Call this before the stream is closed, so that a reader
    /// that finds the stream closed can tell why.
    pub(crate) fn begin(&self) {
        // Relaxed: the stream is closed after this store. A reader that sees the closing also sees the store.
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether the pipeline's deletion has begun.
    pub(crate) fn has_begun(&self) -> bool {
        // Relaxed: `begin` sets the flag before the stream is closed. So a reader that has found the stream
        // closed also sees the flag.
        self.0.load(Ordering::Relaxed)
    }
}
