//! An HTTP client that calls only allowed targets, reuses its connection, and reports at which point a
//! request failed.

use std::io::{self, ErrorKind, Read};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use ureq::Agent;
use ureq::config::Config;
use ureq::http::{HeaderMap, Method, Request, Response, Uri};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{ConnectionDetails, Connector, DefaultConnector, NextTimeout, Transport};

use crate::outgoing::http_config;
use crate::stages::targets::Origin;
use crate::stages::{LivePermissions, Permissions};
use crate::util::lock;

/// The maximum number of bytes read from a response's body. The connection can be reused only if the whole
/// body was read.
const MAX_BODY_BYTES: u64 = 1 << 20;

/// The number of bytes of a response's body that are kept for error messages.
const MAX_KEPT_BYTES: u64 = 4 << 10;

/// The timeout for reading the body. The status code has already decided the outcome of the events.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a connection has to stay open to show that the target is up. A TCP proxy without a backend, such
/// as Docker's, accepts connections and closes them at once.
const VERIFY_TIME: Duration = Duration::from_millis(250);

/// Why a request has no response.
#[derive(Debug)]
pub(super) enum Error {
    /// No connection could be established. The failure doesn't depend on the request.
    Unreachable(String),
    /// The request was sent, and the response didn't come in time.
    Timeout,
    /// The connection closed during the request. The next request uses a verified connection.
    Broken {
        reason: String,
        /// Whether the connection was new, and the client had checked that it stayed open before sending the
        /// request.
        is_verified: bool,
    },
}

#[derive(Debug)]
pub(super) struct Client {
    agent: Agent,
    live: LivePermissions,
    /// The permissions with which `agent` connects.
    permissions: Arc<Permissions>,
    timeout: Duration,
    state: Arc<Mutex<State>>,
}

/// The state that the client shares with its connector.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// Whether to check that a new connection stays open before using it. Set when a connection breaks, and
    /// cleared by the next response.
    must_verify_new_connections: bool,
    /// Stays set if connecting fails. ureq's errors don't say in which phase they happened.
    is_connecting: bool,
}

impl Client {
    pub(super) fn new(live: LivePermissions, timeout: Duration) -> Self {
        let permissions = live.get();
        let config = http_config(&permissions.authorities, timeout).timeout_recv_body(Some(BODY_TIMEOUT));
        let state = Arc::<Mutex<State>>::default();
        // After a connection has broken, the connector waits for `verify_time` to see whether a new one stays
        // open. That wait counts against the request's `timeout`, so it is limited to a quarter of that.
        let verify_time = VERIFY_TIME.min(timeout / 4);
        let connector = AllowedOnly {
            permissions: Arc::clone(&permissions),
            verify_time,
            state: Arc::clone(&state),
            inner: DefaultConnector::default(),
        };
        Self {
            agent: Agent::with_parts(config.build(), connector, NoLookup),
            live,
            permissions,
            timeout,
            state,
        }
    }

    /// Sends a request, and returns the response with the beginning of its body.
    pub(super) fn post(
        &mut self,
        url: &Uri,
        headers: HeaderMap,
        body: &[u8],
    ) -> Result<Response<Vec<u8>>, Error> {
        if !Arc::ptr_eq(&self.permissions, &self.live.get()) {
            // An open connection may lead to an address that is no longer allowed.
            *self = Self::new(self.live.clone(), self.timeout);
        }
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url.clone();
        *request.headers_mut() = headers;
        let sent = self.agent.run(request);
        let mut state = lock(&self.state);
        // `AllowedOnly::connect` sets `is_connecting`, and clears it only on success.
        let failed_to_connect = std::mem::take(&mut state.is_connecting);
        match sent {
            Ok(response) => {
                // The target is up, so stop checking that new connections stay open.
                state.must_verify_new_connections = false;
                Ok(response.map(read_beginning))
            }
            Err(error) if failed_to_connect => Err(Error::Unreachable(error.to_string())),
            Err(ureq::Error::Timeout(_)) => Err(Error::Timeout),
            Err(ureq::Error::Io(error)) if is_disconnect(&error) => {
                // From now on, `AllowedOnly::connect` verifies that a new connection stays open. If the flag
                // was set already, the connection that has just broken had passed that check.
                let is_verified = state.must_verify_new_connections;
                state.must_verify_new_connections = true;
                Err(Error::Broken { reason: error.to_string(), is_verified })
            }
            // Report any other error, such as a response that isn't HTTP, as `Unreachable` too. The failure
            // then doesn't count against the events in the request.
            Err(error) => Err(Error::Unreachable(error.to_string())),
        }
    }
}

