//! What a handler may return.

use crate::failure::BoxError;

/// What a handler returns after an event: whether to release the events that it has handled so far in the
/// batch.
///
/// A closure or function handler can release part of a long batch by returning this type, or a `Result` of
/// it. Downstream stages and the producer can then use the released events before the batch ends. The handler
/// releases through its return value, which guarantees that it no longer holds a reference to the event.
///
/// ```
/// use disruptor_runtime::Release;
///
/// // Every hundredth event writes out what was gathered.
/// let mut gathered = Vec::new();
/// let mut work = |value: &u64, sequence: i64, end_of_batch: bool| {
///     gathered.push(*value);
///     if sequence % 100 == 99 || end_of_batch {
///         gathered.clear();
///         Release::Now
///     } else {
///         Release::AtEnd
///     }
/// };
/// # assert_eq!(work(&1, 98, false), Release::AtEnd);
/// # assert_eq!(work(&1, 99, false), Release::Now);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    /// Releases nothing yet: the event counts as handled when the batch ends, or at the next
    /// [`Now`](Self::Now).
    #[default]
    AtEnd,
    /// Releases this event and all before it. A retry rewinds the batch to the event after this one, and no
    /// further.
    ///
    /// A handler of slices (`&[*]`) releases all events of the slice.
    Now,
}

/// Whether downstream stages see an event. Downstream stages are those ordered after this stage, directly or
/// indirectly. Stages that run in parallel with this one see the event either way.
///
/// A closure or function handler filters the stream by returning this type, or a `Result` of it. A
/// [`Handler`](crate::Handler) filters with [`withholds`](crate::Handler::withholds). `on_error: withhold`
/// filters out the events that a handler fails on.
///
/// ```
/// use disruptor_runtime::Filter;
///
/// // Lets each price through once.
/// let mut last = 0;
/// let mut changed = |price: &u64| {
///     if std::mem::replace(&mut last, *price) == *price { Filter::Withhold } else { Filter::Pass }
/// };
/// # assert_eq!([3, 3, 4].map(|price| changed(&price)), [Filter::Pass, Filter::Withhold, Filter::Pass]);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Filter {
    /// Downstream stages see the event.
    #[default]
    Pass,
    /// Downstream stages don't see the event.
    ///
    /// A handler of slices (`&[*]`) withholds all events of the slice.
    Withhold,
}

/// A handler's decisions about the events that it was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub(crate) release: Release,
    /// The number of events at the end of the slice that are withheld.
    pub(crate) withheld: usize,
}

impl Verdict {
    /// Creates the `Verdict` for a single event.
    #[inline(always)]
    pub(crate) fn of(releases: bool, withholds: bool) -> Self {
        let release = if releases { Release::Now } else { Release::AtEnd };
        Self { release, withheld: usize::from(withholds) }
    }
}

/// The return value of a handler: `()`, [`Release`], [`Filter`], or a `Result` of one of them.
#[diagnostic::on_unimplemented(
    message = "a handler cannot return `{Self}`",
    label = "this handler returns `{Self}`",
    note = "a handler returns `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`; return \
            `Release` to release a part of a batch early, and `Filter` to withhold events from later stages",
    note = "for `Box<dyn Error>` write `Box<dyn Error + Send + Sync>`, as the error goes to another thread"
)]
pub trait Outcome {
    /// Converts the value to a result with a boxed error.
    fn into_result(self) -> Result<Release, BoxError>;

    /// Converts the value to a result that contains the full `Verdict` for a single event.
    #[doc(hidden)]
    #[inline(always)]
    fn into_verdict(self) -> Result<Verdict, BoxError>
    where
        Self: Sized,
    {
        Ok(Verdict { release: self.into_result()?, withheld: 0 })
    }

    /// Returns false if no value of this type withholds an event.
    #[doc(hidden)]
    #[inline(always)]
    fn may_withhold() -> bool
    where
        Self: Sized,
    {
        false
    }

    /// Returns true if this return type indicates that the stage runs in another process.
    #[doc(hidden)]
    fn is_elsewhere() -> bool
    where
        Self: Sized,
    {
        false
    }
}

impl Outcome for () {
    #[inline(always)]
    fn into_result(self) -> Result<Release, BoxError> {
        Ok(Release::AtEnd)
    }
}

impl Outcome for Release {
    #[inline(always)]
    fn into_result(self) -> Result<Release, BoxError> {
        Ok(self)
    }
}

impl<E: Into<BoxError>> Outcome for Result<(), E> {
    #[inline(always)]
    fn into_result(self) -> Result<Release, BoxError> {
        self.map(|()| Release::AtEnd).map_err(Into::into)
    }
}

impl<E: Into<BoxError>> Outcome for Result<Release, E> {
    #[inline(always)]
    fn into_result(self) -> Result<Release, BoxError> {
        self.map_err(Into::into)
    }
}

impl Outcome for Filter {
    #[inline(always)]
    fn into_result(self) -> Result<Release, BoxError> {
        Ok(Release::AtEnd)
    }

    #[inline(always)]
    fn into_verdict(self) -> Result<Verdict, BoxError> {
        Ok(Verdict::of(false, self == Self::Withhold))
    }

    #[inline(always)]
    fn may_withhold() -> bool {
        true
    }
}

impl<E: Into<BoxError>> Outcome for Result<Filter, E> {
    #[inline(always)]
    fn into_result(self) -> Result<Release, BoxError> {
        self.map(|_| Release::AtEnd).map_err(Into::into)
    }

    #[inline(always)]
    fn into_verdict(self) -> Result<Verdict, BoxError> {
        self.map_err(Into::into)?.into_verdict()
    }

    #[inline(always)]
    fn may_withhold() -> bool {
        true
    }
}

/// A handler that never returns. It can only end by a panic.
impl Outcome for <fn() -> ! as Returns>::Value {
    fn into_result(self) -> Result<Release, BoxError> {
        self
    }
}

/// Names a function's return type, as `!` has no name of its own yet.
pub trait Returns {
    /// The return type.
    type Value;
}

impl<R> Returns for fn() -> R {
    type Value = R;
}
