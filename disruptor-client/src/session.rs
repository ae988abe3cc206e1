//! A session with a service, and its private messages.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use disruptor_api::Reply;
use disruptor_api::wire::STALE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::connection::{Connection, Pending, QueryOptions, block_on, block_until};
use crate::error::Result;
use crate::state::ConnectionState;

/// A session with a service, on a connection of its own. Any number of threads and tasks can share it. Dropping
/// it [leaves](Self::leave).
///
/// ```no_run
/// use serde_json::{Value, json};
///
/// let board = disruptor_client::Client::new("127.0.0.1:8080")?.service("switchboard").session();
/// board.call::<Value>(&json!({"shout": {"text": "hello"}}))?;
/// assert_eq!(board.receive::<Value>()?.data["text"], "hello");
/// board.close();
/// # Ok::<(), disruptor_client::Error>(())
/// ```
#[derive(Debug)]
pub struct Session(pub(crate) Arc<Connection>);

/// A message that a service has sent to one session.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrivateMessage<T> {
    /// The entry of the log that has sent it.
    pub sequence: i64,
    /// The message itself.
    pub data: T,
}

/// Sets the options of one query in a session, and sends it.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent yet"]
pub struct SessionQuery<'a> {
    session: &'a Session,
    options: QueryOptions,
}

impl Session {
    /// Returns the session's id as the service sees it, once a server has named it.
    #[must_use]
    pub fn id(&self) -> Option<u64> {
        self.state().session
    }

    /// Returns the state of the session's connection.
    #[must_use]
    pub fn state(&self) -> ConnectionState {
        self.0.reported()
    }

    /// Like [`Service::call`](crate::Service::call), within the session.
    pub fn call<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Reply<R>> {
        self.send(input)?.wait()
    }

    /// Like [`Service::send`](crate::Service::send), within the session.
    pub fn send<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Pending<R>> {
        self.0.send(input, None)
    }

    /// Like [`call`](Self::call), for a task on any executor.
    pub async fn call_async<R: DeserializeOwned>(
        &self,
        input: &(impl Serialize + ?Sized),
    ) -> Result<Reply<R>> {
        self.0.send_async(input, None).await?.await
    }

    /// Prepares the query with this name, which is empty for the query without a name.
    pub fn query(&self, name: impl Into<String>) -> SessionQuery<'_> {
        SessionQuery {
            session: self,
            options: QueryOptions { name: Some(name.into()), ..Default::default() },
        }
    }

    /// Waits for the next private message, and acknowledges it.
    ///
    /// # Errors
    /// After the last message, returns why the session is over, which is usually
    /// [`Error::SessionClosed`](crate::Error::SessionClosed). A message of another type is an
    /// [`Error::Answer`](crate::Error::Answer), and the next one follows.
    pub fn receive<M: DeserializeOwned>(&self) -> Result<PrivateMessage<M>> {
        block_on(|context| self.poll_receive(context))
    }

    /// Like [`receive`](Self::receive), but returns `None` after this time.
    pub fn receive_within<M: DeserializeOwned>(&self, limit: Duration) -> Result<Option<PrivateMessage<M>>> {
        block_until(Instant::now().checked_add(limit), |context| self.poll_receive(context)).transpose()
    }

    /// Like [`receive`](Self::receive), for a task on any executor. Dropping the future loses no message.
    pub async fn receive_async<M: DeserializeOwned>(&self) -> Result<PrivateMessage<M>> {
        poll_fn(|context| self.poll_receive(context)).await
    }

    fn poll_receive<M: DeserializeOwned>(&self, context: &Context<'_>) -> Poll<Result<PrivateMessage<M>>> {
        let message = ready!(self.0.poll_message(context.waker()))?;
        Poll::Ready(
            self.0.http.parse(&message.json).map(|data| PrivateMessage { sequence: message.sequence, data }),
        )
    }

    /// Closes the session after the requests in flight, without waiting for that.
    pub fn leave(&self) {
        self.0.leave();
    }

    /// Waits for the requests in flight, and closes the session. If no server can be reached within twice the
    /// [silence](crate::Builder::silence), it returns, and the session expires.
    pub fn close(&self) {
        self.leave();
        self.0.wait_for_end();
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.leave();
    }
}

impl SessionQuery<'_> {
    /// See [`ServiceRequest::after`](crate::ServiceRequest::after).
    pub fn after(mut self, sequence: i64) -> Self {
        self.options.after = Some(sequence.max(STALE));
        self
    }

    /// See [`ServiceRequest::linearizable`](crate::ServiceRequest::linearizable).
    pub fn linearizable(mut self) -> Self {
        self.options.after = None;
        self
    }

    /// See [`ServiceRequest::stale`](crate::ServiceRequest::stale).
    pub fn stale(self) -> Self {
        self.after(STALE)
    }

    /// Starts the query, as [`Service::send_query`](crate::Service::send_query) does.
    pub fn send<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Pending<R>> {
        self.session.0.send(query, Some(&self.options))
    }
}