/// Returns the beginning of a response's body. The rest is read and discarded, up to `MAX_BODY_BYTES`,
/// because the connection can be reused only after the whole body. Errors are ignored, because the status has
/// already decided the outcome.
fn read_beginning(body: ureq::Body) -> Vec<u8> {
    let mut beginning = Vec::new();
    let mut reader = body.into_reader().take(MAX_BODY_BYTES);
    if reader.by_ref().take(MAX_KEPT_BYTES).read_to_end(&mut beginning).is_ok() {
        let _ = io::copy(&mut reader, &mut io::sink());
    }
    beginning
}

fn is_disconnect(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    [BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof].contains(&error.kind())
}

/// Defers the DNS lookup to [`AllowedOnly`]. Otherwise ureq would start a lookup thread before each request,
/// even when it already has a connection.
#[derive(Debug)]
struct NoLookup;

impl Resolver for NoLookup {
    fn resolve(&self, _: &Uri, _: &Config, _: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
        Ok(self.empty())
    }
}

/// Resolves an allowed host name, and connects to a resolved address that is also allowed.
#[derive(Debug)]
struct AllowedOnly {
    permissions: Arc<Permissions>,
    verify_time: Duration,
    state: Arc<Mutex<State>>,
    inner: DefaultConnector,
}

impl AllowedOnly {
    /// Resolves the host of a request, and returns the addresses that stages may connect to. Fails if the
    /// host isn't allowed, or none of its addresses is.
    fn resolve_allowed(&self, details: &ConnectionDetails<'_>) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let refused = |text: String| io::Error::new(ErrorKind::PermissionDenied, text);
        let origin = Origin::of(details.uri).map_err(refused)?;
        self.permissions.targets.check(&origin).map_err(refused)?;
        let found = DefaultResolver::default().resolve(details.uri, details.config, details.timeout)?;
        // Start with an empty list. ureq creates one only through a `Resolver`, and any resolver will do.
        let mut allowed = NoLookup.empty();
        for address in self.permissions.targets.allowed_addresses(&origin, &found).map_err(refused)? {
            allowed.push(address);
        }
        Ok(allowed)
    }
}

impl Connector for AllowedOnly {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        // On an error below, `is_connecting` stays true. `Client::post` then knows that connecting has
        // failed.
        lock(&self.state).is_connecting = true;
        // `details` has no addresses, because ureq was given the resolver `NoLookup`.
        let resolved = ConnectionDetails {
            addrs: self.resolve_allowed(details)?,
            current_time: Arc::clone(&details.current_time),
            run_connector: Arc::clone(&details.run_connector),
            register_shutdown: Arc::clone(&details.register_shutdown),
            ..*details
        };
        let mut transport = self.inner.connect(&resolved, None)?.ok_or(ureq::Error::ConnectionFailed)?;
        // A proxy without a backend accepts connections, and closes them at once. So if an earlier connection
        // has broken, check that this one stays open. With TLS, the handshake already proves that the target
        // is up.
        if lock(&self.state).must_verify_new_connections && !transport.is_tls() {
            thread::sleep(self.verify_time);
            if !transport.is_open() {
                return Err(io::Error::other("it closes connections before a request is sent").into());
            }
        }
        lock(&self.state).is_connecting = false;
        Ok(Some(transport))
    }
}
