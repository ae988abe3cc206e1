//! The settings of a client.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::client::Client;
use crate::error::{Error, Result, without_credentials};
use crate::http::{Http, Settings, Token};
use crate::state::ConnectionState;

/// Servers send no more heartbeats than this silence needs.
const MIN_SILENCE: Duration = Duration::from_millis(500);

/// The settings of a [`Client`].
///
/// ```
/// use std::time::Duration;
/// use disruptor_client::Client;
///
/// let client = Client::builder("https://events.example.com")
///     .token("secret")
///     .retry_for(Duration::from_secs(300))
///     .build()?;
/// # Ok::<(), disruptor_client::Error>(())
/// ```
#[derive(Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct Builder(Settings);

impl Client {
    /// Creates a client for the server at this URL, such as `http://127.0.0.1:8080`.
    ///
    /// # Errors
    /// Fails like [`Builder::build`].
    pub fn new(url: impl AsRef<str>) -> Result<Self> {
        Self::builder(url).build()
    }

    /// Returns a builder, to configure the client before creating it.
    pub fn builder(url: impl AsRef<str>) -> Builder {
        Builder(Settings {
            url: url.as_ref().to_owned(),
            other_urls: Vec::new(),
            token: Token::None,
            ca: None,
            timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(30),
            makes_keys: true,
            silence: Duration::from_secs(2),
            on_wait: None,
            on_state: None,
        })
    }
}

impl Builder {
    /// Sets the token. The client sends it to the server, and also to any other server of the cluster to
    /// which a request is redirected.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self(Settings { token: Token::Fixed(token.into()), ..self.0 })
    }

    /// Sets a function that returns the token, such as a user's ticket, which expires. It runs for each request
    /// over HTTP, and for each attempt to connect to a service. Its errors are retried.
    pub fn token_with<E: fmt::Display>(
        self,
        fetch: impl Fn() -> Result<String, E> + Send + Sync + 'static,
    ) -> Self {
        let fetch = move || fetch().map_err(|error| error.to_string());
        Self(Settings { token: Token::Function(Arc::new(fetch)), ..self.0 })
    }

    /// Names further servers of the same cluster. The connection to a [`Service`](crate::Service) tries them in
    /// turn when its server fails, so that calls survive the loss of any one server. They also get the token.
    pub fn other_servers(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self(Settings { other_urls: urls.into_iter().map(|url| url.as_ref().to_owned()).collect(), ..self.0 })
    }

    /// Trusts only the certificates in this PEM file, for a server with a self-signed certificate or a
    /// private CA.
    pub fn ca(self, file: impl AsRef<Path>) -> Self {
        Self(Settings { ca: Some(file.as_ref().to_owned()), ..self.0 })
    }

    /// Sets the idle timeout: how long the client waits while no data arrives. The default is 30 seconds. A
    /// transfer that makes progress may take longer.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self(Settings { timeout, ..self.0 })
    }

    /// Sets after how long without a heartbeat the connection to a [`Service`](crate::Service) tries another
    /// server. The default is 2 seconds, and the minimum is half a second.
    pub fn silence(self, silence: Duration) -> Self {
        Self(Settings { silence: silence.max(MIN_SILENCE), ..self.0 })
    }

    /// Sets how long a request is retried while the server is unreachable or busy. The default is 30 seconds;
    /// with zero, the first failure is returned.
    ///
    /// A request is only retried if it can't take effect twice. For this reason, each publish request gets an
    /// idempotency key.
    pub fn retry_for(self, time: Duration) -> Self {
        Self(Settings { retry_for: time, ..self.0 })
    }

    /// Sets whether to generate an idempotency key for publish requests that have no
    /// [id](crate::Message::id). The default is `true`. The key is stored with each event, as its `id`.
    /// Without a key, a request whose response was lost isn't retried.
    pub fn keys(self, wanted: bool) -> Self {
        Self(Settings { makes_keys: wanted, ..self.0 })
    }

    /// Sets a callback that receives the error each time the client waits to retry a request.
    pub fn on_wait(self, call: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        Self(Settings { on_wait: Some(Arc::new(call)), ..self.0 })
    }

    /// Sets a callback that gets the name of a service, and each new state of a connection to it. It runs on the
    /// connection's thread, so it must not wait for a call.
    pub fn on_state(self, call: impl Fn(&str, &ConnectionState) + Send + Sync + 'static) -> Self {
        Self(Settings { on_state: Some(Arc::new(call)), ..self.0 })
    }

    /// Creates the client. It connects on the first call.
    ///
    /// # Errors
    /// Returns [`Error::Settings`] if the URL or the certificates are invalid.
    pub fn build(self) -> Result<Client> {
        Ok(Client { http: Arc::new(Http::new(self.0)?), connections: Arc::default() })
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("url", &without_credentials(&self.0.url)).finish_non_exhaustive()
    }
}
