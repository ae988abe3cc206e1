//! Handles one batch of a stage. The events are handled in slices that skip any gaps. After an error, the
//! stage's policy decides how the batch continues.
//!
//! A gap is a sequence whose event the stage must not see, because a producer has aborted its claim or an
//! upstream stage has withheld the event. Most batches have no gaps. A flag in the progress word marks the
//! batches that may have gaps, and those batches take a slower code path. Error recovery and latency samples
//! reuse the slower path, so that the handler's code is inlined in only two places.
//!
//! Debug builds don't inline the large functions of a stage's loop. Each copy would be compiled for every
//! stage of a user's pipeline, and nothing would optimise it.

use std::ops::Range;

use super::outcome::Verdict;
use super::recovery::{Recovery, Resume};
use super::stopped::Stopped;
use super::{Apply, At, Failed, OnError, Release, Stage};
use crate::Sequence;
use crate::latency::Sampler;
use crate::marks::{MIN_MARKS, Marks};
use crate::memory::{Memory, StageWords};
use crate::progress::{self, HOLES};
use crate::publication::Publication;
use crate::sync::Arc;

/// A stage's position, and its state for tracking gaps.
#[derive(Default)]
pub(crate) struct Place {
    /// All events below this sequence are handled.
    pub(crate) next: Sequence,
    /// The event being handled.
    pub(super) at: Sequence,
    /// The progress words of the upstream stages. When the stage sees its first gap, it reduces this list to
    /// the stages that may withhold events.
    before: Vec<usize>,
    /// True after the first gap.
    gaps: bool,
    /// The stage sets the `HOLES` flag in its progress word until it reaches this sequence. By then, every
    /// downstream stage has passed the last gap. Only a stage that creates gaps, or is the first to see them,
    /// uses this field.
    gap_free_from: Sequence,
    /// The number of events that the stage has withheld since it last stored its word.
    withheld: usize,
    /// Set if the pipeline measures its latency.
    pub(crate) sampler: Option<Box<Sampler>>,
}

impl Place {
    /// Creates the position of a stage whose next sequence is `next`, downstream of the stages with these
    /// progress words.
    pub(crate) fn new(next: Sequence, before: Vec<usize>) -> Self {
        Self { next, before, ..Self::default() }
    }

    /// Like `new`, for the start of the stage with this word.
    ///
    /// If the stage previously ran in another process, it no longer knows where the gaps are, and must assume
    /// that the next lap has some. Its marks for withheld events may also be stale, left from the previous
    /// lap or from a batch that it never finished.
    pub(crate) fn begin<M: Memory>(memory: &M, word: usize, next: Sequence, before: Vec<usize>) -> Self {
        let mut place = Self::new(next, before);
        let cold = memory.cold();
        let samples = cold.control.samples.get();
        place.sampler = samples.map(|samples| memory.local(word).latency.begin(Arc::clone(samples)));
        if cold.segment.as_ref().is_some_and(|segment| !segment.is_new()) {
            place.note_gaps(memory, next, false);
            place.gap_free_from = next + memory.ring().max(MIN_MARKS) as i64;
        }
        place
    }

    /// Records that the next events may contain gaps. `word` is the progress of the upstream stages or
    /// producers.
    ///
    /// `first` is true for a stage that waits directly for the producers. Such a stage keeps the `HOLES` flag
    /// set in its own word for one lap of the ring after the last gap, so that downstream stages check for
    /// gaps too. One lap is enough, because the producers can't get further ahead until every stage has
    /// passed the gap.
    #[cold]
    pub(crate) fn note_gaps<M: Memory>(&mut self, memory: &M, word: i64, first: bool) {
        if !self.gaps {
            self.gaps = true;
            // Keep only the upstream stages that have allocated marks for withheld events. Doing this once is
            // enough, because a stage allocates its marks before it handles its first event.
            self.before.retain(|word| memory.local(*word).withheld.are_made());
        }
        if first {
            self.gap_free_from = self.gap_free_from.max(progress::count(word) + memory.ring() as i64);
        }
    }

