//! The service's side of a client's connection. The server owns the socket and the protocol.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::Receipt;
use disruptor_journal::{EncodeBuffer, Sequence};

use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::identity::Caller;
use crate::base::session::Session;
use crate::base::sync::{lock, nanos};
use crate::calls::callers::Connect;
use crate::calls::clients::{LastReply, Mailbox, Resumed};
use crate::calls::gate::{NumberedCalls, Opening};
use crate::calls::pending::{Answer, Outcome, promise};
use crate::calls::retry::{Comparison, Repeat, RepeatedInput};
use crate::run::shared::Shared;
use crate::sessions::{Attached, Attachment, Ending, Fate, Hold, Message, Resume};
use crate::stored::codec::InputChecker;
use crate::stored::entry::{ClientCall, ENVELOPE_BYTES, Entry, SessionEntry};

/// The maximum number of calls of one client that aren't acknowledged.
const MAX_CALLS: usize = 4_096;

/// What a client says when it connects.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Hello {
    /// Identifies the client. No other caller may be able to choose the same id.
    pub client: u128,
    /// A sequence that the client had seen before it first sent its oldest unanswered call, or `None` if it
    /// has sent no such call.
    pub since: Option<Sequence>,
    /// Who the client is.
    pub caller: Option<Caller>,
    /// Present if the client wants a session.
    pub session: Option<Resume>,
    /// A call that the log must have.
    pub last_reply: Option<LastReply>,
}

/// Logs the calls of one client, and receives their replies and the messages of its session.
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
    /// The retries that wait to be compared with the log, and the comparison of earlier ones.
    repeats: Vec<Repeat>,
    comparison: Option<Comparison>,
    /// What the retries that differ from the log get instead of the stored reply.
    mismatches: HashMap<u64, CallError>,
    replies: Vec<(u64, Answer<D::Reply>)>,
    checker: InputChecker<D>,
    buffer: EncodeBuffer,
    causation: String,
    caller: Option<Caller>,
    attachment: Option<Attachment>,
    /// Present if the client's session was closed before it connected.
    ending: Option<Ending>,
    acknowledged: u64,
    /// The replies that precede the messages of the entries below this sequence have been passed on.
    messages_end: Sequence,
}

impl<D: Declaration> Drop for Connection<D> {
    fn drop(&mut self) {
        if let Some(attachment) = &self.attachment {
            attachment.detach(nanos(SystemTime::now()));
        }
    }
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

impl<D: Declaration> Registration<D> {
    /// Registers this connection with the gate, and waits until the service has processed every entry that is
    /// in the log, and so all earlier calls of the client. `opening` is an entry that opens a session, which
    /// is logged and awaited too. Returns the receipt of the last awaited entry, and what the service knows
    /// of the client's calls.
    async fn catch_up(
        &self,
        since: Option<Sequence>,
        opening: Option<Entry<'_>>,
    ) -> Result<(Receipt, Answer<Resumed<D::Reply>>), CallError> {
        let Self { shared, client, mailbox } = self;
        let opening = opening.map(|entry| Opening { entry, arrived: Instant::now() });
        let (previous, resumed) = loop {
            let changed = shared.gate.changed();
            let (promise, resumed) = promise(None);
            match shared.gate.add_connection(mailbox, Connect { client: *client, since, promise }, opening) {
                Ok(previous) => break (previous, resumed),
                Err(CallError::Busy) => changed.await,
                Err(error) => return Err(shared.explain(error)),
            }
        };
        shared.send_marker();
        Ok((previous, resumed.await?))
    }

