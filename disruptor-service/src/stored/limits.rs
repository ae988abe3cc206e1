//! The limits that the streams impose on the stages.

use serde::{Deserialize, Serialize};

use super::entry::{ENVELOPE_BYTES, MESSAGE_ENVELOPE_BYTES};

/// The sizes that the service's own inputs and its outputs may have.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) max_input_bytes: usize,
    pub(crate) max_output_bytes: usize,
}

impl Limits {
    pub(crate) const NONE: Self = Self { max_input_bytes: usize::MAX, max_output_bytes: usize::MAX };

    /// `log_bytes` is the maximum size of an event in the log, and `outputs_bytes` of an event in the output
    /// stream. Both include the event's envelope, which is the metadata around the input or output.
    pub(crate) fn new(log_bytes: usize, outputs_bytes: usize) -> Self {
        Self {
            max_input_bytes: log_bytes.saturating_sub(ENVELOPE_BYTES),
            max_output_bytes: outputs_bytes.saturating_sub(crate::stored::outputs::ENVELOPE_BYTES),
        }
    }

    /// Returns the size of the largest message on a channel that a receiver with the same limits accepts.
    pub(crate) fn max_message_bytes(&self) -> usize {
        // The receiver logs a message as an input with a larger envelope. `max_input_bytes` already leaves
        // room for the ordinary envelope, so subtract only the difference.
        self.max_input_bytes.saturating_sub(MESSAGE_ENVELOPE_BYTES - ENVELOPE_BYTES)
    }
}
