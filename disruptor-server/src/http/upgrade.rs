//! Upgrades a connection to a WebSocket, or relays the WebSocket to another server.

use axum::extract::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::connection::CONNECTION_BYTES;
use super::problem::ApiError;

/// The headers of a handshake's request and response.
pub(super) const HEADERS: [HeaderName; 5] =
    [CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE];

pub(super) const VERSION: HeaderValue = HeaderValue::from_static("13");

/// RFC 6455, section 4.2.1.
const KEY_BYTES: usize = 16;

const RELAY_BUFFER_BYTES: usize = 16 << 10;

/// The memory of a relay: the connection to the other server, and a buffer for each direction.
pub(super) const RELAY_BYTES: usize = CONNECTION_BYTES + 2 * RELAY_BUFFER_BYTES;

/// Returns the response to a valid handshake with these headers.
pub(super) fn switch_protocols(headers: &HeaderMap) -> Response {
    let key = derive_accept_key(headers.get(SEC_WEBSOCKET_KEY).map_or(&[][..], HeaderValue::as_bytes));
    let headers = [(CONNECTION, "upgrade"), (UPGRADE, "websocket"), (SEC_WEBSOCKET_ACCEPT, &key)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Refuses an invalid handshake.
pub(super) fn check(
    handshake: &Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    if let Err(rejection) = handshake {
        let help = if has_other_version(headers) {
            "use version 13 of the protocol, which RFC 6455 defines"
        } else {
            "a proxy must use HTTP/1.1, and forward the Upgrade and Connection headers"
        };
        return Err(
            ApiError::bad_request(format!("cannot open a WebSocket: {}", rejection.body_text())).help(help)
        );
    }
    // axum checks only that the key is present. RFC 6455 also requires it to be 16 bytes in base64.
    let key = headers.get(SEC_WEBSOCKET_KEY).and_then(|key| STANDARD.decode(key).ok());
    let is_key_valid = key.is_some_and(|key| key.len() == KEY_BYTES);
    if !is_key_valid {
        return Err(ApiError::bad_request("cannot open a WebSocket: `Sec-WebSocket-Key` is invalid")
            .help(format!("send {KEY_BYTES} random bytes in base64")));
    }
    Ok(())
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
