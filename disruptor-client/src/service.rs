//! Calling, querying and operating a service.

use std::sync::Arc;
use std::time::Duration;

use disruptor_api::wire::STALE;
use disruptor_api::{AtSequence, Reply, ResumeChannel, ServiceStatus, Ticket, Upgrade, build};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::connection::{
    Connection, Encoding, OnClose, Pending, QueryOptions, Turn, call_request, query_request,
};
use crate::error::{Error, Result};
use crate::json;
use crate::key::{makes_keys, new_key};
use crate::pipeline::Pipeline;
use crate::session::Session;
use crate::state::ConnectionState;

/// A handle to a service on a server. All handles that a [`Client`] and its clones have for one service share
/// one connection, which carries the calls of any number of threads and tasks.
///
/// ```no_run
/// use serde_json::{Value, json};
///
/// let ledger = disruptor_client::Client::new("127.0.0.1:8080")?.service("ledger");
/// let paid = ledger.call::<Value>(&json!({"from": "bank", "to": "ben", "amount": 5}))?;
/// assert_eq!(paid.reply["ok"], true);
/// let ben = ledger.query::<Value>(&json!({"account": "ben"}))?;
/// assert_eq!(ben.reply["balance"], 5);
/// # Ok::<(), disruptor_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Service {
    log: Pipeline,
    connection: Arc<Connection>,
}

/// Sets the options of one call or query, and sends it.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent yet"]
pub struct ServiceRequest<'a> {
    service: &'a Service,
    id: Option<String>,
    options: QueryOptions,
}

impl Client {
    /// Returns a handle to the service with this name, without checking that it exists.
    #[must_use]
    pub fn service(&self, name: impl Into<String>) -> Service {
        let log = self.pipeline(name);
        Service { connection: self.connections.get(&self.http, &log.name, Encoding::Json), log }
    }
}

impl Service {
    /// Returns the partition that has this key, or this service if it has no partitions. Its requests go
    /// straight to the partition's leader. Only a client's first call of this method asks the server.
    ///
    /// # Errors
    /// Fails if the server can't be asked for the service's partitions.
    pub fn partition(&self, key: impl std::fmt::Display) -> Result<Self> {
        let names = match self.connection.partitions.get() {
            Some(names) => names,
            None => {
                let names = self.partitions()?;
                self.connection.partitions.get_or_init(|| names)
            }
        };
        let index = (u64::from(crc32fast::hash(key.to_string().as_bytes())) * names.len() as u64) >> 32;
        let Some(name) = names.get(index as usize) else { return Ok(self.clone()) };
        let client = &self.log.client;
        let connection = client.connections.get(&client.http, name, self.connection.encoding);
        connection.prefer_leader();
        Ok(Self { connection, log: client.pipeline(name) })
    }

    /// Returns the names of the service's partitions, each of which is a service. It is empty if there are none.
    ///
    /// # Errors
    /// Fails if the server has no such service.
    pub fn partitions(&self) -> Result<Vec<String>> {
        self.log.ask("GET /api/v1/disruptor/{pipeline}/partitions")
    }

    /// Returns a handle whose calls and their replies travel as [postcard](https://docs.rs/postcard), also in its
    /// sessions. The service's input and reply need `stored_as_binary!`, unless they are numbers, text or
    /// bytes.
    ///
    /// Postcard has no names and no types, so each call is checked against the service's types, and fails
    /// with [`Error::Data`] before it is sent if its input or its reply would be misread. The first call
    /// waits for the connection, which brings those types.
    ///
    /// Queries stay JSON, and so do calls with an [id](ServiceRequest::id) or a timeout. Binary handles share
    /// a connection of their own, so their calls have no order with those of other handles.
    ///
    /// ```no_run
    /// let counter = disruptor_client::Client::new("127.0.0.1:8080")?.service("counter").binary();
    /// println!("{}", counter.call::<i64>(&5_i64)?.reply);
    /// # Ok::<(), disruptor_client::Error>(())
    /// ```
    #[must_use]
    pub fn binary(&self) -> Self {
        let Pipeline { client, name, .. } = &self.log;
        Self {
            connection: client.connections.get(&client.http, name, Encoding::Binary),
            log: self.log.clone(),
        }
    }

    /// Sends an input to the service, and returns the reply once the input is durable. The client retries
    /// the call safely: the service applies it once.
    pub fn call<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Reply<R>> {
        self.request().call(input)
    }

