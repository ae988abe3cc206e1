//! The options of a journal.

use std::time::Duration;

use disruptor_runtime::Sequence;

use crate::error::Error;
use crate::format::{frame, segment};
use crate::retention::Retention;

/// The highest first sequence. Half of all sequences are then left, so they never overflow.
const MAX_FIRST_SEQUENCE: Sequence = 1 << 62;

/// Decides when events become durable, and therefore what downstream stages can rely on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncPolicy {
    /// Syncs at the end of each batch, with one `fdatasync`. Downstream stages see only events that will
    /// survive a power failure. Batches grow while the disk is busy, which keeps throughput up.
    #[default]
    Batch,
    /// Syncs at this interval on the journal's background thread, so the stage does not wait. A process crash
    /// loses nothing. A power failure loses at most the events written during one interval plus the duration
    /// of one sync, and leaves no gap.
    Interval(Duration),
    /// Syncs only when a segment is full and when the journal is closed. Otherwise the kernel decides when to
    /// flush. A process crash loses nothing. A power failure may lose any number of the most recent events,
    /// but leaves no gap.
    None,
}

/// How much of a journal is read when it is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Check {
    /// Reads the whole journal, so that any damage is found before anything is written.
    #[default]
    All,
    /// Reads the head of every segment, but checks frames only in the last segments, which a crash could have
    /// left incomplete. Use this for journals that are too large to read at each start. Damage in older
    /// segments is found only by `verify` or a replay.
    Tail,
}

/// Opens a journal: `Options::new().sync(SyncPolicy::None).open("day")`.
#[derive(Clone, Debug)]
pub struct Options {
    pub(crate) sync: SyncPolicy,
    pub(crate) segment_size: u64,
    pub(crate) retention: Retention,
    pub(crate) defers_retention: bool,
    pub(crate) keep_at_most: u64,
    pub(crate) keep_from: Sequence,
    pub(crate) first_sequence: Sequence,
    pub(crate) snapshots_kept: usize,
    pub(crate) check: Check,
    pub(crate) frame_size: usize,
    /// Unfinished batches are written early once they reach this many bytes.
    pub(crate) piece: usize,
    pub(crate) starts_small: bool,
    pub(crate) leave_free: u64,
    pub(crate) uses_half_of_reserve: bool,
    pub(crate) fills_disk_closely: bool,
    pub(crate) fallocates: bool,
    pub(crate) publishes_progress: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sync: SyncPolicy::default(),
            segment_size: 256 << 20,
            retention: Retention::default(),
            defers_retention: false,
            keep_at_most: u64::MAX,
            keep_from: Sequence::MAX,
            first_sequence: 0,
            snapshots_kept: 2,
            check: Check::default(),
            frame_size: 256 << 10,
            piece: 1 << 20,
            starts_small: false,
            leave_free: 0,
            uses_half_of_reserve: false,
            fills_disk_closely: false,
            fallocates: false,
            publishes_progress: true,
        }
    }
}

impl Options {
    /// The minimum `segment_size`: 16 KiB.
    pub const SMALLEST_SEGMENT: u64 = 16 << 10;

    /// The maximum `segment_size`: 1 GiB.
    pub const LARGEST_SEGMENT: u64 = 1 << 30;

    /// Returns the default options: one sync per batch, segments of up to 256 MiB, unlimited retention, and a
    /// full check on opening.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// When events are made durable.
    #[must_use]
    pub fn sync(mut self, sync: SyncPolicy) -> Self {
        self.sync = sync;
        self
    }

    /// The maximum size of a segment in bytes, which also limits the size of an event. It must be a multiple
    /// of 4,096, between 16 KiB and 1 GiB. The default is 256 MiB. The first segments of a journal are
    /// smaller, and so are the segments of a small [`Retention::Size`]. Existing segments keep their size.
    #[must_use]
    pub fn segment_size(mut self, bytes: u64) -> Self {
        self.segment_size = bytes;
        self
    }

    /// Makes a new journal allocate 64 KiB on disk instead of 768 KiB. This is for programs with thousands of
    /// journals. The cost is that two of the first batches have to wait for a segment to be created.
    #[must_use]
    pub fn start_small(mut self, starts_small: bool) -> Self {
        self.starts_small = starts_small;
        self
    }

    /// Makes the journal treat the disk as full while this many bytes are still free, so that other files
    /// can be written. At most 1/32 of the disk is left free, and nothing by default. This has no effect with
    /// [`SyncPolicy::None`], which doesn't allocate segments in advance.
    #[must_use]
    pub fn leave_free(mut self, bytes: u64) -> Self {
        self.leave_free = bytes;
        self
    }

    /// Lets the journal use half of the space that [`leave_free`](Self::leave_free) reserves.
    #[doc(hidden)]
    #[must_use]
    pub fn use_half_of_reserve(mut self, is_on: bool) -> Self {
        self.uses_half_of_reserve = is_on;
        self
    }

