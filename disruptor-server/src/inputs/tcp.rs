//! Reads one event per line from every client that connects.
//!
//! With the option `acks`, a client gets a line in response to each event.

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Code, Problem, TcpInput};
use disruptor_decode::Decoder;
use disruptor_engine::Sequence;
use disruptor_engine::memory::{Account, Reservation, Use};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::json;
use socket2::{SockRef, TcpKeepalive};

use super::feed::{Feed, Outcome, Progress, Stop};
use super::{Context, Kind, Sources, memory, reading};

/// Lower than for files, because the server may have many connections.
const MAX_EVENT_BYTES: usize = 1 << 20;

const CHUNK_BYTES: usize = 64 << 10;

/// The stack of a connection's thread.
const STACK_BYTES: usize = 256 << 10;

/// The memory of a connection whose lines are shorter than a chunk.
const CONNECTION_BYTES: usize = STACK_BYTES + 4 * CHUNK_BYTES;

/// The additional memory for a line that is longer than a chunk. The full amount is reserved in one step, so
/// that connections with incomplete lines can't deadlock.
const LONG_LINE_BYTES: usize = 3 * MAX_EVENT_BYTES;

/// How long a client may take to send a long line while other connections wait for memory.
const LONG_LINE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often blocked threads check whether the input should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a client may take to read its responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle time before the first keepalive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

impl Kind for TcpInput {
    fn check(&self, sources: &Sources) -> Vec<Problem> {
        let mut problems = Vec::from_iter(address(self, sources).err());
        if !(1..=10_000).contains(&self.connections) {
            let text = format!("an input can't have {} connections", self.connections);
            problems.push(Problem::new(text).at("/connections").help("choose 1 to 10000"));
        }
        problems.extend(reading::check(&self.csv));
        problems
    }

    fn build(&self, context: &Context<'_>, mut feed: Feed) -> Box<dyn FnOnce() + Send> {
        feed.skips_errors = true;
        let input = self.clone();
        let address = address(self, context.sources);
        let account = context.stream.memory().clone();
        Box::new(move || run(&input, address, &feed, &account))
    }

    fn stores_position(&self) -> bool {
        false
    }
}

/// Returns the input's address, if it may listen there.
fn address(input: &TcpInput, sources: &Sources) -> Result<SocketAddr, Problem> {
    let problem = |reason: &str| {
        Problem::new(format!("cannot listen on `{}`: {reason}", input.bind.escape_debug())).at("/bind")
    };
    // `localhost` is the only host name that is accepted. Any other name would need a DNS lookup, whose
    // result can change after it was checked.
    let bind = input.bind.replace("localhost:", "127.0.0.1:");
    let address = bind
        .parse()
        .map_err(|_| problem("it isn't an address with a port").help("write it as in `127.0.0.1:9400`"))?;
    if sources.may_listen(address) {
        return Ok(address);
    }
    let help = format!(
        "listen on 127.0.0.1, or let the operator add `{address}` to `allow.listen` in the server's \
         configuration"
    );
    Err(problem("other machines could connect to this address").help(help).code(Code::NotAllowed))
}

/// Runs the input's thread: listens, and accepts clients until the input is told to stop.
fn run(input: &TcpInput, address: Result<SocketAddr, Problem>, feed: &Feed, account: &Account) {
    let progress = &feed.progress;
    let Some(listener) = bind(input, &address, progress) else { return progress.show_ended() };
    // Show the input as running, in case a failed attempt to listen has shown it as waiting.
    progress.show_running();
    if let Ok(address) = listener.local_addr() {
        progress.show_address(address.to_string());
    }
    // Each connection holds a clone of this `Arc`, so its reference count gives the number of connections.
    let connections = Arc::new(());
    while !progress.is_stopped() {
        // Wait only briefly for a client, so that a stop is noticed.
        let timeout = Timespec::try_from(POLL_INTERVAL).ok();
        if !poll(&mut [PollFd::new(&listener, PollFlags::IN)], timeout.as_ref()).is_ok_and(|ready| ready > 0)
        {
            continue;
        }
        match listener.accept() {
            Ok((stream, peer)) => admit(stream, peer.ip(), input, feed, account, &connections),
            Err(error) => {
                // The error may be temporary, such as too many open files, so wait and try again.
                progress.warn(format!("cannot accept a connection: {error}"));
                progress.sleep(POLL_INTERVAL);
            }
        }
    }
    progress.show_ended();
}

