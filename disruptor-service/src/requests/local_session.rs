//! A session for a gateway that runs in the service's own process.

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

/// A [session](crate::Builder::sessions) of one client of your own gateway. One thread can send while another
/// receives. Keep one waiting in [`receive`](Self::receive), which resumes the session after a recovery of
/// the service. Dropping it closes the session.
pub struct LocalSession<D: Declaration> {
    shared: Arc<Shared<D>>,
    session: Session,
    inner: Mutex<Inner<D>>,
}

struct Inner<D: Declaration> {
    hello: Hello,
    /// `None` after a recovery has ended it.
    connection: Option<Connection<D>>,
    /// The encoded inputs of the calls from the number `first` on, of which the connection has `sent`.
    unanswered: VecDeque<Vec<u8>>,
    first: u64,
    sent: usize,
    replies: VecDeque<Result<Answer<D::Reply>, CallError>>,
    /// True once the gateway has closed the session. Every new connection then leaves too.
    is_closing: bool,
}

impl<D: Declaration> Inner<D> {
    /// Opens a new connection, to which all unanswered calls have yet to be sent.
    fn connect(&mut self, shared: &Arc<Shared<D>>) -> Result<(), CallError> {
        if self.unanswered.is_empty() {
            self.hello.since = None;
        }
        let mut opening = pin!(Connection::open(shared, self.hello.clone()));
        let deadline = Instant::now().checked_add(shared.config.timeout);
        let opened = block_on(deadline, |context| opening.as_mut().poll(context));
        let Some(opened) = opened else { return Err(CallError::Recovering) };
        self.connection = Some(opened?);
        self.sent = 0;
        self.replies.clear();
        Ok(())
    }

    /// Connects if necessary, and sends the calls that the connection lacks. If the gateway has closed the
    /// session, the connection then leaves it.
    fn flush(&mut self, shared: &Arc<Shared<D>>) -> Result<&mut Connection<D>, CallError> {
        if self.connection.is_none() {
            self.connect(shared)?;
        }
        let connection = self.connection.as_mut().expect("it is connected");
        for input in self.unanswered.range(self.sent..) {
            let number = self.first + self.sent as u64;
            match connection.try_send(number, self.first, Instant::now(), std::iter::once(&input[..])) {
                Ok(()) => self.sent += 1,
                Err(CallError::SessionClosed) => break,
                Err(CallError::Busy) => return Err(CallError::Busy),
                Err(error) => {
                    self.connection = None;
                    return Err(error);
                }
            }
        }
        if self.is_closing {
            connection.leave();
        }
        Ok(self.connection.as_mut().expect("it is connected"))
    }

    /// Sends a new call after all earlier ones, and keeps its input until the reply has been received.
    fn try_send(&mut self, shared: &Arc<Shared<D>>, input: &D::Input) -> Result<(), CallError> {
        if self.is_closing {
            return Err(CallError::SessionClosed);
        }
        let acknowledged = self.first;
        let unanswered_calls = self.unanswered.len();
        let number = acknowledged + unanswered_calls as u64;
        let connection = self.flush(shared)?;
        let processed = connection.processed();
        let max_bytes = connection.max_input_bytes();
        let input = connection.encode(input)?.to_vec();
        if input.len() > max_bytes {
            return Err(CallError::Publish(PublishError::TooLarge { bytes: input.len(), most: max_bytes }));
        }
        if unanswered_calls >= connection.max_calls() {
            return Err(CallError::Busy);
        }
        let sent = connection.try_send(number, acknowledged, Instant::now(), std::iter::once(&input[..]));
        if sent == Err(CallError::Recovering) {
            self.connection = None;
        }
        sent?;
        // `since` is a sequence from before the oldest unanswered call, which a new connection must name.
        if unanswered_calls == 0 || self.hello.since.is_none() {
            self.hello.since = Some(processed);
        }
        self.unanswered.push_back(input);
        self.sent += 1;
        Ok(())
    }

