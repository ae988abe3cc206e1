//! Finds the last calls in a service's log, for a reader that starts near the end.

use disruptor_engine::{ConsumeError, Sequence, Start, Stream};
use disruptor_service::is_internal;

/// Limits how far a request for the last calls searches backwards in a log.
const MAX_SEARCHED_ENTRIES: Sequence = 1 << 18;

/// Returns the sequence at which the last `calls` calls in a service's log begin. The service's internal
/// entries aren't counted, because readers don't receive them. `calls` must be at least 1.
///
/// It searches backwards in growing steps, through at most `MAX_SEARCHED_ENTRIES` entries.
pub(crate) fn find_last_calls(log: &Stream, mut calls: u64) -> Result<Sequence, ConsumeError> {
    let mut end = log.committed();
    let mut step = 64;
    let first = log.first_sequence()?;
    let floor = first.max(end - MAX_SEARCHED_ENTRIES);
    while end > floor {
        let start = floor.max(end - step);
        let mut entries = log.consumer(Start::At(start));
        let mut found = Vec::new();
        while let Some(entry) = entries.try_next()?.filter(|entry| entry.sequence < end) {
            if !is_internal(&entry) {
                found.push(entry.sequence);
            }
        }
        if let Some(index) = (found.len() as u64).checked_sub(calls) {
            return Ok(found[index as usize]);
        }
        calls -= found.len() as u64;
        end = start;
        step *= 4;
    }
    // Beyond the searched range, assume that every entry is a call.
    Ok(end.saturating_sub_unsigned(calls).max(first))
}
