//! Idempotency keys, and the random numbers that tell clients apart.

use std::sync::{Mutex, PoisonError};

use crate::fork::Maker;
use crate::http::{Settings, crypto};

/// Returns a number from the operating system. A generator in memory would give each fork the same one.
pub(crate) fn random_id() -> u128 {
    let mut bytes = [0; 16];
    crypto().secure_random.fill(&mut bytes).expect("the operating system has random numbers");
    u128::from_le_bytes(bytes)
}

/// Whether requests get keys. They need none if they are never retried.
pub(crate) fn makes_keys(settings: &Settings) -> bool {
    settings.makes_keys && !settings.retry_for.is_zero()
}

/// The keys of one process.
struct Keys {
    maker: Maker,
    prefix: u64,
    count: u64,
}

pub(crate) fn new_key(settings: &Settings) -> Option<String> {
    static KEYS: Mutex<Option<Keys>> = Mutex::new(None);
    if !makes_keys(settings) {
        return None;
    }
    let mut keys = KEYS.lock().unwrap_or_else(PoisonError::into_inner);
    // A fork would repeat its parent's keys, and get the responses to other requests.
    keys.take_if(|keys| keys.maker.is_ancestor());
    let keys = keys.get_or_insert_with(|| Keys {
        maker: Maker::this_process(),
        prefix: random_id() as u64,
        count: 0,
    });
    let key = format!("{:x}-{:x}", keys.prefix, keys.count);
    keys.count += 1;
    Some(key)
}
