//! Cursors, slots, and the loops that use them.

use std::cell::UnsafeCell;
use std::hint::black_box;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use crossbeam_utils::CachePadded;

use crate::shape::Pause;

/// A thread's progress: the thread has finished with every sequence below this value. Only that thread writes
/// the cursor.
#[derive(Default)]
pub(crate) struct Cursor(CachePadded<AtomicI64>);

impl Cursor {
    /// Announces that this thread is done with every sequence below `next`.
    #[inline(always)]
    pub(crate) fn store(&self, next: i64) {
        // Release: pairs with `load`, so a thread that sees the count also sees what was done to the slots.
        self.0.store(next, Ordering::Release);
    }

    #[inline(always)]
    pub(crate) fn load(&self) -> i64 {
        // Acquire: pairs with `store`.
        self.0.load(Ordering::Acquire)
    }
}

/// Returns the lowest of these cursors.
#[inline(always)]
pub(crate) fn lowest<const K: usize>(cursors: [&Cursor; K]) -> i64 {
    cursors.iter().map(|cursor| cursor.load()).fold(i64::MAX, i64::min)
}

/// The `N` slots of a ring. `N` is a power of two.
pub(crate) struct Slots<E, const N: usize>(Box<[UnsafeCell<E>]>);

// SAFETY: the events are plain values, and the loops below use cursors to pass each slot from thread to
// thread.
unsafe impl<E: Send + Sync, const N: usize> Sync for Slots<E, N> {}

impl<E: Copy, const N: usize> Slots<E, N> {
    /// Creates the slots and writes to all of them, so that the OS maps their pages now.
    pub(crate) fn new(event: E) -> Self {
        const { assert!(N.is_power_of_two()) }
        Self((0..N).map(|_| UnsafeCell::new(black_box(event))).collect())
    }

    #[inline(always)]
    pub(crate) fn at(&self, sequence: i64) -> *mut E {
        // SAFETY: the index is masked, and there are `N` slots.
        UnsafeCell::raw_get(unsafe { self.0.as_ptr().add(sequence as usize & (N - 1)) })
    }

    /// Publishes `0..events`, `BATCH` at a time. A slot is written once all `gates` have finished with its
    /// previous event. With `FETCHES`, the producer prefetches eight cache lines ahead, as this project does.
    /// Prefetching is faster in all shapes except `pipeline`.
    ///
    /// # Safety
    /// There is no other producer, and `write` uses only the producer's part of the slot.
    #[inline(always)]
    pub(crate) unsafe fn produce<const BATCH: i64, const FETCHES: bool, const K: usize, P: Pause>(
        &self,
        cursor: &Cursor,
        gates: [&Cursor; K],
        events: i64,
        pause: P,
        mut write: impl FnMut(*mut E, i64),
    ) {
        let mut next = 0;
        let mut limit = N as i64;
        while next < events {
            while next + BATCH.min(events - next) > limit {
                limit = lowest(gates) + N as i64;
                if next + BATCH.min(events - next) > limit {
                    pause.pause();
                }
            }
            // As long as the slots are contiguous and free, the loop does no other checks.
            let index = next as usize & (N - 1);
            let whole = (limit.min(events) - next).min((N - index) as i64) / BATCH;
            let first = self.at(next);
            for batch in 0..whole {
                if FETCHES {
                    self.fetch_ahead::<BATCH>(next + batch * BATCH);
                }
                for offset in batch * BATCH..(batch + 1) * BATCH {
                    // SAFETY: the index stays below the end of the ring.
                    write(unsafe { first.add(offset as usize) }, next + offset);
                }
                cursor.store(next + (batch + 1) * BATCH);
            }
            next += whole * BATCH;
            if whole == 0 {
                // This batch wraps around the end of the ring, or is the final partial batch.
                let end = (next + BATCH).min(events);
                (next..end).for_each(|sequence| write(self.at(sequence), sequence));
                next = end;
                cursor.store(next);
            }
        }
    }