    /// Returns the next message or reply, in the order of the log. It connects again if necessary.
    fn poll_receive(
        &mut self,
        shared: &Arc<Shared<D>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Delivery<D::Reply>, CallError>> {
        let flushed = self.flush(shared).map(drop);
        let Some(connection) = &mut self.connection else { return Poll::Ready(Err(flushed.unwrap_err())) };
        let resume = self.hello.session.as_mut().expect("it has asked for a session");
        connection.acknowledge(self.first);
        connection.acknowledge_messages(resume.received);
        let polled = connection.poll_replies(context, |_, outcome| self.replies.push_back(outcome));
        // Only the messages of earlier entries precede a reply. An error has no sequence, and comes first.
        let next_reply_sequence = match self.replies.front() {
            Some(Ok(answer)) => Some(answer.sequence),
            Some(Err(_)) => Some(-1),
            None => None,
        };
        let mut first_message = None;
        connection.read_messages(next_reply_sequence, |number, message| {
            resume.received = number + 1;
            resume.time = message.time;
            first_message = Some(String::from_utf8_lossy(&message.json).into_owned());
            false
        });
        if let Some(message) = first_message {
            return Poll::Ready(Ok(Delivery::Message(message)));
        }
        if let Some(outcome) = self.replies.pop_front() {
            let max_calls = connection.max_calls();
            self.finish_oldest_call(shared, &outcome, max_calls);
            return Poll::Ready(Ok(Delivery::Reply(outcome)));
        }
        if connection.ending().is_some() {
            return Poll::Ready(Err(CallError::SessionClosed));
        }
        if let Poll::Ready(Err(error)) = polled {
            self.connection = None;
            return Poll::Ready(Err(error));
        }
        match flushed {
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    /// Forgets the oldest unanswered call, which has got this outcome.
    fn finish_oldest_call(&mut self, shared: &Shared<D>, outcome: &Outcome<D::Reply>, max_calls: usize) {
        // The remaining calls may have been sent before this reply was seen, but they follow its call in the
        // log. So the reply's sequence can serve as their `since`.
        if let Ok(answer) = outcome {
            self.hello.since = Some(answer.sequence);
        }
        self.first += 1;
        self.sent -= 1;
        if self.unanswered.len() >= max_calls {
            // A sender waits for this room.
            shared.gate.changed.notify(usize::MAX);
        }
        self.unanswered.pop_front();
    }
}

impl<D: Declaration> LocalSession<D> {
    pub(crate) fn open(shared: &Arc<Shared<D>>, caller: Option<Caller>) -> Result<Self, CallError> {
        // The id gives access to the session, so it can't come from a generator that the program may seed.
        let random = RandomState::new();
        let client = u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1));
        let hello = Hello { client, caller, session: Some(Resume::default()), ..Hello::default() };
        let mut inner = Inner {
            hello,
            connection: None,
            unanswered: VecDeque::new(),
            first: 0,
            sent: 0,
            replies: VecDeque::new(),
            is_closing: false,
        };
        let opened =
            Request::new(shared).retry(|_| inner.flush(shared).map(|connection| connection.session()))?;
        let reason = "the service has no sessions: call `sessions` or `on_session` on its builder".to_owned();
        let (session, _) = opened.ok_or(CallError::Invalid { reason })?;
        inner.hello.session = Some(Resume { session: Some(session), ..Resume::default() });
        Ok(Self { shared: Arc::clone(shared), session, inner: Mutex::new(inner) })
    }

    /// Returns what [`Context::session`](crate::Context::session) returns for the calls.
    #[must_use]
    pub fn id(&self) -> Session {
        self.session
    }

    /// Starts a call. The calls are applied once and in order, and [`receive`](Self::receive) returns their
    /// replies in that order. It waits while too many replies haven't been received.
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
        let receive = |deadline| {
            block_on(deadline, |context| lock(&self.inner).poll_receive(&self.shared, context)).transpose()
        };
        match Request::new(&self.shared).timeout(timeout).retry(receive) {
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
    /// If the service is recovering, the next `receive` closes the session. Without such a call, the session
    /// expires.
    pub fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.is_closing = true;
        // An error means that the service is recovering or has stopped.
        drop(inner.flush(&self.shared));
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
