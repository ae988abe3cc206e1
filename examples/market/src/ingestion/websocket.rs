//! Commands as JSON over WebSocket. Prices are in hundredths.
//!
//! | to | send |
//! |---|---|
//! | place an order | `{"account": 7, "symbol": "ACME", "side": "buy", "price": 10125, "quantity": 5}` |
//! | place an order ten times, once a minute | `{"part": {…}, "parts": 10, "pause": 60000}` |
//! | change a price | `{"move": 42, "account": 7, "price": 10150}` |
//! | cancel | `{"cancel": 42, "account": 7}` |
//!
//! A client that opens `/session` also gets the fills of its orders, which are canceled when it disconnects.

use std::io::ErrorKind::{TimedOut, WouldBlock};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use disruptor_engine::BoxError;
use disruptor_service::{Delivery, LocalSession};
use serde_json::{Value, from_value, json};
use tungstenite::handshake::server::Request;
use tungstenite::http::Uri;
use tungstenite::protocol::Role;
use tungstenite::{Bytes, Error, Message, WebSocket};

use crate::message::packet::marshal;
use crate::message::{Command, Reply};
use crate::service::{Gate, Orders};

/// A session's client is pinged after this much silence, and then has as long to answer.
const PING_SECONDS: u64 = 5;
const MAX_PING_SECONDS: u64 = 3_600;
/// The gateway stops reading from a session's client that is this far ahead of its responses.
const MAX_UNANSWERED_COMMANDS: usize = 1_024;

type Session = LocalSession<Orders<()>>;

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

fn response(Reply { id, refusal, .. }: Reply) -> Value {
    match refusal {
        None => json!({"id": id}),
        Some(refusal) => json!({"id": id, "refused": refusal.to_string()}),
    }
}

/// Responds to each command with the order's id once the command is durable and executed.
fn talk(connection: TcpStream, mut gate: Gate) -> Result<(), BoxError> {
    connection.set_nodelay(true)?;
    let mut url = Uri::default();
    #[allow(clippy::result_large_err, reason = "tungstenite chooses the type")]
    let note_url = |request: &Request, response| {
        url = request.uri().clone();
        Ok(response)
    };
    let mut socket = tungstenite::accept_hdr(&connection, note_url).map_err(|error| error.to_string())?;
    if url.path() == "/session" {
        return match ping_interval(url.query()).and_then(|ping| Ok((gate.open_session()?, ping))) {
            Ok((session, ping)) => talk_in_session(&connection, &session, ping),
            Err(error) => Ok(socket.send(Message::text(json!({"error": error.to_string()}).to_string()))?),
        };
    }
    loop {
        let text = match socket.read()? {
            Message::Text(text) => text,
            Message::Close(_) => return Ok(()),
            _ => continue,
        };
        let response = match parse(&text) {
            Err(error) => json!({"error": error.to_string()}),
            Ok(command) => response(gate.call(&command)?),
        };
        socket.send(Message::text(response.to_string()))?;
    }
}

fn ping_interval(query: Option<&str>) -> Result<Duration, BoxError> {
    let seconds = query.map_or(Some(PING_SECONDS), |query| query.strip_prefix("ping=")?.parse().ok());
    let seconds = seconds.filter(|seconds| (1..=MAX_PING_SECONDS).contains(seconds));
    Ok(Duration::from_secs(seconds.ok_or(format!("the query must be ping=1 to ping={MAX_PING_SECONDS}"))?))
}

/// Uses one thread for each direction, so that fills reach a silent client without polling.
fn talk_in_session(connection: &TcpStream, session: &Session, ping: Duration) -> Result<(), BoxError> {
    connection.set_read_timeout(Some(ping))?;
    connection.set_write_timeout(Some(ping))?;
    let writing = &Mutex::new(());
    let socket = || WebSocket::from_raw_socket(Wire { connection, writing }, Role::Server, None);
    let (sent, unanswered) = sync_channel(MAX_UNANSWERED_COMMANDS);
    thread::scope(|scope| {
        // Whichever direction ends first ends the other one.
        scope.spawn(move || {
            let _ = deliver(socket(), session, &unanswered);
            connection.shutdown(Shutdown::Both)
        });
        let result = submit(socket(), session, &sent);
        session.close();
        result
    })
}

/// Submits commands until the client leaves, or doesn't answer a ping.
fn submit(
    mut socket: WebSocket<Wire<'_>>,
    session: &Session,
    sent: &SyncSender<Option<String>>,
) -> Result<(), BoxError> {
    let mut is_pinged = false;
    loop {
        match socket.read() {
            Err(Error::Io(error)) if !is_pinged && matches!(error.kind(), WouldBlock | TimedOut) => {
                socket.send(Message::Ping(Bytes::new()))?;
                is_pinged = true;
                continue;
            }
            Err(error) => return Err(error.into()),
            Ok(Message::Close(_)) => return Ok(socket.flush()?),
            Ok(Message::Text(text)) => {
                // An invalid command becomes an empty call, which keeps its place among the responses.
                let mut packet = Vec::new();
                let error = parse(&text).map(|command| marshal(&command, &mut packet)).err();
                sent.send(error.map(|error| error.to_string()))?;
                session.send(&packet)?;
            }
            Ok(_) => {}
        }
        is_pinged = false;
    }
}

/// Passes on responses and fills until the session closes. `unanswered` has an entry for each command,
/// with its syntax error if it has one.
fn deliver(
    mut socket: WebSocket<Wire<'_>>,
    session: &Session,
    unanswered: &Receiver<Option<String>>,
) -> Result<(), BoxError> {
    loop {
        let text = match session.receive(Duration::MAX)? {
            Some(Delivery::Message(fill)) => fill,
            Some(Delivery::Reply(replies)) => match unanswered.recv()? {
                Some(error) => json!({"error": error}).to_string(),
                None => response(replies?.value.0[0]).to_string(),
            },
            _ => continue,
        };
        socket.send(Message::text(text))?;
    }
}

/// A connection that two threads share. Both write, because the reading thread sends pings and pongs.
struct Wire<'a> {
    connection: &'a TcpStream,
    writing: &'a Mutex<()>,
}

impl Read for Wire<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.connection.read(into)
    }
}

impl Write for Wire<'_> {
    fn write(&mut self, frames: &[u8]) -> io::Result<usize> {
        // The other thread must not write into the middle of a frame. After a timeout, a part may have been
        // written, so the error must not look like one that allows a retry.
        let _turn = self.writing.lock();
        self.connection.write_all(frames).map(|()| frames.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