    /// Returns a producer that publishes one batch for each call.
    pub(crate) fn writer<'a, P: Pause>(
        &'a self,
        cursor: &'a Cursor,
        gate: &'a Cursor,
        pause: P,
    ) -> Writer<'a, E, N, P> {
        // `black_box` hides the initial sequence from the compiler. Otherwise it would merge the sequence and
        // the caller's values into one counter, which it can't do for the other contenders.
        Writer { slots: self, first: self.at(0), cursor, gate, next: black_box(0), limit: N as i64, pause }
    }

    /// The number of events in a cache line, rounded down to a power of two.
    const A_LINE: i64 = match size_of::<E>() {
        size @ 1..64 => 1 << (64 / size).ilog2(),
        _ => 1,
    };

    /// Prefetches for writing, eight cache lines ahead of this batch. Each line is prefetched once. Large
    /// events are skipped, because the hardware prefetcher handles them.
    #[inline(always)]
    fn fetch_ahead<const BATCH: i64>(&self, first: i64) {
        let size = size_of::<E>();
        if size == 0 || size > 256 {
            return;
        }
        let ahead = first + 512 / size as i64;
        if BATCH > 1 {
            (0..BATCH).step_by(Self::A_LINE as usize).for_each(|offset| self.fetch(ahead + offset));
        } else if first % Self::A_LINE == 0 {
            self.fetch(ahead);
        }
    }

    /// Prefetches the cache line of a slot for writing.
    #[cfg_attr(
        not(target_arch = "x86_64"),
        expect(unused_variables, reason = "there is no such instruction")
    )]
    #[inline(always)]
    fn fetch(&self, sequence: i64) {
        #[cfg(target_arch = "x86_64")]
        // SAFETY: this is a hint, and changes nothing that a program can see.
        unsafe {
            std::arch::asm!("prefetchw [{}]", in(reg) self.at(sequence), options(nostack, preserves_flags));
        }
    }

    /// Folds `0..events`. It reads an event once all `upstream` cursors have passed it, and moves its own
    /// cursor at least every `MAX_BATCH` events. Returns the result, and the time at which it was complete.
    ///
    /// # Safety
    /// `fold` writes only this stage's part of the slot, and reads only what the upstream stages have
    /// written.
    #[inline(always)]
    pub(crate) unsafe fn fold<const MAX_BATCH: i64, const K: usize, T, P: Pause>(
        &self,
        upstream: [&Cursor; K],
        cursor: &Cursor,
        events: i64,
        pause: P,
        start: T,
        mut fold: impl FnMut(T, *mut E) -> T,
    ) -> (T, Instant) {
        let mut result = start;
        let mut next = 0;
        let mut known = 0;
        while next < events {
            let at_once = known <= next;
            let mut polls = 0;
            while known <= next {
                known = lowest(upstream);
                if known <= next {
                    pause.pause_after(polls);
                    polls += 1;
                }
            }
            let index = next as usize & (N - 1);
            let count = ((known - next).min(MAX_BATCH) as usize).min(N - index);
            let first = self.at(next);
            for offset in 0..count {
                // SAFETY: the index stays below the end of the ring.
                result = fold(result, unsafe { first.add(offset) });
            }
            next += count as i64;
            cursor.store(next);
            if at_once && polls == 0 && next == known {
                pause.rest(count);
            }
        }
        (result, Instant::now())
    }
}

/// A producer that is called for each publication, and keeps its state in registers.
pub(crate) struct Writer<'a, E, const N: usize, P> {
    slots: &'a Slots<E, N>,
    /// The first slot. Without this copy, the compiler would load the pointer again after each store of the
    /// cursor.
    first: *mut E,
    cursor: &'a Cursor,
    gate: &'a Cursor,
    next: i64,
    limit: i64,
    pause: P,
}

impl<E: Copy, const N: usize, P: Pause> Writer<'_, E, N, P> {
    /// Publishes `BATCH` events together, as soon as there is room. `write` gets each slot and its index in
    /// the batch.
    ///
    /// # Safety
    /// As [`Slots::produce`].
    #[inline(always)]
    pub(crate) unsafe fn publish<const BATCH: i64>(&mut self, mut write: impl FnMut(*mut E, i64)) {
        let end = self.next + BATCH;
        if end > self.limit {
            self.limit = limit_beyond::<N, _>(self.gate, end, self.pause);
        }
        self.slots.fetch_ahead::<BATCH>(self.next);
        let index = self.next as usize & (N - 1);
        if size_of::<E>() == 0 || index + BATCH as usize <= N {
            // SAFETY: the index stays below the end of the ring, and zero-sized events need no slot.
            (0..BATCH).for_each(|place| write(unsafe { self.first.add(index + place as usize) }, place));
        } else {
            (0..BATCH).for_each(|place| write(self.slots.at(self.next + place), place));
        }
        self.next = end;
        self.cursor.store(end);
    }
}

/// Waits until all slots below `end` are free. Returns the end of the free range. This function isn't
/// inlined, because inlining would leave fewer registers for the caller's loop.
#[cold]
#[inline(never)]
fn limit_beyond<const N: usize, P: Pause>(gate: &Cursor, end: i64, pause: P) -> i64 {
    loop {
        let limit = gate.load() + N as i64;
        if end <= limit {
            return limit;
        }
        pause.pause();
    }
}