    /// Returns true if the stage must time one of the events from `next` up to `end`. Call this for each
    /// batch.
    #[inline(always)]
    pub(crate) fn has_sample<M: Memory>(&mut self, memory: &M, end: Sequence) -> bool {
        let Some(sampler) = &mut self.sampler else { return false };
        let has_sample = sampler.first_in(self.next..end).is_some();
        if !has_sample && sampler.asks() {
            memory.head().refuse_next_claim();
        }
        has_sample
    }

    /// Returns true if the stage must not see this event, which every upstream stage has passed.
    #[inline]
    pub(crate) fn is_gap<M: Memory>(&self, memory: &M, sequence: Sequence) -> bool {
        (M::Head::MULTI_PRODUCER && memory.head().is_hole(sequence))
            || self.before.iter().any(|word| memory.local(*word).withheld.has(sequence))
    }

    /// Returns the flag for this stage's progress word: [`HOLES`] if downstream stages must check for gaps,
    /// and otherwise 0. They must check if this stage's batch may have had gaps (`gaps`), or if the stage has
    /// recently seen or created a gap. The second condition applies only if `may` is true, which means that
    /// the stage can create gaps or be the first to see them.
    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(crate) fn gap_flag(&self, gaps: bool, may: bool) -> i64 {
        if gaps || may && self.next < self.gap_free_from { HOLES } else { 0 }
    }

    /// Returns the flag for the stage's final progress word: [`HOLES`] if there was ever a gap.
    pub(crate) fn gap_flag_at_end(&self) -> i64 {
        self.gap_flag(self.gaps, true)
    }

    /// Hides these events, which the stage has just handled, from downstream stages.
    fn withhold(&mut self, marks: &Marks, events: Range<Sequence>) {
        // The marks of these events must be cleared before their bits are reused in the next lap. Keep
        // tracking gaps until then, or later events would appear to be withheld.
        self.gap_free_from = self.gap_free_from.max(events.end + marks.span());
        self.withheld += (events.end - events.start) as usize;
        marks.set(events, true);
    }

    /// Clears the marks of the stage with this word, from `next` up to `end`. These marks are either left
    /// over from the previous lap, or belong to events that a retry will handle again.
    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn unmark<M: Memory>(&mut self, memory: &M, word: usize, end: Sequence) {
        if self.next < self.gap_free_from {
            memory.local(word).withheld.set(self.next..end, false);
            self.withheld = 0;
        }
    }

    /// Adds the withheld events to the counters. Call this only when a retry can no longer rewind past these
    /// events.
    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn count_withheld(&mut self, words: &StageWords) {
        if self.withheld > 0 {
            words.counters.withheld(std::mem::take(&mut self.withheld));
        }
    }
}

/// The range of a batch.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    /// The sequence after the last event.
    pub(super) end: Sequence,
    /// How many more events are known to be available.
    pub(super) backlog: usize,
}

impl Extent {
    /// Returns the events from `next` up to the `known` end, at most `most` of them.
    #[cfg_attr(not(debug_assertions), inline(always))]
    pub(super) fn of(known: Sequence, next: Sequence, most: usize) -> Self {
        let end = known.min(next + most as i64);
        Self { end, backlog: (known - end) as usize }
    }
}

