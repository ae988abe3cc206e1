//! Compares the calls that a client sends again on a connection with their entries in the log. A copy of a
//! client, such as a forked process, gives the same numbers to other calls, which must not get these replies.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use disruptor_engine::{ConsumeError, Start, Stream};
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
    /// The body of the request, of which this build can't make an input. An earlier build may have.
    Unparsed(Vec<u8>),
}

impl RepeatedInput {
    fn matches<D: Declaration>(&self, logged: &[u8]) -> bool {
        match self {
            Self::Encoded(input) => is_same_input::<D>(input, logged),
            Self::Unparsed(body) => Body::new(body, true).hash() == Body::new(logged, true).hash(),
        }
    }
}

/// A call that must not get the stored reply.
#[derive(Clone)]
pub(crate) struct Mismatch {
    pub(crate) number: u64,
    pub(crate) error: CallError,
}

/// A comparison on the [reader's](Reader) thread, because it may wait for the disk.
pub(crate) struct Comparison(Arc<OnceLock<Result<Vec<Mismatch>, CallError>>>);

impl Comparison {
    /// `announce` runs once there is a result. The repeats must be in the order of the log.
    pub(crate) fn start<D: Declaration>(
        reader: &Arc<Reader>,
        log: Stream,
        repeats: Vec<Repeat>,
        announce: impl FnOnce() + Send + 'static,
    ) -> Self {
        let result = Arc::new(OnceLock::new());
        let wanted = Arc::downgrade(&result);
        reader.run(move || {
            let Some(result) = wanted.upgrade() else { return };
            result.get_or_init(|| compare::<D>(&log, &repeats));
            announce();
        });
        Self(result)
    }

    pub(crate) fn result(&self) -> Option<Result<Vec<Mismatch>, CallError>> {
        self.0.get().cloned()
    }
}

/// An error ends the connection, so that the client asks again, perhaps on a server with a better disk.
fn compare<D: Declaration>(log: &Stream, repeats: &[Repeat]) -> Result<Vec<Mismatch>, CallError> {
    let mut mismatches = Vec::new();
    let Some(first) = repeats.first() else { return Ok(mismatches) };
    let mut consumer = log.consumer(Start::At(first.sequence));
    let mut has_lost_place = false;
    for &Repeat { number, sequence, ref input } in repeats {
        if has_lost_place || sequence - consumer.next_sequence() > MAX_SKIPPED_ENTRIES {
            consumer = log.consumer(Start::At(sequence));
            has_lost_place = false;
        }
        let error = loop {
            match consumer.next_within(Duration::ZERO) {
                Ok(Some(entry)) if entry.sequence < sequence => {}
                Ok(Some(entry)) if entry.sequence == sequence => {
                    let is_same = input.matches::<D>(entry.payload());
                    break if is_same { None } else { Some(CallError::IdReused { sequence }) };
                }
                Err(ConsumeError::Gone { first, .. }) if first > sequence => {
                    has_lost_place = true;
                    break Some(CallError::removed_input(sequence));
                }
                Ok(_) | Err(_) => return Err(CallError::Recovering),
            }
        };
        if let Some(error) = error {
            mismatches.push(Mismatch { number, error });
        }
    }
    Ok(mismatches)
}
