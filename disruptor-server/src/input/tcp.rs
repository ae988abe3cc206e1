//! Takes a line for each event from everybody who connects.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use disruptor_api::{Problem, TcpInput};
use disruptor_engine::Sequence;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::json;
use socket2::{SockRef, TcpKeepalive};

use super::feed::{Feed, Outcome, Stop};
use super::parser::{Found, Limits, Parser};
use crate::text::Mistake;

/// The longest line of a connection. The server may have many connections.
const LIMITS: Limits = Limits { line: 1 << 20, whole: 1 << 20 };

/// The number of bytes that are read at a time.
const PART: usize = 64 << 10;

/// The time between two looks whether the input should end.
const LOOK: Duration = Duration::from_millis(200);

/// What a read returns if nothing has come.
const PAUSES: [ErrorKind; 3] = [ErrorKind::WouldBlock, ErrorKind::TimedOut, ErrorKind::Interrupted];

/// How long a client may take for its answers.
const PATIENCE: Duration = Duration::from_secs(10);

/// When the system asks a silent client whether it is still there.
const SILENCE: Duration = Duration::from_secs(60);

pub(super) fn run(input: &TcpInput, address: Result<SocketAddr, Problem>, feed: &Feed) {
    let progress = &feed.progress;
    let listener = loop {
        let bound = match &address {
            Ok(address) => TcpListener::bind(address).map_err(|error| error.to_string()),
            Err(problem) => Err(problem.text.clone()),
        };
        match bound {
            Ok(listener) => break listener,
            Err(error) => {
                progress.wait(format!("cannot listen on {}: {error}; choose another address", input.bind))
            }
        }
        if progress.sleep(5 * LOOK) {
            return progress.end();
        }
    };
    progress.go_on();
    if let Ok(address) = listener.local_addr() {
        progress.listens(address.to_string());
    }
    // Each connection has a clone of this.
    let connections = Arc::new(());
    while !progress.is_stopped() {
        if !is_ready(&listener) {
            continue;
        }
        let (stream, _) = match listener.accept() {
            Ok(connected) => connected,
            Err(error) => {
                // Perhaps there are too many open files.
                progress.warn(format!("cannot take a connection: {error}"));
                progress.sleep(LOOK);
                continue;
            }
        };
        if Arc::strong_count(&connections) > input.connections as usize {
            let text = format!(
                "there are {} connections already: close one, or raise `connections`",
                input.connections
            );
            turn_away(stream, input, &text);
            progress.warn(text);
            continue;
        }
        let (input, feed, connection) = (input.clone(), feed.clone(), Arc::clone(&connections));
        let served = thread::Builder::new().name("tcp-input".to_owned()).spawn(move || {
            let progress = feed.progress.clone();
            if let Err(reason) = serve(stream, &input, feed) {
                progress.warn(reason);
            }
            drop(connection);
        });
        if let Err(error) = served {
            progress.warn(format!("cannot start a thread for a connection: {error}"));
        }
    }
    progress.end();
}

/// Waits for a connection, for a moment.
fn is_ready(listener: &TcpListener) -> bool {
    let limit = Timespec { tv_sec: 0, tv_nsec: LOOK.subsec_nanos().into() };
    poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&limit)).is_ok_and(|ready| ready > 0)
}

/// Tells a client why it isn't served, if it wants answers.
fn turn_away(mut stream: TcpStream, input: &TcpInput, text: &str) {
    if input.answers {
        // It may be gone, and nobody else needs to know.
        let _ = stream.set_write_timeout(Some(LOOK));
        let _ = stream.write_all(format!("{}\n", json!({"detail": text})).as_bytes());
    }
}

/// Publishes the events of a connection until its end. Returns what is wrong with it.
fn serve(mut stream: TcpStream, input: &TcpInput, mut feed: Feed) -> Result<(), String> {
    let client = stream.peer_addr().map_or_else(|_| "a client".to_owned(), |address| address.to_string());
    let lost = |error: io::Error| format!("{client}: the connection broke off: {error}");
    let alive = TcpKeepalive::new().with_time(SILENCE);
    SockRef::from(&stream).set_tcp_keepalive(&alive).map_err(lost)?;
    stream.set_nodelay(true).map_err(lost)?;
    stream.set_read_timeout(Some(LOOK)).map_err(lost)?;
    stream.set_write_timeout(Some(PATIENCE)).map_err(lost)?;
    let (mut parser, mut part) = (Parser::new(input.form, LIMITS), vec![0; PART]);
    while !feed.progress.is_stopped() {
        let read = match stream.read(&mut part) {
            Ok(read) => read,
            Err(error) if PAUSES.contains(&error.kind()) => continue,
            Err(error) => return Err(lost(error)),
        };
        let text = (read > 0).then(|| Bytes::copy_from_slice(&part[..read]));
        let mut answers = Vec::new();
        let result = publish(&mut parser, text, input.answers, &mut feed, &mut answers);
        if input.answers {
            stream.write_all(&answers).map_err(lost)?;
        }
        match result {
            Ok(()) if read > 0 => {}
            Ok(()) | Err(Stop::Asked) => break,
            Err(Stop::Wrong(reason)) => return Err(format!("{client}: {reason}")),
        }
    }
    Ok(())
}

/// Publishes the events that a part brings, and answers each. Without answers, a mistake is the end, so that
/// the client notices.
fn publish(
    parser: &mut Parser,
    part: Option<Bytes>,
    answers: bool,
    feed: &mut Feed,
    into: &mut Vec<u8>,
) -> Result<(), Stop> {
    let mut found: Found = parser.push(part).map_err(|mistake| refuse(&mistake, into))?;
    loop {
        for outcome in feed.publish(&found.0, None, answers)? {
            match outcome {
                Outcome::Published { events, last } => {
                    for sequence in last + 1 - events as Sequence..=last {
                        into.extend(format!("{{\"sequence\":{sequence}}}\n").as_bytes());
                    }
                }
                Outcome::Refused(reason) => {
                    into.extend(format!("{}\n", json!({"detail": reason})).as_bytes());
                    if !answers {
                        return Err(Stop::Wrong(reason));
                    }
                }
            }
        }
        let Some(mistake) = found.1 else { return Ok(()) };
        let end = refuse(&mistake, into);
        let Some(next) = parser.skip().filter(|_| answers) else { return Err(end) };
        found = next.map_err(|mistake| refuse(&mistake, into))?;
    }
}

/// Answers a line that can't be read.
fn refuse(mistake: &Mistake, into: &mut Vec<u8>) -> Stop {
    into.extend(format!("{}\n", json!({"detail": mistake.text, "help": mistake.help})).as_bytes());
    Stop::Wrong(mistake.to_string())
}
