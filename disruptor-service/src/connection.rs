//! The service's side of a client's connection. The server owns the socket and the protocol.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use disruptor_engine::Receipt;
use disruptor_journal::{EncodeBuffer, Sequence};

use crate::callers::Connect;
use crate::clients::{Mailbox, Resumed};
use crate::codec::InputChecker;
use crate::declaration::Declaration;
use crate::entry::{ClientCall, ENVELOPE_BYTES};
use crate::error::CallError;
use crate::pending::{Answer, Outcome, promise};
use crate::shared::Shared;
use crate::sync::lock;

/// The maximum number of calls of one client that aren't acknowledged.
const MAX_CALLS: usize = 4_096;

/// Logs the calls of one client, and receives their replies.
pub struct Connection<D: Declaration> {
    registration: Registration<D>,
    resumed: Resumed<D::Reply>,
    sequence: Sequence,
    max_calls: usize,
    max_input_bytes: usize,
    /// The next call must have at least this number.
    next: u64,
    /// The receipt of the last call. No call may follow one that was lost.
    previous: Receipt,
    /// The numbers of the calls that the client has sent again, and that still need their outcomes.
    retries: Vec<u64>,
    replies: Vec<(u64, Answer<D::Reply>)>,
    checker: InputChecker<D>,
    buffer: EncodeBuffer,
    causation: String,
}

/// Removes the connection from the gate when it is dropped.
struct Registration<D: Declaration> {
    shared: Arc<Shared<D>>,
    client: u128,
    mailbox: Arc<Mailbox<D::Reply>>,
}

impl<D: Declaration> Drop for Registration<D> {
    fn drop(&mut self) {
        self.shared.gate.remove_connection(self.client, &self.mailbox);
    }
}

impl<D: Declaration> Connection<D> {
    /// See [`Service::connect`](crate::Service::connect).
    pub(crate) async fn open(
        shared: &Arc<Shared<D>>,
        client: u128,
        since: Option<Sequence>,
    ) -> Result<Self, CallError> {
        let registration =
            Registration { shared: Arc::clone(shared), client, mailbox: Arc::new(Mailbox::new()) };
        let (previous, resumed) = loop {
            let (changed, (promise, resumed)) = (shared.gate.changed(), promise(None));
            match shared.gate.add_connection(&registration.mailbox, Connect { client, since, promise }) {
                Ok(previous) => break (previous, resumed),
                Err(CallError::Busy) => changed.await,
                Err(error) => return Err(shared.explain(error)),
            }
        };
        shared.send_marker();
        let Answer { sequence, value: resumed } = resumed.await?;
        let log = lock(&shared.current).streams.as_ref().map(|streams| streams.log.clone());
        let log = log.ok_or(CallError::Closed)?;
        Ok(Self {
            registration,
            resumed,
            sequence,
            // Leave room for other clients.
            max_calls: (log.ring_size() / 2).clamp(1, MAX_CALLS),
            max_input_bytes: log.max_event_bytes().saturating_sub(ENVELOPE_BYTES),
            next: 0,
            previous,
            retries: Vec::new(),
            replies: Vec::new(),
            checker: InputChecker::new(),
            buffer: EncodeBuffer::new(),
            causation: String::new(),
        })
    }

    /// Returns a sequence that is below those of all new calls on this connection.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Returns the credit: each call's number must be below the acknowledged number plus this.
    #[must_use]
    pub fn max_calls(&self) -> usize {
        self.max_calls
    }

    /// Returns the maximum size of an encoded input.
    #[must_use]
    pub fn max_input_bytes(&self) -> usize {
        self.max_input_bytes
    }

    /// Encodes an input.
    ///
    /// # Errors
    /// Returns [`CallError::Invalid`] if the input wouldn't read back the same.
    pub fn encode(&mut self, input: &D::Input) -> Result<&[u8], CallError> {
        self.checker.encode(&mut self.buffer, input).map_err(|reason| CallError::Invalid { reason })
    }

    /// Checks an input that is already encoded.
    ///
    /// # Errors
    /// Returns [`CallError::Invalid`] if it can't be decoded.
    pub fn check(&mut self, encoded: &[u8]) -> Result<(), CallError> {
        self.checker.check(encoded).map_err(|reason| CallError::Invalid { reason })
    }

    /// Returns true if the service may already have this call. Its input is then ignored.
    #[must_use]
    pub fn is_retry(&self, number: u64) -> bool {
        number < self.resumed.next
    }

    /// Logs calls with the numbers from `first` on, except the [retries](Self::is_retry) among them. The client
    /// needs no more replies below `acknowledged`. Call [`poll_replies`](Self::poll_replies) afterwards.
    ///
    /// # Errors
    /// After [`CallError::Busy`], nothing has happened: wait until the service has
    /// [changed](crate::Service::changed), and try again. Any other error ends the connection.
    pub fn try_send<'a>(
        &mut self,
        first: u64,
        acknowledged: u64,
        arrived: Instant,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    ) -> Result<(), CallError> {
        let max_calls = self.max_calls as u64;
        let end = first.checked_add(inputs.len() as u64);
        let Some(end) = end.filter(|end| first >= self.next && end.saturating_sub(acknowledged) <= max_calls)
        else {
            let reason = format!(
                "call {first} is out of turn: numbers must ascend, and stay within {max_calls} of the acknowledged \
                 number {acknowledged}"
            );
            return Err(CallError::Invalid { reason });
        };
        let number = self.resumed.next.clamp(first, end);
        if number < end {
            let Registration { shared, client, mailbox } = &self.registration;
            let call = ClientCall { client: *client, number, acknowledged: acknowledged.min(first) };
            self.causation.clear();
            call.encode(&mut self.causation);
            let inputs = inputs.skip((number - first) as usize);
            let admitted = shared.gate.admit_from_connection(
                (mailbox, number),
                &self.causation,
                arrived,
                inputs,
                &mut self.previous,
            );
            admitted.map_err(|error| shared.explain(error))?;
        }
        self.retries.extend(first..number);
        if self.retries.is_empty() {
            self.resumed.acknowledge(acknowledged);
        }
        self.next = end;
        Ok(())
    }

    /// Passes the outcomes that have arrived to `each`, with the numbers of their calls. An error among them is
    /// final for its call.
    ///
    /// # Errors
    /// Fails once the connection is over. The client must then connect again, and resend its unanswered calls.
    pub fn poll_replies(
        &mut self,
        context: &mut Context<'_>,
        mut each: impl FnMut(u64, Outcome<D::Reply>),
    ) -> Poll<Result<(), CallError>> {
        let is_over = self.registration.mailbox.take(&mut self.replies, context);
        if self.retries.is_empty() && self.replies.is_empty() {
            return if is_over { Poll::Ready(Err(CallError::Recovering)) } else { Poll::Pending };
        }
        self.retries.drain(..).for_each(|number| each(number, self.resumed.outcome(number)));
        self.replies.drain(..).for_each(|(number, answer)| each(number, Ok(answer)));
        Poll::Ready(Ok(()))
    }
}

impl<D: Declaration> std::fmt::Debug for Connection<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("next", &self.next).finish_non_exhaustive()
    }
}
