//! The file that several processes map as the shared part of a pipeline's memory, as the memory sees it.

use std::fmt;
use std::io;

use crate::Sequence;
use crate::failure::{BoxError, Failure};
use crate::sync::{AtomicU64, Tally};

/// Where the parts of a pipeline's shared memory lie, in bytes from its start. The first word says how far
/// the producers have come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Layout {
    /// The size of the whole.
    pub bytes: usize,
    /// Where the words of the stages begin.
    pub stages: usize,
    /// The size of the words of a stage.
    pub stage_bytes: usize,
    /// Where the slots begin.
    pub ring: usize,
    /// The size of a slot.
    pub event_bytes: usize,
    /// The number of words with marks that each stage has outside of this memory.
    pub mark_words: usize,
}

/// A file that several processes map: the shared part of a pipeline's memory.
///
/// # Safety
/// All processes that map the segment see the same bytes. [`marks`](Self::marks) are zero in a new segment,
/// and live as long as `self`.
pub unsafe trait Segment: fmt::Debug + Send + Sync {
    /// Returns true if this process has made the segment, so that nobody has written to it.
    fn is_new(&self) -> bool;

    /// Returns a number that is the same in all processes, and that no other segment has.
    fn id(&self) -> u128 {
        0
    }

    /// Takes the poller with this word for this process. Returns false if another one has it.
    fn take_poller(&self, word: usize) -> bool;

    /// Replaces these pages by those of the segment.
    ///
    /// # Safety
    /// The caller owns the pages, and nobody uses them.
    unsafe fn map(&self, pages: *mut u8, bytes: usize) -> io::Result<()>;

    /// Replaces the pages of the segment by ordinary ones. Returns false if the system refuses.
    ///
    /// # Safety
    /// The pages were mapped by [`map`](Self::map), and nobody uses them.
    unsafe fn unmap(&self, pages: *mut u8, bytes: usize) -> bool;

    /// Returns the marks of all stages, [`Layout::mark_words`] for each.
    fn marks(&self) -> *const AtomicU64;

    /// Returns the words for [`Notes`](crate::processes::Notes), which are zero in a new segment. An old
    /// segment may have none.
    fn notes(&self) -> &[Tally];

    /// Tells the other processes.
    fn tell(&self, news: News<'_>);

    /// Returns the first failure in any process, with the error that caused it unless the stage panicked.
    fn failure(&self) -> Option<(FailureText, BoxError)>;

    /// Returns true if a stage that hasn't ended has no process, or one that has died or is stopped.
    fn waits_for_nobody(&self) -> bool;
}

/// What a process tells the others.
#[derive(Clone, Copy, Debug)]
pub enum News<'a> {
    /// The pipeline takes no more events.
    Closing,
    /// The pipeline is halted.
    Halting,
    /// A stage has failed.
    Failed(&'a Failure),
    /// A stage has ended.
    StageEnded,
    /// A word has moved for which tasks of other processes may wait.
    Tasks,
}

/// A failure as a process has written it down for the others.
#[derive(Clone, Debug)]
pub struct FailureText {
    /// The name of the stage that failed.
    pub stage: String,
    /// The sequence at which it failed.
    pub sequence: Sequence,
    /// The stage's thread.
    pub thread: String,
    /// True if the handler panicked.
    pub panic: bool,
    /// The message of the error or panic.
    pub cause: String,
}
