//! The service's side of a client's connection. The server owns the socket and the protocol.
//!
//! A client numbers its calls in ascending order. The service stores each reply until the client
//! *acknowledges* it. After a reconnect, the client resends its unanswered calls. Those that the service
//! already has are *retries*, and get their stored replies.
//!
//! The *gate* admits calls to the log. The *collector* is the last stage, and puts the replies into the
//! connection's *mailbox*. A *run* is one start of the service's stages, which begins with a recovery. A
//! *message* is what the service sends to a session without being asked. The *grace period* is how long a
//! session stays open without a connection.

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
    /// The messages of the entries below this sequence may be sent, because the replies that must precede
    /// them have been passed on.
    messages_end: Sequence,
}

impl<D: Declaration> Drop for Connection<D> {
    fn drop(&mut self) {
        // Start the session's grace period, unless a newer connection has taken the session over.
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

/// What a new connection has learned about its client.
struct Start<R> {
    /// What the service knows of the client's calls.
    resumed: Answer<Resumed<R>>,
    /// The receipt of the last entry that the connection has waited for.
    previous: Receipt,
    /// Present if the client's session is open.
    attachment: Option<Attachment>,
    /// Present if the client's session was closed before it connected.
    ending: Option<Ending>,
}

impl<D: Declaration> Registration<D> {
    /// Waits until the service has processed the client's earlier calls, and returns what it knows of them.
    /// It doesn't look for a session. With `opening`, it first logs that entry, which opens one.
    ///
    /// `last_reply` names a call whose reply the client has received. If the log has lost that call, this
    /// fails with `HistoryLost`.
    async fn start(
        &self,
        since: Option<Sequence>,
        last_reply: Option<LastReply>,
        opening: Option<Entry<'_>>,
    ) -> Result<Start<D::Reply>, CallError> {
        let (previous, resumed) = self.catch_up(since, opening).await?;
        if let Some(call) = last_reply
            && resumed.value.lacks(call)
        {
            return Err(CallError::HistoryLost { sequence: call.sequence });
        }
        Ok(Start { resumed, previous, attachment: None, ending: None })
    }

    /// Like `start`, but also finds the client's session, or opens one if the client has none yet.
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
                Attached::Closing => return Ok(start),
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
    /// A connection first calls this without `opening`. That registers the connection with the gate, and
    /// closes the client's earlier connection. If the client needs a new session, the connection calls this
    /// again with `opening`, the entry that opens the session. That entry is logged before the wait.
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
                Err(error) => return Err(shared.explain(error)),
            }
        };
        // The collector fulfils the promise, but it runs only when the ring has a new slot. So send a marker,
        // which is a slot without a log entry, in case the service is idle.
        shared.send_marker();
        Ok((last_receipt, answer.await?))
    }

    /// Looks for the client's session, after [`catch_up`](Self::catch_up), and attaches to the session if it
    /// is open. `Missing` means that the client has none, and may open one. Fails with `Recovering` while the
    /// session is closing, so that the client asks again.
    fn attach(&self, resume: Resume, caller: Option<&Caller>) -> Result<Attached, CallError> {
        let run = self.shared.run().ok_or(CallError::Recovering)?;
        // The end of a run closes the mailbox. So if it is still open, `run` is the one that `catch_up` saw.
        if self.mailbox.is_closed() {
            return Err(CallError::Recovering);
        }
        match Attachment::attach(&run.ports.sessions, self.client, resume) {
            Attached::Missing => match lock(&run.ports.sessions).exceeded_limit(caller) {
                Some(limit) => Err(CallError::TooManySessions { limit }),
                None => Ok(Attached::Missing),
            },
            Attached::Closing => {
                // Wake the supervisor, so that it closes the session soon.
                self.shared.signals.supervisor.wake();
                Err(CallError::Recovering)
            }
            attached => Ok(attached),
        }
    }
}

