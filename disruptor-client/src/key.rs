//! Idempotency keys.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::http::Settings;

/// Whether requests get keys. They need none if they are never retried.
pub(crate) fn makes_keys(settings: &Settings) -> bool {
    settings.makes_keys && !settings.retry_for.is_zero()
}

pub(crate) fn new_key(settings: &Settings) -> Option<String> {
    /// Differs between processes: the standard library seeds it from the OS's random number generator.
    static PROCESS: OnceLock<u64> = OnceLock::new();
    static REQUESTS: AtomicU64 = AtomicU64::new(0);
    makes_keys(settings).then(|| {
        let process = PROCESS.get_or_init(|| RandomState::new().build_hasher().finish());
        // Relaxed: only the number itself matters.
        format!("{process:x}-{:x}", REQUESTS.fetch_add(1, Ordering::Relaxed))
    })
}
