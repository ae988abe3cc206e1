//! The ring through which a tap passes copies of events to observers in other processes.
//!
//! A slot consists of atomic words: a stamp, the event's sequence, and the event. The stamp works like a
//! seqlock: it tells an observer whether a copy was overwritten while the observer was reading it. The tap
//! can therefore safely overtake any observer, even one whose process is suspended.
//!
//! Each copy has a position, which counts from 0 without gaps. A copy's position differs from its event's
//! sequence if the tap is downstream of a filter, or has been restarted. An observer that must not miss
//! events takes a seat: a shared entry with its position, which makes the tap wait for it.

use std::time::Duration;

use crate::Sequence;
use crate::sync::{AtomicI64, AtomicU32, AtomicU64, Futex, Ordering, fence, hint};

/// The position that is stored in an unused seat. It is so high that it never blocks the tap.
const FREE: i64 = i64::MAX;

/// The state that a tap and its observers share, apart from seats and slots. In a new tap, all fields are
/// zero.
#[repr(C, align(64))]
#[derive(Debug, Default)]
pub struct TapWords {
    /// Every position below this was written.
    cursor: AtomicI64,
    /// The last copy's sequence minus its position. It only increases.
    offset: AtomicI64,
    /// Incremented each time an observer takes a seat.
    joins: AtomicU32,
    /// Not 0 if observers may sleep on `moved`.
    sleepers: AtomicU32,
    /// The tap may write every position below this value without checking whether a new observer has taken a
    /// seat.
    reach: AtomicI64,
    moved: Futex,
    /// If this tap has replaced a dead one and numbers its events anew: the sequence after that tap's last
    /// event. Otherwise 0.
    replaced_end: AtomicI64,
}

impl TapWords {
    /// Returns the sequence after the last copy.
    fn end(&self) -> Sequence {
        // Relaxed: the cursor is loaded first. A newer offset only makes the result higher.
        self.cursor() + self.offset.load(Ordering::Relaxed)
    }

    /// Records that this tap replaces a dead one. Call this before observers can find the tap.
    pub fn replace(&self, dead: &Self) {
        // Relaxed: the dead tap writes nothing, and linking the file publishes the store.
        let end = if dead.cursor() == 0 { dead.replaced_end.load(Ordering::Relaxed) } else { dead.end() };
        self.replaced_end.store(end, Ordering::Relaxed);
    }

    /// Records that this tap continues the sequences of the one that it replaces. Call this before the first
    /// copy.
    pub fn continues(&self) {
        // Relaxed: the first store of the cursor publishes it.
        self.replaced_end.store(0, Ordering::Relaxed);
    }

    /// True if this tap numbers its events anew, as far as that is known. It is known once there is a copy.
    #[must_use]
    pub fn is_renumbered(&self) -> bool {
        // Relaxed: see `replace` and `continues`.
        self.replaced_end.load(Ordering::Relaxed) != 0
    }

    /// True if an observer must have this start from the replaced tap: it is where that tap ended, or only
    /// that tap has come so far.
    #[must_use]
    pub fn is_of_replaced(&self, from: Sequence) -> bool {
        // Relaxed: as in `is_renumbered`.
        let replaced_end = self.replaced_end.load(Ordering::Relaxed);
        replaced_end != 0 && (from == replaced_end || (self.end() < from && from < replaced_end))
    }

    /// Returns how many copies the tap has written.
    #[inline]
    #[must_use]
    pub fn cursor(&self) -> i64 {
        // Acquire: pairs with `TapWriter::write`, so the copies below the cursor are visible.
        self.cursor.load(Ordering::Acquire)
    }

    /// Wakes the observers that sleep. Call this after a store that they wait for.
    #[inline]
    pub fn wake(&self) {
        // Pairs with the fence in `TapReader::sleep`. Either this thread sees the `sleepers` flag, or the
        // observer sees the caller's store. Also pairs with the fence in `TapReader::join`: see
        // `TapWriter::renew`.
        fence(Ordering::SeqCst);
        if self.sleepers.load(Ordering::Relaxed) != 0 {
            // Relaxed: the following increment of the counter publishes this write.
            self.sleepers.swap(0, Ordering::Relaxed);
            self.moved.raise();
        }
    }
}

