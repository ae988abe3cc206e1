//! The runtime's view of a segment: the file that several processes map as the shared part of a pipeline's
//! memory.

use std::fmt;
use std::io;

use crate::Sequence;
use crate::failure::{BoxError, Failure};
use crate::sync::{AtomicU64, Tally};

/// The offsets of the parts of a pipeline's shared memory, in bytes from its start. The first word is the
/// producers' position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Layout {
    /// The total size.
    pub bytes: usize,
    /// Where the words of the stages begin.
    pub stages: usize,
    /// The size of the words of a stage.
    pub stage_bytes: usize,
    /// Where the slots begin.
    pub ring: usize,
    /// The size of a slot.
    pub event_bytes: usize,
    /// The number of words that hold each stage's marks. These words are stored outside of this memory.
    pub mark_words: usize,
}

/// A file that several processes map: the shared part of a pipeline's memory.
///
/// # Safety
/// All processes that map the segment see the same bytes. [`marks`](Self::marks) are zero in a new segment,
/// and live as long as `self`.
pub unsafe trait Segment: fmt::Debug + Send + Sync {
    /// Returns true if this process created the segment, so that nobody has written to it.
    fn is_new(&self) -> bool;

    /// Returns a number that is the same in all processes, and that no other segment has.
    fn id(&self) -> u128 {
        0
    }

    /// Claims the poller with this word for this process. Returns false if another process owns the poller.
    fn take_poller(&self, word: usize) -> bool;

    /// Replaces these pages with the segment's pages.
    ///
    /// # Safety
    /// The caller owns the pages, and nobody uses them.
    unsafe fn map(&self, pages: *mut u8, bytes: usize) -> io::Result<()>;

    /// Replaces the segment's pages with ordinary ones. Returns false if the OS refuses.
    ///
    /// # Safety
    /// The pages were mapped by [`map`](Self::map), and nobody uses them.
    unsafe fn unmap(&self, pages: *mut u8, bytes: usize) -> bool;

    /// Returns the marks of all stages, [`Layout::mark_words`] for each.
    fn marks(&self) -> *const AtomicU64;

    /// Returns the words for [`Notes`](crate::processes::Notes), which are zero in a new segment. A segment
    /// of format 1 has no such words.
    fn notes(&self) -> &[Tally];

    /// Notifies the other processes.
    fn tell(&self, news: News<'_>);

    /// Returns the first failure in any process, with the error that caused it unless the stage panicked.
    fn failure(&self) -> Option<(FailureText, BoxError)>;

    /// Returns true if an unfinished stage has no process, or if its process has died or is stopped.
    fn waits_for_nobody(&self) -> bool;
}

/// A notification from one process to the others.
#[derive(Clone, Copy, Debug)]
pub enum News<'a> {
    /// The pipeline accepts no more events.
    Closing,
    /// The pipeline is halted.
    Halting,
    /// A stage has failed.
    Failed(&'a Failure),
    /// A stage has ended.
    StageEnded,
    /// A progress word has advanced, and tasks in other processes may be waiting for it.
    Tasks,
}

/// A failure, as one process has recorded it for the others.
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
