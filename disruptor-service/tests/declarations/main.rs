//! What each part of a service's declaration does.

mod conditions;
mod editor;
mod fields;
mod handlers;
mod names;
mod shards;
mod threads;

use std::time::Duration;

use disruptor_service::{BoxError, Declaration, Service, State};

/// Longer than any wait in a passing test.
const PATIENCE: Duration = Duration::from_secs(60);

/// The event of most declarations.
#[derive(Default)]
pub struct Job {
    raw: u64,
    key: u64,
    amount: u64,
    result: u64,
}

/// A running total.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Total(u64);

impl Total {
    fn add(&mut self, amount: &u64, result: &mut u64) {
        self.0 += amount;
        *result = self.0;
    }
}

impl State for Total {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.0.to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

/// Makes a batch of calls, and returns the replies.
fn calls<D: Declaration>(service: &Service<D>, inputs: &[D::Input]) -> Vec<D::Reply> {
    service.call_batch(inputs).expect("the service answers").value
}