/// A seat: the shared entry through which an observer makes the tap wait for it.
#[repr(C, align(64))]
#[derive(Debug, Default)]
pub struct Held {
    /// The next position that the observer reads, or [`FREE`].
    next: AtomicI64,
    /// The maximum time that the observer may block the tap continuously, in milliseconds.
    limit: AtomicU32,
}

impl Held {
    /// Returns the next position that the observer reads, or `None` if the seat is free.
    #[must_use]
    pub fn next(&self) -> Option<i64> {
        // Acquire: pairs with `TapReader::hold`, so the observer has finished reading every copy below this
        // position. Also pairs with `TapReader::join`, so the seat's limit is visible.
        Some(self.next.load(Ordering::Acquire)).filter(|next| *next != FREE)
    }

    /// Frees the seat, so that it no longer blocks the tap.
    pub fn free(&self) {
        // Relaxed: if the observer is still reading a copy that gets overwritten, it detects that from the
        // slot's stamp.
        self.next.store(FREE, Ordering::Relaxed);
    }
}

/// The memory of a tap.
#[derive(Clone, Copy, Debug)]
pub struct Copies<'a> {
    /// The cursor and the other shared words.
    pub words: &'a TapWords,
    /// The seats. All are [free](Held::free) in a new tap.
    pub seats: &'a [Held],
    /// The words of all slots.
    pub memory: &'a [AtomicU64],
    /// The number of slots: a power of two, and at least 2, so that the last copy stays intact during a
    /// write.
    pub slots: i64,
}

impl Copies<'_> {
    /// The number of words in a slot before the event: the stamp and the sequence.
    pub const HEAD: usize = 2;

    /// Returns the slot of a position, for events with this number of words.
    #[inline(always)]
    fn slot(&self, position: i64, event: usize) -> &[AtomicU64] {
        let words = Self::HEAD + event;
        &self.memory[(position & (self.slots - 1)) as usize * words..][..words]
    }
}

/// Returns the stamp of a slot that contains the copy at this position. While the copy is being written, the
/// slot's stamp is this value minus one.
fn stamp(position: i64) -> u64 {
    2 * position as u64 + 2
}

/// The tap's private state.
#[derive(Debug, Default)]
pub struct TapWriter {
    /// The position of the next copy.
    next: i64,
    /// The position after the current batch.
    batch_end: i64,
    /// The last value that the tap has stored in [`TapWords::reach`].
    reach: i64,
    /// The value of [`TapWords::joins`] when the tap last checked for new observers. If it changes, `free`
    /// must be recomputed.
    joins: u32,
    /// The tap may write every position below this value without overwriting a copy that an observer still
    /// needs.
    free: i64,
}

impl TapWriter {
    /// Records the size of the next batch, so that the tap checks for new observers once per batch instead of
    /// once per copy.
    #[inline]
    pub fn begin_batch(&mut self, size: usize) {
        self.batch_end = self.next + size as i64;
    }

    /// Returns true if no observer is known to need the slot of the next copy. Otherwise call
    /// [`make_room`](Self::make_room).
    #[inline]
    pub fn has_room(&mut self, copies: Copies<'_>) -> bool {
        if self.next >= self.reach {
            self.renew(copies);
        }
        self.next < self.free
    }

    /// Advances `reach` to cover the next copies, and checks for new observers.
    fn renew(&mut self, copies: Copies<'_>) {
        self.reach = self.batch_end.clamp(self.next + 1, self.next + copies.slots);
        // Release: pairs with `TapReader::join`. An observer that sees this value of `reach` also sees a
        // cursor that is at most one lap behind it.
        copies.words.reach.store(self.reach, Ordering::Release);
        // The fence in `wake` ensures that either the tap sees a new observer's seat, or that observer sees
        // the new value of `reach`.
        copies.words.wake();
        // Acquire: pairs with `TapReader::join`, so the new observer's seat is visible.
        let joins = copies.words.joins.load(Ordering::Acquire);
        if joins != self.joins {
            (self.joins, self.free) = (joins, 0);
        }
    }