    /// Starts a call without waiting for its reply. The calls of one thread are applied in order. This blocks
    /// only while the connection has as many calls in flight as the server allows, or while a
    /// [binary](Self::binary) call waits for the service's types.
    ///
    /// Behind 64 or more unanswered calls, a call may be held until your next wait, for at most 1 ms.
    ///
    /// ```no_run
    /// let counter = disruptor_client::Client::new("127.0.0.1:8080")?.service("counter");
    /// let pending: Vec<_> = (0..100).map(|amount| counter.send::<i64>(&amount)).collect::<Result<_, _>>()?;
    /// for total in pending {
    ///     println!("{}", total.wait()?.reply);
    /// }
    /// # Ok::<(), disruptor_client::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the input can't be serialized, if it would arrive as another value, or if
    /// `R` would misread a binary reply. The [`Pending`] reports all other errors.
    pub fn send<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Pending<R>> {
        self.connection.of_this_process().send(input, None)
    }

    /// Like [`call`](Self::call), for a task on any executor.
    pub async fn call_async<R: DeserializeOwned>(
        &self,
        input: &(impl Serialize + ?Sized),
    ) -> Result<Reply<R>> {
        self.connection.of_this_process().send_async(input, None).await?.await
    }

    /// Starts a query without waiting for its reply: see [`ServiceRequest::send_query`].
    pub fn send_query<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Pending<R>> {
        self.request().send_query(query)
    }

    /// Like [`send_query`](Self::send_query), for a task on any executor.
    pub async fn query_async<R: DeserializeOwned>(
        &self,
        query: &(impl Serialize + ?Sized),
    ) -> Result<Reply<R>> {
        self.request().query_async(query).await
    }

    /// Reads the service's state without writing to its log.
    pub fn query<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Reply<R>> {
        self.request().query(query)
    }

    /// Like [`query`](Self::query), for the query with this name. Pass `&()` if it has no parameters.
    pub fn named_query<R: DeserializeOwned>(
        &self,
        name: &str,
        query: &(impl Serialize + ?Sized),
    ) -> Result<Reply<R>> {
        self.request().named(name).query(query)
    }

    /// Returns a builder for a call or query with options, such as an id or a timeout.
    pub fn request(&self) -> ServiceRequest<'_> {
        ServiceRequest { service: self, id: None, options: QueryOptions::default() }
    }

    /// Opens a session, in which the service can send private messages. It connects at once, and reconnects until
    /// the session is over.
    #[must_use]
    pub fn session(&self) -> Session {
        Session(self.connection.open_session(OnClose::End))
    }

    /// Like [`session`](Self::session), but opens a new session whenever the service has closed one. The calls in
    /// flight continue there. [`Builder::on_state`](crate::Builder::on_state) learns of each end.
    #[must_use]
    pub fn renewing_session(&self) -> Session {
        Session(self.connection.open_session(OnClose::Renew))
    }

    /// Returns the state of the connection that this handle shares.
    #[must_use]
    pub fn connection_state(&self) -> ConnectionState {
        self.connection.of_this_process().reported()
    }

    /// Returns the pipeline that holds the service's log.
    #[must_use]
    pub fn log(&self) -> &Pipeline {
        &self.log
    }

    /// Returns the pipeline that holds the service's output events. This sends no request.
    #[must_use]
    pub fn outputs(&self) -> Pipeline {
        self.log.client.pipeline(format!("{}-outputs", self.log.name))
    }

    /// Like [`Pipeline::ticket`], for a browser that connects to this service. Its holder can query the service,
    /// and can call it if this client's token can.
    pub fn ticket(&self, ttl: Duration) -> Result<Ticket> {
        self.log.create_ticket(ttl, Some(("connect", "true")))
    }

    /// Creates a ticket with which an end user calls and queries this service under its own identity. This
    /// client's token must be an issuer. The user sends the ticket like a token.
    pub fn user_ticket(&self, subject: &str, ttl: Duration) -> Result<Ticket> {
        self.log.create_ticket(ttl, Some(("subject", subject)))
    }

    /// Returns the OpenAPI description of this service, with the schemas of its types.
    pub fn contract(&self) -> Result<serde_json::Value> {
        self.log.ask("GET /api/v1/disruptor/{pipeline}/openapi.json")
    }

    /// Returns the state of the service on this server.
    pub fn status(&self) -> Result<ServiceStatus> {
        self.log.ask("GET /api/v1/disruptor/{pipeline}/service")
    }

    /// Skips the input at which the service has failed, and restarts the service. Every later replay also
    /// skips that input.
    pub fn skip(&self, sequence: i64) -> Result<ServiceStatus> {
        self.operate("POST /api/v1/disruptor/{pipeline}/service/skip", &build!(AtSequence { sequence }))
    }

    /// Accepts that the service's results differ from the recorded results at this sequence, and restarts the
    /// service.
    pub fn accept_divergence(&self, sequence: i64) -> Result<ServiceStatus> {
        let route = "POST /api/v1/disruptor/{pipeline}/service/accept-divergence";
        self.operate(route, &build!(AtSequence { sequence }))
    }

    /// Restarts a failed service on this server from its last snapshot.
    pub fn restart(&self) -> Result<ServiceStatus> {
        self.log.ask("POST /api/v1/disruptor/{pipeline}/service/restart")
    }

    /// Takes a snapshot, and returns once it is stored.
    pub fn snapshot(&self) -> Result<ServiceStatus> {
        let call = self.log.call("POST /api/v1/disruptor/{pipeline}/service/snapshot");
        self.log.client.http.json(&call.extra_time(Duration::from_secs(60)))
    }

    /// Switches all replicas of the service to a version of its behaviour, at the same sequence.
    pub fn upgrade(&self, version: u32) -> Result<ServiceStatus> {
        self.operate("POST /api/v1/disruptor/{pipeline}/service/upgrade", &build!(Upgrade { version }))
    }

    /// Lets a halted channel of the service go on with the messages that its receiver hasn't applied.
    pub fn resume_channel(&self, target: impl Into<String>) -> Result<ServiceStatus> {
        let body = build!(ResumeChannel { target: target.into() });
        self.operate("POST /api/v1/disruptor/{pipeline}/service/resume-channel", &body)
    }

    fn operate(&self, route: &'static str, body: &impl Serialize) -> Result<ServiceStatus> {
        let body = serde_json::to_vec(body).map_err(Error::data)?;
        self.log.client.http.json(&self.log.call(route).body("application/json", &body))
    }
}

