//! Finds the last calls in a service's log, for a reader that starts near the end.

use disruptor_engine::{ConsumeError, Sequence, Start, Stream};
use disruptor_service::is_internal;

/// Limits how far a request for the last calls searches backwards in a log.
const MAX_SEARCHED_ENTRIES: Sequence = 1 << 18;

/// Returns the sequence at which the last `calls` calls in a service's log begin. The service's internal
/// entries aren't counted, because readers don't receive them. `calls` must be at least 1.
///
/// It searches backwards in growing steps, through at most `MAX_SEARCHED_ENTRIES` entries.
pub(crate) fn find_last_calls(log: &Stream, calls: u64) -> Result<Sequence, ConsumeError> {
    let mut missing = calls;
    let mut end = log.committed();
    let mut step = 64;
    let first = log.first_sequence()?;
    let search_limit = first.max(end - MAX_SEARCHED_ENTRIES);
    while end > search_limit {
        let start = search_limit.max(end - step);
        let found = calls_between(log, start, end)?;
        if found.len() as u64 >= missing {
            // The last `missing` calls of this range complete the count.
            return Ok(found[found.len() - missing as usize]);
        }
        missing -= found.len() as u64;
        end = start;
        step *= 4;
    }
    // The search has ended with `missing` calls still to find. If it has reached the log's first entry, this
    // returns `first`. Otherwise it is an estimate, which takes every entry before `end` for a call.
    Ok(end.saturating_sub_unsigned(missing).max(first))
}

/// Returns the sequences of the calls in `start..end`.
fn calls_between(log: &Stream, start: Sequence, end: Sequence) -> Result<Vec<Sequence>, ConsumeError> {
    let mut entries = log.consumer(Start::At(start));
    let mut found = Vec::new();
    while let Some(entry) = entries.try_next()?.filter(|entry| entry.sequence < end) {
        if !is_internal(&entry) {
            found.push(entry.sequence);
        }
    }
    Ok(found)
}
