//! Calling, querying and operating a service.

use std::time::Duration;

use disruptor_api::{AtSequence, Reply, ServiceStatus, Upgrade, build};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::error::Error;
use crate::http::Call;
use crate::pipeline::Pipeline;
use crate::publish::new_key;

/// A handle to a service on a server.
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
}

/// Sets the options of one call or query, and sends it.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent yet"]
pub struct ServiceRequest<'a> {
    service: &'a Service,
    id: Option<String>,
    timeout: Option<Duration>,
    after: Option<i64>,
}

impl Client {
    /// Returns a handle to the service with this name, without checking that it exists.
    #[must_use]
    pub fn service(&self, name: impl Into<String>) -> Service {
        Service { log: self.pipeline(name) }
    }
}

impl Service {
    /// Sends an input to the service, and returns the reply once the input is durable. The call carries an
    /// idempotency key, so the client retries it safely.
    pub fn call<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Reply<R>, Error> {
        self.request().call(input)
    }

    /// Reads the service's state without writing to its log.
    pub fn query<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Reply<R>, Error> {
        self.request().query(query)
    }

    /// Returns a builder for a call or query with options, such as an id or a timeout.
    pub fn request(&self) -> ServiceRequest<'_> {
        ServiceRequest { service: self, id: None, timeout: None, after: None }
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

    /// Returns the state of the service on this server.
    pub fn status(&self) -> Result<ServiceStatus, Error> {
        self.log.client.http.json(&self.log.call("GET /api/v1/disruptor/{pipeline}/service"))
    }

    /// Skips the input at which the service has failed, and restarts the service. Every later replay also
    /// skips that input.
    pub fn skip(&self, sequence: i64) -> Result<ServiceStatus, Error> {
        self.operate("POST /api/v1/disruptor/{pipeline}/service/skip", &build!(AtSequence { sequence }))
    }

    /// Accepts that the service's results differ from the recorded results at this sequence, and restarts the
    /// service.
    pub fn accept_divergence(&self, sequence: i64) -> Result<ServiceStatus, Error> {
        let route = "POST /api/v1/disruptor/{pipeline}/service/accept-divergence";
        self.operate(route, &build!(AtSequence { sequence }))
    }

    /// Restarts a failed service on this server from its last snapshot.
    pub fn restart(&self) -> Result<ServiceStatus, Error> {
        self.log.client.http.json(&self.log.call("POST /api/v1/disruptor/{pipeline}/service/restart"))
    }

    /// Takes a snapshot, and returns once it is stored.
    pub fn snapshot(&self) -> Result<ServiceStatus, Error> {
        let mut call = self.log.call("POST /api/v1/disruptor/{pipeline}/service/snapshot");
        call.extra_time = Duration::from_secs(60);
        self.log.client.http.json(&call)
    }

    /// Switches all replicas of the service to a version of its behaviour, at the same sequence.
    pub fn upgrade(&self, version: u32) -> Result<ServiceStatus, Error> {
        self.operate("POST /api/v1/disruptor/{pipeline}/service/upgrade", &build!(Upgrade { version }))
    }

    fn operate(&self, route: &'static str, body: &impl Serialize) -> Result<ServiceStatus, Error> {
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
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Makes a query wait until the state includes the call with this sequence. Use this option to read your
    /// own writes from a standby.
    pub fn after(self, sequence: i64) -> Self {
        Self { after: Some(sequence), ..self }
    }

    /// Sends the call, as [`Service::call`] does.
    pub fn call<R: DeserializeOwned>(&self, input: &(impl Serialize + ?Sized)) -> Result<Reply<R>, Error> {
        self.call_bytes("application/json", &serde_json::to_vec(input).map_err(Error::data)?)
    }

    /// Like [`call`](Self::call), but sends these bytes with this content type.
    pub fn call_bytes<R: DeserializeOwned>(&self, media: &str, input: &[u8]) -> Result<Reply<R>, Error> {
        let log = &self.service.log;
        let id = self.id.clone().or_else(|| new_key(&log.client.http.settings));
        let mut call =
            self.with_timeout(log.call("POST /api/v1/disruptor/{pipeline}/call")).body(media, input);
        call.headers.extend(id.as_deref().map(|id| ("idempotency-key", id)));
        call.is_idempotent = id.is_some();
        log.client.http.json(&call)
    }

    /// Sends the query, as [`Service::query`] does.
    pub fn query<R: DeserializeOwned>(&self, query: &(impl Serialize + ?Sized)) -> Result<Reply<R>, Error> {
        self.query_bytes(&serde_json::to_vec(query).map_err(Error::data)?)
    }

    /// Like [`query`](Self::query), but sends a query that is already JSON.
    pub fn query_bytes<R: DeserializeOwned>(&self, query: &[u8]) -> Result<Reply<R>, Error> {
        let log = &self.service.log;
        let call = self.with_timeout(log.call("POST /api/v1/disruptor/{pipeline}/query"));
        let call = call.query(&[("after", self.after.map(|sequence| sequence.to_string()))]);
        log.client.http.json(&call.body("application/json", query).idempotent())
    }

    fn with_timeout<'a>(&self, call: Call<'a>) -> Call<'a> {
        let mut call = call.query(&[("timeout", self.timeout.map(|it| it.as_secs_f64().to_string()))]);
        call.extra_time = self.timeout.unwrap_or_default();
        call
    }
}
