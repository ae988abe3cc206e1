//! CPU affinity and priority for threads that don't belong to a pipeline, such as threads that poll it.

use super::{Placement, choose_cores, cores};
use crate::placement::PRIORITIES;

/// How one of your own threads runs: pinned to a core, with a real-time priority, or both. Keep this value
/// while the thread runs: as long as it exists, `cores: auto` avoids its core.
///
/// ```
/// use disruptor_runtime::ThreadPlace;
///
/// let mut places = [ThreadPlace::default(), ThreadPlace::default()];
/// ThreadPlace::choose_cores(&mut places);
/// for place in places {
///     std::thread::spawn(move || {
///         place.apply().expect("the cores were chosen from those that are allowed");
///         // poll …
///     });
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct ThreadPlace(Placement);

/// Why a thread's core or priority can't be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlaceError {
    /// The core doesn't exist on this machine, or is offline.
    #[error("there is no core {core}: the cores of this machine are {cores:?}")]
    NoSuchCore {
        /// The requested core.
        core: usize,
        /// The cores of this machine.
        cores: Vec<usize>,
    },
    /// The priority is invalid.
    #[error("there is no real-time priority {priority}: choose one from 1 to 99")]
    NoSuchPriority {
        /// The requested priority.
        priority: u8,
    },
    /// The OS refused the core.
    #[error(
        "the system refused core {core}: check which cores this process may use (`taskset -cp $$`, the \
         container's cpuset)"
    )]
    CoreRefused {
        /// The requested core.
        core: usize,
    },
    /// The OS refused the priority.
    #[error(
        "the system refused the real-time priority {priority} ({reason}): allow it with `ulimit -r` or the \
         capability CAP_SYS_NICE"
    )]
    PriorityRefused {
        /// The requested priority.
        priority: u8,
        /// The OS error.
        reason: String,
    },
}

impl ThreadPlace {
    /// Pins the thread to a core.
    ///
    /// # Errors
    /// Returns [`PlaceError::NoSuchCore`] if the machine has no such core.
    pub fn core(mut self, core: usize) -> Result<Self, PlaceError> {
        let known = cores();
        // Some systems don't list their cores.
        if !known.is_empty() && !known.contains(&core) {
            return Err(PlaceError::NoSuchCore { core, cores: known });
        }
        (self.0.core, self.0.required) = (Some(core), true);
        self.0.take_core();
        Ok(self)
    }

    /// Gives the thread a real-time priority, from 1 to 99.
    ///
    /// # Errors
    /// Returns [`PlaceError::NoSuchPriority`] for other numbers.
    pub fn priority(mut self, priority: u8) -> Result<Self, PlaceError> {
        if !PRIORITIES.contains(&priority) {
            return Err(PlaceError::NoSuchPriority { priority });
        }
        self.0.priority = Some(priority);
        Ok(self)
    }

    /// Chooses cores for all threads that have no core, as
    /// [`Pipeline::auto_cores`](crate::Pipeline::auto_cores) does. If there are too few cores, the last
    /// threads stay unpinned and share cores.
    pub fn choose_cores(places: &mut [Self]) {
        let mut threads: Vec<_> = places.iter_mut().map(|place| ("", &mut place.0)).collect();
        choose_cores(&mut threads, &mut Vec::new());
    }

    /// Applies the core and the priority to the calling thread.
    ///
    /// # Errors
    /// Returns [`PlaceError::CoreRefused`] if the OS refuses an explicitly requested core, and
    /// [`PlaceError::PriorityRefused`] if it refuses the priority.
    pub fn apply(&self) -> Result<(), PlaceError> {
        let placed = self.0.apply();
        match (self.0.core, self.0.priority, placed.priority_error) {
            (Some(core), _, _) if placed.refused && self.0.required => Err(PlaceError::CoreRefused { core }),
            (_, Some(priority), Some(reason)) => Err(PlaceError::PriorityRefused { priority, reason }),
            _ => Ok(()),
        }
    }
}

#[cfg(all(test, not(disruptor_loom), not(disruptor_shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn threads_run_on_cores_that_exist() {
        assert!(matches!(
            ThreadPlace::default().core(1 << 20),
            Err(PlaceError::NoSuchCore { core, .. }) if core == 1 << 20
        ));
        assert!(ThreadPlace::default().priority(0).is_err() && ThreadPlace::default().priority(100).is_err());
        let mut places = vec![ThreadPlace::default(); 2];
        ThreadPlace::choose_cores(&mut places);
        for place in places {
            crate::sync::thread::spawn(move || place.apply())
                .join()
                .expect("no panic")
                .expect("an allowed core");
        }
    }
}
