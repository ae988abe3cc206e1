//! The first part of a ring's file. It records which pipeline the ring was created for, and which processes
//! use the ring. The pipeline's shared memory comes after it.

use std::cell::UnsafeCell;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ptr;
use std::slice;
use std::str;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::SystemTime;

use disruptor_runtime::Sequence;
use disruptor_runtime::processes::{FailureText, Futex, Layout, Notes};
use memmap2::{MmapOptions, MmapRaw};

use crate::{OnDeath, Shareable as _, Text, point};

/// The size of the pages that processes can share.
pub(crate) const PAGE: usize = 4096;
const MAGIC: [u8; 8] = *b"disrupt\n";
/// The alignment of the runtime's `Notes`. They begin with the count of dropped events, which a producer may
/// update often, so they must not share a cache line with the stages' filter flags (marks).
const NOTES_ALIGN: usize = 128;

/// The states of a ring. The state value only ever increases.
pub(crate) const CLOSING: u32 = 1;
pub(crate) const HALTED: u32 = 2;

/// The first bytes of the file.
#[repr(C)]
pub(crate) struct Header {
    magic: [u8; 8],
    version: u32,
    /// A [`Kind`].
    kind: u32,
    /// The number of [`Seat`]s: one for the producer, and one for each worker of each stage.
    seats: u32,
    /// A random number. Older builds leave these bytes zero.
    pub(crate) nonce: u32,
    text_bytes: usize,
    /// Where the pipeline's memory begins.
    pub(crate) front_bytes: usize,
    pub(crate) layout: Layout,
    pub(crate) slots: usize,
    /// Incremented whenever something changes that other processes should check.
    pub(crate) news: Futex,
    pub(crate) state: AtomicU32,
    failure: FailureRecord,
}

/// The first failure of a stage.
#[repr(C)]
struct FailureRecord {
    /// [`WRITTEN`] once the text is complete.
    written: AtomicU32,
    text: UnsafeCell<Written>,
}

/// Marks a complete failure record. Rings of version 1 may also have the value 1, for a half-written record.
const WRITTEN: u32 = 2;

#[repr(C)]
struct Written {
    /// The id of the process that died, or 0 if a handler failed.
    died: u32,
    panic: u32,
    sequence: Sequence,
    stage: Text<128>,
    thread: Text<128>,
    cause: Text<1024>,
}

/// A seat is a role in the ring, either the producer or a stage, that only one process can own at a time. The
/// owner locks the byte of the file whose offset is the seat's number, so the lock shows whether the owner is
/// alive.
#[repr(C)]
pub(crate) struct Seat {
    /// The process that has the seat, or had it last.
    pub(crate) pid: AtomicU32,
    /// A [`SeatState`].
    pub(crate) state: AtomicU32,
    /// An [`OnDeath`].
    pub(crate) on_death: AtomicU32,
    /// Nonzero if a process is waiting to take this seat. It asks the process that currently holds the seat
    /// on behalf of a dead owner to release it.
    pub(crate) wanted: AtomicU32,
}

/// The state of a seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum SeatState {
    Absent = 0,
    Taken = 1,
    Left = 2,
    Dead = 3,
    Skipped = 4,
}

impl Seat {
    pub(crate) fn state(&self) -> SeatState {
        // Acquire: pairs with `set`, so that the process id is visible.
        match self.state.load(Ordering::Acquire) {
            0 => SeatState::Absent,
            1 => SeatState::Taken,
            2 => SeatState::Left,
            4 => SeatState::Skipped,
            _ => SeatState::Dead,
        }
    }

    /// Returns what happens when the seat's process dies.
    pub(crate) fn on_death(&self) -> OnDeath {
        // Relaxed: the policy was written before the ring's file was linked under its name.
        let declared = self.on_death.load(Ordering::Relaxed);
        [OnDeath::Skip, OnDeath::End].into_iter().find(|then| *then as u32 == declared).unwrap_or_default()
    }

    pub(crate) fn set(&self, state: SeatState) {
        // Release: pairs with `state`.
        self.state.store(state as u32, Ordering::Release);
    }
}

/// What the memory after the front contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Kind {
    /// The shared memory of a pipeline.
    Ring = 0,
    /// Copies of events, for observers.
    Tap = 1,
}

