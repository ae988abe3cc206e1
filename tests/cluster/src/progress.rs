//! What the clients have achieved so far, and how to wait for more.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How long the cluster may take to recover from a fault. Recovery normally takes seconds; the margin is for
/// busy machines.
const RECOVERY: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Progress {
    stops: AtomicBool,
    /// Set if the cluster doesn't recover. Clients then stop retrying.
    abandoned: AtomicBool,
    acknowledged: AtomicU64,
    /// Responses that no client should get.
    wrong: Mutex<Vec<String>>,
}

impl Progress {
    /// Returns the number of requests that were acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    pub(crate) fn count_acknowledged(&self) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells the clients to stop after their current request.
    pub(crate) fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
    }

    pub(crate) fn stops(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Lets clients give up.
    pub(crate) fn abandon(&self) {
        self.abandoned.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Relaxed)
    }

    pub(crate) fn add_wrong(&self, text: String) {
        let mut wrong = self.wrong.lock().unwrap_or_else(PoisonError::into_inner);
        if wrong.len() < 1_000 {
            wrong.push(text);
        }
    }

    /// Returns each kind of wrong response once, with its count.
    pub(crate) fn take_wrong(&self) -> Vec<String> {
        let mut kinds = BTreeMap::new();
        for text in self.wrong.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            *kinds.entry(text).or_insert(0) += 1;
        }
        kinds.into_iter().map(|(text, count)| format!("{count} times: {text}")).collect()
    }
}

/// Retries `attempt` until it succeeds, for at most two minutes.
pub(crate) fn wait(what: &str, mut attempt: impl FnMut() -> Result<(), String>) -> io::Result<()> {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(()) => return Ok(()),
            Err(error) if start.elapsed() > RECOVERY => {
                let text = format!("waited {} s for {what}: {error}", RECOVERY.as_secs());
                return Err(io::Error::other(text));
            }
            Err(_) => thread::sleep(Duration::from_millis(200)),
        }
    }
}
