//! Events as messages of a WebSocket.

use std::pin::pin;
use std::time::Duration;

use axum::body::Bytes;
use futures_util::SinkExt;
use futures_util::stream::{SplitSink, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use super::reading::{End, Reading, Step};

type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

/// Events above this size are sent in fragments, because the library's write buffer never shrinks after it
/// has held a large frame.
const FRAGMENT_BYTES: usize = 8 << 10;

/// The maximum size of a message from the client. The server ignores these messages.
const MAX_RECEIVED_BYTES: usize = 16 << 10;

/// The close code that corresponds to HTTP 410. Codes from 4000 on belong to applications.
const GONE_CODE: u16 = 4410;

/// How long a client has to receive the close frame and confirm it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the task that sends the events.
pub(super) fn spawn(upgrade: OnUpgrade, reading: Reading) {
    // Keep the buffers small, because every connection has its own. Small ones suffice: the client's messages
    // are ignored, and a large event is sent in fragments.
    let config = WebSocketConfig::default()
        .read_buffer_size(512)
        .write_buffer_size(FRAGMENT_BYTES / 2)
        .max_write_buffer_size(8 * FRAGMENT_BYTES)
        .max_frame_size(Some(MAX_RECEIVED_BYTES))
        .max_message_size(Some(MAX_RECEIVED_BYTES));
    tokio::spawn(async move {
        // The upgrade fails if the client has disconnected.
        let Ok(stream) = upgrade.await else { return };
        serve(WebSocket::from_raw_socket(TokioIo::new(stream), Role::Server, Some(config)).await, reading)
            .await;
    });
}

/// Sends each event as a message, until reading ends or the client closes the connection.
async fn serve(socket: WebSocket, mut reading: Reading) {
    let (mut sender, mut receiver) = socket.split();
    let mut stops = reading.stops();
    // Keep receiving, so that pings are answered and a disconnect is detected.
    let mut client_closed = pin!(async { while let Some(Ok(_)) = receiver.next().await {} });
    let end = tokio::select! {
        end = send(&mut sender, &mut reading) => end,
        _ = stops.wait_for(|stops| *stops) => Some(End::Stopping),
        () = &mut client_closed => None,
    };
    // `None` means that the connection is closed or broken, so nothing more can be sent.
    let Some(end) = end else { return };
    // Tell the client why reading has ended, and wait until the client confirms with a close frame.
    let close = async {
        if send_end(&mut sender, &end).await.is_some() {
            client_closed.await;
        }
    };
    // Ignore a timeout, because the connection is dropped next anyway.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
}

/// Tells the client why reading has ended: the failure, if there is one, and then a close frame. Returns
/// `None` if the connection is broken.
async fn send_end(sender: &mut SplitSink<WebSocket, Message>, end: &End) -> Option<()> {
    if let End::Gone(failure) | End::Failed(failure) = end {
        sender.feed(Message::text(failure.to_line())).await.ok()?;
    }
    let (code, reason) = match end {
        End::Complete => (CloseCode::Normal, "all events were sent"),
        End::Stopping => (CloseCode::Away, "the server is stopping"),
        End::Closed => (CloseCode::Restart, "the pipeline is being reopened"),
        End::Gone(_) => (GONE_CODE.into(), "the events were removed"),
        End::Failed(_) => (CloseCode::Error, "the events can't be read"),
    };
    sender.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await.ok()
}

/// Sends events until reading ends. Returns why it has ended, or `None` if the connection is broken.
async fn send(sender: &mut SplitSink<WebSocket, Message>, reading: &mut Reading) -> Option<End> {
    loop {
        // Each event is a separate message, and a large one is sent in several fragments. All fragments but
        // the first need the opcode `Continue`. Ask `is_within_event` here, before `try_next` changes it.
        let opcode = OpCode::Data(if reading.is_within_event() { Data::Continue } else { Data::Text });
        // `feed` below only buffers a message. Flush just before waiting, so that the events that are already
        // available are sent together.
        let step = match reading.try_next(FRAGMENT_BYTES) {
            Some(step) => step,
            None => {
                sender.flush().await.ok()?;
                reading.next(FRAGMENT_BYTES).await
            }
        };
        let message = match step {
            Step::Events { bytes, ends_event } => Message::Frame(Frame::message(bytes, opcode, ends_event)),
            Step::Heartbeat => Message::Ping(Bytes::new()),
            Step::End(end) => return Some(end),
        };
        sender.feed(message).await.ok()?;
    }
}
