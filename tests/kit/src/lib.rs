//! Helpers that the project's tests and benchmarks share. This crate has no dependencies, because every
//! example builds it.
#![forbid(unsafe_code)]

mod activity;
mod files;
mod fuzz;
pub mod http;
mod nats;
mod ports;
mod process;
mod seeds;
mod stress;
mod waits;

use std::sync::{Mutex, MutexGuard};

pub use files::{read_file, remove_file, write_file};
pub use fuzz::fuzz;
pub use nats::Nats;
pub use ports::free_port;
pub use process::Process;
pub use seeds::{seed, seeds};
pub use stress::scaled;
pub use waits::{LONG, Patience, skip, until, wait, within};

/// Returns the middle value, or the higher of the two middle ones. Without values, it returns NaN.
#[must_use]
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the path of an example that cargo has built with the running test.
#[must_use]
pub fn example(name: &str) -> std::path::PathBuf {
    let test = std::env::current_exe().expect("this test's path");
    let file = format!("{name}{}", std::env::consts::EXE_SUFFIX);
    let found = test.ancestors().map(|it| it.join("examples").join(&file)).find(|it| it.is_file());
    found.unwrap_or_else(|| panic!("the example is missing: run `cargo build --example {name}`"))
}

/// Returns true if this file, or one below this directory, contains the text.
#[must_use]
pub fn has_text(path: &std::path::Path, text: &str) -> bool {
    let contains = |bytes: Vec<u8>| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| has_text(&entry.path(), text)),
        Err(_) => std::fs::read(path).is_ok_and(contains),
    }
}

/// Locks a mutex, and fails the test if it is poisoned.
pub trait Locked<T> {
    /// Returns the guard.
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> Locked<T> for Mutex<T> {
    #[track_caller]
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().expect("not poisoned")
    }
}
