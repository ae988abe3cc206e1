//! Orders as JSON over WebSocket:
//! `{"account": 7, "symbol": "ACME", "side": "buy", "price": 10125, "quantity": 5}`.
//!
//! `{"part": {…}, "parts": 10, "pause": 60000}` sends such an order ten times, one a minute.

use std::net::{TcpListener, TcpStream};
use std::thread;

use disruptor_engine::BoxError;
use tungstenite::Message;

use super::Gate;
use crate::message::{Order, Twap};

/// Accepts connections until the process exits.
pub fn serve(listener: &TcpListener, gate: &Gate) {
    for connection in listener.incoming().flatten() {
        let gate = gate.clone();
        thread::spawn(move || {
            // Ignore the error, because a client may disconnect without sending a close frame.
            let _ = talk(connection, gate);
        });
    }
}

#[derive(serde::Deserialize)]
#[serde(untagged)]
enum Request {
    Twap(Twap),
    Order(Order),
}

/// Responds to each order with its order number once the order is on disk, or with an error.
fn talk(connection: TcpStream, mut gate: Gate) -> Result<(), BoxError> {
    connection.set_nodelay(true)?;
    let mut socket = tungstenite::accept(connection).map_err(|error| error.to_string())?;
    loop {
        let text = match socket.read()? {
            Message::Text(text) => text,
            Message::Close(_) => return Ok(()),
            _ => continue,
        };
        let request = match serde_json::from_str(&text) {
            Ok(request) => Ok(request),
            // Parse it as a plain order, which gives a clearer error than the untagged enum.
            Err(_) => serde_json::from_str(&text).map(Request::Order),
        };
        let answer = match request {
            Err(error) => serde_json::json!({"error": error.to_string()}),
            Ok(request) => {
                let (id, receipt) = match request {
                    Request::Order(order) => gate.submit(order)?,
                    Request::Twap(twap) => gate.spread(twap)?,
                };
                receipt.wait()?;
                serde_json::json!({"id": id})
            }
        };
        socket.send(Message::text(answer.to_string()))?;
    }
}
