//! The stage that copies events for observers.

use std::fmt;
use std::sync::atomic::{Ordering, fence};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_runtime::processes::{News, Segment as _};
use disruptor_runtime::{Handler, HandlerResult, Sequence};

use super::copy::copy;
use super::words::{Copies, FREE, SEATS, stamp};
use crate::error::Error;
use crate::front::{Kind, Parts};
use crate::options::Options;
use crate::segment::{PRODUCER, Segment};
use crate::{Shape, Shareable};

/// How long a tap sleeps at most while an observer holds it back.
const PAUSE: Duration = Duration::from_millis(1);

/// A stage through which [observers](crate::Observer) see the events of a pipeline. Observers aren't
/// declared, and come and go at any time.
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
/// Order it after the stages whose results the observers should see. It works in pipelines of one process,
/// too. Each event costs a copy.
pub struct Tap<E> {
    segment: Segment,
    copies: Copies<E>,
    /// The position of the next copy.
    next: i64,
    /// The sequence and the event that are being copied.
    words: Box<[u64]>,
    /// The value of `joins` that `free` takes into account.
    joins: u32,
    /// Everything below this may be written without a look at the observers.
    free: i64,
}

impl<E: Shareable> Tap<E> {
    /// Creates a tap with this name. Observers may be `slots` events behind, or a few more.
    ///
    /// # Errors
    /// [`Error::Owned`] if a living process has a tap with this name, and others.
    pub fn create(options: impl Into<Options>, slots: usize) -> Result<Self, Error> {
        let options = options.into();
        // With two slots, the last copy is whole while the next one is written.
        let slots = slots.max(2).next_power_of_two();
        let text = Shape::of::<E>().lines().join("\n");
        let parts = Parts::tap(&text, SEATS + 1, slots, Copies::<E>::bytes(slots));
        let old = Segment::open(&options.folder, &options.name, Kind::Tap)?;
        if let Some(old) = &old {
            old.take(PRODUCER)?;
        }
        let segment = Segment::create(&options, &parts)?;
        let memory = segment.map_memory().map_err(|source| segment.refused("map it", source))?;
        // SAFETY: the segment was made with this size.
        let copies = unsafe { Copies::<E>::new(memory, slots) };
        // Relaxed: nobody else knows the segment.
        copies.words().seats.iter().for_each(|seat| seat.next.store(FREE, Ordering::Relaxed));
        segment.take(PRODUCER)?;
        segment.link(old.as_ref())?;
        segment.keep_seats();
        let words = vec![0; Copies::<E>::WORDS].into();
        Ok(Self { segment, copies, next: 0, words, joins: 0, free: 0 })
    }

    /// Waits until no observer needs the event that is in this position's slot, or until it has held back the
    /// pipeline for too long.
    #[cold]
    fn make_room(&mut self, position: i64) {
        let (begun, slots) = (Instant::now(), self.copies.slots() as i64);
        let mut pause = Duration::ZERO;
        loop {
            let mut slowest = FREE;
            for (index, seat) in self.copies.words().seats.iter().enumerate() {
                // Acquire: pairs with the observer's store: it has read everything below this.
                let next = seat.next.load(Ordering::Acquire);
                if next == FREE || next + slots > position {
                    slowest = slowest.min(next);
                    continue;
                }
                let limit = Duration::from_millis(seat.limit.load(Ordering::Relaxed).into());
                if self.segment.is_dead(index + 1) || begun.elapsed() >= limit {
                    // It finds a later stamp, and so learns what it has missed. If it has just moved, it
                    // stays.
                    if seat.next.compare_exchange(next, FREE, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                        continue;
                    }
                }
                slowest = next;
            }
            if slowest == FREE || slowest + slots > position {
                // After one lap this looks again, as observers come and go.
                self.free = slowest.min(position).saturating_add(slots).max(position + 1);
                return;
            }
            thread::sleep(pause);
            pause = (pause * 2).clamp(Duration::from_micros(10), PAUSE);
        }
    }
}

impl<E: Shareable> Handler<E> for Tap<E> {
    fn on_batch_start(&mut self, _: usize, _: usize) {
        // Pairs with the fence of an observer that takes a seat: either this sees the seat, or the observer
        // sees the cursor and begins there.
        fence(Ordering::SeqCst);
        let joins = self.copies.words().joins.load(Ordering::Relaxed);
        if joins != self.joins {
            (self.joins, self.free) = (joins, 0);
        }
    }

    fn on_event(&mut self, event: &E, sequence: Sequence, _: bool) -> HandlerResult {
        let position = self.next;
        self.next += 1;
        if position >= self.free {
            self.make_room(position);
        }
        self.words[0] = sequence as u64;
        // SAFETY: both have room for an event.
        unsafe {
            copy(std::ptr::from_ref(event).cast(), self.words[1..].as_mut_ptr().cast(), size_of::<E>())
        };
        let (stamped, words) = self.copies.slot(position);
        stamped.store(stamp(position) - 1, Ordering::Relaxed);
        // Pairs with the fence in `Observer::read`: whoever has read one of the words below sees the stamp
        // above.
        fence(Ordering::Release);
        for (to, from) in words.iter().zip(&self.words) {
            to.store(*from, Ordering::Relaxed);
        }
        // Release: pairs with the first load of the stamp in `Observer::read`.
        stamped.store(stamp(position), Ordering::Release);
        // Relaxed: the store of the cursor publishes it.
        self.copies.words().offset.store(sequence - position, Ordering::Relaxed);
        // Release: pairs with the observers' loads of the cursor.
        self.copies.words().cursor.store(position + 1, Ordering::Release);
        Ok(())
    }

    fn on_stop(&mut self) {
        self.segment.tell(News::Closing);
        self.segment.unlink();
    }
}

impl<E> fmt::Debug for Tap<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tap").field("segment", &self.segment).finish_non_exhaustive()
    }
}
