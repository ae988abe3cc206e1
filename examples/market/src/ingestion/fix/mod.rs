//! A FIX 4.4 acceptor. This file has the connection's threads; the protocol is in [`session`].
//!
//! Three rules let a session survive a crash. First, each outbound message is stored before it is sent.
//! Second, the session's inbound sequence number is stored only after all earlier requests are durable.
//! Third, the exchange recognizes a resent request that it has already executed.

mod orders;
pub mod session;
mod store;
pub mod wire;

use std::io::{BufWriter, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use disruptor_engine::{BoxError, Consumer, Event, Sequence, Start, Stream};

use self::session::{Logon, Now, Position, Record, Session, Step};
use self::store::Store;
use self::wire::{Decoder, Fields, Garbled, Message};
use crate::message::client::Report;
use crate::message::{Command, Market};
use crate::service::Gate;

const LOGON_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that accepts no bytes for this long is disconnected. It can recover its messages by a resend.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection stays open after a Logout, so that the client can read the Logout and respond.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a Logon waits for the client's previous connection to release the session.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(100);
/// The maximum number of inputs that share one sync.
const MAX_BATCH_INPUTS: usize = 256;
/// A session's position in the output stream is updated at least once per this many outputs.
const POSITION_INTERVAL: Sequence = 10_000;

/// Accepts connections until the process exits. Each client's session is stored in `directory`.
pub fn serve(listener: &TcpListener, gate: &Gate, outputs: &Stream, directory: &Path) {
    for socket in listener.incoming().flatten() {
        let (gate, outputs, directory) = (gate.clone(), outputs.clone(), directory.to_owned());
        let peer = socket.peer_addr().map_or_else(|_| "a client".to_owned(), |peer| peer.to_string());
        let spawned = thread::Builder::new().name("fix".to_owned()).spawn(move || {
            match connect(&socket, gate, &outputs, &directory) {
                Ok(reason) => eprintln!("FIX: the connection of {peer} has ended: {reason:?}"),
                Err(error) => eprintln!("FIX: the connection of {peer} has failed: {error}"),
            }
        });
        if let Err(error) = spawned {
            eprintln!("FIX: can't start a thread for a connection: {error}");
        }
    }
}

/// What a connection waits for.
enum Input {
    Received(Result<Message, Garbled>),
    /// An output of the order path, with its report if the report is for this client.
    Output(Sequence, Option<Box<Report>>),
    /// The order path's outputs can't be read, for this reason.
    Unavailable(String),
    Disconnected,
}

/// Runs a connection, and returns why it ended.
fn connect(socket: &TcpStream, gate: Gate, outputs: &Stream, directory: &Path) -> Result<String, BoxError> {
    socket.set_nodelay(true)?;
    socket.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let (sender, inputs) = sync_channel(MAX_BATCH_INPUTS);
    let (reader, received) = (socket.try_clone()?, sender.clone());
    thread::Builder::new().name("fix-reader".to_owned()).spawn(move || read(reader, &received))?;
    let client = BufWriter::new(socket);
    let mut connection = Connection { client, gate, inputs, opened: Instant::now(), is_disconnected: false };
    let result = connection.run(sender, outputs, directory);
    connection.close();
    result
}

struct Connection<'a> {
    client: BufWriter<&'a TcpStream>,
    gate: Gate,
    inputs: Receiver<Input>,
    opened: Instant,
    is_disconnected: bool,
}