impl Kind {
    /// The format version of new files. Increment it after any change to the file layout, the layout of the
    /// runtime's words, or the meaning of the file locks. `docs/reference/formats.md` lists the versions.
    const fn version(self) -> u32 {
        match self {
            Self::Ring => 3,
            Self::Tap => 3,
        }
    }

    /// Returns how many words of notes follow the marks, in a file with this version and these stages.
    fn notes(self, version: u32, stages: usize) -> usize {
        match (self, version) {
            (Self::Tap, _) | (Self::Ring, ..2) => 0,
            // This version doesn't count replayed events.
            (Self::Ring, 2) => Notes::words(stages) - 1,
            (Self::Ring, _) => Notes::words(stages),
        }
    }
}

/// The parameters of a new ring.
pub(crate) struct Parts<'a> {
    pub(crate) kind: Kind,
    pub(crate) text: &'a str,
    pub(crate) seats: usize,
    pub(crate) slots: usize,
    pub(crate) layout: Layout,
}

impl<'a> Parts<'a> {
    /// Returns the parts of a tap whose memory has this size.
    pub(crate) fn tap(text: &'a str, seats: usize, slots: usize, bytes: usize) -> Self {
        let layout = Layout { bytes, stages: 0, stage_bytes: 0, ring: 0, event_bytes: 0, mark_words: 0 };
        Self { kind: Kind::Tap, text, seats, slots, layout }
    }
}

/// The mapped first part of a ring's file.
pub(crate) struct Front(MmapRaw);

impl Front {
    /// Writes the front of an empty file, and extends the file to the size of the whole ring.
    pub(crate) fn create(file: &File, parts: &Parts<'_>) -> io::Result<Self> {
        let notes = parts.kind.notes(parts.kind.version(), parts.seats - 1);
        let end = end_of_front(parts.seats, parts.text.len(), parts.layout.mark_words, notes);
        let front_bytes = end.ok_or(io::ErrorKind::OutOfMemory)?.next_multiple_of(PAGE);
        allocate(file, front_bytes + parts.layout.bytes)?;
        let map = MmapOptions::new().len(front_bytes).map_raw(file)?;
        let place = map.as_mut_ptr();
        let nonce = RandomState::new().hash_one(SystemTime::now()) as u32;
        // SAFETY: the mapping is large enough for the header, the seats and the text, and no other process
        // has access to the file yet. The file is zeroed, and zero is a valid value for every field that
        // isn't written here.
        unsafe {
            let header = place.cast::<Header>();
            (&raw mut (*header).magic).write(MAGIC);
            (&raw mut (*header).version).write(parts.kind.version());
            (&raw mut (*header).kind).write(parts.kind as u32);
            (&raw mut (*header).seats).write(parts.seats as u32);
            (&raw mut (*header).nonce).write(nonce);
            (&raw mut (*header).text_bytes).write(parts.text.len());
            (&raw mut (*header).front_bytes).write(front_bytes);
            (&raw mut (*header).layout).write(parts.layout);
            (&raw mut (*header).slots).write(parts.slots);
            let text = place.add(text_at(parts.seats));
            ptr::copy_nonoverlapping(parts.text.as_ptr(), text, parts.text.len());
        }
        Ok(Self(map))
    }