    /// Looks for the client's session, after [`catch_up`](Self::catch_up), and attaches to the session if it
    /// is open. `Missing` means that the client has none, and may open one. Fails with `Recovering` while the
    /// session is closing, so that the client asks again.
    fn attach(&self, resume: Resume, caller: Option<&Caller>) -> Result<Attached, CallError> {
        let run = self.shared.run().ok_or(CallError::Recovering)?;
        // The end of a run closes the mailbox before the next run begins.
        if self.mailbox.is_closed() {
            return Err(CallError::Recovering);
        }
        match Attachment::attach(&run.ports.sessions, self.client, resume) {
            Attached::Missing => match lock(&run.ports.sessions).exceeded_limit(caller) {
                Some(limit) => Err(CallError::TooManySessions { limit }),
                None => Ok(Attached::Missing),
            },
            Attached::Closing => {
                self.shared.signals.supervisor.wake();
                Err(CallError::Recovering)
            }
            attached => Ok(attached),
        }
    }
}

impl<D: Declaration> Connection<D> {
    /// See [`Service::connect`](crate::Service::connect).
    pub(crate) async fn open(
        shared: &Arc<Shared<D>>,
        Hello { client, since, caller, session, last_reply }: Hello,
    ) -> Result<Self, CallError> {
        let registration =
            Registration { shared: Arc::clone(shared), client, mailbox: Arc::new(Mailbox::new()) };
        let limits = lock(&shared.current)
            .streams
            .as_ref()
            .map(|streams| (streams.log.ring_size(), streams.log.max_event_bytes()));
        let (ring_slots, max_event_bytes) = limits.ok_or(CallError::Closed)?;
        let run = if session.is_some() { shared.run() } else { None };
        // The session must not expire while this waits for the service.
        let _hold = run.and_then(|run| Hold::new(&run.ports.sessions, client));
        // A build without sessions still serves those that it has inherited.
        let has_sessions = shared.config.grace.is_some();
        let session = session.filter(|resume| has_sessions || resume.session.is_some());
        let caller_text = caller.as_ref().map(Caller::as_str);
        let mut opening = None;
        let mut attachment = None;
        let mut ending = None;
        // If the client has no session yet, another round logs the entry that opens one.
        let (previous, Answer { sequence, value: resumed }) = loop {
            let (previous, resumed) = registration.catch_up(since, opening).await?;
            if let Some(call) = last_reply
                && resumed.value.lacks(call)
            {
                return Err(CallError::HistoryLost { sequence: call.sequence });
            }
            if let Some(resume) = session {
                match registration.attach(resume, caller.as_ref())? {
                    Attached::Missing => {
                        opening = Some(Entry::Session(SessionEntry::Open { client }, caller_text));
                        continue;
                    }
                    Attached::Open(open) => attachment = Some(open),
                    Attached::Closed(closed) => ending = Some(closed),
                    // `attach` has turned this case into an error.
                    Attached::Closing => {}
                }
            }
            break (previous, resumed);
        };
        Ok(Self {
            registration,
            resumed,
            sequence,
            // Leave room for other clients.
            max_calls: (ring_slots / 2).clamp(1, MAX_CALLS),
            max_input_bytes: max_event_bytes.saturating_sub(ENVELOPE_BYTES + caller_text.map_or(0, str::len)),
            next: 0,
            previous,
            retries: Vec::new(),
            repeats: Vec::new(),
            comparison: None,
            mismatches: HashMap::new(),
            replies: Vec::new(),
            checker: InputChecker::new(),
            buffer: EncodeBuffer::new(),
            causation: String::new(),
            caller,
            attachment,
            ending,
            acknowledged: 0,
            messages_end: 0,
        })
    }

    /// Returns the client's open session, and its grace period.
    #[must_use]
    pub fn session(&self) -> Option<(Session, Duration)> {
        let grace = Duration::from_nanos(self.registration.shared.config.grace_nanos());
        self.attachment.as_ref().map(|attachment| (attachment.session, grace))
    }

    /// Returns how the client's session has ended, if it had ended before the client connected. The
    /// connection then answers only retries.
    #[must_use]
    pub fn ending(&self) -> Option<Ending> {
        self.ending
    }

    /// Returns whether this connection's session is still open, is closing or has closed. Returns `None` if
    /// the connection never had an open session.
    #[must_use]
    pub fn fate(&self) -> Option<Fate> {
        self.attachment.as_ref().map(Attachment::fate)
    }

    /// Notes that the client needs no more replies to its calls below this number. A session's messages wait
    /// for the replies before them, and no longer wait for these.
    pub fn acknowledge(&mut self, below: u64) {
        self.acknowledged = below;
    }

    /// Drops the messages below this number.
    pub fn acknowledge_messages(&self, below: u64) {
        if let Some(attachment) = &self.attachment {
            attachment.acknowledge(below);
        }
    }

    /// Closes the session soon, which ends the connection.
    pub fn leave(&self) {
        if let Some(attachment) = &self.attachment {
            attachment.leave();
        }
        self.registration.shared.signals.supervisor.wake();
    }

    /// Returns true if the session has a message that must be passed on before the reply with the sequence
    /// `before`.
    ///
    /// With `None`, it asks for the messages that may follow the replies which were
    /// [polled](Self::poll_replies) so far.
    #[inline]
    #[must_use]
    pub fn has_messages(&self, before: Option<Sequence>) -> bool {
        let end = before.unwrap_or(self.messages_end);
        self.attachment.as_ref().is_some_and(|attachment| attachment.next_sequence < end)
    }

    /// Passes the [messages that are due](Self::has_messages) to `each` with their numbers, until `each`
    /// returns false. One call passes only a limited number, so more may remain.
    pub fn read_messages(&mut self, before: Option<Sequence>, each: impl FnMut(u64, &Message) -> bool) {
        if let Some(attachment) = &mut self.attachment {
            attachment.read(before.unwrap_or(self.messages_end), each);
        }
    }

    /// Returns a sequence that is below those of all new calls on this connection.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Returns the sequence of the last entry that the service has processed.
    #[must_use]
    pub fn processed(&self) -> Sequence {
        self.registration.shared.gate.processed() - 1
    }

    /// Returns how many calls the client may have unacknowledged. Each call's number must be below the
    /// acknowledged number plus this limit.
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

    /// Returns true if the service may already have this call. [`try_send`](Self::try_send) then ignores its
    /// input.
    #[must_use]
    pub fn is_retry(&self, number: u64) -> bool {
        number < self.resumed.next
    }

