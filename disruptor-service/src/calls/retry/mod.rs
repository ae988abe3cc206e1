//! Recognises a retry whose bytes differ from those of the first call.
//!
//! The log compares only bytes. But a `HashMap` is encoded in another order each time, and a new build may
//! encode or parse the same request differently. So a call with a known id and other bytes only claims to be
//! a retry. Its caller waits for the first call's reply like any retry, and gets that reply only if the first
//! call's entry [matches](Claim::matches).
//!
//! | module | contents |
//! |---|---|
//! | `body` | the stored hash of an HTTP request's body |
//! | `repeats` | the same comparison for the numbered calls of a connection |
//! | `reader` | a thread that reads the log for async callers |

mod body;
mod reader;
mod repeats;

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{ConsumeError, Start, Stream};
use disruptor_journal::Sequence;

use super::pending::{Answer, Pending, promise};
use crate::base::error::CallError;
use crate::base::identity::Caller;

pub use body::Body;
pub(crate) use reader::Reader;
pub use repeats::RepeatedInput;
pub(crate) use repeats::{Comparison, Repeat};

/// Stands for a deadline that is too far away to compute.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(1 << 30);

/// What a call claims to have sent before.
pub(crate) struct Claim {
    pub(crate) id: String,
    pub(crate) caller: Option<Caller>,
    /// The entry of the first call, which is the one that the log has under this id.
    pub(crate) sequence: Sequence,
    /// The encoded input, or why this build can't make an input of the request.
    pub(crate) input: Result<Vec<u8>, String>,
    /// The body of the request, if the call came over HTTP.
    pub(crate) body: Option<Vec<u8>>,
    /// Returns true if this build decodes two inputs to the same value.
    pub(crate) is_same_input: fn(&[u8], &[u8]) -> bool,
}

impl Claim {
    /// Returns true if this call's HTTP body has the same hash as the body of the first call with this id.
    fn has_same_body(&self, first_input: &[u8], first_body_hash: Option<u32>) -> bool {
        let Some(own_body) = &self.body else { return false };
        if let Some(hash) = first_body_hash {
            return body::has_hash(own_body, hash);
        }
        // The first call has no hash, for example because a release up to bfcde3e logged it. If this call has
        // a valid input, leave the decision to `matches`, which compares the two inputs.
        if self.input.is_ok() {
            return false;
        }
        // This call's input is invalid, so only its body can be compared. A logged input is often the same
        // JSON as its request's body. So guess that `first_input` was the first call's body.
        body::has_hash(own_body, Body::json(first_input).hash())
    }

    /// Checks that this call repeats the first call with its id, which the log has at `self.sequence`. Waits
    /// up to `timeout` for that entry to be committed.
    fn verify(&self, log: &Stream, timeout: Duration) -> Result<(), CallError> {
        let sequence = self.sequence;
        let mut consumer = log.consumer(Start::At(sequence));
        let entry = match consumer.next_within(timeout) {
            Ok(Some(entry)) => entry,
            Ok(None) => return Err(CallError::Timeout),
            Err(ConsumeError::Gone { .. }) => return Err(CallError::removed_input(sequence)),
            Err(error) => {
                return Err(CallError::interrupted(format_args!("the first call can't be read: {error}")));
            }
        };
        // After a disk failure or a failover, the sequence may belong to another call.
        if entry.sequence != sequence || entry.id() != Some(&self.id) {
            return Err(CallError::interrupted("the log has lost the first call with this id"));
        }
        // The log stores the caller as the event's key, and the body's hash as the event's version.
        // A missing caller is no mismatch, because such a call comes from the program itself, or was
        // logged before callers were recorded.
        if entry.key().zip(self.caller.as_ref()).is_some_and(|(first, own)| first != own.as_str()) {
            return Err(CallError::IdReused { sequence });
        }
        if self.has_same_body(entry.payload(), entry.version())
            || self.input.as_ref().is_ok_and(|input| (self.is_same_input)(input, entry.payload()))
        {
            return Ok(());
        }
        // This call differs from the first call. If its input is invalid too, report only that.
        match &self.input {
            Ok(_) => Err(CallError::IdReused { sequence }),
            Err(reason) => Err(CallError::Invalid { reason: reason.clone() }),
        }
    }
}

/// A call that the gate has admitted.
pub(crate) struct Sent<R> {
    pub(crate) pending: Pending<R>,
    /// Present if the reply is that of an earlier call, which may turn out to be a different one.
    pub(crate) unverified: Option<Box<UnverifiedClaim>>,
}

/// A claim, and what is needed to verify it.
pub(crate) struct UnverifiedClaim {
    pub(crate) claim: Claim,
    pub(crate) log: Stream,
    pub(crate) reader: Arc<Reader>,
    pub(crate) deadline: Option<Instant>,
}

impl UnverifiedClaim {
    /// Checks that this call really repeats the first call with its id, which must have an outcome already.
    /// The check reads the log, which would block the async task, so it runs as a job on `reader`'s thread.
    async fn verify_in_background(self: Box<Self>) -> Result<(), CallError> {
        let (promise, verification) = promise(self.deadline);
        let unverified = Arc::<Self>::from(self);
        // The job holds only a weak reference. So if this future is dropped, the claim and its input are
        // freed at once, and the job does nothing.
        let weak = Arc::downgrade(&unverified);
        unverified.reader.run(move || {
            let Some(unverified) = weak.upgrade() else { return };
            // The first call has an outcome, so its entry is committed, and `verify` needn't wait.
            let verdict = unverified.claim.verify(&unverified.log, Duration::ZERO);
            drop(unverified);
            // A promise is made for replies, so it needs an `Answer`. Here only success or failure matters.
            let unused_sequence = -1;
            promise.complete(verdict.map(|()| Answer::new(unused_sequence, ())));
        });
        verification.await?;
        Ok(())
    }
}

impl<R> Sent<R> {
    /// Returns the pending reply. If the call claims to be a retry, this first verifies the claim, and blocks
    /// until the first call's entry is committed or the deadline has passed.
    #[inline]
    pub(crate) fn into_verified_pending(self) -> Result<Pending<R>, CallError> {
        if let Some(unverified) = self.unverified {
            let timeout = unverified.deadline.map_or(LONGEST_TIMEOUT, |deadline| {
                deadline.saturating_duration_since(Instant::now()).min(LONGEST_TIMEOUT)
            });
            unverified.claim.verify(&unverified.log, timeout)?;
        }
        Ok(self.pending)
    }

    /// Waits for the reply. If the call claims to be a retry, this then verifies the claim.
    pub(crate) async fn answer(self) -> Result<Answer<R>, CallError> {
        let outcome = self.pending.await;
        let Some(unverified) = self.unverified else { return outcome };
        // A reply, `Skipped` and `ReplyUnavailable` tell what became of the first call with this id. The
        // caller may see them only if this call really repeats that call. Other errors, such as a timeout,
        // are returned without that check.
        let is_from_first_call =
            matches!(outcome, Ok(_) | Err(CallError::Skipped { .. } | CallError::ReplyUnavailable { .. }));
        if is_from_first_call {
            unverified.verify_in_background().await?;
        }
        outcome
    }
}
