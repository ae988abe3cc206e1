//! The cores that threads of this process are pinned to, which `cores: auto` avoids.

use crate::sync::process::{Mutex, MutexGuard};
use crate::sync::{Arc, PoisonError};

/// Has a core once for each of its leases.
static TAKEN: Mutex<Vec<usize>> = Mutex::new(Vec::new());

/// The taken cores. Other threads can't choose or release a core while this exists.
pub(super) struct Taken(MutexGuard<'static, Vec<usize>>);

/// Keeps a core taken until it is dropped.
#[derive(Debug)]
pub(super) struct Lease(usize);

impl Taken {
    pub(super) fn lock() -> Self {
        Self(TAKEN.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn cores(&self) -> &[usize] {
        &self.0
    }

    pub(super) fn lease(&mut self, core: usize) -> Arc<Lease> {
        self.0.push(core);
        Arc::new(Lease(core))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Taken(mut cores) = Taken::lock();
        if let Some(at) = cores.iter().position(|core| *core == self.0) {
            cores.swap_remove(at);
        }
    }
}