impl ServiceRequest<'_> {
    /// Sets the `Idempotency-Key` of a call. A later call with the same id and input gets the same reply and
    /// has no second effect, even after your program or the server restarts.
    pub fn id(self, id: impl Into<String>) -> Self {
        Self { id: Some(id.into()), ..self }
    }

    /// Sets how long the server waits for the reply in each attempt, up to 300 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    /// Makes a query wait until the state includes the call with this sequence, instead of asking a majority.
    pub fn after(mut self, sequence: i64) -> Self {
        self.options.after = Some(sequence.max(STALE));
        self
    }

    /// Makes a query see every call that was answered before, whichever server answers it. This is the
    /// default, and costs a round trip from the leader to a majority.
    pub fn linearizable(mut self) -> Self {
        self.options.after = None;
        self
    }

    /// Lets the server answer a query from its own state, which may lag. That needs no leader.
    pub fn stale(self) -> Self {
        self.after(STALE)
    }

    /// Chooses one of the service's named queries.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.options.name = Some(name.into());
        self
    }

    /// Sends the call, as [`Service::call`] does.
    pub fn call<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Reply<R>> {
        let (log, connection) = (&self.service.log, self.service.connection.of_this_process());
        let is_plain = self.id.is_none() && self.options.timeout.is_none();
        if is_plain && makes_keys(&log.client.http.settings) && connection.wait_for_turn() == Turn::Connection
        {
            return connection.send(input, None)?.wait();
        }
        self.call_bytes("application/json", &json::to_vec(input)?)
    }

    /// Like [`call`](Self::call), but sends these bytes with this content type.
    pub fn call_bytes<R: DeserializeOwned>(&self, media: &str, input: &[u8]) -> Result<Reply<R>> {
        let log = &self.service.log;
        let id = self.id.clone().or_else(|| new_key(&log.client.http.settings));
        log.client.http.json(&call_request(&log.name, id.as_deref(), self.options.timeout).body(media, input))
    }

    /// Sends the query, as [`Service::query`] does.
    pub fn query<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Reply<R>> {
        self.query_bytes(&json::to_vec(query)?)
    }

    /// Like [`query`](Self::query), but sends a query that is already JSON.
    pub fn query_bytes<R: DeserializeOwned>(&self, query: &[u8]) -> Result<Reply<R>> {
        let log = &self.service.log;
        log.client.http.json(&query_request(&log.name, &self.options, query))
    }

    /// Starts the query without waiting for its reply. It travels with the calls, so the leader answers it. It
    /// sees every call that was answered before, and may overtake calls that are still in flight.
    ///
    /// # Errors
    /// Fails like [`Service::send`].
    pub fn send_query<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Pending<R>> {
        self.service.connection.of_this_process().send(query, Some(&self.options))
    }

    /// Like [`send_query`](Self::send_query), for a task on any executor.
    pub async fn query_async<R: DeserializeOwned>(
        &self,
        query: &(impl Serialize + ?Sized),
    ) -> Result<Reply<R>> {
        self.service.connection.of_this_process().send_async(query, Some(&self.options)).await?.await
    }
}
