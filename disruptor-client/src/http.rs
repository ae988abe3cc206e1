//! Single requests: their redirects and errors.

use std::fmt::{self, Write};
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use disruptor_api::{Refusal, build};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::crypto::CryptoProvider;
use serde::de::DeserializeOwned;
use ureq::http::header::{LOCATION, RETRY_AFTER};
use ureq::http::{Request, Response, Uri};
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Body, BodyReader, Proxy, SendBody, Timeout};

use crate::error::{Error, Result, without_credentials};
use crate::fork::Maker;
use crate::instance::LastInstance;
use crate::state::ConnectionState;

/// The characters that are percent-encoded in URLs.
pub(crate) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

pub(crate) const USER_AGENT: &str = concat!("disruptor-client/", env!("CARGO_PKG_VERSION"));

/// The timeout for connecting to the server.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of redirects per request.
pub(crate) const MAX_REDIRECTS: usize = 5;

/// The size of the connection pool. Each concurrent caller needs a connection.
const MAX_IDLE_CONNECTIONS: usize = 256;

/// Sends requests to a server.
pub(crate) struct Http {
    pool: Mutex<Pool>,
    pub(crate) settings: Settings,
    /// The certificates in [`Settings::ca`].
    pub(crate) roots: Option<Vec<Certificate<'static>>>,
    pub(crate) uses_proxy: bool,
    /// The cluster leader to which the server last redirected a write request.
    leader: Mutex<Option<String>>,
}

/// The idle connections of one process.
struct Pool {
    maker: Maker,
    agent: Agent,
}

/// What a client sends as its token.
#[derive(Clone)]
pub(crate) enum Token {
    None,
    Fixed(String),
    Function(Arc<dyn Fn() -> Result<String, String> + Send + Sync>),
}

/// A callback that gets the name of a service, and the new state of a connection to it.
type OnState = Arc<dyn Fn(&str, &ConnectionState) + Send + Sync>;

/// A callback that runs before the client waits to retry.
type OnWait = Arc<dyn Fn(&Error) + Send + Sync>;

/// What a [`Builder`](crate::Builder) sets.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) url: String,
    pub(crate) other_urls: Vec<String>,
    pub(crate) token: Token,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) timeout: Duration,
    pub(crate) retry_for: Duration,
    pub(crate) makes_keys: bool,
    pub(crate) silence: Duration,
    pub(crate) on_wait: Option<OnWait>,
    pub(crate) on_state: Option<OnState>,
}

impl Settings {
    /// How long a session tries to leave: one silence to notice a dead server, and one to reach another.
    pub(crate) fn leave_timeout(&self) -> Duration {
        self.silence.saturating_mul(2)
    }
}

/// A request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Call<'a> {
    method: &'static str,
    pub(crate) path: String,
    pub(crate) headers: Vec<(&'a str, &'a str)>,
    body: &'a [u8],
    /// Whether the request is idempotent.
    pub(crate) is_idempotent: bool,
    /// Extra time that the server may take in addition to the timeout.
    extra_time: Duration,
    /// Where to record the instance of the pipeline that responds.
    pub(crate) instance: Option<LastInstance>,
}

impl<'a> Call<'a> {
    /// Creates a request for a route, spelled as in `openapi.json`. `names` has a value for each placeholder.
    /// A test searches the source for routes, so each route must be a single string literal.
    pub(crate) fn new(route: &'static str, names: &[&str]) -> Self {
        let (method, template) = route.split_once(' ').expect("a method and a path");
        let (mut path, mut names) = (String::new(), names.iter());
        for segment in template.split('/').skip(1) {
            path.push('/');
            if segment.starts_with('{') {
                path.extend(utf8_percent_encode(names.next().expect("a name"), ESCAPED));
            } else {
                path.push_str(segment);
            }
        }
        Self::raw(method, path)
    }

    pub(crate) fn raw(method: &'static str, path: String) -> Self {
        Self { method, path, is_idempotent: method != "POST", ..Self::default() }
    }

