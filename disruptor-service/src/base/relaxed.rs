//! Values that threads share, and that guard no other data.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

/// A flag that guards no other data. A thread that needs to see a change promptly is woken separately.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    #[inline]
    pub(crate) fn get(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.0.load(Ordering::Relaxed)
    }

    /// Sets the flag, and returns its previous value.
    pub(crate) fn set(&self, value: bool) -> bool {
        // Relaxed: the flag guards no other data.
        self.0.swap(value, Ordering::Relaxed)
    }
}

/// A number that guards no other data.
#[derive(Debug, Default)]
pub(crate) struct Number(AtomicI64);

impl Number {
    pub(crate) fn new(value: i64) -> Self {
        Self(AtomicI64::new(value))
    }

    #[inline]
    pub(crate) fn get(&self) -> i64 {
        // Relaxed: the number guards no other data.
        self.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn set(&self, value: i64) {
        // Relaxed: the number guards no other data.
        self.0.store(value, Ordering::Relaxed);
    }
}
