//! Upgrades a connection to a WebSocket, or relays the WebSocket to another server.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;

use super::connection::CONNECTION_BYTES;
use super::problem::{ApiError, Result};

/// The headers of a handshake's request and response.
pub(super) const HEADERS: [HeaderName; 5] =
    [CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE];

pub(super) const VERSION: HeaderValue = HeaderValue::from_static("13");

const RELAY_BUFFER_BYTES: usize = 16 << 10;

/// The memory of a relay: the connection to the other server, and a buffer for each direction.
pub(super) const RELAY_BYTES: usize = CONNECTION_BYTES + 2 * RELAY_BUFFER_BYTES;

/// What a WebSocket's handshake needs from a request, beside its headers.
pub(crate) struct Handshake(Request<Option<OnUpgrade>>);

impl<S: Sync> FromRequestParts<S> for Handshake {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let mut request = Request::new(parts.extensions.remove());
        (*request.method_mut(), *request.version_mut()) = (parts.method.clone(), parts.version);
        Ok(Self(request))
    }
}

impl Handshake {
    /// Returns the response that switches protocols, and the connection once it has been sent.
    pub(super) fn accept(mut self, headers: &HeaderMap) -> Result<(Response, OnUpgrade)> {
        self.0.headers_mut().clone_from(headers);
        let error = match (create_response_with_body(&self.0, Body::empty), self.0.into_body()) {
            (Ok(response), Some(upgrade)) => return Ok((response, upgrade)),
            (Ok(_), None) => Error::Protocol(ProtocolError::WrongHttpVersion),
            (Err(error), _) => error,
        };
        let help = match error {
            _ if has_other_version(headers) => "use version 13 of the protocol, which RFC 6455 defines",
            Error::Protocol(ProtocolError::InvalidSecWebSocketKey) => "send 16 random bytes in base64",
            _ => "a proxy must use HTTP/1.1, and forward the Upgrade and Connection headers",
        };
        Err(ApiError::bad_request(format!("cannot open a WebSocket: {error}")).help(help))
    }
}

/// Whether a request asks for a WebSocket version other than [`VERSION`]. The response that rejects it must
/// then name the supported version (RFC 6455, section 4.2.2).
pub(super) fn has_other_version(headers: &HeaderMap) -> bool {
    headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version != VERSION)
}

/// Copies bytes in both directions, until the other server closes its connection or either side fails.
pub(super) async fn relay(client: OnUpgrade, server: OnUpgrade) {
    use tokio::io::{AsyncWriteExt, BufReader, copy_buf, split};
    let (Ok(client), Ok(server)) = tokio::join!(client, server) else { return };
    let (from_client, mut to_client) = split(TokioIo::new(client));
    let (from_server, mut to_server) = split(TokioIo::new(server));
    let mut from_client = BufReader::with_capacity(RELAY_BUFFER_BYTES, from_client);
    let mut from_server = BufReader::with_capacity(RELAY_BUFFER_BYTES, from_server);
    let upload = async {
        // When the client's input ends or fails, pass the end on. The other server then closes its side.
        let _ = copy_buf(&mut from_client, &mut to_server).await;
        let _ = to_server.shutdown().await;
        // The other server may still send, so only the other direction ends the relay.
        std::future::pending().await
    };
    tokio::select! {
        () = upload => {}
        _ = copy_buf(&mut from_server, &mut to_client) => {}
    }
}
