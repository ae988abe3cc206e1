//! A hand-written ring in shared memory for one shape: a cursor, a position for each reader, and slots. It
//! has no crash handling, restarts, shutdown or choice of wait strategy.

use std::cell::UnsafeCell;
use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use memmap2::{MmapOptions, MmapRaw};

use crate::SLOTS;
use crate::race::{Contender, ring};

#[repr(C, align(128))]
struct Word(AtomicU64);

#[repr(C, align(64))]
struct Slot(UnsafeCell<[u64; 8]>);

#[repr(C)]
struct Ring {
    cursor: Word,
    readers: [Word; 3],
    slots: [Slot; SLOTS],
}

struct Mapped(MmapRaw);

impl Mapped {
    fn new(name: &str, creates: bool) -> Self {
        let path = format!("/dev/shm/{}", ring(name));
        loop {
            let file = File::options().read(true).write(true).create(creates).truncate(false).open(&path);
            if let Ok(file) = file {
                if creates {
                    file.set_len(size_of::<Ring>() as u64).expect("room");
                }
                if file.metadata().expect("open").len() == size_of::<Ring>() as u64 {
                    return Self(MmapOptions::new().populate().map_raw(&file).expect("mapped"));
                }
            }
            std::thread::yield_now();
        }
    }

    fn ring(&self) -> &Ring {
        // SAFETY: the file has this size, and all-zero bytes are valid for every field. Slots are cells.
        unsafe { &*self.0.as_ptr().cast() }
    }
}

fn idle(polls: &mut u32, yields: bool) {
    *polls += 1;
    if yields && *polls > 100 { std::thread::yield_now() } else { std::hint::spin_loop() }
}

struct Writer<'a> {
    ring: &'a Ring,
    readers: usize,
    next: u64,
    limit: u64,
}

impl Writer<'_> {
    #[inline(always)]
    fn write(&mut self, number: u64) {
        if self.next == self.limit {
            self.wait();
        }
        // SAFETY: every reader has finished with the slot, and none reads it before the cursor moves.
        unsafe {
            let slot = &mut *self.ring.slots[self.next as usize % SLOTS].0.get();
            (slot[0], slot[7]) = (number, !number);
        }
        self.next += 1;
        self.ring.cursor.0.store(self.next, Ordering::Release);
    }

    #[cold]
    fn wait(&mut self) {
        let mut polls = 0;
        loop {
            let words = self.ring.readers[..self.readers].iter();
            let slowest = words.map(|word| word.0.load(Ordering::Acquire)).min().expect("a reader");
            self.limit = slowest + SLOTS as u64;
            if self.next < self.limit {
                return;
            }
            idle(&mut polls, self.readers > 1);
        }
    }
}

/// Waits until more than `next` events are published, checks the new events, and returns the new total.
#[inline(always)]
fn read(ring: &Ring, reader: usize, next: u64, yields: bool) -> u64 {
    let mut polls = 0;
    let cursor = loop {
        let cursor = ring.cursor.0.load(Ordering::Acquire);
        if cursor > next {
            break cursor;
        }
        idle(&mut polls, yields);
    };
    for number in next..cursor {
        // SAFETY: the writer has passed the slot, and waits for this reader before it writes there again.
        let slot = unsafe { &*ring.slots[number as usize % SLOTS].0.get() };
        assert!(slot[0] == number && slot[7] == !number, "event {number} is torn");
    }
    ring.readers[reader].0.store(cursor, Ordering::Release);
    cursor
}

/// A ring written by hand.
pub(crate) struct ByHand;

impl Contender for ByHand {
    fn write(&self, readers: usize, events: u64, ready: &mut dyn FnMut()) {
        let mapped = Mapped::new(&format!("events-{readers}"), true);
        ready();
        let mut writer = Writer { ring: mapped.ring(), readers, next: 0, limit: SLOTS as u64 };
        (0..events).for_each(|number| writer.write(number));
        let _ = std::fs::remove_file(format!("/dev/shm/{}", ring(&format!("events-{readers}"))));
    }

    fn read(&self, reader: usize, events: u64, ready: &mut dyn FnMut()) {
        // Only the writer knows whether the run has one reader or three. Find out by checking which ring it
        // creates.
        let (one, three) = (ring("events-1"), ring("events-3"));
        let readers = loop {
            let exists = |name: &str| std::fs::exists(format!("/dev/shm/{name}")).unwrap_or(false);
            match (exists(&one), exists(&three)) {
                (true, _) => break 1,
                (_, true) => break 3,
                _ => std::thread::yield_now(),
            }
        };
        let mapped = Mapped::new(&format!("events-{readers}"), false);
        ready();
        let mut next = 0;
        while next < events {
            next = read(mapped.ring(), reader, next, readers > 1);
        }
    }

    fn ping(&self, rounds: u64, ready: &mut dyn FnMut()) -> Vec<u64> {
        let (there, back) = (Mapped::new("there", true), Mapped::new("back", true));
        ready();
        let mut writer = Writer { ring: there.ring(), readers: 1, next: 0, limit: SLOTS as u64 };
        let round = |number| {
            let sent = Instant::now();
            writer.write(number);
            read(back.ring(), 0, number, false);
            sent.elapsed().as_nanos() as u64
        };
        let times = (0..rounds).map(round).collect();
        for name in ["there", "back"] {
            let _ = std::fs::remove_file(format!("/dev/shm/{}", ring(name)));
        }
        times
    }

    fn pong(&self, rounds: u64, ready: &mut dyn FnMut()) {
        let (there, back) = (Mapped::new("there", false), Mapped::new("back", false));
        ready();
        let mut writer = Writer { ring: back.ring(), readers: 1, next: 0, limit: SLOTS as u64 };
        for number in 0..rounds {
            read(there.ring(), 0, number, false);
            writer.write(number);
        }
    }
}
