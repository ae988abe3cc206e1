//! State that the writer, its helper thread, replays and followers share.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use disruptor_runtime::Sequence;

use crate::error::Error;
use crate::format::progress::ProgressFile;
use crate::recover::Index;
use crate::sync::lock;

/// The journal's written and durable positions, and the helper thread's error, if any.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// All events below this sequence are written, so they survive a process crash.
    written: AtomicI64,
    /// All events below this sequence are on disk.
    durable: AtomicI64,
    failed: AtomicBool,
    failure: Mutex<Option<Error>>,
    /// For each replay in this process, the first segment that it still needs.
    pins: Mutex<Vec<u64>>,
    /// Retention keeps everything from this sequence on.
    kept_from: AtomicI64,
    /// Retention has removed nothing from this sequence on.
    oldest: AtomicI64,
    /// With [`Options::defer_retention`](crate::Options::defer_retention): the sequence below which retention
    /// would remove the events, and the one below which it may.
    expirable: AtomicI64,
    released: AtomicI64,
    /// See [`Tail::near_size_limit`](crate::Tail::near_size_limit).
    near_size_limit: AtomicI64,
    /// The id of the newest segment that a follower has searched for an event, and an index of the frames
    /// that were scanned.
    scanned: Mutex<(u64, Index)>,
    /// Publishes the durable position to other processes. `None` while the journal is suspended.
    progress: Mutex<Option<ProgressFile>>,
    /// Lets one thread at a time save a snapshot. Two snapshots of one sequence have the same file.
    pub(crate) saving: Mutex<()>,
}

impl Shared {
    /// The state of a journal that begins at `oldest`, and is durable up to `next`.
    pub(crate) fn new(oldest: Sequence, next: Sequence) -> Self {
        Self {
            oldest: oldest.into(),
            written: next.into(),
            durable: next.into(),
            kept_from: Sequence::MAX.into(),
            ..Self::default()
        }
    }

    /// Replaces the file that publishes the durable position, and closes the previous file.
    pub(crate) fn set_progress(&self, progress: Option<ProgressFile>) {
        let mut own = lock(&self.progress);
        *own = progress.inspect(|progress| progress.write(self.durable()));
    }

    pub(crate) fn written(&self) -> Sequence {
        // Acquire: pairs with the Release in `write`. A thread that reads the count also sees the tasks that
        // were sent before the count was stored.
        self.written.load(Ordering::Acquire)
    }

    pub(crate) fn durable(&self) -> Sequence {
        // Acquire: pairs with the Release in `sync`, so that the reader sees everything written before the
        // sync.
        self.durable.load(Ordering::Acquire)
    }

    /// Records that everything below `next` is written.
    pub(crate) fn write(&self, next: Sequence) {
        // Release: pairs with the Acquire in `written`.
        self.written.store(next, Ordering::Release);
    }

    /// Records that everything below `next` is durable.
    pub(crate) fn sync(&self, next: Sequence) {
        // AcqRel: pairs with the Acquire in `durable`. The helper and the writer may sync at the same time,
        // and the higher sequence wins.
        if self.durable.fetch_max(next, Ordering::AcqRel) < next
            && let Some(progress) = &*lock(&self.progress)
        {
            // Write under the lock, so that the sequence in the file never decreases.
            progress.write(self.durable());
        }
    }

    /// Makes retention keep everything from this sequence on.
    pub(crate) fn keep_from(&self, sequence: Sequence) {
        // Relaxed: the number guards no other data, and retention reads it once per segment.
        self.kept_from.store(sequence, Ordering::Relaxed);
    }

    /// Retention keeps everything from this sequence on.
    pub(crate) fn kept_from(&self) -> Sequence {
        self.kept_from.load(Ordering::Relaxed)
    }

    pub(crate) fn oldest(&self) -> Sequence {
        // SeqCst: pairs with `set_oldest`. Whoever has seen that a file is gone, also sees why.
        self.oldest.load(Ordering::SeqCst)
    }

    /// Must be called before the files are removed.
    pub(crate) fn set_oldest(&self, sequence: Sequence) {
        // SeqCst: pairs with `oldest`.
        self.oldest.store(sequence, Ordering::SeqCst);
    }

    pub(crate) fn expirable(&self) -> Sequence {
        // Relaxed: the number guards no other data.
        self.expirable.load(Ordering::Relaxed)
    }

    pub(crate) fn set_expirable(&self, sequence: Sequence) {
        // Relaxed: as in `expirable`.
        self.expirable.store(sequence, Ordering::Relaxed);
    }

    pub(crate) fn near_size_limit(&self) -> Sequence {
        // Relaxed: the number guards no other data.
        self.near_size_limit.load(Ordering::Relaxed)
    }

    pub(crate) fn set_near_size_limit(&self, sequence: Sequence) {
        // Relaxed: as in `near_size_limit`.
        self.near_size_limit.store(sequence, Ordering::Relaxed);
    }

    pub(crate) fn released(&self) -> Sequence {
        // Relaxed: the number guards no other data.
        self.released.load(Ordering::Relaxed)
    }

    pub(crate) fn set_released(&self, sequence: Sequence) {
        // Relaxed: as in `released`.
        self.released.store(sequence, Ordering::Relaxed);
    }

    /// Records the helper's first error.
    pub(crate) fn fail(&self, error: Error) {
        lock(&self.failure).get_or_insert(error);
        // Release: pairs with the Acquire in `failure`.
        self.failed.store(true, Ordering::Release);
    }

    /// Takes the helper's error, if it has failed.
    pub(crate) fn failure(&self) -> Option<Error> {
        // Acquire: pairs with the Release in `fail`.
        if self.failed.load(Ordering::Acquire) { lock(&self.failure).take() } else { None }
    }

    /// Returns the offset of a scanned frame at or before the frame that contains this sequence.
    pub(crate) fn find_scanned(&self, segment: u64, sequence: Sequence) -> Option<u64> {
        let scanned = lock(&self.scanned);
        scanned.1.at_or_before(sequence).filter(|_| scanned.0 == segment)
    }

    /// Records the first sequence and the offset of a frame that a follower has scanned.
    pub(crate) fn add_scanned(&self, segment: u64, first: Sequence, at: u64) {
        let mut scanned = lock(&self.scanned);
        if scanned.0 < segment {
            *scanned = (segment, Index::default());
        }
        if scanned.0 == segment {
            scanned.1.add(first, at);
        }
    }

    /// Makes retention keep this segment and all later ones.
    pub(crate) fn pin(&self, segment: u64) {
        lock(&self.pins).push(segment);
    }

    /// Removes one pin of this segment.
    pub(crate) fn unpin(&self, segment: u64) {
        let mut pins = lock(&self.pins);
        if let Some(place) = pins.iter().position(|pinned| *pinned == segment) {
            pins.swap_remove(place);
        }
    }

    /// True if no replay needs this segment or an earlier one.
    pub(crate) fn is_free(&self, segment: u64) -> bool {
        lock(&self.pins).iter().all(|pinned| *pinned > segment)
    }
}