/// Tries to listen until that succeeds, and shows each failure in the input's status. Returns `None` if the
/// input is told to stop first. If `address` is an error, every attempt fails with that error.
fn bind(input: &TcpInput, address: &Result<SocketAddr, Problem>, progress: &Progress) -> Option<TcpListener> {
    loop {
        let bound = match address {
            Ok(address) => TcpListener::bind(address).map_err(|error| error.to_string()),
            Err(problem) => Err(problem.text.clone()),
        };
        match bound {
            Ok(listener) => return Some(listener),
            Err(error) => progress
                .show_waiting(format!("cannot listen on {}: {error}; choose another address", input.bind)),
        }
        if progress.sleep(5 * POLL_INTERVAL) {
            return None;
        }
    }
}

/// Starts a thread for a new connection, or turns the client away.
fn admit(
    stream: TcpStream,
    peer: IpAddr,
    input: &TcpInput,
    feed: &Feed,
    account: &Account,
    connections: &Arc<()>,
) {
    let progress = &feed.progress;
    // Each connection holds a clone of `connections`, and the listener holds one more.
    let open_connections = Arc::strong_count(connections) - 1;
    if open_connections >= input.connections as usize {
        let text =
            format!("there are {} connections already: close one, or raise `connections`", input.connections);
        turn_away(stream, input, &text);
        progress.warn(text);
        return;
    }
    let account = account.clone().with_client(peer);
    let Some(reservation) = account.try_reserve(Use::Connections, CONNECTION_BYTES) else {
        let text = "the server has no memory for another connection now: retry, or raise `server.memory`";
        turn_away(stream, input, text);
        progress.warn(text.to_owned());
        return;
    };
    let input = input.clone();
    let feed = feed.clone();
    let connection = Arc::clone(connections);
    let spawned =
        thread::Builder::new().name("tcp-input".to_owned()).stack_size(STACK_BYTES).spawn(move || {
            let progress = feed.progress.clone();
            if let Err(reason) = serve(stream, &input, feed, &account) {
                progress.warn(reason);
            }
            // These drops move both values into the thread, so that the connection is counted, and its memory
            // reserved, until it ends.
            drop(connection);
            drop(reservation);
        });
    if let Err(error) = spawned {
        progress.warn(format!("cannot start a thread for a connection: {error}"));
    }
}

/// Closes a connection. If the input sends responses, the client is first told why.
fn turn_away(mut stream: TcpStream, input: &TcpInput, text: &str) {
    if input.answers {
        // Ignore errors, because the client may already have disconnected.
        let _ = stream.set_write_timeout(Some(POLL_INTERVAL));
        let _ = stream.write_all(format!("{}\n", json!({"detail": text})).as_bytes());
    }
}

/// The memory for a line that is longer than a chunk.
struct LongLine {
    reservation: Reservation,
    since: Instant,
}

impl LongLine {
    /// Whether an incomplete long line has held its memory for too long, while other connections wait for it.
    fn is_too_slow(&self, buffered_bytes: usize) -> bool {
        let holds_long_line = buffered_bytes > CHUNK_BYTES && self.reservation.bytes() != 0;
        holds_long_line
            && self.since.elapsed() >= LONG_LINE_TIMEOUT
            && self.reservation.account().is_contended(Use::Inputs)
    }

    /// Reserves `LONG_LINE_BYTES` if the incomplete line, which has `buffered_bytes`, is longer than a chunk.
    /// Otherwise releases them. Waits until the memory is available, or the input is told to stop.
    fn adjust_memory(&mut self, buffered_bytes: usize, progress: &Progress) {
        if buffered_bytes <= CHUNK_BYTES {
            self.reservation.resize(0);
        } else if self.reservation.bytes() == 0 {
            // The connection isn't read during this wait, so TCP applies backpressure to the client.
            memory::wait(&mut self.reservation, LONG_LINE_BYTES, Duration::MAX, progress);
            // Start the client's `LONG_LINE_TIMEOUT` only now, so that the wait doesn't count against it.
            self.since = Instant::now();
        }
    }
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    let alive = TcpKeepalive::new().with_time(KEEPALIVE_TIME);
    SockRef::from(stream).set_tcp_keepalive(&alive)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(POLL_INTERVAL))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))
}