    /// Appends a parameter, if it has a value.
    pub(crate) fn query(mut self, name: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            let _ =
                write!(self.path, "{separator}{name}={}", utf8_percent_encode(&value.to_string(), ESCAPED));
        }
        self
    }

    pub(crate) fn flag(self, name: &str, is_set: bool) -> Self {
        self.query(name, is_set.then_some(true))
    }

    pub(crate) fn extra_time(self, extra_time: Duration) -> Self {
        Self { extra_time, ..self }
    }

    /// Tells the server how long to wait, and lets the response take that much longer.
    pub(crate) fn timeout(self, timeout: Option<Duration>) -> Self {
        self.query("timeout", timeout.map(|it| it.as_secs_f64())).extra_time(timeout.unwrap_or_default())
    }

    pub(crate) fn idempotent(self) -> Self {
        Self { is_idempotent: true, ..self }
    }

    pub(crate) fn body(mut self, media: &'a str, body: &'a [u8]) -> Self {
        self.headers.push(("content-type", media));
        Self { body, ..self }
    }
}

/// A response whose body hasn't been read yet.
pub(crate) type HttpResponse = Response<Body>;

impl Http {
    pub(crate) fn new(mut settings: Settings) -> Result<Self> {
        let uri = complete_url(&mut settings.url)?;
        settings.other_urls.iter_mut().try_for_each(|url| complete_url(url).map(drop))?;
        // Requests to this machine bypass any proxy.
        let proxy = if is_here(&uri) { None } else { Proxy::try_from_env() };
        let uses_proxy = proxy.as_ref().is_some_and(|proxy| !proxy.is_no_proxy(&uri));
        let roots = settings.ca.as_deref().map(certificates).transpose()?;
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(crypto());
        let tls = roots.iter().fold(tls, |tls, roots| tls.root_certs(RootCerts::new_with_certs(roots)));
        let config = Agent::config_builder()
            .proxy(proxy)
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_connections(MAX_IDLE_CONNECTIONS)
            .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(settings.timeout))
            .timeout_per_write(Some(settings.timeout))
            .user_agent(USER_AGENT)
            .tls_config(tls.build());
        let pool = Mutex::new(Pool { maker: Maker::this_process(), agent: config.build().new_agent() });
        Ok(Self { pool, settings, roots, uses_proxy, leader: Mutex::default() })
    }

    fn agent(&self) -> Agent {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        // A fork that used its parent's sockets could read the responses to the parent's requests.
        if pool.maker.is_ancestor() {
            *pool = Pool { maker: Maker::this_process(), agent: pool.agent.config().new_agent() };
        }
        pool.agent.clone()
    }

    /// Returns the value of the header `Authorization`.
    pub(crate) fn authorization(&self) -> Result<Option<String>> {
        let token = match &self.settings.token {
            Token::None => return Ok(None),
            Token::Fixed(token) => token.clone(),
            Token::Function(fetch) => fetch().map_err(|reason| {
                Error::unreachable(
                    &self.settings.url,
                    format!("the function for the token has failed: {reason}"),
                )
            })?,
        };
        // A token from a file ends with a line break.
        Ok(Some(format!("Bearer {}", token.trim())))
    }

    /// Sends a request once.
    pub(crate) fn attempt(&self, call: &Call<'_>) -> Result<HttpResponse> {
        let response = self.attempt_unchecked(call)?;
        call.instance.iter().for_each(|instance| instance.update(&response));
        self.check(response)
    }

    /// Sends a request to the server, following redirects to the cluster's leader. Any HTTP status counts as
    /// success.
    pub(crate) fn attempt_unchecked(&self, call: &Call<'_>) -> Result<HttpResponse> {
        let leader = || self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        // Cluster commands, such as a promotion, and these service commands act on the server that receives
        // them. They must therefore never be sent to the cached leader.
        let is_local =
            ["/service/restart", "/service/accept-divergence"].iter().any(|it| call.path.ends_with(it));
        let is_for_leader = call.method != "GET" && !call.path.starts_with("/api/v1/cluster") && !is_local;
        let known = if is_for_leader { leader().clone() } else { None };
        let was_known = known.is_some();
        let mut url = format!("{}{}", known.as_deref().unwrap_or(&self.settings.url), call.path);
        for _ in 0..=MAX_REDIRECTS {
            let response = self.attempt_at(&url, call, None);
            // The cached leader has failed, and may no longer be the leader. Forget it, so that the next
            // attempt goes to the configured server.
            if was_known && response.as_ref().map_or(true, |response| response.status().is_server_error()) {
                *leader() = None;
            }
            let response = response?;
            if !matches!(response.status().as_u16(), 307 | 308) {
                return Ok(response);
            }
            url = self.redirected(&url, &response)?;
            if let Some(base) = url.strip_suffix(&call.path).filter(|_| is_for_leader) {
                *leader() = Some(base.to_owned());
            }
        }
        *leader() = None;
        Err(self.wrong(format!("it redirects a request more than {MAX_REDIRECTS} times")))
    }

    /// Sends a request once, and streams its body from a reader. Redirects aren't followed.
    #[cfg(unix)] // for backups
    pub(crate) fn upload(&self, call: &Call<'_>, body: &mut dyn Read) -> Result<HttpResponse> {
        self.check(self.attempt_at(&format!("{}{}", self.settings.url, call.path), call, Some(body))?)
    }

    fn attempt_at(
        &self,
        url: &str,
        call: &Call<'_>,
        streamed: Option<&mut dyn Read>,
    ) -> Result<HttpResponse> {
        let mut request = Request::builder().method(call.method).uri(url);
        for (name, value) in &call.headers {
            request = request.header(*name, *value);
        }
        if let Some(authorization) = self.authorization()? {
            request = request.header("authorization", authorization);
        }
        let agent = self.agent();
        let retries = self.settings.timeout.saturating_add(call.extra_time);
        let sent = if let Some(body) = streamed {
            let request = request.body(SendBody::from_reader(body)).map_err(unsendable)?;
            agent.run(agent.configure_request(request).timeout_per_read(Some(retries)).build())
        } else if call.method == "GET" || call.method == "DELETE" {
            let request = request.body(()).map_err(unsendable)?;
            agent.run(agent.configure_request(request).timeout_per_read(Some(retries)).build())
        } else {
            let request = request.body(call.body).map_err(unsendable)?;
            agent.run(agent.configure_request(request).timeout_per_read(Some(retries)).build())
        };
        sent.map_err(|error| self.unreachable(&error))
    }

    /// Returns the URL to which a response redirects.
    pub(crate) fn redirected<B>(&self, from: &str, response: &Response<B>) -> Result<String> {
        let to = response.headers().get(LOCATION).and_then(|to| to.to_str().ok()).unwrap_or_default();
        let (scheme, rest) = from.split_once("://").unwrap_or(("http", from));
        let to = match to {
            path if path.starts_with('/') && !path.starts_with("//") => {
                format!("{scheme}://{}{path}", rest.split('/').next().unwrap_or(rest))
            }
            to => to.to_owned(),
        };
        // Never downgrade from HTTPS, which would expose the token.
        let is_safe = to.starts_with("https://") || to.starts_with("http://") && scheme == "http";
        if is_safe { Ok(to) } else { Err(self.wrong(format!("it redirects to `{}`", to.escape_debug()))) }
    }

    /// Turns any status of 300 or above into an error.
    fn check(&self, mut response: HttpResponse) -> Result<HttpResponse> {
        if response.status().is_success() {
            return Ok(response);
        }
        let text = self.text(&mut response)?;
        Err(self.refusal(&response, &text))
    }

    /// Extracts the error from a response.
    pub(crate) fn refusal<B>(&self, response: &Response<B>, text: &str) -> Error {
        let status = response.status();
        let retry = response.headers().get(RETRY_AFTER).and_then(|after| after.to_str().ok()?.parse().ok());
        let sent = serde_json::from_str(text).ok().filter(|refusal: &Refusal| refusal.status > 0);
        let mut refusal = sent.unwrap_or_else(|| {
            build!(Refusal {
                status: status.as_u16(),
                detail: format!(
                    "{} responded with `{status}`, but that response isn't from a disruptor server",
                    without_credentials(&self.settings.url)
                ),
                help: Some("check the URL, and any proxy in between".to_owned()),
            })
        });
        refusal.retry_after = retry.map(Duration::from_secs);
        refusal.into()
    }

    /// Reads a response to its end.
    pub(crate) fn text(&self, response: &mut HttpResponse) -> Result<String> {
        let read = response.body_mut().with_config().limit(u64::MAX).read_to_string();
        read.map_err(|error| self.unreachable(&error))
    }

    /// Reads JSON that the server has sent.
    pub(crate) fn parse<T: DeserializeOwned>(&self, text: &[u8]) -> Result<T> {
        serde_json::from_slice(text).map_err(|error| self.wrong(error.to_string()))
    }

    pub(crate) fn wrong(&self, reason: String) -> Error {
        Error::Answer { url: without_credentials(&self.settings.url), reason }
    }

    fn unreachable(&self, error: &ureq::Error) -> Error {
        let reason = match error {
            ureq::Error::Io(error) => error.to_string(),
            ureq::Error::HostNotFound => "the host name can't be resolved".to_owned(),
            ureq::Error::Timeout(_) => no_response(self.settings.timeout),
            other => other.to_string(),
        };
        let was_sent = match error {
            ureq::Error::HostNotFound
            | ureq::Error::ConnectionFailed
            | ureq::Error::Timeout(Timeout::Connect | Timeout::Resolve) => false,
            ureq::Error::Io(error) => error.kind() != io::ErrorKind::ConnectionRefused,
            _ => true,
        };
        Error::Unreachable { url: without_credentials(&self.settings.url), reason, was_sent, stored: 0 }
    }

    /// Returns the error for a connection that broke in the middle of a response.
    pub(crate) fn broken(&self, error: &io::Error) -> Error {
        Error::unreachable(&self.settings.url, error.to_string()).after_sending()
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http").field("url", &without_credentials(&self.settings.url)).finish_non_exhaustive()
    }
}