/// Handles the events from `place.next` up to the extent's end as a batch without gaps.
///
/// Doesn't store the stage's progress at the end of the batch; the caller does that. Calls `released` each
/// time the handler releases part of the batch. During that call, `place.next` is the sequence after the
/// released part, and the `bool` argument is true if the part may contain gaps.
///
/// # Safety
/// The stage must be allowed to access these events. Once `released` has been called, the stage may no longer
/// access the events below `place.next`.
#[cfg_attr(not(debug_assertions), inline(always))]
pub(super) unsafe fn batch<M, A, W, X>(
    memory: &M,
    stage: &mut Stage<A, W, X>,
    place: &mut Place,
    extent: Extent,
    at: At,
    mut released: impl FnMut(&mut Place, bool),
) -> Result<(), Stopped>
where
    M: Memory,
    A: Apply<M::Event>,
    X: OnError,
{
    let (next, words) = (place.next, memory.stage(at.word));
    debug_assert!(next < extent.end, "a batch has an event");
    // SAFETY: the caller upholds the same contract.
    unsafe {
        let size = begin(memory, &mut stage.apply, place, extent, false);
        if A::FILTERS && size == 0 {
            return Ok(());
        }
        let handled = if A::FILTERS {
            in_spans(memory, &mut stage.apply, place, next..extent.end, at.word, &mut released, false)
        } else {
            span(memory, &mut stage.apply, place, next..extent.end, (true, false), at.word, &mut released)
        };
        if let Err(failed) = handled {
            // Move the closure into a new variable, so that only this error path needs its address. On the
            // normal path, the compiler can then keep it in registers.
            let mut released = released;
            batch_with_gaps(memory, stage, place, extent, at, Some(failed), &mut released)?;
        }
        words.counters.batch(size);
        Ok(())
    }
}

/// Like [`batch`], for a batch that may have gaps or samples. It also continues a batch in which the handler
/// has `failed`, following the stage's policy, until the batch is finished or the stage stops.
///
/// One function serves both cases, because each copy of the handler's code adds compile time.
///
/// # Safety
/// The same as for [`batch`].
#[inline(never)]
pub(super) unsafe fn batch_with_gaps<M, A, W, X, R>(
    memory: &M,
    stage: &mut Stage<A, W, X>,
    place: &mut Place,
    extent: Extent,
    at: At,
    mut failed: Option<Failed>,
    released: &mut R,
) -> Result<(), Stopped>
where
    M: Memory,
    A: Apply<M::Event>,
    X: OnError,
    R: FnMut(&mut Place, bool),
{
    let words = memory.stage(at.word);
    let (mut recovery, mut size) = (Recovery::new(), 0);
    // If `batch` called this function to resume after an error, `batch` updates the counters itself.
    let counts = failed.is_none();
    loop {
        let mut from = None;
        if let Some(failed) = failed {
            place.at = failed.sequence;
            match recovery.decide(memory, at, &mut stage.on_error, failed)? {
                Resume::After { events, withheld } => {
                    from = Some(events.end);
                    if withheld {
                        place.withhold(&memory.local(at.word).withheld, events);
                    }
                }
                // A handler that sees no batches has finished the earlier events for good.
                Resume::Restart if !A::ATOMIC_BATCHES => from = Some(place.at),
                Resume::Restart => place.unmark(memory, at.word, extent.end),
            }
        }
        // SAFETY: the caller upholds the same contract.
        let handled = unsafe {
            if from.is_none() {
                size = begin(memory, &mut stage.apply, place, extent, true);
            }
            let events = from.unwrap_or(place.next)..extent.end;
            in_spans(memory, &mut stage.apply, place, events, at.word, released, true)
        };
        match handled {
            Ok(()) => {
                if counts && size > 0 {
                    words.counters.batch(size);
                }
                return Ok(());
            }
            Err(again) => failed = Some(again),
        }
    }
}

/// Announces the batch that begins at `place.next` to the handler, unless it has no events. Returns the
/// number of its events.
///
/// # Safety
/// The stage may touch its events.
#[cfg_attr(not(debug_assertions), inline(always))]
unsafe fn begin<M, A>(memory: &M, apply: &mut A, place: &Place, extent: Extent, gaps: bool) -> usize
where
    M: Memory,
    A: Apply<M::Event>,
{
    let size = if A::FILTERS || gaps && place.gaps {
        // SAFETY: the caller upholds the same contract.
        unsafe { count(memory, apply, place, extent.end, gaps) }
    } else {
        (extent.end - place.next) as usize
    };
    if size > 0 {
        apply.batch_start(size, extent.backlog);
    }
    size
}

