//! A skip, as the log's note stores it and the status shows it.

use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

use super::failure::FailureKind;

/// An input, a timer or an effect that the operator has [skipped](crate::Service::skip).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Skip {
    /// The sequence in the log.
    pub sequence: Sequence,
    /// What is skipped. A skipped input is hidden from all stages. A skipped timer or effect affects only
    /// `stage`.
    pub kind: FailureKind,
    /// The stage that failed.
    pub stage: Option<String>,
    /// The error or the panic message. It is empty once a retention by age has removed the entry.
    pub reason: String,
}