    /// Maps the front of a ring's file. The inner error says why the file isn't a ring.
    pub(crate) fn open(file: &File, kind: Kind) -> io::Result<Result<Self, &'static str>> {
        let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        if length < size_of::<Header>() {
            return Ok(Err("it is too short"));
        }
        let map = MmapOptions::new().len(size_of::<Header>()).map_raw(file)?;
        // SAFETY: the mapping is large enough for the header. The header's first fields are plain numbers,
        // and they never change once the file has a name.
        let (magic, version, found, seats, text, front, marks, rest) = unsafe {
            let header = map.as_ptr().cast::<Header>();
            let layout = (*header).layout;
            let (seats, text) = ((*header).seats as usize, (*header).text_bytes);
            (
                (*header).magic,
                (*header).version,
                (*header).kind,
                seats,
                text,
                (*header).front_bytes,
                layout.mark_words,
                layout.bytes,
            )
        };
        if magic != MAGIC {
            return Ok(Err("its magic number is wrong"));
        }
        if found != kind as u32 {
            return Ok(Err("rings and taps are different kinds of file"));
        }
        if !(1..=kind.version()).contains(&version) {
            return Ok(Err("another disruptor-ipc version created it; use that version, or remove the file"));
        }
        let needed =
            end_of_front(seats, text.min(length), marks, kind.notes(version, seats.saturating_sub(1)));
        let fits = needed.is_some_and(|needed| needed <= front) && front.is_multiple_of(PAGE);
        if text > length || !fits || front.checked_add(rest) != Some(length) {
            return Ok(Err("its size is wrong"));
        }
        let this = Self(MmapOptions::new().len(front).map_raw(file)?);
        Ok(if str::from_utf8(this.text_bytes()).is_ok() {
            Ok(this)
        } else {
            Err("its declaration is damaged")
        })
    }

    pub(crate) fn header(&self) -> &Header {
        // SAFETY: the mapping is that long, and begins with a header. Its only mutable fields are atomics.
        unsafe { &*self.0.as_ptr().cast::<Header>() }
    }

    /// True if live owners of seats hold shared locks. In older formats, they hold exclusive ones.
    pub(crate) fn has_shared_locks(&self) -> bool {
        self.header().version >= if self.kind() == Kind::Ring { 2 } else { 3 }
    }

    /// True if this version of the crate can use the memory after the front. Taps of version 1 have a
    /// different slot layout.
    pub(crate) fn is_usable(&self) -> bool {
        self.kind() == Kind::Ring || self.header().version > 1
    }

    pub(crate) fn kind(&self) -> Kind {
        if self.header().kind == Kind::Tap as u32 { Kind::Tap } else { Kind::Ring }
    }

    /// The seats: first the producer's, then one for each progress word.
    pub(crate) fn seats(&self) -> &[Seat] {
        // SAFETY: the seats follow the header, and consist of atomics.
        unsafe {
            let first = self.0.as_ptr().add(size_of::<Header>()).cast::<Seat>();
            slice::from_raw_parts(first, self.header().seats as usize)
        }
    }

    /// The declaration that the ring was created for.
    pub(crate) fn text(&self) -> &str {
        // `open` has checked it.
        str::from_utf8(self.text_bytes()).unwrap_or_default()
    }

    fn text_bytes(&self) -> &[u8] {
        let header = self.header();
        // SAFETY: the text follows the seats, and never changes.
        unsafe {
            let text = self.0.as_ptr().add(text_at(header.seats as usize));
            slice::from_raw_parts(text, header.text_bytes)
        }
    }

    /// The marks of all stages: the flags with which a stage withholds events from downstream stages.
    pub(crate) fn marks(&self) -> *const AtomicU64 {
        let header = self.header();
        // SAFETY: the marks follow the text in the same mapping.
        unsafe { self.0.as_ptr().add(marks_at(header.seats as usize, header.text_bytes)).cast() }
    }

    /// The memory of the runtime's `Notes`, which all processes share.
    pub(crate) fn notes(&self) -> &[AtomicU64] {
        let (header, seats) = (self.header(), self.seats().len());
        let notes = self.kind().notes(header.version, seats - 1);
        let end = end_of_front(seats, header.text_bytes, header.layout.mark_words, notes);
        let at = end.expect("`open` has checked it") - notes * size_of::<u64>();
        // SAFETY: the notes are the last part of the mapped front, and they are atomics.
        unsafe { slice::from_raw_parts(self.0.as_ptr().add(at).cast(), notes) }
    }

    /// Records a failure, unless a failure is already recorded. `died` is the id of the process that died, or
    /// 0 if none died. Returns true if this was the first failure. If the caller dies while writing the
    /// record, the next caller records its own failure instead.
    ///
    /// # Safety
    /// No other thread of any process calls this at the same time.
    pub(crate) unsafe fn fail(&self, failure: &FailureText, died: u32) -> bool {
        let record = &self.header().failure;
        // Relaxed: the caller's lock orders this load after the previous call.
        if record.written.load(Ordering::Relaxed) == WRITTEN {
            return false;
        }
        let written = Written {
            died,
            panic: failure.panic.into(),
            sequence: failure.sequence,
            stage: Text::cut(&failure.stage),
            thread: Text::cut(&failure.thread),
            cause: Text::cut(&failure.cause),
        };
        // SAFETY: no other thread is writing, and no thread reads the text before the store below.
        unsafe { record.text.get().write(written) };
        point("failure.half_written");
        // Release: pairs with `failure`.
        record.written.store(WRITTEN, Ordering::Release);
        true
    }

    /// Returns the first failure, together with the id of the process that died, or 0 if none died.
    pub(crate) fn failure(&self) -> Option<(FailureText, u32)> {
        let record = &self.header().failure;
        // Acquire: pairs with `fail`.
        if record.written.load(Ordering::Acquire) != WRITTEN {
            return None;
        }
        let text = record.text.get();
        // SAFETY: the record was written before the store that this thread has observed, and never changes
        // again. Its strings are validated first.
        unsafe {
            let is_text = Text::is_valid(&raw const (*text).stage)
                && Text::is_valid(&raw const (*text).thread)
                && Text::is_valid(&raw const (*text).cause);
            let Written { died, panic, sequence, stage, thread, cause } = is_text.then(|| &*text)?;
            let failure = FailureText {
                stage: stage.to_string(),
                sequence: *sequence,
                thread: thread.to_string(),
                panic: *panic != 0,
                cause: cause.to_string(),
            };
            Some((failure, *died))
        }
    }
}