    /// Returns true if there is room for the next copy. For each observer that blocks the tap, calls
    /// `is_lost` with the index of its seat and its time limit. If `is_lost` returns true, the tap stops
    /// waiting for that observer.
    #[cold]
    pub fn make_room(
        &mut self,
        copies: Copies<'_>,
        is_lost: &mut dyn FnMut(usize, Duration) -> bool,
    ) -> bool {
        let mut slowest = FREE;
        for (index, seat) in copies.seats.iter().enumerate() {
            let Some(next) = seat.next() else { continue };
            // Relaxed: the observer wrote its time limit before its position, which `seat.next()` has loaded
            // with Acquire.
            let limit = Duration::from_millis(seat.limit.load(Ordering::Relaxed).into());
            // Relaxed: if the tap overtakes the observer, the observer detects that from the slots' stamps.
            // The compare-and-exchange fails if the observer has just advanced, in which case it keeps its
            // seat.
            let is_left = next + copies.slots <= self.next
                && is_lost(index, limit)
                && seat.next.compare_exchange(next, FREE, Ordering::Relaxed, Ordering::Relaxed).is_ok();
            if !is_left {
                slowest = slowest.min(next);
            }
        }
        self.free = slowest.saturating_add(copies.slots);
        if self.next >= self.free {
            // Wake the observers now, so that they can read the copies written so far without waiting for the
            // end of the batch.
            copies.words.wake();
        }
        self.next < self.free
    }

    /// Writes the next copy. [Wake](TapWords::wake) the observers after the last one of a batch.
    #[inline]
    pub fn write(&mut self, copies: Copies<'_>, sequence: Sequence, event: &[u64]) {
        let position = self.next;
        self.next += 1;
        let slot = copies.slot(position, event.len());
        slot[0].store(stamp(position) - 1, Ordering::Relaxed);
        // Pairs with the fence in `read`: an observer that has read one of the new words sees the stamp
        // above.
        fence(Ordering::Release);
        slot[1].store(sequence as u64, Ordering::Relaxed);
        for (to, from) in slot[Copies::HEAD..].iter().zip(event) {
            to.store(*from, Ordering::Relaxed);
        }
        // Relaxed: the store of the cursor publishes both.
        slot[0].store(stamp(position), Ordering::Relaxed);
        copies.words.offset.store(sequence - position, Ordering::Relaxed);
        // Release: pairs with `TapWords::cursor`.
        copies.words.cursor.store(position + 1, Ordering::Release);
    }
}

/// An observer's private state.
#[derive(Debug)]
pub struct TapReader {
    /// The position of the next copy.
    next: i64,
    /// The index of the observer's seat, if the tap waits for this observer.
    seat: Option<usize>,
}

