//! The stage that copies events for observers.

use std::fmt;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_runtime::processes::{Checkpoint, Held, News, Segment as _, TapWriter};
use disruptor_runtime::{Handler, HandlerResult, Sequence};

use super::copy::copy;
use super::memory::{Memory, SEATS};
use crate::error::Error;
use crate::front::{Kind, Parts};
use crate::options::Options;
use crate::segment::{PRODUCER, Segment};
use crate::{Shape, Shareable};

/// The maximum time that a tap sleeps while it waits for an observer.
const MAX_SLEEP: Duration = Duration::from_millis(1);

/// A stage that lets [observers](crate::Observer) read the events of a pipeline. Observers aren't part of the
/// declaration, and can join or leave at any time.
///
/// ```
/// use std::time::Duration;
/// use disruptor_ipc::{Observer, Tap};
/// use disruptor_pipeline::disruptor;
///
/// # let folder = tempfile::tempdir_in("/dev/shm")?;
/// # let options = disruptor_ipc::Options::new("orders").folder(folder.path());
/// let tap = Tap::<u64>::create(&options, 1 << 10)?; // or just "orders"
/// let mut observer = Observer::<u64>::open(&options)?;
/// let (mut producer, running) = disruptor! { event: u64; < tap > }.spawn()?;
/// producer.publish(|event| *event = 7)?;
/// assert_eq!(observer.next(Duration::from_secs(5))?.unwrap().event, 7);
/// # drop(producer);
/// # running.join()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Place it after the stages whose results the observers should see. It also works in single-process
/// pipelines. Each event costs one copy.
pub struct Tap<E> {
    segment: Segment,
    memory: Memory<E>,
    writer: TapWriter,
    /// The event that is being copied.
    event: Box<[u64]>,
}

impl<E: Shareable> Tap<E> {
    /// Creates a tap with this name. Observers may lag by `slots` events, or slightly more.
    ///
    /// # Errors
    /// [`Error::Owned`] if a live process has a tap with this name, among other errors.
    pub fn create(options: impl Into<Options>, slots: usize) -> Result<Self, Error> {
        let options = options.into();
        let too_large = || {
            let source = io::Error::other(format!("{slots} slots are too many: choose fewer"));
            Error::System { ring: options.name.clone(), action: "allocate memory for it", source }
        };
        let slots = slots.max(2).checked_next_power_of_two().ok_or_else(too_large)?;
        let text = Shape::of::<E>().lines().join("\n");
        let parts = Parts::tap(&text, SEATS + 1, slots, Memory::<E>::bytes(slots).ok_or_else(too_large)?);
        let old = Segment::open_to_use(&options, Kind::Tap)?;
        if let Some(old) = &old {
            old.take(PRODUCER)?;
        }
        let segment = Segment::create(&options, &parts)?;
        let memory = Memory::of(&segment)?;
        memory.copies().seats.iter().for_each(Held::free);
        // If the events' size has changed, no observer of the old tap can open this one.
        if let Some(old) = old.as_ref().and_then(|old| Memory::<E>::of(old).ok()) {
            memory.copies().words.replace(old.copies().words);
        }
        segment.take(PRODUCER)?;
        segment.link(old.as_ref())?;
        segment.keep_seats();
        Ok(Self { segment, memory, writer: TapWriter::default(), event: vec![0; Memory::<E>::WORDS].into() })
    }

    /// Waits until no observer needs the slot that the next event will overwrite. Stops waiting for an
    /// observer that has died, or that blocks the pipeline for too long.
    #[cold]
    fn make_room(&mut self) {
        let (begun, mut pause) = (Instant::now(), Duration::ZERO);
        let mut is_lost = |seat: usize, limit| begun.elapsed() >= limit || self.segment.is_dead(seat + 1);
        while !self.writer.make_room(self.memory.copies(), &mut is_lost) {
            thread::sleep(pause);
            pause = (pause * 2).clamp(Duration::from_micros(10), MAX_SLEEP);
        }
    }
}

impl<E: Shareable> Handler<E> for Tap<E> {
    fn on_start(&mut self) {
        // Only a shared ring outlives a process, and with it the sequences.
        if Checkpoint::current().is_some_and(|checkpoint| checkpoint.sequence > 0) {
            self.memory.copies().words.continues();
        }
    }

    fn on_batch_start(&mut self, size: usize, _: usize) {
        self.writer.begin_batch(size);
    }

    fn on_event(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        if !self.writer.has_room(self.memory.copies()) {
            self.make_room();
        }
        let (copies, words) = (self.memory.copies(), &mut self.event[..Memory::<E>::WORDS]);
        // SAFETY: the source and the destination are both large enough for one event.
        unsafe { copy(std::ptr::from_ref(event).cast(), words.as_mut_ptr().cast(), size_of::<E>()) };
        self.writer.write(copies, sequence, words);
        if end_of_batch {
            copies.words.wake();
        }
        Ok(())
    }

    fn on_stop(&mut self) {
        self.segment.tell(News::Closing);
        self.memory.copies().words.wake();
        self.segment.unlink();
    }
}

impl<E> fmt::Debug for Tap<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tap").field("segment", &self.segment).finish_non_exhaustive()
    }
}