/// Returns the reason for a timeout.
pub(crate) fn no_response(timeout: Duration) -> String {
    format!("no response within {} seconds", timeout.as_secs_f64())
}

/// Adds the default scheme to a server's URL, and checks the result. The default is HTTPS beyond loopback,
/// because the first request already has the token.
fn complete_url(url: &mut String) -> Result<Uri> {
    let base = url.trim_end_matches('/');
    *url = match format!("http://{base}") {
        _ if base.contains("://") => base.to_owned(),
        plain if plain.parse().is_ok_and(|uri| is_here(&uri)) => plain,
        _ => format!("https://{base}"),
    };
    let is_usable = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    url.parse().ok().filter(is_usable).ok_or_else(|| Error::Settings {
        text: format!("`{}` isn't the address of a server", without_credentials(url)),
        help: "write it like `http://127.0.0.1:8080`",
    })
}

fn is_here(uri: &Uri) -> bool {
    let host = host_of(uri);
    host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

/// Returns the host without the brackets of an IPv6 address.
pub(crate) fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(crate) fn crypto() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "the other provider takes minutes to build")]
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(crate) fn unsendable(error: impl fmt::Display) -> Error {
    Error::Settings {
        text: format!("the request can't be sent: {error}"),
        help: "a token or an id contains non-ASCII characters or line breaks",
    }
}

