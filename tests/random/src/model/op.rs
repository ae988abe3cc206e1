//! The operations of producers and their results.

use std::fmt::Debug;
use std::ops::Range;
use std::panic::resume_unwind;

use disruptor_pipeline::{
    Batch, BatchError, Closed, Offered, Sequence, TimedBatchError, TimedPublishError, TooLarge,
    TryBatchError, TryPublishError,
};
use proptest::prelude::*;
use proptest::sample::select;

/// An operation of a producer or of the stage.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    One {
        how: WhenFull,
        panics: bool,
    },
    Many {
        count: usize,
        how: WhenFull,
        panics: bool,
    },
    /// Publishes one event with a translator.
    With {
        how: WhenFull,
        panics: bool,
    },
    /// Publishes a batch with a translator. The iterator of arguments may panic before its last item.
    ManyWith {
        count: usize,
        how: WhenFull,
        panics: bool,
    },
    Claim {
        count: usize,
        how: WhenFull,
        fate: Fate,
    },
    /// Lets the stage handle this many more events.
    Consume(usize),
    /// Adds a producer, if several are allowed.
    Clone,
    /// Drops a producer, if another one is left.
    Drop,
}

/// What a producer does when the ring is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Wait,
    Try,
    /// Has a timeout of zero.
    Once,
    /// Has a timeout that the test never reaches.
    Within,
    Offer,
}

/// How a claim ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Published,
    Aborted,
    Panicked,
    Leaked,
}

impl Op {
    pub(crate) fn any() -> impl Strategy<Value = Self> {
        let panics = || prop::bool::weighted(0.2);
        let how = || {
            select(vec![
                WhenFull::Wait,
                WhenFull::Try,
                WhenFull::Try,
                WhenFull::Once,
                WhenFull::Within,
                WhenFull::Offer,
            ])
        };
        let count = || 0..11_usize;
        let fate =
            select(vec![Fate::Published, Fate::Published, Fate::Aborted, Fate::Panicked, Fate::Leaked]);
        prop_oneof![
            5 => (how(), panics()).prop_map(|(how, panics)| Self::One { how, panics }),
            3 => (count(), how(), panics())
                .prop_map(|(count, how, panics)| Self::Many { count, how, panics }),
            2 => (how(), panics()).prop_map(|(how, panics)| Self::With { how, panics }),
            2 => (count(), how(), panics())
                .prop_map(|(count, how, panics)| Self::ManyWith { count, how, panics }),
            4 => (count(), how(), fate).prop_map(|(count, how, fate)| Self::Claim { count, how, fate }),
            5 => (1..9_usize).prop_map(Self::Consume),
            1 => Just(Self::Clone),
            1 => Just(Self::Drop),
        ]
    }

    /// Returns whether the operation waits when the ring is full.
    pub(crate) fn waits(&self) -> bool {
        match self {
            Self::One { how, .. }
            | Self::Many { how, .. }
            | Self::With { how, .. }
            | Self::ManyWith { how, .. }
            | Self::Claim { how, .. } => *how == WhenFull::Wait,
            Self::Consume(_) | Self::Clone | Self::Drop => false,
        }
    }
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    One(Sequence),
    Many(Range<Sequence>),
    Full,
    Timeout,
    Dropped,
    TooLarge(TooLarge),
    Panicked,
}

impl Outcome {
    pub(crate) fn offered(offered: Offered) -> Self {
        offered.published().map_or(Self::Dropped, Self::One)
    }

    pub(crate) fn refused(error: TryPublishError) -> Self {
        match error {
            TryPublishError::Full => Self::Full,
            TryPublishError::Closed(closed) => panic!("{closed}"),
        }
    }

    pub(crate) fn from_batch(error: BatchError) -> Self {
        match error {
            BatchError::TooLarge(error) => Self::TooLarge(error),
            BatchError::Closed(closed) => panic!("{closed}"),
        }
    }

    pub(crate) fn from_try(error: TryBatchError) -> Self {
        match error {
            TryBatchError::TooLarge(error) => Self::TooLarge(error),
            TryBatchError::Full => Self::Full,
            TryBatchError::Closed(closed) => panic!("{closed}"),
        }
    }

    pub(crate) fn from_timed(error: TimedBatchError) -> Self {
        match error {
            TimedBatchError::TooLarge(error) => Self::TooLarge(error),
            TimedBatchError::Timeout { .. } => Self::Timeout,
            TimedBatchError::Closed(closed) => panic!("{closed}"),
        }
    }
}

/// Implements `From` for each result type, which keeps the calls in `perform_op!` short.
macro_rules! told {
    ($($kind:ty: $error:ty => $from:expr;)*) => {$(
        impl From<Result<$kind, $error>> for Outcome {
            fn from(result: Result<$kind, $error>) -> Self {
                result.map_or_else($from, Outcome::from)
            }
        }
    )*};
}

told! {
    Sequence: Closed => |closed| panic!("{closed}");
    Sequence: TryPublishError => Outcome::refused;
    Sequence: TimedPublishError => |error| match error {
        TimedPublishError::Timeout { .. } => Outcome::Timeout,
        TimedPublishError::Closed(closed) => panic!("{closed}"),
    };
    Range<Sequence>: BatchError => Outcome::from_batch;
    Range<Sequence>: TryBatchError => Outcome::from_try;
    Range<Sequence>: TimedBatchError => Outcome::from_timed;
}

impl From<Sequence> for Outcome {
    fn from(sequence: Sequence) -> Self {
        Self::One(sequence)
    }
}

impl From<Range<Sequence>> for Outcome {
    fn from(sequences: Range<Sequence>) -> Self {
        Self::Many(sequences)
    }
}

/// Panics without a message on stderr, because these tests panic thousands of times.
pub(crate) fn panic_quietly() -> ! {
    resume_unwind(Box::new("without a word on stderr"))
}

pub(crate) fn write(event: &mut i64, value: i64, panics: bool) {
    *event = -1;
    if panics {
        panic_quietly();
    }
    *event = value;
}

pub(crate) fn write_all(batch: Batch<'_, i64>, value: i64, panics: bool) {
    batch.zip(value..).for_each(|(event, value)| *event = value);
    if panics {
        panic_quietly();
    }
}

/// The translator of these tests.
pub(crate) fn fill(event: &mut i64, _: Sequence, value: i64, panics: bool) {
    write(event, value, panics);
}

/// Returns arguments for `count` events. With `panics`, the iterator panics instead of returning the last
/// one.
pub(crate) fn args(
    value: i64,
    count: usize,
    panics: bool,
) -> impl ExactSizeIterator<Item = (i64, bool)> + Debug {
    Args { values: value..value + count as i64, panics }
}

#[derive(Debug)]
struct Args {
    values: Range<i64>,
    panics: bool,
}

impl Iterator for Args {
    type Item = (i64, bool);

    fn next(&mut self) -> Option<(i64, bool)> {
        if self.panics && self.values.end - self.values.start == 1 {
            panic_quietly();
        }
        self.values.next().map(|value| (value, false))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = (self.values.end - self.values.start) as usize;
        (len, Some(len))
    }
}

impl ExactSizeIterator for Args {}
