//! The service's side of a client's connection. The server owns the socket and the protocol.
//!
//! A client numbers its calls in ascending order. After a reconnect, it resends its unanswered calls. Those
//! that the service already has are retries, and get their stored replies.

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
use crate::calls::clients::{LastReply, Mailbox, Resumed, SendReplies};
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
    min_next_number: u64,
    /// The receipt of the last call. No call may follow one that was lost.
    last_receipt: Receipt,
    /// The numbers of the calls that the client has sent again, and that still need their outcomes.
    retries: Vec<u64>,
    /// The retries that wait to be compared with the log, and the comparison of earlier ones.
    uncompared_retries: Vec<Repeat>,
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
    /// The messages of the entries below this sequence may be sent, because the replies that must precede
    /// them have been passed on.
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
        self.mailbox.abandon();
    }
}

/// What a new connection has learned about its client.
struct Start<R> {
    /// What the service knows of the client's calls.
    resumed: Answer<Resumed<R>>,
    /// The receipt of the last entry that the connection has waited for.
    last_receipt: Receipt,
    /// Present if the client's session is open.
    attachment: Option<Attachment>,
    /// Present if the client's session was closed before it connected.
    ending: Option<Ending>,
}

impl<D: Declaration> Registration<D> {
    /// Waits until the service has processed the client's earlier calls, and returns what the service knows
    /// of them. This doesn't look for the client's session.
    ///
    /// - `since` is a sequence from before the client's oldest unanswered call, if there is such a call.
    /// - `last_reply` names a call whose reply the client has received. If the log has lost that call, this
    ///   fails with `HistoryLost`.
    /// - `opening` is an entry that opens a session. If present, it is logged before the wait.
    async fn start(
        &self,
        since: Option<Sequence>,
        last_reply: Option<LastReply>,
        opening: Option<Entry<'_>>,
    ) -> Result<Start<D::Reply>, CallError> {
        let (last_receipt, resumed) = self.catch_up(since, opening).await?;
        if let Some(call) = last_reply
            && resumed.value.lacks(call)
        {
            return Err(CallError::HistoryLost { sequence: call.sequence });
        }
        Ok(Start { resumed, last_receipt, attachment: None, ending: None })
    }

    /// Waits with `start` until the service has processed the client's earlier calls. Then finds the client's
    /// session, or opens one if the client has none yet.
    async fn start_with_session(
        &self,
        since: Option<Sequence>,
        last_reply: Option<LastReply>,
        resume: Resume,
        caller: Option<&Caller>,
    ) -> Result<Start<D::Reply>, CallError> {
        // The first round only looks for a session. If there is none, the next round logs `opening`, waits
        // until that entry is processed, and so finds the new session.
        let mut opening = None;
        loop {
            let start = self.start(since, last_reply, opening).await?;
            match self.attach(resume, caller)? {
                Attached::Open(open) => return Ok(Start { attachment: Some(open), ..start }),
                Attached::Closed(closed) => return Ok(Start { ending: Some(closed), ..start }),
                // This can't happen: `attach` returns an error for a session that is closing.
                Attached::AskAgain => return Ok(start),
                Attached::Missing => {
                    let entry = SessionEntry::Open { client: self.client };
                    opening = Some(Entry::Session(entry, caller.map(Caller::as_str)));
                }
            }
        }
    }