fn text_at(seats: usize) -> usize {
    size_of::<Header>() + seats * size_of::<Seat>()
}

fn marks_at(seats: usize, text: usize) -> usize {
    (text_at(seats) + text).next_multiple_of(align_of::<AtomicU64>())
}

/// Returns the end offset of the marks and notes, given the number of mark words per stage.
fn end_of_front(seats: usize, text: usize, marks: usize, notes: usize) -> Option<usize> {
    let marks = seats.checked_sub(1)?.checked_mul(marks)?.checked_mul(size_of::<u64>())?;
    let notes_at = marks_at(seats, text).checked_add(marks)?.checked_next_multiple_of(NOTES_ALIGN)?;
    notes_at.checked_add(notes * size_of::<u64>())
}

/// Extends a file to this size and allocates its memory up front. Without the allocation, a write to the
/// mapping would kill the process if the file system were full.
fn allocate(file: &File, bytes: usize) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    // SAFETY: the descriptor is open.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, bytes as libc::off_t) } {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: Layout =
        Layout { bytes: PAGE, stages: 384, stage_bytes: 640, ring: 2048, event_bytes: 8, mark_words: 3 };

    fn file() -> File {
        tempfile::tempfile().expect("a file")
    }

    #[test]
    fn front_is_read_as_it_was_written() {
        let file = file();
        let parts = Parts { kind: Kind::Ring, text: "pipeline orders", seats: 3, slots: 8, layout: LAYOUT };
        let made = Front::create(&file, &parts).expect("there is room");
        let front = Front::open(&file, Kind::Ring).expect("it opens").expect("it is a ring");
        assert_eq!((front.text(), front.seats().len()), ("pipeline orders", 3));
        assert_eq!((front.header().layout, front.header().slots), (LAYOUT, 8));
        let failure = |cause: &str| FailureText {
            stage: "risk".to_owned(),
            sequence: 4,
            thread: "main".to_owned(),
            panic: true,
            cause: cause.to_owned(),
        };
        assert!(made.failure().is_none());
        // SAFETY: there is no other thread.
        assert!(unsafe { made.fail(&failure("first"), 7) && !made.fail(&failure("second"), 0) });
        assert_eq!(front.notes().len(), Notes::words(2));
        let (text, died) = front.failure().expect("the first");
        assert_eq!((text.cause.as_str(), text.sequence, text.panic, died), ("first", 4, true, 7));
    }

    #[test]
    fn files_that_are_no_ring_are_refused() {
        use std::os::unix::fs::FileExt;
        let reason = |file: &File| Front::open(file, Kind::Ring).expect("it opens").err();
        let parts = Parts { kind: Kind::Ring, text: "pipeline orders", seats: 2, slots: 8, layout: LAYOUT };
        assert_eq!(reason(&file()), Some("it is too short"));
        for (at, byte, said) in [
            (0, 7, "its magic number is wrong"),
            (8, 9, "another disruptor-ipc version"),
            (16, 200, "its size"),
        ] {
            let file = file();
            drop(Front::create(&file, &parts).expect("there is room"));
            assert_eq!(reason(&file), None);
            file.write_at(&[byte], at).expect("written");
            assert!(reason(&file).is_some_and(|reason| reason.starts_with(said)), "{:?}", reason(&file));
        }
        let cut = file();
        drop(Front::create(&cut, &parts).expect("there is room"));
        cut.set_len(PAGE as u64).expect("cut");
        assert_eq!(reason(&cut), Some("its size is wrong"));
    }
}
