//! Commands as JSON over WebSocket. Prices are in hundredths.
//!
//! | to | send |
//! |---|---|
//! | place an order | `{"account": 7, "symbol": "ACME", "side": "buy", "price": 10125, "quantity": 5}` |
//! | place an order ten times, once a minute | `{"part": {…}, "parts": 10, "pause": 60000}` |
//! | change a price | `{"move": 42, "account": 7, "price": 10150}` |
//! | cancel | `{"cancel": 42, "account": 7}` |

use std::net::{TcpListener, TcpStream};
use std::thread;

use disruptor_engine::BoxError;
use serde_json::{Value, from_value, json};
use tungstenite::Message;

use crate::message::{Command, Reply};
use crate::service::Gate;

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

fn parse(text: &str) -> serde_json::Result<Command> {
    #[derive(serde::Deserialize)]
    struct Cancel {
        cancel: u64,
        account: u32,
    }
    #[derive(serde::Deserialize)]
    struct Move {
        r#move: u64,
        account: u32,
        price: u64,
    }
    let request: Value = serde_json::from_str(text)?;
    if request.get("cancel").is_some() {
        from_value(request).map(|Cancel { cancel, account }| Command::Cancel { id: cancel, account })
    } else if request.get("move").is_some() {
        from_value(request).map(|Move { r#move, account, price }| Command::Move {
            id: r#move,
            account,
            price,
        })
    } else if request.get("part").is_some() {
        from_value(request).map(Command::Twap)
    } else {
        from_value(request).map(Command::New)
    }
}

/// Responds to each command with the order's id once the command is durable and executed.
fn talk(connection: TcpStream, mut gate: Gate) -> Result<(), BoxError> {
    connection.set_nodelay(true)?;
    let mut socket = tungstenite::accept(connection).map_err(|error| error.to_string())?;
    loop {
        let text = match socket.read()? {
            Message::Text(text) => text,
            Message::Close(_) => return Ok(()),
            _ => continue,
        };
        let response = match parse(&text) {
            Err(error) => json!({"error": error.to_string()}),
            Ok(command) => match gate.call(&command)? {
                Reply { id, refusal: None, .. } => json!({"id": id}),
                Reply { id, refusal: Some(refusal), .. } => json!({"id": id, "refused": refusal.to_string()}),
            },
        };
        socket.send(Message::text(response.to_string()))?;
    }
}