impl Connection<'_> {
    fn now(&self) -> Now {
        Now { wall: wall_time(), steady: self.opened.elapsed().as_millis() as u64 }
    }

    fn run(
        &mut self,
        sender: SyncSender<Input>,
        outputs: &Stream,
        directory: &Path,
    ) -> Result<String, BoxError> {
        let message = match self.inputs.recv_timeout(LOGON_TIMEOUT) {
            Ok(Input::Received(Ok(message))) => message,
            Ok(Input::Received(Err(garbled))) => return self.refuse(None, garbled.to_string()),
            _ => {
                self.is_disconnected = true;
                return Ok("the client sent no Logon".to_owned());
            }
        };
        let logon = match Logon::parse(&message, self.now()) {
            Ok(logon) => logon,
            Err(reason) => return self.refuse(message.get(49), reason),
        };
        let (client, deadline) = (logon.client.clone(), Instant::now() + TAKEOVER_TIMEOUT);
        let mut store = loop {
            match Store::open(directory, &client)? {
                Some(store) => break store,
                // Don't send a Logout, because it would use up a sequence number of a session that another
                // connection is using.
                None if Instant::now() > deadline => return Ok(format!("{client} is already logged on")),
                None => thread::sleep(TICK),
            }
        };
        let mut session = Session::open(logon, store.position, outputs.committed(), self.now());
        // Store the session now. Its epoch must be durable before any request with that epoch is submitted.
        self.perform(&mut session, &mut store)?;
        let reports = outputs.consumer(Start::At(session.position().next_output));
        let stopper = reports.stopper();
        thread::Builder::new()
            .name("fix-reports".to_owned())
            .spawn(move || follow(reports, &client, &sender))?;
        let result = self.converse(&mut session, &mut store, outputs);
        stopper.stop();
        result
    }

    fn converse(
        &mut self,
        session: &mut Session,
        store: &mut Store,
        outputs: &Stream,
    ) -> Result<String, BoxError> {
        while session.end().is_none() && !self.is_disconnected {
            let first = self.inputs.recv_timeout(TICK).ok();
            let batch: Vec<_> =
                first.into_iter().chain(self.inputs.try_iter()).take(MAX_BATCH_INPUTS).collect();
            let now = self.now();
            for input in batch {
                self.is_disconnected |= matches!(input, Input::Disconnected);
                match input {
                    Input::Received(received) => {
                        if received.as_ref().is_ok_and(|message| message.get(35) == Some("5")) {
                            self.catch_up(session, store, outputs, now)?;
                        }
                        session.receive(&received, now);
                    }
                    Input::Output(sequence, report) => session.pass(sequence, report.as_deref(), now),
                    Input::Unavailable(reason) => session.log_out(reason),
                    // A simple script may half-close its connection and then read the responses, so send all
                    // pending reports first.
                    Input::Disconnected if session.is_minimal() => {
                        self.catch_up(session, store, outputs, now)?
                    }
                    Input::Disconnected => {}
                }
            }
            session.tick(now);
            self.perform(session, store)?;
        }
        Ok(session.end().unwrap_or("the client disconnected without a Logout").to_owned())
    }

    /// Passes the reports for all requests so far to the session, so that the client receives them before it
    /// disconnects.
    fn catch_up(
        &mut self,
        session: &mut Session,
        store: &mut Store,
        outputs: &Stream,
        now: Now,
    ) -> Result<(), BoxError> {
        self.perform(session, store)?;
        self.gate.flush_outputs()?;
        let (mut events, end) =
            (outputs.consumer(Start::At(session.position().next_output)), outputs.next_sequence());
        while session.position().next_output < end
            && session.end().is_none()
            && let Some(event) = events.next_within(WRITE_TIMEOUT)?
        {
            session.pass(event.sequence, report_for(session.client(), &event)?.as_deref(), now);
        }
        Ok(())
    }

    /// Carries out the session's pending steps.
    fn perform(&mut self, session: &mut Session, store: &mut Store) -> Result<(), BoxError> {
        let (mut commands, mut records) = (Vec::new(), Vec::new());
        let mut steps = session.steps().into_iter();
        loop {
            let resend = match steps.next() {
                Some(Step::Submit(request)) => {
                    commands.push(Command::Client(request));
                    continue;
                }
                Some(Step::Send(record)) => {
                    records.push(record);
                    continue;
                }
                Some(Step::Resend(numbers)) => Some(numbers),
                None => None,
            };
            self.gate.call_all(&std::mem::take(&mut commands))?;
            store.send(&std::mem::take(&mut records), &mut self.client)?;
            match resend {
                Some(numbers) => store.resend(numbers, wall_time, &mut self.client)?,
                None => return Ok(self.client.flush()?),
            }
        }
    }

    /// Responds to an invalid first message with a Logout that belongs to no session.
    fn refuse(&mut self, client: Option<&str>, reason: String) -> Result<String, BoxError> {
        let position = Position { epoch: 0, next_inbound: 1, last_outbound: 1, next_output: 0 };
        let record =
            Record { position, kind: '5', time: wall_time(), body: Fields::default().with(58, &reason) };
        self.client.write_all(&record.encode(client.unwrap_or("UNKNOWN"), None))?;
        self.client.flush()?;
        Ok(reason)
    }

    /// Closes the socket. Closing it with unread input would reset the connection, and the client could lose
    /// the last messages. So this first waits for the client to close its side.
    fn close(self) {
        let (socket, _unsent) = self.client.into_parts();
        // The shutdown fails if the client has reset the connection, but then the connection is closed
        // anyway.
        _ = socket.shutdown(Shutdown::Write);
        let deadline = Instant::now() + LOGOUT_TIMEOUT;
        while !self.is_disconnected && Instant::now() < deadline {
            if let Ok(Input::Disconnected) | Err(RecvTimeoutError::Disconnected) =
                self.inputs.recv_timeout(TICK)
            {
                break;
            }
        }
        _ = socket.shutdown(Shutdown::Both);
    }
}

fn wall_time() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Decodes the client's messages until the connection ends.
fn read(mut socket: TcpStream, inputs: &SyncSender<Input>) {
    let (mut decoder, mut buffer) = (Decoder::default(), [0; 16_384]);
    while let Ok(length @ 1..) = socket.read(&mut buffer) {
        decoder.push(&buffer[..length]);
        while let Some(received) = decoder.decode() {
            if inputs.send(Input::Received(received)).is_err() {
                return;
            }
        }
    }
    _ = inputs.send(Input::Disconnected);
}

fn report_for(client: &str, output: &Event<'_>) -> Result<Option<Box<Report>>, BoxError> {
    Ok(match output.decode_payload()? {
        Market::Report(report) if report.ticket.session == client => Some(report),
        _ => None,
    })
}

/// Finds the client's reports among the outputs, until the consumer is stopped.
fn follow(mut outputs: Consumer, client: &str, inputs: &SyncSender<Input>) {
    let mut forward = || -> Result<(), BoxError> {
        while let Some(event) = outputs.next()? {
            let report = report_for(client, &event)?;
            if report.is_some() || event.sequence % POSITION_INTERVAL == 0 {
                inputs.send(Input::Output(event.sequence, report)).map_err(|_| "the connection has ended")?;
            }
        }
        Ok(())
    };
    let reason = match forward() {
        Ok(()) => "the exchange is stopping".to_owned(),
        Err(error) => format!("the exchange can't read its reports: {error}"),
    };
    _ = inputs.send(Input::Unavailable(reason));
}
