//! Cleans up the claims that dead producers have left in a closed stream. Normally the next producer does
//! this when it starts, but no producer ever starts on a closed stream.

use disruptor_runtime::processes::{self, Layout, Publication};

use crate::error::Error;
use crate::segment::Segment;

/// Ends the open claims of a pipeline with several producers.
#[derive(Clone, Copy)]
pub(crate) struct Claims(unsafe fn(*mut u8, &Layout, usize));

impl Claims {
    /// Returns `None` for a single-producer pipeline. Its stages don't wait for an open claim once the stream
    /// is closed, so there is nothing to clean up.
    pub(crate) fn of<P: Publication>() -> Option<Self> {
        P::MULTI_PRODUCER.then_some(Self(processes::end_claims::<P>))
    }

    /// Ends the claims, if the stream is closed. Each process's watch thread wakes its own stages.
    ///
    /// # Safety
    /// The ring was created for this pipeline. This process has locked the producer's seat, and hasn't
    /// created a producer yet.
    pub(crate) unsafe fn end(self, segment: &Segment) -> Result<(), Error> {
        let memory = segment.map_memory().map_err(|source| segment.refused("map it", source))?;
        // SAFETY: the caller upholds the same contract, and every seat except the producer's has a progress
        // word.
        unsafe {
            self.0(memory.as_mut_ptr(), &segment.front.header().layout, segment.front.seats().len() - 1)
        };
        Ok(())
    }
}