/// Returns a reader for the body of a response, which may stream indefinitely.
pub(crate) fn reader(response: HttpResponse) -> BodyReader<'static> {
    response.into_body().into_with_config().limit(u64::MAX).reader()
}

fn certificates(file: &Path) -> Result<Vec<Certificate<'static>>> {
    let wrong = |reason: &dyn fmt::Display| Error::Settings {
        text: format!("cannot use {} as certificates: {reason}", file.display()),
        help: "a PEM file is needed: it begins with `-----BEGIN CERTIFICATE-----`",
    };
    let text = std::fs::read(file).map_err(|error| wrong(&error))?;
    let mut found = vec![];
    for item in parse_pem(&text) {
        if let PemItem::Certificate(one) = item.map_err(|error| wrong(&error))? {
            found.push(one);
        }
    }
    if found.is_empty() { Err(wrong(&"it has none")) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_scheme_is_encrypted_beyond_loopback() {
        for (address, scheme) in [
            ("localhost:8080", "http"),
            ("[::1]:8080/", "http"),
            ("10.0.0.1:8080", "https"),
            ("events.example", "https"),
            ("http://events.example", "http"),
        ] {
            let uri = complete_url(&mut address.to_owned()).expect("an address");
            assert_eq!(uri.scheme_str(), Some(scheme), "{address}");
        }
    }

    #[test]
    fn names_and_values_cannot_leave_their_place_in_the_url() {
        let call = Call::new("GET /api/v1/disruptor/{pipeline}/events", &["a/../b?c"]);
        let call = call.query("from", Some(5)).query("after", None::<&str>).query("key", Some("a&b"));
        assert_eq!(call.path, "/api/v1/disruptor/a%2F..%2Fb%3Fc/events?from=5&key=a%26b");
    }
}