    /// Makes the journal allocate at most 1/256 of its disk at a time, instead of 4 MiB. It then gets close
    /// to [`leave_free`](Self::leave_free) even on a small disk, at the cost of more syncs there.
    #[must_use]
    pub fn fill_disk_closely(mut self, is_on: bool) -> Self {
        self.fills_disk_closely = is_on;
        self
    }

    /// While the average sync covers at least 32 KiB, allocates new segments with `fallocate` instead of
    /// writing zeroes. That halves the bytes that the disk gets, but a sync in such a segment also waits for
    /// the file system's metadata. So it suits a journal whose syncs no caller waits for.
    #[must_use]
    pub fn fallocate_in_bulk(mut self, is_on: bool) -> Self {
        self.fallocates = is_on;
        self
    }

    /// Whether each sync is recorded in a file, which costs a system call. The default is true. Without it,
    /// only this process can follow the journal, and recovery takes a damaged last batch or a missing last
    /// segment for a write that never became durable.
    #[must_use]
    pub fn publish_progress(mut self, is_on: bool) -> Self {
        self.publishes_progress = is_on;
        self
    }

    /// How much of the journal is kept.
    #[must_use]
    pub fn retention(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Makes retention remove only what [`Tail::release_before`](crate::Tail::release_before) has released,
    /// and report what it would remove as [`Tail::expirable`](crate::Tail::expirable). One replica can then
    /// decide for all.
    #[must_use]
    pub fn defer_retention(mut self, is_on: bool) -> Self {
        self.defers_retention = is_on;
        self
    }

    /// Makes retention keep the events from this sequence on, until
    /// [`Tail::keep_from`](crate::Tail::keep_from) is called. Retention may already run while the journal is
    /// being opened, so calling that method afterwards could be too late.
    #[must_use]
    pub fn keep_from(mut self, sequence: Sequence) -> Self {
        self.keep_from = sequence;
        self
    }

    /// Limits how many bytes [`Tail::keep_from`](crate::Tail::keep_from) can protect from the [`Retention`]
    /// policy.
    #[must_use]
    pub fn keep_at_most(mut self, bytes: u64) -> Self {
        self.keep_at_most = bytes;
        self
    }

    /// The sequence of the first event of a new journal, up to 2⁶²; 0 by default. It has no effect on an
    /// existing journal.
    #[must_use]
    pub fn first_sequence(mut self, sequence: Sequence) -> Self {
        self.first_sequence = sequence;
        self
    }

    /// The number of snapshots to keep. The minimum is 1, and the default is 2.
    #[must_use]
    pub fn snapshots_kept(mut self, snapshots: usize) -> Self {
        self.snapshots_kept = snapshots;
        self
    }

    /// How much is read when the journal is opened.
    #[must_use]
    pub fn check(mut self, check: Check) -> Self {
        self.check = check;
        self
    }

    /// The size at which a frame ends and the batch continues in a new frame; 256 KiB by default. The batch
    /// is still synced only once. With [`SyncPolicy::Batch`], frames are written before the batch ends once
    /// they total 1 MiB.
    #[must_use]
    pub fn frame_size(mut self, bytes: usize) -> Self {
        self.frame_size = bytes;
        self
    }

    /// Unfinished batches are written early once they reach this many bytes. Tests make it small.
    #[cfg(feature = "faults")]
    #[doc(hidden)]
    #[must_use]
    pub fn piece_size(mut self, bytes: usize) -> Self {
        self.piece = bytes;
        self
    }

    pub(crate) fn verify(&self) -> Result<(), Error> {
        let (size, smallest, largest) = (self.segment_size, Self::SMALLEST_SEGMENT, Self::LARGEST_SEGMENT);
        if !(smallest..=largest).contains(&size) || !size.is_multiple_of(segment::HEAD) {
            return Err(Error::Options(format!(
                "a segment cannot have {size} bytes: use a multiple of {} from {smallest} to {largest}",
                segment::HEAD
            )));
        }
        if !(0..=MAX_FIRST_SEQUENCE).contains(&self.first_sequence) {
            let first = self.first_sequence;
            return Err(Error::Options(format!(
                "a journal can't begin with sequence {first}: use 0 to {MAX_FIRST_SEQUENCE}"
            )));
        }
        if self.snapshots_kept == 0 {
            return Err(Error::Options("at least one snapshot must be kept: `snapshots_kept(1)`".to_owned()));
        }
        match self.sync {
            SyncPolicy::Interval(Duration::ZERO) => Err(Error::Options(
                "the sync interval is zero: use `SyncPolicy::Batch`, or a millisecond or more".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    /// The maximum size of an event in bytes, which depends on the [segment size](Self::segment_size).
    #[must_use]
    pub fn max_event_bytes(&self) -> usize {
        self.most().saturating_sub(frame::EVENT_HEAD)
    }

    /// The maximum size of a frame's body in bytes.
    pub(crate) fn most(&self) -> usize {
        max_body_bytes(self.segment_size)
    }
}

/// The maximum size of a frame's body in a segment of this size.
pub(crate) const fn max_body_bytes(segment_bytes: u64) -> usize {
    segment_bytes.saturating_sub(segment::HEAD + frame::HEAD + frame::EVENT_HEAD as u64 + 8) as usize
}
