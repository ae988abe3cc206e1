//! Compares the calls that a client sends again on a connection with their entries in the log.
//!
//! A client numbers its calls, and a call with a known number normally gets the stored reply. But a copy of a
//! client, such as a forked process, uses the same numbers for different calls. Those calls must not get the
//! stored replies, so their inputs are compared first.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use disruptor_engine::{ConsumeError, Consumer, Start, Stream};
use disruptor_journal::Sequence;

use super::body::Body;
use super::reader::Reader;
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::stored::codec::is_same_input;

/// Reading this many entries of other clients takes about as long as finding a place in the log.
const MAX_SKIPPED_ENTRIES: Sequence = 1_024;

/// A call whose number the service has applied before.
pub(crate) struct Repeat {
    pub(crate) number: u64,
    /// The entry that has this number.
    pub(crate) sequence: Sequence,
    pub(crate) input: RepeatedInput,
}

/// What a client has sent again.
#[derive(Debug)]
#[non_exhaustive]
pub enum RepeatedInput {
    /// The input, encoded as in the log.
    Encoded(Vec<u8>),
    /// The body of the request, if this build can't parse it as an input. An earlier build may have parsed
    /// and logged it.
    Unparsed(Vec<u8>),
}

impl RepeatedInput {
    /// Returns true if this is the input of the logged call.
    fn matches<D: Declaration>(&self, logged: &[u8]) -> bool {
        match self {
            Self::Encoded(input) => is_same_input::<D>(input, logged),
            // This build can't parse the body as an input. But an input that is logged as JSON often equals
            // its request's body, so compare the two as JSON. The hash ignores whitespace and the order of
            // keys.
            Self::Unparsed(body) => Body::json(body).hash() == Body::json(logged).hash(),
        }
    }
}

/// A call that must not get the stored reply.
#[derive(Clone)]
pub(crate) struct Mismatch {
    pub(crate) number: u64,
    pub(crate) error: CallError,
}

type Compared = Result<Vec<Mismatch>, CallError>;

/// Ends a comparison when it is dropped, so also if its job panics or never runs. The comparison then fails,
/// and its client connects again.
struct Completion<F: Fn()> {
    /// It is weak, so that the job does nothing if the [`Comparison`] has been dropped.
    result: Weak<OnceLock<Compared>>,
    on_done: F,
}

impl<F: Fn()> Completion<F> {
    /// Runs `compare` and stores its result, unless nobody waits for the result any more. This consumes
    /// `self`, whose `Drop` then calls `on_done`.
    fn complete(self, compare: impl FnOnce() -> Compared) {
        if let Some(result) = self.result.upgrade() {
            result.get_or_init(compare);
        }
    }
}

impl<F: Fn()> Drop for Completion<F> {
    fn drop(&mut self) {
        if let Some(result) = self.result.upgrade() {
            // The result is missing only if the comparison has panicked or has never run. Fail with
            // `Recovering` then, even if the service isn't recovering, because that error makes the client
            // retry.
            result.get_or_init(|| Err(CallError::Recovering));
            (self.on_done)();
        }
    }
}

/// A comparison on the [reader's](Reader) thread, because it may wait for the disk.
pub(crate) struct Comparison(Arc<OnceLock<Compared>>);

impl Comparison {
    /// Starts to compare each repeated call with its entry in the log. `repeats` must be sorted by sequence.
    /// This returns at once, and `on_done` is called when the [result](Self::result) is ready.
    pub(crate) fn start<D: Declaration>(
        reader: &Arc<Reader>,
        log: Stream,
        repeats: Vec<Repeat>,
        on_done: impl Fn() + Send + 'static,
    ) -> Self {
        let result = Arc::new(OnceLock::new());
        let completion = Completion { result: Arc::downgrade(&result), on_done };
        reader.run(move || completion.complete(|| compare::<D>(&log, &repeats)));
        Self(result)
    }

    /// Returns the repeats that differ from the log, or `None` while the comparison is running.
    pub(crate) fn result(&self) -> Option<Result<Vec<Mismatch>, CallError>> {
        self.0.get().cloned()
    }
}

/// Compares each call that a client has sent again with its entry in the log. Returns a mismatch if the
/// inputs differ, or if retention has removed the entry.
///
/// Fails if the log can't be read. The error ends the connection, so the client asks again, perhaps on a
/// server with a better disk.
fn compare<D: Declaration>(log: &Stream, repeats: &[Repeat]) -> Result<Vec<Mismatch>, CallError> {
    let mut mismatches = Vec::new();
    let Some(first) = repeats.first() else { return Ok(mismatches) };
    let mut consumer = log.consumer(Start::At(first.sequence));
    let mut was_previous_entry_removed = false;
    for repeat in repeats {
        // Usually the consumer reads on to this entry. Open a new consumer at the entry if retention has
        // removed the previous repeat's entry, or if too many entries lie in between.
        if was_previous_entry_removed || repeat.sequence - consumer.next_sequence() > MAX_SKIPPED_ENTRIES {
            consumer = log.consumer(Start::At(repeat.sequence));
        }
        let error = compare_with_entry::<D>(&mut consumer, repeat.sequence, &repeat.input)?;
        was_previous_entry_removed = matches!(error, Some(CallError::ReplyUnavailable { .. }));
        if let Some(error) = error {
            mismatches.push(Mismatch { number: repeat.number, error });
        }
    }
    Ok(mismatches)
}

/// Advances `consumer` to the entry with this sequence, and compares that entry with the input.
fn compare_with_entry<D: Declaration>(
    consumer: &mut Consumer,
    sequence: Sequence,
    input: &RepeatedInput,
) -> Result<Option<CallError>, CallError> {
    loop {
        let entry = match consumer.next_within(Duration::ZERO) {
            Ok(Some(entry)) if entry.sequence <= sequence => entry,
            // Retention has removed the entry: `first` is the oldest that is left.
            Err(ConsumeError::Gone { first, .. }) if first > sequence => {
                return Ok(Some(CallError::removed_input(sequence)));
            }
            // The log has ended, has skipped the entry, or can't be read. Return `Recovering` even if the
            // service isn't recovering, because that error makes the client retry.
            Ok(_) | Err(_) => return Err(CallError::Recovering),
        };
        if entry.sequence == sequence {
            let is_same = input.matches::<D>(entry.payload());
            return Ok((!is_same).then_some(CallError::IdReused { sequence }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_comparison_whose_job_is_dropped_fails_and_says_so() {
        let comparison = Comparison(Arc::default());
        let is_done = Cell::new(false);
        drop(Completion { result: Arc::downgrade(&comparison.0), on_done: || is_done.set(true) });
        assert!(matches!(comparison.result(), Some(Err(CallError::Recovering))));
        assert!(is_done.get());
    }
}