    /// Remembers the input of a call that the client has repeated, because the call gets its stored reply
    /// only if the log has the same input. Does nothing if no logged call has this number. The server must
    /// call [`try_compare`](Self::try_compare) before it passes the call to `try_send`.
    pub fn expect_input(&mut self, number: u64, input: RepeatedInput) {
        if let Some(sequence) = self.resumed.sequence_of(number) {
            self.repeats.push(Repeat { number, sequence, input });
        }
    }

    /// Compares the [expected inputs](Self::expect_input) with the log. Another thread does that, and this
    /// returns [`CallError::Busy`] until it has finished.
    ///
    /// # Errors
    /// Fails like [`try_send`](Self::try_send).
    pub fn try_compare(&mut self) -> Result<(), CallError> {
        if let Some(comparison) = &self.comparison {
            let Some(result) = comparison.result() else { return Err(CallError::Busy) };
            self.mismatches.extend(result?.into_iter().map(|mismatch| (mismatch.number, mismatch.error)));
            self.comparison = None;
        }
        if self.repeats.is_empty() {
            return Ok(());
        }
        let shared = &self.registration.shared;
        let log = shared.log().ok_or(CallError::Closed)?;
        let gate = Arc::clone(&shared.gate);
        let repeats = std::mem::take(&mut self.repeats);
        let on_done = move || _ = gate.changed.notify(usize::MAX);
        self.comparison = Some(Comparison::start::<D>(&shared.gate.reader, log, repeats, on_done));
        Err(CallError::Busy)
    }

    /// Logs calls with the numbers from `first` on, except the [retries](Self::is_retry) among them. The
    /// client needs no more replies below `acknowledged`. Call [`poll_replies`](Self::poll_replies)
    /// afterwards.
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
        let is_in_turn = |end: &u64| first >= self.next && end.saturating_sub(acknowledged) <= max_calls;
        let Some(end) = end.filter(is_in_turn) else {
            let reason = format!(
                "call {first} is out of turn: numbers must ascend, and stay within {max_calls} of the acknowledged \
                 number {acknowledged}"
            );
            return Err(CallError::Invalid { reason });
        };
        // The calls below this number are retries.
        let first_new = self.resumed.next.clamp(first, end);
        if first_new < end {
            if self.ending.is_some() {
                return Err(CallError::SessionClosed);
            }
            let Registration { shared, client, mailbox } = &self.registration;
            let call =
                ClientCall { client: *client, number: first_new, acknowledged: acknowledged.min(first) };
            self.causation.clear();
            call.encode(&mut self.causation);
            let new_inputs = inputs.skip((first_new - first) as usize);
            let caller = self.caller.as_ref().map(Caller::as_str);
            let calls =
                NumberedCalls { mailbox, number: first_new, causation: &self.causation, caller, arrived };
            let admitted = shared.gate.admit_from_connection(calls, new_inputs, &mut self.previous);
            admitted.map_err(|error| shared.explain(error))?;
        }
        self.retries.extend(first..first_new);
        // A retry that still needs its outcome takes it from the stored replies.
        if self.retries.is_empty() {
            self.resumed.acknowledge(acknowledged);
        }
        self.next = end;
        Ok(())
    }

    /// Passes the outcomes that have arrived to `each`, with the numbers of their calls. An error among them
    /// is final for its call.
    ///
    /// # Errors
    /// Fails once the connection is over. The client must then connect again, and resend its unanswered
    /// calls.
    pub fn poll_replies(
        &mut self,
        context: &mut Context<'_>,
        mut each: impl FnMut(u64, Outcome<D::Reply>),
    ) -> Poll<Result<(), CallError>> {
        // The collector adds an entry's messages, then its reply, and then releases the messages. Reading in
        // the opposite order finds everything that must come first.
        let released = self.attachment.as_ref().map(|attachment| attachment.released(context.waker()));
        let is_over = self.registration.mailbox.take(&mut self.replies, context);
        if let Some(attachment) = &mut self.attachment
            && let Some(released) = released
        {
            attachment.look_ahead();
            // No message may overtake the stored reply of a call that the client has yet to send again.
            let awaited = self.resumed.first_sequence(self.next.max(self.acknowledged));
            self.messages_end = awaited.map_or(released, |sequence| sequence.min(released));
        }
        if self.retries.is_empty() && self.replies.is_empty() {
            return if is_over { Poll::Ready(Err(CallError::Recovering)) } else { Poll::Pending };
        }
        for number in self.retries.drain(..) {
            match self.mismatches.remove(&number) {
                Some(error) => each(number, Err(error)),
                None => each(number, self.resumed.outcome(number)),
            }
        }
        for (number, answer) in self.replies.drain(..) {
            each(number, Ok(answer));
        }
        Poll::Ready(Ok(()))
    }
}

impl<D: Declaration> std::fmt::Debug for Connection<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("next", &self.next).finish_non_exhaustive()
    }
}
