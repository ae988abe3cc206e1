//! Counts the resources that the filter on this thread uses, and compares the counts with the filter's
//! [limits](crate::limits).
//!
//! Once a limit is exceeded, every later charge fails, and [`measure`] discards the run's result. So after a
//! failed charge, a function that can't return an error may return any value, but it must return promptly.

use std::cell::Cell;
use std::ops::Deref;

use crate::limits::{Allowance, Limit, MAX_DEPTH, MAX_STEPS, StopCheck, deeper};

/// The number of operations between two calls of the [`StopCheck`].
const CHECK_INTERVAL_OPERATIONS: usize = 100_000;

/// The depth that is assumed to fit on the caller's stack.
const SHALLOW_DEPTH: u32 = if cfg!(debug_assertions) { 64 } else { 192 };

/// The stack memory that is charged for each level of a deep recursion.
const LEVEL_BYTES: usize = 1 << 10;

/// The number of bytes that one operation copies, compares or hashes.
const BULK_BYTES: usize = 32;

/// The number of bytes that one operation processes character by character.
const SCANNED_BYTES: usize = 4;

/// A charge has failed. The meter records which limit was exceeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exceeded;

/// Lets builtins use `?`. The message is never shown, because the run's result is discarded.
impl From<Exceeded> for String {
    fn from(_: Exceeded) -> Self {
        Self::new()
    }
}

pub(crate) type Charged<T = ()> = Result<T, Exceeded>;

/// What is left of each limit.
struct Meter {
    /// The operations that are left until the next stop check.
    operations: Cell<usize>,
    /// The operations that are left after that check.
    later_operations: Cell<usize>,
    memory_bytes: Cell<usize>,
    steps: Cell<u64>,
    depth: Cell<u32>,
    exceeded: Cell<Option<Limit>>,
    is_strict: Cell<bool>,
    run: Cell<u64>,
}

/// The limit outside a run, for example while a filter is compiled.
const UNLIMITED: usize = usize::MAX / 2;

thread_local! {
    static METER: Meter = const {
        Meter {
            operations: Cell::new(UNLIMITED),
            later_operations: Cell::new(0),
            memory_bytes: Cell::new(UNLIMITED),
            steps: Cell::new(0),
            depth: Cell::new(0),
            exceeded: Cell::new(None),
            is_strict: Cell::new(false),
            run: Cell::new(0),
        }
    };
    static STOP: Cell<Option<StopCheck>> = const { Cell::new(None) };
}

/// Ends a run, even after a panic, and gives the stop check back to its owner.
struct Run<'a>(&'a mut Option<StopCheck>);

impl Drop for Run<'_> {
    fn drop(&mut self) {
        *self.0 = STOP.take();
        METER.with(|meter| {
            meter.operations.set(UNLIMITED);
            meter.memory_bytes.set(UNLIMITED);
            meter.depth.set(0);
            meter.is_strict.set(false);
            meter.exceeded.set(None);
        });
    }
}

/// Runs a filter, and returns the first limit that it exceeded, if any.
#[inline]
pub(crate) fn measure<T>(allowance: &mut Allowance, run: impl FnOnce() -> T) -> Result<T, Limit> {
    METER.with(|meter| {
        meter.operations.set(CHECK_INTERVAL_OPERATIONS);
        meter.later_operations.set(allowance.max_operations() - CHECK_INTERVAL_OPERATIONS);
        meter.memory_bytes.set(allowance.max_memory_bytes().min(allowance.granted_bytes).min(UNLIMITED));
        meter.steps.set(MAX_STEPS);
        meter.is_strict.set(allowance.is_strict);
        meter.run.set(meter.run.get() + 1);
    });
    // Moving the check is cheaper than cloning its `Arc` for each event.
    STOP.set(allowance.stop.take());
    let _run = Run(&mut allowance.stop);
    let result = run();
    METER.with(|meter| meter.exceeded.get()).map_or(Ok(result), Err)
}

/// Ends the run if it is [strict](Allowance::is_strict).
#[cold]
pub(crate) fn refuse_comparison() {
    if METER.with(|meter| meter.is_strict.get()) {
        exceed(Limit::Comparison);
    }
}

/// Returns a number that distinguishes the current run from this thread's earlier runs.
pub(crate) fn run_number() -> u64 {
    METER.with(|meter| meter.run.get())
}

/// Ends the run. If several limits are exceeded, the first one is reported.
#[cold]
pub(crate) fn exceed(limit: Limit) -> Exceeded {
    METER.with(|meter| {
        meter.exceeded.set(meter.exceeded.get().or(Some(limit)));
        meter.operations.set(0);
    });
    Exceeded
}

/// Charges one operation, plus `more`.
#[inline]
pub(crate) fn spend(more: usize) -> Charged {
    METER.with(|meter| {
        let left = meter.operations.get();
        if more >= left {
            return spend_after_check(more.saturating_add(1) - left);
        }
        meter.operations.set(left - more - 1);
        Ok(())
    })
}

#[cold]
fn spend_after_check(operations: usize) -> Charged {
    METER.with(|meter| {
        if meter.exceeded.get().is_some() {
            return Err(Exceeded);
        }
        let left = meter.later_operations.get().checked_sub(operations);
        let left = left.ok_or_else(|| exceed(Limit::Operations))?;
        meter.operations.set(left.min(CHECK_INTERVAL_OPERATIONS));
        meter.later_operations.set(left - meter.operations.get());
        let check = STOP.take();
        let must_stop = check.as_ref().is_some_and(|check| check());
        STOP.set(check);
        if must_stop { Err(exceed(Limit::Stop)) } else { Ok(()) }
    })
}

