//! Upgrades a connection to a WebSocket, or relays the WebSocket to another server.

use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::listen::CONNECTION_BYTES;
use super::problem::ApiError;

/// The headers of a handshake's request and response.
pub(super) const HEADERS: [HeaderName; 5] =
    [CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE];

const RELAY_BUFFER_BYTES: usize = 16 << 10;

/// The memory of a relay: the connection to the other server, and a buffer for each direction.
pub(super) const RELAY_BYTES: usize = CONNECTION_BYTES + 2 * RELAY_BUFFER_BYTES;

/// Returns the response to a valid handshake with these headers.
pub(super) fn switch_protocols(headers: &HeaderMap) -> Response {
    let key = derive_accept_key(headers.get(SEC_WEBSOCKET_KEY).map_or(&[][..], HeaderValue::as_bytes));
    let headers = [(CONNECTION, "upgrade"), (UPGRADE, "websocket"), (SEC_WEBSOCKET_ACCEPT, &key)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Returns the error for an invalid handshake.
pub(super) fn refuse(rejection: &WebSocketUpgradeRejection) -> ApiError {
    ApiError::bad_request(format!("cannot open a WebSocket: {}", rejection.body_text()))
        .help("a proxy must use HTTP/1.1, and forward the Upgrade and Connection headers")
}

/// Copies bytes in both directions, until the other server closes its connection or either side fails.
pub(super) async fn relay(client: OnUpgrade, server: OnUpgrade) {
    use tokio::io::{AsyncWriteExt, BufReader, copy_buf, split};
    let (Ok(client), Ok(server)) = tokio::join!(client, server) else { return };
    let [(from_client, mut to_client), (from_server, mut to_server)] =
        [client, server].map(|stream| split(TokioIo::new(stream)));
    let [mut from_client, mut from_server] =
        [from_client, from_server].map(|half| BufReader::with_capacity(RELAY_BUFFER_BYTES, half));
    let up = async {
        // After an error or the end of the client's input, the other server closes its side.
        let _ = copy_buf(&mut from_client, &mut to_server).await;
        let _ = to_server.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        () = up => {}
        _ = copy_buf(&mut from_server, &mut to_client) => {}
    }
}
