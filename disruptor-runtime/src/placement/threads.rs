//! Where each thread of a pipeline should run, and where it actually runs.

use super::background::{HAS_PINNED, HAS_PRIORITISED};
use super::taken::{Lease, Taken};
use super::{Allowed, Machine, PINS, choose, current_core, make_real_time, pin, set_mask, within_quota};
use crate::run_plan::{Scheduling, Warning};
use crate::sync::Arc;

/// The OS-level settings of a pipeline: cores, priority, pages and stacks. Also whether to measure it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SystemSettings {
    pub(crate) cores: Cores,
    /// The real-time priority of the threads, if one is set.
    pub(crate) priority: Option<u8>,
    /// Whether to request huge pages for the ring.
    pub(crate) huge_pages: bool,
    /// The stack size of each thread in bytes, if one is set.
    pub(crate) stack_size: Option<usize>,
    pub(crate) latency: bool,
}

/// The cores for threads whose stages have no `core` of their own.
#[derive(Clone, Debug, Default)]
pub(crate) enum Cores {
    /// These threads aren't pinned.
    #[default]
    Unpinned,
    /// One core for each thread, in this order.
    List(Vec<usize>),
    /// Cores that this crate chooses.
    Auto,
}

/// Where a thread must run, and with which priority.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    /// The core to pin it to.
    pub(crate) core: Option<usize>,
    /// True if the user requested this core, so the pipeline doesn't start without it.
    pub(crate) required: bool,
    /// The cores that the thread may use if it isn't pinned. With `None`, the thread inherits the affinity of
    /// its parent thread.
    pub(crate) shared: Option<Arc<[usize]>>,
    pub(crate) priority: Option<u8>,
    lease: Option<Arc<Lease>>,
}

/// Where a thread runs, and with which priority.
#[derive(Clone, Debug)]
pub(crate) struct Placed {
    pub(crate) core: Option<usize>,
    pub(crate) scheduling: Scheduling,
    /// True if the OS refused the core.
    pub(crate) refused: bool,
    /// Why the OS refused the real-time priority, if it did.
    pub(crate) priority_error: Option<String>,
}

impl Placement {
    /// Creates the placement of a thread for which the user may have requested a core.
    pub(crate) fn on(core: Option<usize>) -> Self {
        Self { core, required: core.is_some(), ..Self::default() }
    }

    /// Keeps `cores: auto` away from this thread's core, for as long as this placement or a clone exists.
    pub(crate) fn take_core(&mut self) {
        let lease = self.core.map(|core| Taken::lock().lease(core));
        self.lease = lease;
    }

    /// Moves the calling thread to its core, and sets its priority.
    pub(crate) fn apply(&self) -> Placed {
        if self.core.is_some() {
            HAS_PINNED.get_or_init(|| ());
        }
        if self.priority.is_some() {
            HAS_PRIORITISED.get_or_init(|| ());
        }
        let core = self.core.filter(|core| pin(*core));
        if let (None, Some(shared)) = (core, &self.shared) {
            // If the OS refuses, the thread keeps the affinity that it inherited.
            set_mask(shared);
        }
        let (scheduling, priority_error) =
            match self.priority.map(|priority| (priority, make_real_time(priority))) {
                None => (Scheduling::Ordinary, None),
                Some((priority, Ok(()))) => (Scheduling::Fifo(priority), None),
                Some((_, Err(error))) => (Scheduling::Ordinary, Some(error.to_string())),
            };
        Placed { core, scheduling, refused: core != self.core, priority_error }
    }
}

