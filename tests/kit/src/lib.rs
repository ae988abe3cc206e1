//! Helpers that the project's tests and benchmarks share. This crate has no dependencies, because every
//! example builds it.
#![forbid(unsafe_code)]

mod activity;
mod fuzz;
pub mod http;
mod nats;
mod process;
mod stress;
mod waits;

use std::net::TcpListener;

pub use fuzz::fuzz;
pub use nats::Nats;
pub use process::Process;
pub use stress::scaled;
pub use waits::{LONG, Patience, skip, until, wait, within};

/// Returns a TCP port on loopback that was free a moment ago.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port").port()
}

/// Returns the middle value, or the higher of the two middle ones. Without values, it returns NaN.
#[must_use]
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
