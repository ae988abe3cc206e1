//! Helpers that the behaviour tests share: waits that report a hang, gates, and tests for each wait strategy.
#![allow(dead_code, unused_imports, unused_macros, reason = "each test file uses its own part")]

mod few;
mod running;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;

use disruptor_pipeline::{Monitor, Sequence};

pub(crate) use few::FewTypes;
pub(crate) use running::*;
pub(crate) use testkit::{LONG, Locked, until, within};

/// A handler, or the closure of a poll, that ignores its events.
pub(crate) fn nothing<E>(_: &E, _: Sequence, _: bool) {}

/// Returns the result of `attempt`, or its panic.
pub(crate) fn catch<T>(attempt: impl FnOnce() -> T) -> thread::Result<T> {
    catch_unwind(AssertUnwindSafe(attempt))
}

pub(crate) fn shared_list<T>() -> Arc<Mutex<Vec<T>>> {
    Arc::default()
}

pub(crate) fn shared_counter() -> Arc<AtomicI64> {
    Arc::default()
}

/// Waits until every stage has ended.
pub(crate) fn until_ended(monitor: &Monitor) {
    until("every stage ends", || monitor.stages().iter().all(|stage| stage.ended));
}

/// Returns the cores that this process may use.
pub(crate) fn usable_cores() -> Vec<usize> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let Some(list) = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")) else {
        return (0..thread::available_parallelism().map_or(1, usize::from)).collect();
    };
    cores(list)
}

/// Parses a list of cores in Linux's CPU list format: `0-3,8`.
pub(crate) fn cores(list: &str) -> Vec<usize> {
    let range = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse::<usize>().expect("a core")..=last.parse().expect("a core")
    };
    list.trim().split(',').flat_map(range).collect()
}

/// Blocks every thread that arrives until the test opens the gate. The test can wait for the first thread to
/// arrive.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    open: bool,
    reached: bool,
}

impl Gate {
    /// Reports the arrival of this thread and blocks until the gate is open.
    pub(crate) fn pass(&self) {
        self.state().reached = true;
        self.0.1.notify_all();
        drop(testkit::wait("the gate is opened", &self.0.0, &self.0.1, |state| state.open));
    }

    /// Waits until a thread has arrived at the gate.
    pub(crate) fn reached(&self) {
        drop(testkit::wait("a thread comes to the gate", &self.0.0, &self.0.1, |state| state.reached));
    }

    /// Opens the gate for good.
    pub(crate) fn open(&self) {
        self.state().open = true;
        self.0.1.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, GateState> {
        self.0.0.locked()
    }
}

/// Whether the tests were built with `STRESS` set, as they are in the gate. Each pipeline of a matrix is a
/// type of its own, and takes longer to compile than to run. A branch that a constant rules out isn't compiled.
pub(crate) const STRESS: bool = option_env!("STRESS").is_some();

/// Runs a scenario with a single producer and with several, in rings of each given size. Without [`STRESS`],
/// only the last size is used.
macro_rules! with_ring_sizes {
    ($scenario:ident: $($ring:tt)*) => {{
        const LAST: usize = *[$($ring),*].last().unwrap();
        $(if const { crate::common::STRESS || $ring == LAST } {
            within(concat!(stringify!($scenario), ", single, ", $ring), || $scenario!(single, $ring));
            within(concat!(stringify!($scenario), ", multi, ", $ring), || $scenario!(multi, $ring));
        })*
    }};
}

/// Generates one test per wait strategy from macros that take a wait strategy.
macro_rules! test_macros_with_each_wait {
    ($($scenario:ident)*) => {
        $(tests_for_each_wait!($scenario, call_macro);)*
    };
}

/// Generates one test per wait strategy from functions that take a wait strategy. [`FewTypes`] limits the
/// number of instantiations.
macro_rules! test_functions_with_each_wait {
    ($($scenario:ident)*) => {
        $(tests_for_each_wait!($scenario, call_function);)*
    };
}

macro_rules! call_macro {
    ($scenario:ident, $($wait:tt)*) => {
        $scenario!($($wait)*)
    };
}

macro_rules! call_function {
    ($scenario:ident, $($wait:tt)*) => {{
        use disruptor_pipeline::wait::*;
        super::$scenario(crate::common::FewTypes::into_few_types($($wait)*))
    }};
}

macro_rules! tests_for_each_wait {
    ($scenario:ident, $given:ident) => {
        mod $scenario {
            #[allow(unused_imports, reason = "macros name what is there")]
            use super::*;

            #[test]
            fn busy_spin() {
                $given!($scenario, BusySpin);
            }
            #[test]
            fn spin_hint() {
                $given!($scenario, SpinHint);
            }
            #[test]
            fn yielding() {
                $given!($scenario, Yielding::default());
            }
            #[test]
            fn sleeping() {
                $given!($scenario, Sleeping::default());
            }
            #[test]
            fn blocking() {
                $given!($scenario, Blocking::default());
            }
            #[test]
            fn lite_blocking() {
                $given!($scenario, LiteBlocking::default());
            }
            #[test]
            fn timeout_blocking() {
                $given!($scenario, TimeoutBlocking::with_limit(std::time::Duration::from_millis(1)));
            }
            #[test]
            fn backoff_to_sleeping() {
                $given!($scenario, PhasedBackoff::default());
            }
            #[test]
            fn backoff_to_blocking() {
                $given!($scenario, PhasedBackoff::before(Blocking::default()));
            }
        }
    };
}

/// Runs a scenario with a single producer and with several.
macro_rules! with_each_producer_kind {
    ($scenario:ident) => {
        within(concat!(stringify!($scenario), ", single"), || $scenario!(single));
        within(concat!(stringify!($scenario), ", multi"), || $scenario!(multi));
    };
}