/// Chooses cores for the threads that have none. Never fails: adds a warning for threads that stay unpinned.
///
/// `threads` has the name of each thread with its placement.
pub(crate) fn choose_cores(threads: &mut [(&str, &mut Placement)], warnings: &mut Vec<Warning>) {
    let (machine, allowed) = (Machine::this(), Allowed::now());
    let (mut usable, producer) = (allowed.usable(&machine), current_core());
    let mut process = Taken::lock();
    let own = threads.iter().filter_map(|(_, placement)| placement.core);
    let taken: Vec<_> = own.chain(process.cores().iter().copied()).collect();
    let without = threads.iter().filter(|(_, placement)| placement.core.is_none()).count();
    if let Some(quota) = allowed.quota {
        usable = within_quota(quota, &machine, &usable, &taken, producer);
    }
    let choice = choose(&machine, &usable, &taken, producer, without);
    let shared: Arc<[usize]> = choice.shared.into();
    let mut chosen = choice.cores.iter();
    let mut left = Vec::new();
    for (name, placement) in threads.iter_mut().filter(|(_, placement)| placement.core.is_none()) {
        placement.core = chosen.next().copied();
        // A placement without a core has no lease, whose drop would wait for `process`.
        placement.lease = placement.core.map(|core| process.lease(core));
        placement.shared = (!shared.is_empty()).then(|| Arc::clone(&shared));
        if placement.core.is_none() {
            left.push((*name).to_owned());
        }
    }
    if !left.is_empty() {
        warnings.push(Warning::TooFewCores { threads: without, cores: choice.cores.len(), unpinned: left });
    }
}

/// Like [`choose_cores`], but uses the cores that another process has chosen. `chosen` has one entry per
/// thread, with `None` for a thread that stays unpinned.
pub(crate) fn adopt_cores(
    threads: &mut [(&str, &mut Placement)],
    chosen: &[Option<usize>],
    warnings: &mut Vec<Warning>,
) {
    let (mut without, mut unpinned) = (0, Vec::new());
    for ((name, placement), core) in threads.iter_mut().zip(chosen).filter(|((_, it), _)| it.core.is_none()) {
        without += 1;
        placement.core = *core;
        if core.is_none() {
            unpinned.push((*name).to_owned());
        }
    }
    if !unpinned.is_empty() {
        warnings.push(Warning::TooFewCores { threads: without, cores: without - unpinned.len(), unpinned });
    }
}

/// If the OS can't pin threads, clears all core assignments and adds a warning. Pipelines that name cores can
/// then still run.
pub(crate) fn unpin_if_unsupported(threads: &mut [(&str, &mut Placement)], warnings: &mut Vec<Warning>) {
    if !PINS {
        unpin(threads, warnings);
    }
}

fn unpin(threads: &mut [(&str, &mut Placement)], warnings: &mut Vec<Warning>) {
    let mut unpinned = Vec::new();
    for (name, placement) in threads.iter_mut().filter(|(_, placement)| placement.core.is_some()) {
        **placement = Placement { priority: placement.priority, ..Placement::default() };
        unpinned.push((*name).to_owned());
    }
    if !unpinned.is_empty() {
        warnings.push(Warning::NoPinning { threads: unpinned });
    }
}

/// Warns if unpinned threads share a core because the thread that starts them is pinned.
pub(crate) fn warn_if_caller_is_pinned(threads: &[(&str, &mut Placement)], warnings: &mut Vec<Warning>) {
    let unpinned = threads.iter().filter(|(_, placement)| placement.core.is_none());
    let unpinned: Vec<_> = unpinned.map(|(name, _)| (*name).to_owned()).collect();
    // `Allowed::now` starts a thread, so call it only if the calling thread is restricted to a single core.
    if !unpinned.is_empty()
        && super::mask().is_some_and(|mask| mask.len() == 1)
        && let Some(core) = Allowed::now().pinned()
    {
        warnings.push(Warning::CallerIsPinned { core, threads: unpinned });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpin_removes_cores_and_warns() {
        let mut placements =
            [Placement { core: Some(3), required: true, ..Placement::default() }, Placement::default()];
        let [first, second] = &mut placements;
        let mut warnings = Vec::new();
        unpin(&mut [("first", first), ("second", second)], &mut warnings);
        assert_eq!(warnings, [Warning::NoPinning { threads: vec!["first".to_owned()] }]);
        assert!(placements.iter().all(|placement| placement.core.is_none() && !placement.required));
    }
}
