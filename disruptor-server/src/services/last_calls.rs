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
    let mut missing_calls = calls;
    let mut end = log.committed();
    let mut step_entries = 64;
    let first_in_log = log.first_sequence()?;
    let lowest_start = first_in_log.max(end - MAX_SEARCHED_ENTRIES);
    while end > lowest_start {
        let start = lowest_start.max(end - step_entries);
        let found = calls_between(log, start, end)?;
        if found.len() as u64 >= missing_calls {
            let surplus_calls = found.len() - missing_calls as usize;
            return Ok(found[surplus_calls]);
        }
        missing_calls -= found.len() as u64;
        end = start;
        step_entries *= 4;
    }
    // The search has found too few calls. Estimate the rest, by assuming that every entry before `end` is a
    // call.
    let estimate = end.saturating_sub_unsigned(missing_calls);
    Ok(estimate.max(first_in_log))
}

/// Returns the sequences of the calls in `start..end`.
fn calls_between(log: &Stream, start: Sequence, end: Sequence) -> Result<Vec<Sequence>, ConsumeError> {
    let mut entries = log.consumer(Start::At(start));
    let mut found = Vec::new();
    while let Some(entry) = entries.try_next()?
        && entry.sequence < end
    {
        if !is_internal(&entry) {
            found.push(entry.sequence);
        }
    }
    Ok(found)
}
