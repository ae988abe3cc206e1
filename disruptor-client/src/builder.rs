//! The settings of a client.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::client::Client;
use crate::error::Error;
use crate::http::{Http, Settings};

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
    pub fn new(url: impl AsRef<str>) -> Result<Self, Error> {
        Self::builder(url).build()
    }

    /// Returns a builder, to configure the client before creating it.
    pub fn builder(url: impl AsRef<str>) -> Builder {
        Builder(Settings {
            url: url.as_ref().to_owned(),
            other_urls: Vec::new(),
            token: None,
            ca: None,
            timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(30),
            makes_keys: true,
            on_wait: None,
        })
    }
}

impl Builder {
    /// Sets the token. The client sends it to the server, and also to any other server of the cluster to
    /// which a request is redirected.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self(Settings { token: Some(token.into()), ..self.0 })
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

    /// Creates the client. It connects on the first call.
    ///
    /// # Errors
    /// Returns [`Error::Settings`] if the URL or the certificates are invalid.
    pub fn build(self) -> Result<Client, Error> {
        Ok(Client { http: Arc::new(Http::new(self.0)?), connections: Arc::default() })
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("url", &self.0.url).finish_non_exhaustive()
    }
}
