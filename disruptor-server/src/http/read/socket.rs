//! Events as messages of a WebSocket.

use std::pin::pin;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::ws::{CloseFrame, Message, Utf8Bytes, WebSocket, close_code};
use futures_util::SinkExt;
use futures_util::stream::{SplitSink, StreamExt};

use super::reading::{End, Reading, Step};

/// The close code that corresponds to HTTP 410. Codes from 4000 on belong to applications.
const GONE: u16 = 4410;

/// How long a client has to receive the close frame and confirm it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends each event as a message, until reading ends or the client closes the connection.
pub(super) async fn serve(socket: WebSocket, mut reading: Reading) {
    let (mut sender, mut receiver) = socket.split();
    let mut stops = reading.stops();
    // Keep receiving, so that pings are answered and a disconnect is detected.
    let mut receive = pin!(async { while let Some(Ok(_)) = receiver.next().await {} });
    let end = tokio::select! {
        end = send(&mut sender, &mut reading) => end,
        _ = stops.wait_for(|stops| *stops) => Some(End::Stopping),
        () = &mut receive => None,
    };
    let Some(end) = end else { return };
    let (code, reason) = match &end {
        End::Complete => (close_code::NORMAL, "all events were sent"),
        End::Stopping => (close_code::AWAY, "the server is stopping"),
        End::Closed => (close_code::RESTART, "the pipeline is being reopened"),
        End::Gone(_) => (GONE, "the events were removed"),
        End::Failed(_) => (close_code::ERROR, "the events can't be read"),
    };
    let close = async {
        if let End::Gone(failure) | End::Failed(failure) = &end {
            sender.feed(Message::text(failure.to_line())).await?;
        }
        sender.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await?;
        receive.await;
        Ok::<_, axum::Error>(())
    };
    // The connection ends either way.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
}

/// Returns why reading has ended, or `None` if the connection is broken.
async fn send(sender: &mut SplitSink<WebSocket, Message>, reading: &mut Reading) -> Option<End> {
    loop {
        // Each event is a separate message. Events that are already available are flushed together.
        let step = match reading.try_next(1) {
            Some(step) => step,
            None => {
                sender.flush().await.ok()?;
                reading.next(1).await
            }
        };
        let message = match step {
            Step::Events(event) => Message::Text(Utf8Bytes::try_from(event).ok()?),
            Step::Heartbeat => Message::Ping(Bytes::new()),
            Step::End(end) => return Some(end),
        };
        sender.feed(message).await.ok()?;
    }
}