/// Returns how many events the queue of the service's log holds, and the maximum size of an event.
fn log_limits<D: Declaration>(shared: &Shared<D>) -> Result<(usize, usize), CallError> {
    let current = lock(&shared.current);
    let streams = current.streams.as_ref().ok_or(CallError::Closed)?;
    Ok((streams.log.ring_size(), streams.log.max_event_bytes()))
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
        let (queue_capacity, max_event_bytes) = log_limits(shared)?;
        let run = if session.is_some() { shared.run() } else { None };
        // The client has returned, so keep its session from expiring while this function waits for the
        // service. That lasts until `_hold` is dropped.
        let _hold = run.and_then(|run| Hold::new(&run.ports.sessions, client));
        // `grace` is set only if this build enables sessions. Even if it doesn't, a client can resume a
        // session that an earlier build has opened. `resume.session` then names that session.
        let opens_sessions = shared.config.grace.is_some();
        let start = match session {
            Some(resume) if opens_sessions || resume.session.is_some() => {
                registration.start_with_session(since, last_reply, resume, caller.as_ref()).await?
            }
            _ => registration.start(since, last_reply, None).await?,
        };
        let Start { resumed: Answer { sequence, value: resumed }, previous, attachment, ending } = start;
        // An event in the log holds the caller's name and an envelope too, so they reduce the room for the
        // input.
        let caller_bytes = caller.as_ref().map(Caller::as_str).map_or(0, str::len);
        Ok(Self {
            registration,
            resumed,
            sequence,
            // A client may fill at most half of the log's queue, to leave room for other clients.
            max_calls: (queue_capacity / 2).clamp(1, MAX_CALLS),
            max_input_bytes: max_event_bytes.saturating_sub(ENVELOPE_BYTES + caller_bytes),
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

    /// Notes that the client needs no more replies to its calls below this number. A session's message is
    /// held back until the replies to earlier calls are passed on. Acknowledged calls don't hold messages
    /// back.
    pub fn acknowledge(&mut self, below: u64) {
        self.acknowledged = below;
    }

    /// Drops the session's messages below this number, because the client has received them.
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
        // So far, the session is only marked. The supervisor logs the entry that closes it.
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
        // `next_sequence` is the sequence of the entry that has sent the session's next message.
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
        // The gate returns the sequence after the last processed entry.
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

    /// Remembers the input of a call that the client has resent, so that it can be compared with the log. The
    /// call gets its stored reply only if the log has the same input. Does nothing if no logged call has this
    /// number. The server must call [`try_compare`](Self::try_compare) before it passes the call to
    /// `try_send`.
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
        self.finish_comparison()?;
        if self.repeats.is_empty() {
            return Ok(());
        }
        self.start_comparison()?;
        Err(CallError::Busy)
    }

    /// Collects the result of the comparison of resent calls with the log, if one was started. A call whose
    /// input differs is recorded in `mismatches`, and later gets an error instead of the stored reply. Fails
    /// with `Busy` while the comparison is still running.
    #[inline]
    fn finish_comparison(&mut self) -> Result<(), CallError> {
        let Some(comparison) = &self.comparison else { return Ok(()) };
        let Some(result) = comparison.result() else { return Err(CallError::Busy) };
        self.mismatches.extend(result?.into_iter().map(|mismatch| (mismatch.number, mismatch.error)));
        self.comparison = None;
        Ok(())
    }

    /// Starts to compare the inputs in `repeats` with the log, on another thread. When that thread is done,
    /// it wakes all tasks that wait for `Service::changed`. The task of this connection is among them,
    /// because `try_compare` returns `Busy` to it.
    fn start_comparison(&mut self) -> Result<(), CallError> {
        let shared = &self.registration.shared;
        let log = shared.log().ok_or(CallError::Closed)?;
        let gate = Arc::clone(&shared.gate);
        let repeats = std::mem::take(&mut self.repeats);
        let on_done = move || _ = gate.changed.notify(usize::MAX);
        self.comparison = Some(Comparison::start::<D>(&shared.gate.reader, log, repeats, on_done));
        Ok(())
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
        let end = self.check_numbers(first, inputs.len(), acknowledged)?;
        // The calls `first..first_new` are retries, and the calls `first_new..end` are new.
        let first_unknown_to_service = self.resumed.next;
        let first_new = first_unknown_to_service.clamp(first, end);
        if first_new < end {
            let new_inputs = inputs.skip((first_new - first) as usize);
            // The acknowledged number is logged with the calls, and the service then drops the replies below
            // it. The calls from `first` on still need their replies, so log at most `first`.
            self.log_new_calls(first_new, acknowledged.min(first), arrived, new_inputs)?;
        }
        // `poll_replies` answers the retries from the stored replies in `resumed`.
        self.retries.extend(first..first_new);
        // Free the stored replies only if no retry still has to take its outcome from them.
        if self.retries.is_empty() {
            self.resumed.acknowledge(acknowledged);
        }
        self.next = end;
        Ok(())
    }

    /// Checks that the client may send `count` calls with the numbers from `first` on. Returns the number
    /// after the last of them.
    #[inline]
    fn check_numbers(&self, first: u64, count: usize, acknowledged: u64) -> Result<u64, CallError> {
        let max_calls = self.max_calls as u64;
        if let Some(end) = first.checked_add(count as u64)
            && first >= self.next
            && end.saturating_sub(acknowledged) <= max_calls
        {
            return Ok(end);
        }
        let reason = format!(
            "call {first} is out of turn: numbers must ascend, and stay within {max_calls} of the acknowledged \
             number {acknowledged}"
        );
        Err(CallError::Invalid { reason })
    }

    /// Logs calls that the service doesn't have yet, with the numbers from `number` on. Fails if the session
    /// had ended before the client connected, because the connection then answers only retries.
    #[inline]
    fn log_new_calls<'a>(
        &mut self,
        number: u64,
        acknowledged: u64,
        arrived: Instant,
        inputs: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    ) -> Result<(), CallError> {
        if self.ending.is_some() {
            return Err(CallError::SessionClosed);
        }
        let Registration { shared, client, mailbox } = &self.registration;
        // Only the first call's entry names the client, `number` and `acknowledged`. They are stored as text,
        // in the event's field `causation`.
        let call = ClientCall { client: *client, number, acknowledged };
        self.causation.clear();
        call.encode(&mut self.causation);
        let caller = self.caller.as_ref().map(Caller::as_str);
        let calls = NumberedCalls { mailbox, number, causation: &self.causation, caller, arrived };
        let admitted = shared.gate.admit_from_connection(calls, inputs, &mut self.previous);
        // The gate reports `Closed` whenever it accepts no calls. `explain` replaces that with the reason.
        admitted.map_err(|error| shared.explain(error))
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
        // For each entry, the collector stores the session's messages, puts the reply into the mailbox, and
        // then *releases* the messages, which allows them to be sent. Read in the opposite order: how far the
        // messages are released, then the mailbox, then the messages. This way, a released message is never
        // seen before its entry's reply, and a reply never before the messages that precede it.
        //
        // The first two steps also register the task's waker. `take` moves the replies to `self.replies`.
        let released_end = self.attachment.as_ref().map(|attachment| attachment.released(context.waker()));
        let is_over = self.registration.mailbox.take(&mut self.replies, context);
        if let Some(released_end) = released_end {
            self.find_due_messages(released_end);
        }

        if self.retries.is_empty() && self.replies.is_empty() {
            return if is_over { Poll::Ready(Err(CallError::Recovering)) } else { Poll::Pending };
        }
        self.pass_outcomes(each);
        Poll::Ready(Ok(()))
    }

    /// Works out which of the session's messages can be sent now, for `has_messages`. A message has the
    /// sequence of the entry that sent it. The collector has released the messages below `released_end`.
    #[inline]
    fn find_due_messages(&mut self, released_end: Sequence) {
        let Some(attachment) = &mut self.attachment else { return };
        // This updates `attachment.next_sequence`, the sequence of the next message. It consumes nothing.
        attachment.look_ahead();
        // After a reconnect, the client might still resend its calls from `first_to_resend` on. Messages must
        // not overtake the stored replies to those calls, so stop at the first of those replies.
        let first_to_resend = self.next.max(self.acknowledged);
        self.messages_end = match self.resumed.first_sequence(first_to_resend) {
            Some(sequence_of_reply) => sequence_of_reply.min(released_end),
            None => released_end,
        };
    }

    /// Passes the outcomes of the retries to `each`, and then the replies to the new calls. A retry gets its
    /// stored outcome, or an error if its input differs from the one in the log.
    #[inline]
    fn pass_outcomes(&mut self, mut each: impl FnMut(u64, Outcome<D::Reply>)) {
        for number in self.retries.drain(..) {
            match self.mismatches.remove(&number) {
                Some(error) => each(number, Err(error)),
                None => each(number, self.resumed.outcome(number)),
            }
        }
        for (number, answer) in self.replies.drain(..) {
            each(number, Ok(answer));
        }
    }
}

impl<D: Declaration> std::fmt::Debug for Connection<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("next", &self.next).finish_non_exhaustive()
    }
}
