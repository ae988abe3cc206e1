//! Pipeline memory whose shared part is stored in a segment: a file that several processes map.
//!
//! The memory is allocated as usual, and the segment is then mapped over the pages of the shared part. The
//! loops therefore find everything at the same offsets as in a single-process pipeline, and compile to the
//! same code. Before the memory is freed, ordinary pages replace the segment's pages.

use std::io;
use std::mem::{ManuallyDrop, offset_of};

use disruptor_topology::Topology;

use super::{AnyMemory, RingMemory, SharedPart, StageWords};
use crate::Sequence;
use crate::failure::{Cause, Failure};
use crate::marks::Marks;
use crate::progress;
use crate::publication::Publication;
use crate::segment::{FailureText, Layout, Segment};
use crate::sync::{Arc, Ordering};
use crate::type_tokens::Ring;

impl<E, P: Publication, const N: usize, const S: usize> RingMemory<E, P, N, S> {
    /// The layout of the shared memory.
    pub(crate) const LAYOUT: Layout = Layout {
        bytes: size_of::<SharedPart<E, P, N, S>>(),
        stages: offset_of!(SharedPart<E, P, N, S>, stages),
        stage_bytes: size_of::<StageWords>(),
        ring: offset_of!(SharedPart<E, P, N, S>, ring),
        event_bytes: size_of::<E>(),
        mark_words: N.div_ceil(64),
    };

    /// Creates the memory with its shared part in this segment. If the segment is new, fills the slots by
    /// calling `event`.
    ///
    /// # Safety
    /// The segment was created for this type. Bytes that another process has written to the slots are valid
    /// events in this process.
    pub(crate) unsafe fn in_segment(
        _: Ring<E, N, S>,
        topology: &'static Topology,
        event: &mut impl FnMut() -> E,
        segment: Arc<dyn Segment>,
    ) -> io::Result<Arc<Self>> {
        const {
            let () = Self::RING_IS_A_POWER_OF_TWO;
            let () = Self::RING_IS_COUNTABLE;
        }
        // Leak the allocation after an error or a panic. The segment may be partly mapped over it, so it must
        // not go back to the allocator.
        let mut core = ManuallyDrop::new(Arc::<Self>::new_uninit());
        let place = Arc::get_mut(&mut core).expect("nobody else has it yet").as_mut_ptr();
        // SAFETY: `place` is valid for writes of a whole `RingMemory`. The shared part occupies whole pages,
        // and the segment has the same number of pages. The shared part is written either here or, as the
        // caller guarantees, by the process that created the segment. The marks live as long as the segment,
        // and the memory keeps the segment alive.
        unsafe {
            let shared = &raw mut (*place).shared;
            segment.map(shared.cast(), Self::LAYOUT.bytes)?;
            if segment.is_new() {
                SharedPart::fill(shared, event);
            }
            let (marks, count) = (segment.marks(), Self::LAYOUT.mark_words);
            Self::write_local(place, topology, Some(segment), |stage| {
                Marks::shared(std::ptr::slice_from_raw_parts(marks.add(stage * count), count))
            });
            let core = ManuallyDrop::into_inner(core).assume_init();
            core.this.set(Arc::downgrade(&core)).expect("it is new");
            Ok(core)
        }
    }
}

impl<E, P, const N: usize, const S: usize> RingMemory<E, P, N, S> {
    /// Maps ordinary pages over the shared part again, if it is stored in a segment.
    pub(super) fn leave_segment(&mut self) {
        let Some(segment) = &self.cold.segment else { return };
        // SAFETY: these are the pages that `in_segment` has mapped. Nobody uses them any more, and the fields
        // in them have no destructor.
        let left =
            unsafe { segment.unmap((&raw mut self.shared).cast(), size_of::<SharedPart<E, P, N, S>>()) };
        if !left {
            // The segment is still mapped over this allocation. Leak a weak reference, so that the allocator
            // never reuses the memory.
            std::mem::forget(self.this.take());
        }
    }
}

/// Returns the first failure in any process of a multi-process pipeline, as recorded in the segment. The
/// local record isn't enough, because this process may see a stage end before it is notified of the failure.
pub(crate) fn shared_failure(memory: &dyn AnyMemory) -> Option<Failure> {
    let (text, error) = memory.segment()?.failure()?;
    let FailureText { stage, sequence, thread, panic, cause } = text;
    let rows = memory.control().stage_list.rows();
    let stage = rows.iter().find(|row| row.name == stage).map_or("producer", |row| row.name);
    let cause = if panic { Cause::panic(Box::new(cause)) } else { Cause::Error(error) };
    Some(Failure::on_thread(stage, sequence, thread, cause))
}

/// Returns the combined progress of the upstream stages of the stage with this word, or the producers'
/// progress if it has none. The stage has handled every event below `next`.
pub(crate) fn passed_before(memory: &dyn AnyMemory, word: usize, next: Sequence) -> i64 {
    let before = memory.control().stage_list.directly_before(word);
    let words = before.iter().map(|&stage| {
        // Acquire: as in `After`.
        let passed = memory.words(stage).word.load(Ordering::Acquire);
        let is_released = passed & progress::END != 0 && memory.words(stage).cold.is_released();
        if is_released { passed_before(memory, stage, next) } else { passed }
    });
    words.reduce(progress::join).unwrap_or_else(|| memory.published_word(next))
}