    /// Waits until the service has processed the whole log, and so all earlier calls of the client. Returns
    /// the receipt of the log's last entry, and what the service knows of the client's calls.
    ///
    /// - Without `opening`, this registers the connection with the gate, and closes the client's earlier
    ///   connection. Every connection begins with this call.
    /// - With `opening`, this logs that entry before the wait. A connection makes this second call only to
    ///   open a new session.
    async fn catch_up(
        &self,
        since: Option<Sequence>,
        opening: Option<Entry<'_>>,
    ) -> Result<(Receipt, Answer<Resumed<D::Reply>>), CallError> {
        let Self { shared, client, mailbox } = self;
        let opening = opening.map(|entry| Opening { entry, arrived: Instant::now() });
        let (last_receipt, answer) = loop {
            // Listen before the attempt, so that no change after a refusal is missed.
            let changed = shared.gate.changed();
            let (promise, answer) = promise(None);
            match shared.gate.add_connection(mailbox, Connect { client: *client, since, promise }, opening) {
                Ok(last_receipt) => break (last_receipt, answer),
                Err(CallError::Busy) => changed.await,
                Err(error) => return Err(shared.explain_closed(error)),
            }
        };
        // The collector completes `answer`, but runs only when the ring has a new slot, and the service may
        // be idle.
        shared.send_marker();
        Ok((last_receipt, answer.await?))
    }

    /// Looks for the client's session, and attaches to it if it is open. Call [`catch_up`](Self::catch_up)
    /// first.
    ///
    /// Returns `Missing` if the client has no session, and may open one.
    fn attach(&self, resume: Resume, caller: Option<&Caller>) -> Result<Attached, CallError> {
        let run = self.shared.run().ok_or(CallError::Recovering)?;
        // If the service has restarted its stages since `catch_up`, `run` isn't the run that `catch_up` has
        // waited for. A restart closes the mailbox, so this check detects that case.
        if self.mailbox.is_closed() {
            return Err(CallError::Recovering);
        }
        match Attachment::attach(&run.ports.sessions, self.client, resume) {
            Attached::Missing => match lock(&run.ports.sessions).exceeded_limit(caller) {
                Some(limit) => Err(CallError::TooManySessions { limit }),
                None => Ok(Attached::Missing),
            },
            Attached::AskAgain => {
                // The session is closing. Wake the supervisor, so that it closes the session soon.
                // `Recovering` makes the client ask again.
                self.shared.signals.supervisor.wake();
                Err(CallError::Recovering)
            }
            attached => Ok(attached),
        }
    }
}

