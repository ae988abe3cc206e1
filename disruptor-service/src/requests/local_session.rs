//! A session for a gateway that runs in the service's own process.
//!
//! The session numbers its calls, and keeps each input until the reply is received. A recovery of the service
//! ends the session's connection, so the session then opens a new one, and sends the unanswered calls again.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use disruptor_engine::PublishError;

use super::connection::{Connection, Hello};
use super::request::Request;
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::identity::Caller;
use crate::base::session::Session;
use crate::base::sync::{block_on, lock};
use crate::calls::pending::{Answer, Outcome};
use crate::run::shared::Shared;
use crate::sessions::{Ending, Resume};

/// What a [`LocalSession`] receives.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Delivery<R> {
    /// The outcome of the oldest call that had none yet.
    Reply(Result<Answer<R>, CallError>),
    /// A [private message](crate::Context::send), as JSON.
    Message(String),
}

/// A [session](crate::Builder::sessions) of one client of your own gateway, which is code that serves clients
/// by a protocol of its own. One thread can send while another receives. Keep one waiting in
/// [`receive`](Self::receive), which resumes the session after a recovery of the service. Dropping it closes
/// the session.
pub struct LocalSession<D: Declaration> {
    shared: Arc<Shared<D>>,
    session: Session,
    inner: Mutex<Inner<D>>,
}

struct Inner<D: Declaration> {
    /// What the next connection tells the service, so that it can resume the session.
    hello: Hello,
    /// `None` after a recovery has ended it.
    connection: Option<Connection<D>>,
    /// The encoded inputs of the calls whose replies haven't been received, the oldest first.
    unanswered: VecDeque<Vec<u8>>,
    /// The number of the oldest call in `unanswered`. The gateway has the replies of all earlier calls.
    first_unanswered: u64,
    /// How many calls in `unanswered` were sent on the current connection.
    sent_on_connection: usize,
    replies: VecDeque<Result<Answer<D::Reply>, CallError>>,
    /// True once the gateway has closed the session. Every new connection then leaves too.
    is_closing: bool,
}

impl<D: Declaration> Inner<D> {
    /// Opens a new connection. The unanswered calls must then be sent again.
    fn connect(&mut self, shared: &Arc<Shared<D>>) -> Result<(), CallError> {
        if self.unanswered.is_empty() {
            self.hello.since = None;
        }
        let mut opening = pin!(Connection::open(shared, self.hello.clone()));
        let deadline = Instant::now().checked_add(shared.config.timeout);
        let opened = block_on(deadline, |context| opening.as_mut().poll(context));
        self.connection = Some(opened.ok_or(CallError::Recovering)??);
        self.sent_on_connection = 0;
        // Discard the replies that are left from the old connection. Their calls are still in `unanswered`,
        // so the new connection resends the calls, and gets the replies again.
        self.replies.clear();
        Ok(())
    }

    /// Brings the connection up to date, and returns it: connects if necessary, sends the calls that the
    /// connection lacks, and leaves the session if `close` was called.
    fn flush(&mut self, shared: &Arc<Shared<D>>) -> Result<&mut Connection<D>, CallError> {
        if self.connection.is_none() {
            self.connect(shared)?;
        }
        self.resend_unanswered()?;
        let connection = self.connection.as_mut().expect("it is connected");
        if self.is_closing {
            connection.leave();
        }
        Ok(connection)
    }

