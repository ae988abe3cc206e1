//! The cores and the wait strategy that a service was given.

use std::thread;

use disruptor_engine::WaitStrategy;
use disruptor_pipeline::ThreadPlace;

/// The threads that need a core besides those of the stages: the journal's, the feeder and a caller.
const OTHER_THREADS: usize = 3;

/// What [`Builder::cores`](crate::Builder::cores) and [`Builder::wait`](crate::Builder::wait) set.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    pub(crate) cores: Vec<usize>,
    pub(crate) wait: Option<WaitStrategy>,
}

impl Placement {
    /// Fails if a core is listed twice, or if this process can't use it.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (index, &core) in self.cores.iter().enumerate() {
            // Only an attempt, on a temporary thread, shows what a container allows.
            if let Ok(attempt) = thread::Builder::new().spawn(move || pin(core).map(drop)) {
                attempt.join().unwrap_or(Ok(()))?;
            }
            if self.cores[..index].contains(&core) {
                return Err(format!("core {core} is listed twice: give each thread its own core"));
            }
        }
        Ok(())
    }

    /// Returns true if each of the stages' `threads` can have its own core. If no cores are listed, this
    /// counts the machine's cores.
    pub(crate) fn has_cores_for(&self, threads: usize, machine_cores: usize) -> bool {
        if self.cores.is_empty() {
            return machine_cores >= threads + OTHER_THREADS;
        }
        // The first listed core goes to the feeder, the thread that moves entries from the log into the ring.
        let cores_for_stages = self.cores.len() - 1;
        cores_for_stages >= threads
    }
}

/// Pins this thread. Other pipelines avoid the core until the result is dropped.
pub(crate) fn pin(core: usize) -> Result<ThreadPlace, String> {
    let place = ThreadPlace::default().core(core).map_err(|error| error.to_string())?;
    place.apply().map_err(|error| error.to_string())?;
    Ok(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_keep_their_threads_only_if_each_can_have_a_core() {
        let listed = |cores: &[usize]| Placement { cores: cores.to_vec(), wait: None };
        assert!(!listed(&[]).has_cores_for(2, 4) && listed(&[]).has_cores_for(2, 5));
        assert!(!listed(&[3, 4]).has_cores_for(2, 64) && listed(&[3, 4, 5]).has_cores_for(2, 3));
    }
}