impl<D: Declaration> Connection<D> {
    /// Connects a client, once the service has processed its earlier calls, and resumes or opens its session
    /// if it wants one. See [`Service::connect`](crate::Service::connect).
    pub(crate) async fn open(
        shared: &Arc<Shared<D>>,
        Hello { client, since, caller, session, last_reply }: Hello,
    ) -> Result<Self, CallError> {
        let registration =
            Registration { shared: Arc::clone(shared), client, mailbox: Arc::new(Mailbox::new()) };
        let limits =
            lock(&shared.current).streams.as_ref().map(|it| (it.log.ring_size(), it.log.max_event_bytes()));
        let (queue_capacity, max_event_bytes) = limits.ok_or(CallError::Closed)?;
        let run = if session.is_some() { shared.run() } else { None };
        // Connecting waits for the service. `_hold` keeps the client's session from expiring meanwhile.
        let _hold = run.and_then(|run| Hold::new(&run.ports.sessions, client));
        let may_open_sessions = shared.config.grace.is_some();
        let start = match session {
            // Even if this build opens no sessions, a client may resume one that an earlier build opened.
            Some(resume) if may_open_sessions || resume.session.is_some() => {
                registration.start_with_session(since, last_reply, resume, caller.as_ref()).await?
            }
            _ => registration.start(since, last_reply, None).await?,
        };
        let Start { resumed: Answer { sequence, value: resumed }, last_receipt, attachment, ending } = start;
        // The limit `max_event_bytes` covers the input, the caller's name and the entry's envelope together.
        let caller_bytes = caller.as_ref().map(Caller::as_str).map_or(0, str::len);
        Ok(Self {
            registration,
            resumed,
            sequence,
            // A client may fill at most half of the log's queue, to leave room for other clients.
            max_calls: (queue_capacity / 2).clamp(1, MAX_CALLS),
            max_input_bytes: max_event_bytes.saturating_sub(ENVELOPE_BYTES + caller_bytes),
            min_next_number: 0,
            last_receipt,
            retries: Vec::new(),
            uncompared_retries: Vec::new(),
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

    /// Notes that the client needs no more replies to its calls with numbers less than `below`. The session's
    /// messages, which normally wait for the replies to earlier calls, then don't wait for these replies.
    pub fn acknowledge(&mut self, below: u64) {
        self.acknowledged = below;
    }

    /// Drops the session's messages below this number, because the client has received them.
    pub fn acknowledge_messages(&self, below: u64) {
        if let Some(attachment) = &self.attachment {
            attachment.acknowledge(below);
        }
    }

    /// Lets the service's thread call `send` after a batch, instead of waking the task that polls the
    /// replies.
    pub fn let_service_send(&self, send: SendReplies) {
        assert!(self.registration.mailbox.send.set(send).is_ok(), "a connection has one socket");
    }

    /// Closes the session soon, which ends the connection.
    pub fn leave(&self) {
        if let Some(attachment) = &self.attachment {
            attachment.leave();
        }
        // So far, the session is only marked. The supervisor logs the entry that closes it.
        self.registration.shared.signals.supervisor.wake();
    }

    /// Returns true if the session has a message that is due, which means that it may go to the client now.
    ///
    /// If a reply is waiting to go to the client, pass its sequence as `before`. Only the messages of earlier
    /// entries are then due. With `None`, the limit that the last [`poll_replies`](Self::poll_replies) has
    /// set applies, so that no message overtakes a reply.
    #[inline]
    #[must_use]
    pub fn has_messages(&self, before: Option<Sequence>) -> bool {
        let end = before.unwrap_or(self.messages_end);
        self.attachment.as_ref().is_some_and(|attachment| attachment.next_message_sequence < end)
    }

    /// Passes each due message and its number to `each`, until `each` returns false. This method reads only a
    /// limited batch, so more messages may remain. See [`has_messages`](Self::has_messages) for which
    /// messages are due, and for `before`.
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

    /// Frees the buffers that a large input has grown.
    pub fn release_buffers(&mut self) {
        self.checker = InputChecker::new();
        self.buffer = EncodeBuffer::new();
    }

    /// See [`Service::expected_reply_bytes`](crate::Service::expected_reply_bytes).
    #[inline]
    #[must_use]
    pub fn expected_reply_bytes(&self) -> Option<usize> {
        self.registration.shared.signals.expected_reply_bytes()
    }

    /// Encodes an input. `json` is the body from which serde has parsed it, if any.
    ///
    /// # Errors
    /// Returns [`CallError::Invalid`] if the input wouldn't read back the same, or lacks a field of `json`.
    pub fn encode(&mut self, input: &D::Input, json: Option<&[u8]>) -> Result<&[u8], CallError> {
        let invalid = |reason| CallError::Invalid { reason };
        let encoded = self.checker.encode(&mut self.buffer, input).map_err(invalid)?;
        if let Some(json) = json {
            self.registration.shared.input_codec.check_nothing_dropped(json, encoded).map_err(invalid)?;
        }
        Ok(encoded)
    }

    /// Checks an input that is already encoded.
    ///
    /// # Errors
    /// Returns [`CallError::Invalid`] if it can't be decoded.
    pub fn check(&mut self, encoded: &[u8]) -> Result<(), CallError> {
        self.checker.check(encoded).map_err(|reason| CallError::Invalid { reason })
    }

    /// Checks that the log may take the encoded input at the end of `inputs`, which begins at `start`, and
    /// replaces it with the bytes to log.
    ///
    /// # Errors
    /// Returns [`CallError::Invalid`] if a voter can't read it, or if only a service may send it.
    #[inline]
    pub fn admit(&self, inputs: &mut Vec<u8>, start: usize) -> Result<(), CallError> {
        if let Some(readers) = self.registration.shared.gate.readers() {
            let input = inputs.split_off(start);
            inputs.extend_from_slice(&readers.admit_call(self.caller.as_ref().map(Caller::as_str), &input)?);
        }
        Ok(())
    }

    /// Returns true if the service may already have this call. [`try_send`](Self::try_send) then ignores its
    /// input.
    #[must_use]
    pub fn is_retry(&self, number: u64) -> bool {
        number < self.resumed.first_new_number
    }

    /// Remembers the input of a call that the client has resent. Does nothing if no logged call has this
    /// `number`.
    ///
    /// The server must then call [`try_compare`](Self::try_compare), before it passes the call to `try_send`.
    /// The call gets its stored reply only if the log has the same input.
    pub fn expect_input(&mut self, number: u64, input: RepeatedInput) {
        if let Some(sequence) = self.resumed.sequence_of(number) {
            self.uncompared_retries.push(Repeat { number, sequence, input });
        }
    }

    /// Compares the [expected inputs](Self::expect_input) with the log. Another thread does that, and this
    /// returns [`CallError::Busy`] until it has finished.
    ///
    /// # Errors
    /// Fails like [`try_send`](Self::try_send).
    pub fn try_compare(&mut self) -> Result<(), CallError> {
        self.finish_comparison()?;
        if self.uncompared_retries.is_empty() {
            return Ok(());
        }
        let shared = &self.registration.shared;
        let log = shared.log().ok_or(CallError::Closed)?;
        let gate = Arc::clone(&shared.gate);
        let retries = std::mem::take(&mut self.uncompared_retries);
        // Until the comparison is done, `try_compare` returns `Busy`, and its caller waits for
        // `gate.changed`. So wake that caller at the end.
        let on_done = move || _ = gate.changed.notify(usize::MAX);
        self.comparison = Some(Comparison::start::<D>(&shared.gate.reader, log, retries, on_done));
        Err(CallError::Busy)
    }

    /// Collects the result of the comparison of resent calls with the log, if one was started. A call whose
    /// input differs is recorded in `mismatches`, and later gets an error instead of the stored reply. Fails
    /// with `Busy` while the comparison is still running.
    #[inline]
    fn finish_comparison(&mut self) -> Result<(), CallError> {
        let Some(comparison) = &self.comparison else { return Ok(()) };
        let mismatches = comparison.result().ok_or(CallError::Busy)??;
        self.mismatches.extend(mismatches.into_iter().map(|mismatch| (mismatch.number, mismatch.error)));
        self.comparison = None;
        Ok(())
    }

    /// Logs a call for each of `inputs`, numbered from `first` on, but leaves out the
    /// [retries](Self::is_retry). Call [`poll_replies`](Self::poll_replies) afterwards.
    ///
    /// The client needs no more replies to its calls below `acknowledged`. `arrived` is when the server first
    /// tried to send these calls. Scheduled calls that were due by then are logged first.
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
        let end = self.check_numbers(first, inputs.len(), acknowledged)?;
        // The calls `first..first_new` are retries, and the calls `first_new..end` are new.
        let first_new = self.resumed.first_new_number.clamp(first, end);
        if first_new < end {
            let retry_count = (first_new - first) as usize;
            let new_inputs = inputs.skip(retry_count);
            // The service will drop its stored replies to the calls below `drop_replies_below`. The calls
            // from `first` on still need their replies, even if `acknowledged` is higher.
            let drop_replies_below = acknowledged.min(first);
            self.log_new_calls(first_new, drop_replies_below, arrived, new_inputs)?;
        }
        self.retries.extend(first..first_new);
        // Free the stored replies only if no retry still has to take its outcome from them.
        if self.retries.is_empty() {
            self.resumed.acknowledge(acknowledged);
        }
        self.min_next_number = end;
        Ok(())
    }

    /// Checks that the client may send `count` calls with the numbers from `first` on. Returns the number
    /// after the last of them.
    #[inline]
    fn check_numbers(&self, first: u64, count: usize, acknowledged: u64) -> Result<u64, CallError> {
        let max_calls = self.max_calls as u64;
        if let Some(end) = first.checked_add(count as u64) {
            let is_ascending = first >= self.min_next_number;
            let unacknowledged_calls = end.saturating_sub(acknowledged);
            if is_ascending && unacknowledged_calls <= max_calls {
                return Ok(end);
            }
        }
        let reason = format!(
            "call {first} is out of turn: numbers must ascend, and stay within {max_calls} of the acknowledged \
             number {acknowledged}"
        );
        Err(CallError::Invalid { reason })
    }

    /// Logs calls that the service doesn't have yet, with the numbers from `first` on. Fails if the session
    /// had ended before the client connected, because the connection then answers only retries.
    #[inline]
    fn log_new_calls<'a>(
        &mut self,
        first: u64,
        acknowledged: u64,
        arrived: Instant,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    ) -> Result<(), CallError> {
        if self.ending.is_some() {
            return Err(CallError::SessionClosed);
        }
        let Registration { shared, client, mailbox } = &self.registration;
        // Only the first call's entry names the client.
        let call = ClientCall { client: *client, number: first, acknowledged };
        self.causation.clear();
        call.encode(&mut self.causation);
        let caller = self.caller.as_ref().map(Caller::as_str);
        let calls = NumberedCalls { mailbox, number: first, causation: &self.causation, caller, arrived };
        let admitted = shared.gate.admit_from_connection(calls, inputs, &mut self.last_receipt);
        admitted.map_err(|error| shared.explain_closed(error))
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
        each: impl FnMut(u64, Outcome<D::Reply>),
    ) -> Poll<Result<(), CallError>> {
        // Another thread, the collector, takes three steps for each entry:
        // 1. It stores the entry's messages for the session.
        // 2. It puts the entry's reply into the mailbox.
        // 3. It releases the messages, which allows them to be sent.
        //
        // Read in the opposite order: `released_end`, then the replies, then the messages. If a read sees one
        // step, the later reads see the steps before it. So a released message is never seen without its
        // entry's reply, nor a reply without the messages that precede it. Both polls register the task's
        // waker.
        let released_end =
            self.attachment.as_ref().map(|attachment| attachment.poll_released_end(context.waker()));
        let is_over = self.registration.mailbox.poll_replies(&mut self.replies, context);
        if let Some(released_end) = released_end {
            self.update_messages_end(released_end);
        }

        if self.retries.is_empty() && self.replies.is_empty() {
            return if is_over { Poll::Ready(Err(CallError::Recovering)) } else { Poll::Pending };
        }
        self.pass_outcomes(each);
        Poll::Ready(Ok(()))
    }

    /// Updates `messages_end`, the sequence below which the session's messages may be sent now. It is at most
    /// `released_end`, the sequence below which the service has released the messages.
    #[inline]
    fn update_messages_end(&mut self, released_end: Sequence) {
        let Some(attachment) = &mut self.attachment else { return };
        attachment.peek_next_message();
        // A message must not overtake a reply. After a reconnect, the client may still resend calls whose
        // replies are stored in `resumed`. So stop at the first of those replies.
        let first_call_to_resend = self.min_next_number.max(self.acknowledged);
        let first_stored_reply = self.resumed.first_sequence_from(first_call_to_resend);
        self.messages_end = first_stored_reply.map_or(released_end, |sequence| sequence.min(released_end));
    }

    /// Passes the outcomes of the retries to `each`, and then the replies to the new calls. A retry gets its
    /// stored outcome, or an error if its input differs from the one in the log.
    #[inline]
    fn pass_outcomes(&mut self, mut each: impl FnMut(u64, Outcome<D::Reply>)) {
        for number in self.retries.drain(..) {
            each(number, self.mismatches.remove(&number).map_or_else(|| self.resumed.outcome(number), Err));
        }
        for (number, answer) in self.replies.drain(..) {
            each(number, Ok(answer));
        }
    }
}

impl<D: Declaration> std::fmt::Debug for Connection<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("next", &self.min_next_number).finish_non_exhaustive()
    }
}