    fn resend_unanswered(&mut self) -> Result<(), CallError> {
        let connection = self.connection.as_mut().expect("it is connected");
        let acknowledged = self.first_unanswered;
        for input in self.unanswered.range(self.sent_on_connection..) {
            let number = self.first_unanswered + self.sent_on_connection as u64;
            match connection.try_send(number, acknowledged, Instant::now(), std::iter::once(&input[..])) {
                Ok(()) => self.sent_on_connection += 1,
                // The session takes no new calls, but the earlier calls still get their replies.
                Err(CallError::SessionClosed) => break,
                // `Busy` means that the call wasn't sent. The connection stays usable.
                Err(CallError::Busy) => return Err(CallError::Busy),
                Err(error) => {
                    self.connection = None;
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Sends a new call after all earlier ones, and keeps its input until the reply has been received.
    fn try_send(&mut self, shared: &Arc<Shared<D>>, input: &D::Input) -> Result<(), CallError> {
        if self.is_closing {
            return Err(CallError::SessionClosed);
        }
        let acknowledged = self.first_unanswered;
        let unanswered_calls = self.unanswered.len();
        let connection = self.flush(shared)?;
        let sequence_before_call = connection.processed();
        let max_bytes = connection.max_input_bytes();
        let mut input = connection.encode(input, None)?.to_vec();
        connection.admit(&mut input, 0)?;
        if input.len() > max_bytes {
            return Err(CallError::Publish(PublishError::TooLarge { bytes: input.len(), most: max_bytes }));
        }

        if unanswered_calls >= connection.max_calls() {
            return Err(CallError::Busy);
        }
        let number = acknowledged + unanswered_calls as u64;
        let sent = connection.try_send(number, acknowledged, Instant::now(), std::iter::once(&input[..]));
        match sent {
            Ok(()) => {
                // `hello.since` must be a sequence from before the oldest unanswered call.
                if self.unanswered.is_empty() || self.hello.since.is_none() {
                    self.hello.since = Some(sequence_before_call);
                }
                self.unanswered.push_back(input);
                self.sent_on_connection += 1;
            }
            // The next attempt connects again.
            Err(CallError::Recovering) => self.connection = None,
            Err(_) => {}
        }
        sent
    }

    /// Returns the next message or reply, in the order of the log. It connects again if necessary.
    fn poll_receive(
        &mut self,
        shared: &Arc<Shared<D>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Delivery<D::Reply>, CallError>> {
        let flush_error = self.flush(shared).err();
        let polled = self.poll_connection(shared, context);
        // Report a failure to connect or send only if the connection has no delivery or error of its own.
        match flush_error {
            Some(error) if polled.is_pending() => Poll::Ready(Err(error)),
            _ => polled,
        }
    }

    /// Returns the connection's next message or reply, or else the reason why none will follow. Without a
    /// connection, it returns `Pending`.
    fn poll_connection(
        &mut self,
        shared: &Shared<D>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Delivery<D::Reply>, CallError>> {
        let Some(connection) = &mut self.connection else { return Poll::Pending };
        let resume = self.hello.session.as_mut().expect("it has asked for a session");
        connection.acknowledge(self.first_unanswered);
        connection.acknowledge_messages(resume.received);
        let polled = connection.poll_replies(context, |_, outcome| self.replies.push_back(outcome));

        if let Some(message) = take_message_before(self.replies.front(), connection, resume) {
            return Poll::Ready(Ok(Delivery::Message(message)));
        }
        if let Some(outcome) = self.replies.pop_front() {
            let max_calls = connection.max_calls();
            self.finish_oldest_call(shared, &outcome, max_calls);
            return Poll::Ready(Ok(Delivery::Reply(outcome)));
        }

        // Nothing is left to deliver, so report if the session or the connection is over.
        if connection.ending().is_some() {
            return Poll::Ready(Err(CallError::SessionClosed));
        }
        if let Poll::Ready(Err(error)) = polled {
            self.connection = None;
            return Poll::Ready(Err(error));
        }
        Poll::Pending
    }

    /// Removes the oldest call from `unanswered`, because its `outcome` has arrived. Senders wait while
    /// `unanswered` has `max_calls` calls.
    fn finish_oldest_call(&mut self, shared: &Shared<D>, outcome: &Outcome<D::Reply>, max_calls: usize) {
        // `hello.since` must be a sequence from before the oldest unanswered call. Calls are logged in order,
        // so the sequence of the finished call qualifies.
        if let Ok(answer) = outcome {
            self.hello.since = Some(answer.sequence);
        }
        self.first_unanswered += 1;
        self.sent_on_connection -= 1;
        if self.unanswered.len() >= max_calls {
            // Wake the senders that wait for room. They retry only after the `pop_front` below, because this
            // thread holds the session's lock.
            shared.gate.changed.notify(usize::MAX);
        }
        self.unanswered.pop_front();
    }
}

/// Takes the session's next message if it precedes `next_reply`, and counts it as received in `resume`.
fn take_message_before<D: Declaration>(
    next_reply: Option<&Outcome<D::Reply>>,
    connection: &mut Connection<D>,
    resume: &mut Resume,
) -> Option<String> {
    let before_every_entry = -1;
    let messages_end = match next_reply {
        // A message precedes the reply only if it comes from an earlier log entry.
        Some(Ok(answer)) => Some(answer.sequence),
        // An error has no sequence. It is delivered before any message, so take none.
        Some(Err(_)) => Some(before_every_entry),
        // No reply is waiting, so take any message that the connection has ready.
        None => None,
    };
    let mut taken = None;
    connection.read_messages(messages_end, |number, message| {
        resume.received = number + 1;
        resume.time = message.time;
        taken = Some(String::from_utf8_lossy(&message.json).into_owned());
        false
    });
    taken
}

impl<D: Declaration> LocalSession<D> {
    pub(crate) fn open(shared: &Arc<Shared<D>>, caller: Option<Caller>) -> Result<Self, CallError> {
        // The client's id gives access to the session, so don't use a generator that the program can seed.
        let random = RandomState::new();
        let client = u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1));
        let hello = Hello { client, caller, session: Some(Resume::default()), ..Hello::default() };
        let mut inner = Inner {
            hello,
            connection: None,
            unanswered: VecDeque::new(),
            first_unanswered: 0,
            sent_on_connection: 0,
            replies: VecDeque::new(),
            is_closing: false,
        };
        let opened =
            Request::new(shared).retry(|_| inner.flush(shared).map(|connection| connection.session()))?;
        let reason = "the service has no sessions: call `sessions` or `on_session` on its builder".to_owned();
        let (session, _grace_period) = opened.ok_or(CallError::Invalid { reason })?;
        // Later connections resume this session, instead of opening another.
        inner.hello.session = Some(Resume { session: Some(session), ..Resume::default() });
        Ok(Self { shared: Arc::clone(shared), session, inner: Mutex::new(inner) })
    }

    /// Returns what [`Context::session`](crate::Context::session) returns for the calls.
    #[must_use]
    pub fn id(&self) -> Session {
        self.session
    }

    /// Starts a call. The calls are applied once and in order, and [`receive`](Self::receive) returns their
    /// replies in that order. If too many calls have replies that are yet to be received, `send` waits.
    ///
    /// # Errors
    /// After an error, the call has no effect and gets no reply.
    pub fn send(&self, input: &D::Input) -> Result<(), CallError> {
        Request::new(&self.shared).retry(|_| lock(&self.inner).try_send(&self.shared, input))
    }

    /// Waits for the next reply or message. Returns `None` after the timeout.
    ///
    /// # Errors
    /// Returns [`CallError::SessionClosed`] once the session is over. The calls that still lack a reply then
    /// had no effect. Other errors mean that the service has stopped or doesn't lead.
    pub fn receive(&self, timeout: Duration) -> Result<Option<Delivery<D::Reply>>, CallError> {
        let receive_until = |deadline| {
            let polled = block_on(deadline, |context| lock(&self.inner).poll_receive(&self.shared, context));
            polled.transpose()
        };
        match Request::new(&self.shared).timeout(timeout).retry(receive_until) {
            // `retry` tries again after these errors until the deadline, so they mean a timeout.
            Err(CallError::Busy | CallError::Recovering) => Ok(None),
            received => received,
        }
    }

    /// Returns why the session is over and how many messages it has missed, once [`receive`](Self::receive)
    /// has returned [`CallError::SessionClosed`].
    #[must_use]
    pub fn ending(&self) -> Option<Ending> {
        lock(&self.inner).connection.as_ref()?.ending()
    }

    /// Closes the session after the calls that were sent. Messages that haven't been received are dropped.
    ///
    /// If the service is recovering, the next `receive` closes the session. If you don't call `receive`
    /// again, the session expires.
    pub fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.is_closing = true;
        // An error means that the service is recovering or has stopped.
        drop(inner.flush(&self.shared));
        // Wake a sender that waits for room, so that it fails with `SessionClosed`.
        self.shared.gate.changed.notify(usize::MAX);
    }
}

impl<D: Declaration> Drop for LocalSession<D> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<D: Declaration> fmt::Debug for LocalSession<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalSession").field("id", &self.session).finish_non_exhaustive()
    }
}
