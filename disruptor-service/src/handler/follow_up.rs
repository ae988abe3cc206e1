//! Lets an effect hand its result back to the service.

use std::fmt;

use disruptor_journal::EncodeBuffer;
use serde::{Deserialize, Serialize};

use crate::stored::cause::Cause;

type Encode<I> = for<'b> fn(&'b mut EncodeBuffer, &I) -> Result<&'b [u8], String>;

/// The argument `follow_up` of an effect, with which the effect calls its own service.
pub struct FollowUp<I> {
    encode: Encode<I>,
    max_input_bytes: usize,
    buffer: EncodeBuffer,
    /// The inputs of the effect's current run.
    pub(crate) inputs: Vec<Vec<u8>>,
    /// Why one of them can't be logged.
    pub(crate) error: Option<String>,
}

impl<I> FollowUp<I> {
    pub(crate) fn new(encode: Encode<I>, max_input_bytes: usize) -> Self {
        Self { encode, max_input_bytes, buffer: EncodeBuffer::new(), inputs: Vec::new(), error: None }
    }

    /// Calls the service once the handler has returned without an error. It never waits, and the reply is
    /// dropped. The call is logged once, even if the effect runs again after a crash or a failover.
    ///
    /// If the input can't be stored, the effect fails when its handler returns.
    pub fn call(&mut self, input: &I) {
        let encoded = (self.encode)(&mut self.buffer, input);
        match encoded.and_then(|bytes| within_limit(bytes, self.max_input_bytes)) {
            Ok(bytes) => self.inputs.push(bytes),
            Err(error) => _ = self.error.get_or_insert(format!("a follow-up call can't be logged: {error}")),
        }
    }
}

impl<I> fmt::Debug for FollowUp<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowUp").field("calls", &self.inputs.len()).finish_non_exhaustive()
    }
}

/// Copies an encoded input, which the service will log later. Fails if it is too large for the log.
pub(crate) fn within_limit(input: &[u8], max_bytes: usize) -> Result<Vec<u8>, String> {
    if input.len() > max_bytes {
        return Err(format!("it has {} bytes, and the log's `max_event` allows {max_bytes}", input.len()));
    }
    Ok(input.to_vec())
}

/// A follow-up call that isn't committed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FollowUpCall {
    /// The call for which the effect ran, and the index among that run's follow-ups.
    pub(crate) cause: Cause,
    pub(crate) input: Vec<u8>,
}
