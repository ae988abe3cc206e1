//! Remembers the calls whose outputs couldn't be stored. Undoing one takes a recovery, which its caller must
//! not force again and again.

use std::time::{Duration, Instant};

use disruptor_journal::Sequence;

use crate::stored::hashes;

/// The state may change, so that the same input later has another output.
const REFUSAL_TIME: Duration = Duration::from_secs(60);

/// After this many refusals, a caller's similar calls aren't tried. One caller may be a gateway for many
/// users, so a few refusals must not lock it out.
const MAX_REFUSALS: usize = 10;

#[derive(Clone, Debug)]
struct Refusal {
    sequence: Sequence,
    caller: Option<String>,
    hash: u64,
    bytes: usize,
    reason: String,
    at: Instant,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals(Vec<Refusal>);

impl Refusals {
    pub(crate) fn add(&mut self, sequence: Sequence, caller: Option<&str>, input: &[u8], reason: &str) {
        self.0.retain(|it| it.at.elapsed() < REFUSAL_TIME && it.sequence != sequence);
        self.0.push(Refusal {
            sequence,
            caller: caller.map(str::to_owned),
            hash: hashes::of(input),
            bytes: input.len(),
            reason: reason.to_owned(),
            at: Instant::now(),
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns why this call isn't tried, if so.
    pub(crate) fn obstacle(&self, caller: Option<&str>, input: &[u8]) -> Option<String> {
        // The clock is read only if there is a refusal.
        let since = self.0.first().map(|_| Instant::now())?;
        let recent = &self.0[self.0.partition_point(|it| since - it.at >= REFUSAL_TIME)..];
        let hash = hashes::of(input);
        if let Some(same) = recent.iter().find(|it| it.hash == hash) {
            return Some(format!("the same call was refused within the last minute: {}", same.reason));
        }
        // Most outputs are too large because their input is large, so much smaller calls go on.
        let is_similar = |it: &&Refusal| it.caller.as_deref() == caller && 2 * input.len() >= it.bytes;
        let last = recent.iter().filter(is_similar).nth(MAX_REFUSALS - 1)?;
        Some(format!(
            "{MAX_REFUSALS} similar calls of this caller were refused, so wait a minute: {}",
            last.reason
        ))
    }
}