/// Publishes the events from a connection until it closes. Returns an error if the connection failed.
fn serve(mut stream: TcpStream, input: &TcpInput, mut feed: Feed, account: &Account) -> Result<(), String> {
    let client = stream.peer_addr().map_or_else(|_| "a client".to_owned(), |address| address.to_string());
    let lost = |error: io::Error| format!("{client}: the connection was interrupted: {error}");
    set_socket_options(&stream).map_err(lost)?;
    let mut options = reading::options(Some(input.form), &input.csv, "");
    options.max_event_bytes = MAX_EVENT_BYTES;
    let mut decoder = Decoder::new(options);
    let mut is_first_read = true;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut long_line = LongLine { reservation: account.empty(Use::Inputs), since: Instant::now() };
    while !feed.progress.is_stopped() {
        if long_line.is_too_slow(decoder.buffered_bytes()) {
            let text = "a long line arrives too slowly, and other connections need its memory";
            turn_away(stream, input, text);
            feed.progress.count_skipped(format!("{client}: {text}"));
            break;
        }
        long_line.adjust_memory(decoder.buffered_bytes(), &feed.progress);

        let is_open = match decoder.read(&mut stream, &mut chunk) {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            read => read.map_err(lost)?,
        };

        // Any web page can make a browser post to this port, and the lines of its body would be events.
        if std::mem::take(&mut is_first_read) && chunk.starts_with(b"POST ") {
            return Err(format!("{client}: this is a TCP input, and doesn't speak HTTP"));
        }
        let mut responses = Vec::new();
        let published = publish(&mut decoder, &mut feed, &mut responses, (!input.answers).then_some(&client));
        // The client gets the responses so far even if publishing has stopped.
        stream.write_all(&responses).map_err(lost)?;
        if let Err(Stop::Error(reason)) = &published {
            feed.progress.count_skipped(format!("{client}: {reason}"));
        }
        if published.is_err() || !is_open {
            break;
        }
    }
    Ok(())
}

/// Publishes the decoder's complete events. It skips an invalid or rejected event, unless the rest of
/// the data can't be decoded.
///
/// Each event or error adds a line to `responses`. A `silent_client` gets none, so its errors are counted
/// instead, which raises an alert.
fn publish(
    decoder: &mut Decoder,
    feed: &mut Feed,
    responses: &mut Vec<u8>,
    silent_client: Option<&String>,
) -> Result<(), Stop> {
    for found in decoder {
        match found.map_err(reading::with_format_hint) {
            Ok(events) => {
                for outcome in feed.publish(&events, None)? {
                    match (silent_client, outcome) {
                        (None, outcome) => append_outcome(responses, outcome),
                        (Some(client), Outcome::Refused(why)) => {
                            feed.progress.count_skipped(format!("{client}: {why}"))
                        }
                        (Some(_), Outcome::Published { .. }) => {}
                    }
                }
            }
            Err(error) => {
                match silent_client {
                    None => append_line(responses, json!({"detail": error.text, "help": error.help})),
                    Some(client) if !error.is_fatal => {
                        feed.progress.count_skipped(format!("{client}: {error}"))
                    }
                    Some(_) => {}
                }
                if error.is_fatal {
                    return Err(Stop::Error(error.to_string()));
                }
            }
        }
    }
    Ok(())
}

/// Appends a line with the sequence of each published event, or one with the reason for a rejection.
fn append_outcome(responses: &mut Vec<u8>, outcome: Outcome) {
    match outcome {
        Outcome::Published { events, last } => {
            let first = last + 1 - events as Sequence;
            for sequence in first..=last {
                append_line(responses, format_args!("{{\"sequence\":{sequence}}}"));
            }
        }
        Outcome::Refused(reason) => append_line(responses, json!({"detail": reason})),
    }
}

fn append_line(responses: &mut Vec<u8>, line: impl fmt::Display) {
    writeln!(responses, "{line}").expect("a vector takes any line");
}