/// Handles a range without gaps. The range is split into two slices if the ring wraps around. A new slice
/// also starts after each event that is released or withheld.
///
/// # Safety
/// The stage may touch these events.
#[cfg_attr(not(debug_assertions), inline(always))]
unsafe fn span<M: Memory, A: Apply<M::Event>>(
    memory: &M,
    apply: &mut A,
    place: &mut Place,
    range: Range<Sequence>,
    (closes, gaps): (bool, bool),
    word: usize,
    released: &mut impl FnMut(&mut Place, bool),
) -> Result<(), Failed> {
    let Range { mut start, end } = range;
    loop {
        let index = start as usize & (memory.ring() - 1);
        let count = (end - start) as usize;
        let before_wrap = count.min(memory.ring() - index);
        let slice = std::ptr::slice_from_raw_parts_mut(memory.slot(index), before_wrap);
        // SAFETY: the slots from `index` up to the end of the ring are adjacent; the caller guarantees the
        // rest.
        let verdict = unsafe { apply.apply(slice, start, closes && before_wrap == count, &mut place.at)? };
        let Verdict { release, withheld } = verdict;
        if withheld > 0 {
            place.withhold(&memory.local(word).withheld, place.at - withheld as i64..place.at);
        }
        start = match release {
            Release::AtEnd if withheld > 0 => place.at,
            Release::AtEnd => start + before_wrap as i64,
            Release::Now => {
                place.next = place.at;
                released(place, gaps);
                place.at
            }
        };
        if start == end {
            return Ok(());
        }
    }
}

/// Handles the events in this range that are meant for the stage. The last of these events ends the batch.
///
/// # Safety
/// The stage may touch these events.
#[cfg_attr(not(debug_assertions), inline(always))]
unsafe fn in_spans<M: Memory, A: Apply<M::Event>>(
    memory: &M,
    apply: &mut A,
    place: &mut Place,
    events: Range<Sequence>,
    word: usize,
    released: &mut impl FnMut(&mut Place, bool),
    gaps: bool,
) -> Result<(), Failed> {
    let Range { mut start, mut end } = events;
    // SAFETY: the caller upholds the same contract. Released events are below `start`, and nothing reads them
    // any more.
    unsafe {
        // Finds the last event for the stage.
        while start < end && !has(memory, apply, place, end - 1, gaps) {
            end -= 1;
        }
        while start < end {
            let mut after = if A::FILTERS || place.gaps { start } else { end };
            while after < end && has(memory, apply, place, after, gaps) {
                after += 1;
            }
            while start < after {
                // A sampled event gets a slice of its own.
                let (mut cut, mut timing) = (after, None);
                if gaps
                    && let Some(sampler) = &mut place.sampler
                    && let Some(sampled) = sampler.first_in(start..after)
                {
                    cut = sampled.max(start + 1);
                    timing = if sampled == start { sampler.begin(sampled) } else { None };
                }
                span(memory, apply, place, start..cut, (cut == end, gaps), word, released)?;
                if let (Some(timing), Some(sampler)) = (timing, &mut place.sampler) {
                    sampler.end(timing);
                }
                start = cut;
            }
            start = after + 1;
        }
    }
    Ok(())
}

/// Counts the events from `place.next` up to `end` that are for the stage.
///
/// # Safety
/// The same as for [`has`], for each of them.
#[inline]
unsafe fn count<M: Memory, A: Apply<M::Event>>(
    memory: &M,
    apply: &A,
    place: &Place,
    end: Sequence,
    gaps: bool,
) -> usize {
    let (mut sequence, mut count) = (place.next, 0);
    while sequence < end {
        // SAFETY: the caller upholds the same contract.
        count += usize::from(unsafe { has(memory, apply, place, sequence, gaps) });
        sequence += 1;
    }
    count
}

/// Returns true if the event is meant for the stage: it is not a gap, and the handler's filter picks it.
///
/// # Safety
/// The stage may touch the event.
#[cfg_attr(not(debug_assertions), inline(always))]
unsafe fn has<M: Memory, A: Apply<M::Event>>(
    memory: &M,
    apply: &A,
    place: &Place,
    sequence: Sequence,
    gaps: bool,
) -> bool {
    if gaps && place.gaps && place.is_gap(memory, sequence) {
        return false;
    }
    // SAFETY: the caller upholds the same contract.
    !A::FILTERS || unsafe { apply.picks(memory.slot(sequence as usize), sequence) }
}