impl TapReader {
    /// Starts an observer at the next copy that the tap writes. If `from` is given, the observer instead
    /// starts at or before the last copy whose sequence is below `from`. If the observer can still read that
    /// copy, it knows that no event from `from` on has been overwritten.
    ///
    /// To make the tap wait for this observer, pass a time limit and the index of an unused seat.
    #[must_use]
    pub fn join(copies: Copies<'_>, from: Option<Sequence>, seat: Option<(usize, Duration)>) -> Self {
        let words = copies.words;
        let now = words.cursor();
        // Relaxed: the cursor was loaded first. If the offset is newer than the cursor, the observer merely
        // starts at an earlier copy than necessary.
        let offset = words.offset.load(Ordering::Relaxed);
        let next = from.map_or(now, |from| ((from - offset).min(now) - 1).max(0));
        let Some((index, limit)) = seat else { return Self { next, seat: None } };
        let held = &copies.seats[index];
        let limit = limit.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u32::MAX);
        // Relaxed: the next store publishes this write.
        held.limit.store(limit, Ordering::Relaxed);
        // Release: pairs with `Held::next`.
        held.next.store(next.max(now - copies.slots), Ordering::Release);
        // Release: pairs with `TapWriter::renew`.
        words.joins.fetch_add(1, Ordering::Release);
        // Pairs with the fence in `TapWords::wake`: see `TapWriter::renew`.
        fence(Ordering::SeqCst);
        // The tap may still overwrite the copies before `oldest` without seeing the new seat, so don't start
        // earlier. Acquire: pairs with `TapWriter::renew`.
        let oldest = words.reach.load(Ordering::Acquire) - copies.slots;
        let mut this = Self { next: next.max(oldest), seat: Some(index) };
        this.hold(copies);
        this
    }

    /// True while the tap waits for this observer.
    #[must_use]
    pub fn holds_back(&self, copies: Copies<'_>) -> bool {
        self.seat.is_some_and(|seat| copies.seats[seat].next().is_some())
    }

    /// Releases the seat.
    pub fn leave(&mut self, copies: Copies<'_>) {
        if let Some(seat) = self.seat.take() {
            copies.seats[seat].free();
        }
    }

    /// Copies the next event that hasn't been overwritten into `event`. Returns its sequence, and how many
    /// copies before it were overwritten. Returns `None` if the observer has caught up.
    #[inline]
    pub fn take(&mut self, copies: Copies<'_>, event: &mut [u64]) -> Option<(Sequence, u64)> {
        let cursor = copies.words.cursor();
        if self.next >= cursor {
            return None;
        }
        let mut position = self.next.max(cursor - copies.slots);
        loop {
            if let Some(sequence) = read(copies, position, event) {
                let missed = (position - self.next) as u64;
                self.next = position + 1;
                self.hold(copies);
                return Some((sequence, missed));
            }
            // The tap has overwritten this copy, and is about to overwrite the next few. Jump ahead, to at
            // most half a ring behind the tap.
            hint::spin_loop();
            let cursor = copies.words.cursor();
            position = (position + 1).max(cursor - copies.slots / 2).min(cursor - 1);
        }
    }

    /// Publishes this observer's position to the tap, unless the tap has stopped waiting for this observer.
    #[inline]
    fn hold(&mut self, copies: Copies<'_>) {
        let Some(seat) = self.seat else { return };
        let moved = |next| (next != FREE).then_some(self.next);
        // Release: pairs with `Held::next`. After that load, the tap may overwrite the copies that this
        // observer has read.
        if copies.seats[seat].next.try_update(Ordering::Release, Ordering::Relaxed, moved).is_err() {
            self.seat = None;
        }
    }

    /// Sleeps until there is a copy to read, `is_over` returns true, or the limit has passed. It may also
    /// return earlier.
    pub fn sleep(&self, copies: Copies<'_>, limit: Duration, is_over: &dyn Fn() -> bool) {
        let words = copies.words;
        let seen = words.moved.count();
        // Relaxed: the Acquire load of the count orders this write after any earlier wake-up that cleared the
        // flag.
        words.sleepers.swap(1, Ordering::Relaxed);
        // Pairs with the fence in `TapWords::wake`.
        fence(Ordering::SeqCst);
        if words.cursor() <= self.next && !is_over() {
            words.moved.sleep(seen, Some(limit));
        }
    }
}

/// Copies the event at a position below the cursor and returns its sequence, unless it is overwritten.
#[inline]
fn read(copies: Copies<'_>, position: i64, event: &mut [u64]) -> Option<Sequence> {
    let slot = copies.slot(position, event.len());
    // Relaxed: loading the cursor has made these words visible. If the tap has overwritten them since, the
    // stamp check below detects that.
    let sequence = slot[1].load(Ordering::Relaxed) as Sequence;
    for (to, from) in event.iter_mut().zip(&slot[Copies::HEAD..]) {
        *to = from.load(Ordering::Relaxed);
    }
    // Pairs with the fence in `TapWriter::write`. If any word that was read belongs to a later copy, the
    // changed stamp is visible.
    fence(Ordering::Acquire);
    (slot[0].load(Ordering::Relaxed) == stamp(position)).then_some(sequence)
}
