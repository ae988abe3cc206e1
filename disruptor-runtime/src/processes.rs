//! Support for running a pipeline's stages in several processes. Only `disruptor-ipc` and `disruptor-journal`
//! should use this module.

use crate::Sequence;
pub use crate::checkpoint::Checkpoint;
pub use crate::member::{Member, Present};
use crate::memory::StageWords;
use crate::monitor::Position;
pub use crate::notes::Notes;
pub use crate::pipeline::{PlaceError, Placed};
use crate::progress::{self, END, HALT};
pub use crate::publication::Publication;
pub use crate::segment::{FailureText, Layout, News, Segment};
use crate::snapshot::{FailureSnapshot, Snapshot, StageSnapshot, StateSnapshot};
pub use crate::stage::places::Wanted;
pub use crate::sync::Futex;
use crate::sync::{AtomicI64, Ordering};
pub use crate::tap::{Copies, Held, TapReader, TapWords, TapWriter};

/// Returns true if memory with this layout is large enough for the words of this many stages, in the format
/// that this version of the crate uses. Call this before you read a file that another program may have
/// written.
#[must_use]
pub fn has_stages(layout: &Layout, words: usize) -> bool {
    let end = words.checked_mul(size_of::<StageWords>()).and_then(|bytes| bytes.checked_add(layout.stages));
    layout.stage_bytes == size_of::<StageWords>()
        && layout.stages > 0
        && layout.stages.is_multiple_of(align_of::<StageWords>())
        && end.is_some_and(|end| end <= layout.bytes)
}

/// Returns the position of the stage with this word, and whether it has ended.
///
/// # Safety
/// `shared` points to the shared memory of a pipeline with this layout and this word, made by this version of
/// this crate.
#[must_use]
pub unsafe fn stage(shared: *const u8, layout: &Layout, word: usize) -> (Sequence, bool) {
    // SAFETY: the caller guarantees that the words are there. They consist of atomics.
    let words = unsafe { &*shared.add(layout.stages + word * layout.stage_bytes).cast::<StageWords>() };
    // Acquire: as in `Position::of`.
    let word = words.word.load(Ordering::Acquire);
    (progress::count(word), word & END != 0)
}

/// Aborts the unpublished claims that dead producers have left in a closed stream. The stages would otherwise
/// wait for those claims forever. This function sends no wake-ups.
///
/// # Safety
/// `shared` points to the writable shared memory of a pipeline with the producers `P`, this layout and this
/// number of words, created by this version of this crate. No process has a producer, or calls this at the
/// same time.
pub unsafe fn end_claims<P: Publication>(shared: *mut u8, layout: &Layout, words: usize) {
    // SAFETY: the memory begins with the producers' words, which are atomics.
    let head = unsafe { &*shared.cast::<P>() };
    let stages = (0..words).map(|word| {
        // SAFETY: the caller guarantees that the words are there. They consist of atomics.
        Position::of(&[unsafe {
            &*shared.add(layout.stages + word * layout.stage_bytes).cast::<StageWords>()
        }])
    });
    if head.is_closed()
        && let Some(left) = stages.filter(|stage| !stage.released).map(|stage| stage.cursor).min()
    {
        // Half-written slots don't need to be restored. They become holes, which no stage reads, and the
        // closed stream never reuses them.
        head.take_over(left, &mut |_| {});
    }
}

/// What a program can find out about a pipeline in a segment without running any of its stages.
#[derive(Debug)]
pub struct Outline {
    /// The pipeline's name.
    pub pipeline: String,
    /// The number of slots.
    pub slots: usize,
    /// The names of the stages, each with the number of its workers.
    pub stages: Vec<(String, usize)>,
    /// The first failure.
    pub failure: Option<FailureText>,
    /// True if the pipeline accepts no more events.
    pub closing: bool,
    /// The number of events that were offered and dropped.
    pub dropped: u64,
}

/// Reads the state of a pipeline from its shared memory.
///
/// # Safety
/// `shared` points to the shared memory of a pipeline with this layout and these stages, made by this version
/// of this crate.
#[must_use]
pub unsafe fn snapshot(shared: *const u8, layout: &Layout, outline: Outline) -> Snapshot {
    let Outline { pipeline, slots, stages, failure, closing, dropped } = outline;
    let mut first = 0;
    let mut halting = false;
    let mut rows = Vec::new();
    // The halt flags are Relaxed: they order no data. The Acquire load of the head pairs with the producers'
    // Release operations on it.
    for (stage, workers) in stages {
        let words: Vec<_> = (first..first + workers)
            // SAFETY: the caller guarantees that the words are there. They consist of atomics.
            .map(|word| unsafe {
                &*shared.add(layout.stages + word * layout.stage_bytes).cast::<StageWords>()
            })
            .collect();
        first += workers;
        halting |= words.iter().any(|words| words.word.load(Ordering::Relaxed) & HALT != 0);
        let position = Position::of(&words);
        rows.push((stage, position, Position::counters(&words)));
    }
    // SAFETY: as above. Read after the cursors, so that a backlog is never negative.
    let head = unsafe { &*shared.cast::<AtomicI64>() };
    let head = head.load(Ordering::Acquire);
    let published = progress::count(head);
    let stages: Vec<_> = (rows.into_iter())
        .map(|(stage, position, counters)| StageSnapshot {
            stage,
            cursor: position.cursor,
            backlog: position.backlog(published),
            ended: position.ended,
            counters,
            latency: None,
        })
        .collect();
    let slowest = stages.iter().map(|stage| stage.backlog).max().unwrap_or(0);
    Snapshot {
        pipeline,
        state: match () {
            () if stages.iter().all(|stage| stage.ended) => StateSnapshot::Ended,
            () if halting => StateSnapshot::Halting,
            () if closing || head & END != 0 => StateSnapshot::Draining,
            () => StateSnapshot::Running,
        },
        ring: slots,
        published,
        free_slots: slots.saturating_sub(slowest),
        dropped,
        failure: failure.map(|FailureText { stage, sequence, thread, panic, cause }| FailureSnapshot {
            stage,
            sequence,
            thread,
            panic,
            cause,
        }),
        stages,
    }
}
