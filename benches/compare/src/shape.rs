//! The benchmark shapes, their ring sizes, and the wait strategies. The shapes follow LMAX's performance
//! tests.

use std::fmt;
use std::hint;
use std::str::FromStr;
use std::thread;

/// A topology with its ring, its events and its work. The names are abbreviations of LMAX's test names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One producer, and one stage that adds up the events.
    Unicast,
    /// `Unicast` with ten events in each publication.
    UnicastBatch,
    /// One producer and one stage, with events that have no content. It shows the cost of coordination alone.
    Raw,
    /// `Raw` with ten events in each publication.
    RawBatch,
    /// Three stages in a row. Each stage uses the previous stage's result.
    Pipeline,
    /// Two stages in parallel, and a third that needs the results of both.
    Diamond,
    /// Three stages in parallel, each with its own result.
    Multicast,
    /// Three producers, and one stage that adds up the events.
    Sequencer,
    /// `Sequencer` with ten events in each publication.
    SequencerBatch,
}

impl Shape {
    /// All shapes.
    pub const ALL: [Self; 9] = [
        Self::Unicast,
        Self::UnicastBatch,
        Self::Raw,
        Self::RawBatch,
        Self::Pipeline,
        Self::Diamond,
        Self::Multicast,
        Self::Sequencer,
        Self::SequencerBatch,
    ];

    /// Returns the name on the command line and in tables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unicast => "unicast",
            Self::UnicastBatch => "unicast-batch",
            Self::Raw => "raw",
            Self::RawBatch => "raw-batch",
            Self::Pipeline => "pipeline",
            Self::Diamond => "diamond",
            Self::Multicast => "multicast",
            Self::Sequencer => "sequencer",
            Self::SequencerBatch => "sequencer-batch",
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Shape {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|shape| shape.name() == name);
        found.ok_or_else(|| format!("there is no shape `{name}`: {}", Self::ALL.map(Self::name).join(" | ")))
    }
}

/// The size of a ring or queue in shapes with a single stage or with several producers.
pub(crate) const LARGE: usize = 1 << 16;
/// The ring size in shapes with several stages.
pub(crate) const SMALL: usize = 8192;

/// What a thread does while there is nothing to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Waiting {
    /// It yields to other threads.
    #[default]
    Yielding,
    /// It polls again at once, with the CPU's spin hint in between.
    SpinHint,
}

impl Waiting {
    /// All waits.
    pub const ALL: [Self; 2] = [Self::Yielding, Self::SpinHint];
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl FromStr for Waiting {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|wait| wait.to_string() == name);
        found.ok_or_else(|| format!("there is no wait `{name}`: Yielding | SpinHint"))
    }
}

/// What a thread does between two polls. This is a trait, so that the loops are monomorphized for each kind
/// of pause.
pub(crate) trait Pause: Copy + Send + Sync + 'static {
    fn pause(self);

    /// Pauses after this many polls that found nothing.
    #[inline(always)]
    fn pause_after(self, _polls: u32) {
        self.pause();
    }

    /// Called after a batch of this many events, if no further events were available.
    #[inline(always)]
    fn rest(self, _events: usize) {}
}

/// [`Waiting::SpinHint`].
#[derive(Clone, Copy)]
pub(crate) struct Hint;
/// [`Waiting::Yielding`].
#[derive(Clone, Copy)]
pub(crate) struct Yield;

/// [`Waiting::Yielding`] for latencies. It yields only after a hundred polls, like LMAX's
/// `YieldingWaitStrategy`.
#[derive(Clone, Copy)]
pub(crate) struct YieldLater;

/// The number of polls before [`YieldLater`] yields.
pub(crate) const POLLS: u32 = 100;

impl Pause for YieldLater {
    #[inline(always)]
    fn pause(self) {
        thread::yield_now();
    }

    #[inline(always)]
    fn pause_after(self, polls: u32) {
        if polls < POLLS { hint::spin_loop() } else { thread::yield_now() }
    }
}

/// Like `P`, but also pauses briefly after a small batch. This is for two threads that may each have their
/// own core. Without the pause, they run in lockstep and are limited by core-to-core latency. This project's
/// stages pause only when they measure a benefit, but this type always pauses.
#[derive(Clone, Copy)]
pub(crate) struct Resting<P>(pub(crate) P);

impl<P: Pause> Pause for Resting<P> {
    #[inline(always)]
    fn pause(self) {
        self.0.pause();
    }

    #[inline(always)]
    fn pause_after(self, polls: u32) {
        self.0.pause_after(polls);
    }

    #[inline(always)]
    fn rest(self, events: usize) {
        if (4..512).contains(&events) {
            (0..64).for_each(|_| hint::spin_loop());
        }
    }
}

impl Pause for Hint {
    #[inline(always)]
    fn pause(self) {
        hint::spin_loop();
    }
}

impl Pause for Yield {
    #[inline(always)]
    fn pause(self) {
        thread::yield_now();
    }
}