/// Charges for copying, comparing or hashing this many bytes.
#[inline]
pub(crate) fn spend_bulk(bytes: usize) -> Charged {
    spend(bytes / BULK_BYTES)
}

/// Charges for processing this many bytes character by character.
#[inline]
pub(crate) fn spend_scan(bytes: usize) -> Charged {
    spend(bytes / SCANNED_BYTES)
}

/// Charges for one loop iteration or recursive call.
pub(crate) fn step() -> Charged {
    let left = METER.with(|meter| meter.steps.get()).checked_sub(1).ok_or_else(|| exceed(Limit::Steps))?;
    METER.with(|meter| meter.steps.set(left));
    spend(0)
}

/// Whether the recursion is deeper than the caller's stack is assumed to allow.
#[inline]
pub(crate) fn is_deep() -> bool {
    METER.with(|meter| meter.depth.get()) >= SHALLOW_DEPTH
}

/// Wraps each level of a recursion over expressions or values, and charges one operation.
#[inline]
pub(crate) fn nested<T>(run: impl FnOnce() -> T) -> Charged<T> {
    spend(0)?;
    let depth = METER.with(|meter| meter.depth.replace(meter.depth.get() + 1));
    let result = if depth < SHALLOW_DEPTH { Ok(run()) } else { deeply_nested(depth, run) };
    METER.with(|meter| meter.depth.set(depth));
    result
}

#[cold]
#[inline(never)]
fn deeply_nested<T>(depth: u32, run: impl FnOnce() -> T) -> Charged<T> {
    if depth >= MAX_DEPTH {
        return Err(exceed(Limit::Depth));
    }
    let mut stack = Held::default();
    stack.take(LEVEL_BYTES)?;
    Ok(deeper(run))
}

/// Returns the memory that the filter may still use.
pub(crate) fn free_bytes() -> usize {
    METER.with(|meter| meter.memory_bytes.get())
}

/// Fails unless a temporary buffer of this size fits.
pub(crate) fn check_room(bytes: usize) -> Charged {
    if bytes <= free_bytes() { Ok(()) } else { Err(exceed(Limit::Memory)) }
}

/// A number of bytes that count against the memory limit until this value is dropped.
#[derive(Debug, Default)]
pub(crate) struct Held(usize);

impl Held {
    /// Charges for allocating and filling additional bytes.
    #[inline]
    pub(crate) fn add(&mut self, bytes: usize) -> Charged {
        self.take(bytes)?;
        spend_bulk(bytes)
    }

    /// Charges for bytes that don't have to be filled.
    #[inline]
    pub(crate) fn take(&mut self, bytes: usize) -> Charged {
        let left = free_bytes().checked_sub(bytes).ok_or_else(|| exceed(Limit::Memory))?;
        METER.with(|meter| meter.memory_bytes.set(left));
        self.0 += bytes;
        Ok(())
    }
}

impl Drop for Held {
    #[inline]
    fn drop(&mut self) {
        METER.with(|meter| meter.memory_bytes.set(meter.memory_bytes.get() + self.0));
    }
}

/// A collection whose memory is estimated from its length. The estimate ignores the capacity, because a hash
/// table's capacity depends on its random seed.
pub(crate) trait Measured: Default {
    fn count(&self) -> usize;

    /// Returns the memory of a collection with this many items, including the allocator's overhead.
    fn bytes(count: usize) -> usize;
}

impl Measured for String {
    fn count(&self) -> usize {
        self.len()
    }

    fn bytes(count: usize) -> usize {
        count.saturating_add(96)
    }
}

impl<T> Measured for Vec<T> {
    fn count(&self) -> usize {
        self.len()
    }

    fn bytes(count: usize) -> usize {
        count.max(3).saturating_add(2).saturating_mul(size_of::<T>() + 8)
    }
}

/// A collection that counts against the memory limit. It is charged for its peak length, because removing
/// items doesn't free their memory.
#[derive(Debug, Default)]
pub(crate) struct Counted<T> {
    items: T,
    held: Held,
}

impl<T: Measured> Counted<T> {
    /// Charges for a collection that already exists. If the charge fails, the next charge fails too.
    #[inline]
    pub(crate) fn new(items: T) -> Self {
        let mut counted = Self { items, held: Held::default() };
        let _ = counted.grow(0);
        counted
    }

    /// Charges for `added` more items, and returns the collection so that the caller can add the items.
    #[inline]
    pub(crate) fn grow(&mut self, added: usize) -> Charged<&mut T> {
        let bytes = T::bytes(self.items.count().saturating_add(added));
        self.held.add(bytes.saturating_sub(self.held.0))?;
        Ok(&mut self.items)
    }

    /// Returns the collection for a change that adds no items.
    #[inline]
    pub(crate) fn without_growth(&mut self) -> &mut T {
        &mut self.items
    }

    /// Charges for a copy before it makes the copy.
    pub(crate) fn try_clone(&self) -> Charged<Self>
    where
        T: Clone,
    {
        let mut held = Held::default();
        held.add(self.held.0)?;
        Ok(Self { items: self.items.clone(), held })
    }
}

impl<T> Counted<Vec<T>> {
    #[inline]
    pub(crate) fn push(&mut self, item: T) -> Charged {
        self.grow(1).map(|items| items.push(item))
    }
}

impl Counted<String> {
    #[inline]
    pub(crate) fn push_str(&mut self, text: &str) -> Charged {
        self.grow(text.len()).map(|own| own.push_str(text))
    }
}

impl<T: Measured + Clone> Clone for Counted<T> {
    fn clone(&self) -> Self {
        self.try_clone().unwrap_or_default()
    }
}

impl<T> Deref for Counted<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.items
    }
}
