//! Calls a service over a WebSocket, as `docs/reference/protocol.md` describes. Calls are in flight together,
//! and are sent again after each reconnect. Of a service with partitions, it calls the first.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::time::Duration;

use disruptor_api::wire::{self, Frame, Frames, LastReply, Outcome};
use futures_util::future::{Either, select};
use serde_json::Value;

use super::name_of;
use crate::cluster::Cluster;
use crate::cluster::builds::NewCall;
use crate::cluster::finding::{Checked, ensure};
use crate::cluster::http::{API, Connection};
use crate::cluster::server::Server;
use crate::cluster::service::{Service, fill};
use crate::tracer::stream;
use crate::tracer::tasks::{now, sleep, timeout, up_to};

const MAX_CALLS_IN_FLIGHT: usize = 16;

/// A connection that is silent for so long is given up.
const SILENCE: Duration = Duration::from_secs(2);

pub(super) const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

/// The parts of a WebSocket frame's first two bytes: RFC 6455, section 5.2.
const IS_FINAL: u8 = 0x80;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const IS_MASKED: u8 = 0x80;
const LENGTH_IN_2_BYTES: u8 = 126;
const LENGTH_IN_8_BYTES: u8 = 127;

/// What a client keeps across its connections.
#[derive(Default)]
struct Caller {
    id: u128,
    era: u64,
    /// The sequence in its first welcome.
    since: Option<i64>,
    calls: u64,
    /// The inputs, by the numbers of their calls.
    unanswered: BTreeMap<u64, String>,
    /// The calls below this number were first sent on an earlier connection.
    resent_below: u64,
    last_reply: Option<LastReply>,
    session: Option<u64>,
    messages: u64,
    message_time: u64,
}

impl Caller {
    fn ack(&self) -> Frame<'_> {
        Frame::Ack { below: self.unanswered.keys().next().copied().unwrap_or(self.calls) }
    }
}

fn code_of(problem: &[u8]) -> Value {
    serde_json::from_slice::<Value>(problem).unwrap_or_default()["code"].take()
}

pub(super) async fn send(connection: &Connection, frames: &[Frame<'_>]) -> io::Result<()> {
    let mut payload = Vec::new();
    frames.iter().for_each(|frame| frame.encode(&mut payload));
    // Libraries mask with the operating system's random numbers, so they wouldn't repeat. This mask is zero.
    let mut message = vec![IS_FINAL | BINARY];
    match payload.len() {
        length @ ..126 => message.push(IS_MASKED | length as u8),
        length @ ..0x1_0000 => {
            message.push(IS_MASKED | LENGTH_IN_2_BYTES);
            message.extend((length as u16).to_be_bytes());
        }
        length => {
            message.push(IS_MASKED | LENGTH_IN_8_BYTES);
            message.extend((length as u64).to_be_bytes());
        }
    }
    message.extend([0; 4]);
    message.extend(payload);
    stream::write_all(&connection.socket, &message).await
}

async fn receive(connection: &mut Connection) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    loop {
        let head = connection.take(2).await?;
        let length_bytes = match head[1] {
            LENGTH_IN_2_BYTES => connection.take(2).await?,
            LENGTH_IN_8_BYTES => connection.take(8).await?,
            length => vec![length],
        };
        let length = length_bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
        let payload = connection.take(length).await?;
        match head[0] & !IS_FINAL {
            CLOSE => return Err(ErrorKind::ConnectionAborted.into()),
            ..CLOSE => message.extend(payload),
            _ => continue,
        }
        if head[0] & IS_FINAL != 0 {
            return Ok(message);
        }
    }
}

impl Cluster {
    pub(super) async fn hold_session(&self, service: &Service, pace: Duration) {
        let mut caller = Caller::default();
        loop {
            sleep(up_to(SILENCE / 4)).await;
            if self.model().is_suspended {
                continue;
            }
            if caller.id == 0 || caller.era != self.model().era {
                caller = Caller { id: fastrand::u128(1..), era: self.model().era, ..Caller::default() };
            }
            // Connections break during faults, and the client then takes another.
            let _ = self.converse(service, self.any_member(), &mut caller, pace).await;
        }
    }

    async fn converse(
        &self,
        service: &Service,
        server: &Server,
        caller: &mut Caller,
        pace: Duration,
    ) -> io::Result<()> {
        let open = async {
            let mut connection = self.connect(server).await?;
            connection.send(&format!("GET {API}/{}/connect", service.logs[0]), UPGRADE, "").await?;
            if connection.response().await?.status == 101 {
                Ok(connection)
            } else {
                Err(io::Error::from(ErrorKind::ConnectionRefused))
            }
        };
        let mut connection = timeout(SILENCE, open).await.ok_or(ErrorKind::TimedOut)??;
        let since = caller.since.filter(|_| !caller.unanswered.is_empty());
        let (silence_millis, last_reply) = (SILENCE.as_millis() as u32, caller.last_reply);
        let hello =
            Frame::Hello { version: wire::VERSION, client: caller.id, since, silence_millis, last_reply };
        let resume =
            Frame::Resume { session: caller.session, received: caller.messages, time: caller.message_time };
        send(&connection, &[hello, resume]).await?;
        caller.resent_below = caller.calls;
        let mut is_welcome = false;
        let mut heard_at = now();
        while self.model().trusts(&service.logs[0], caller.era) && now() < heard_at + SILENCE {
            let has_input = connection.has_input()
                || match select(pin!(connection.receive_more()), pin!(sleep(up_to(pace * 2)))).await {
                    Either::Left((received, _)) => received.map(|()| true)?,
                    Either::Right(_) => false,
                };
            if !has_input {
                if is_welcome && !self.load.is_resting.get() && caller.unanswered.len() < MAX_CALLS_IN_FLIGHT
                {
                    self.send_call(service, &connection, caller).await?;
                }
                continue;
            }
            let message = timeout(SILENCE, receive(&mut connection)).await.ok_or(ErrorKind::TimedOut)??;
            heard_at = now();
            if !self.model().trusts(&service.logs[0], caller.era) {
                break;
            }
            for frame in Frames::new(&message) {
                self.note(self.note_frame(service, server, caller, frame.map_err(io::Error::other)?));
            }
            let mut frames = vec![caller.ack()];
            if !std::mem::replace(&mut is_welcome, true) {
                let calls = caller.unanswered.iter();
                frames.extend(
                    calls.map(|(number, input)| Frame::Call { number: *number, input: input.as_bytes() }),
                );
            }
            frames.extend(caller.session.map(|_| Frame::Received { below: caller.messages }));
            send(&connection, &frames).await?;
        }
        Ok(())
    }

    async fn send_call(
        &self,
        service: &Service,
        connection: &Connection,
        caller: &mut Caller,
    ) -> io::Result<()> {
        let number = caller.calls;
        let (unique, new) = (self.next_number(), service.draw_new_template());
        let input = new.map_or_else(|| service.draw_first_call(unique), |template| fill(template, unique));
        let name = name_of(&input.parse().expect("it is JSON"));
        self.note_sent(&name);
        self.model_mut().new_calls.extend(new.map(|_| (name, NewCall::new(&input))));
        caller.calls += 1;
        caller.unanswered.insert(number, input.clone());
        send(connection, &[caller.ack(), Frame::Call { number, input: input.as_bytes() }]).await
    }

    fn note_frame(
        &self,
        service: &Service,
        server: &Server,
        caller: &mut Caller,
        frame: Frame<'_>,
    ) -> Checked {
        match frame {
            Frame::Welcome { sequence, .. } => caller.since = caller.since.or(Some(sequence)),
            Frame::Session { session, .. } => caller.session = Some(session),
            Frame::Closed { .. } => {
                caller.session = None;
                caller.messages = 0;
                caller.message_time = 0;
            }
            Frame::Message { number, time, .. } => {
                let expected = std::mem::replace(&mut caller.messages, number + 1);
                caller.message_time = time;
                ensure!(number == expected, Session, "{server} sends message {number} instead of {expected}");
            }
            Frame::Error { problem } => {
                // The client takes a new id whenever an operator gives up acknowledged calls.
                ensure!(code_of(problem) != "history_lost", Session, "{server} says that it has lost a call");
            }
            Frame::Reply(Outcome { number, status, sequence, payload, .. }) => {
                let is_refused_as_copy = status != wire::OK && code_of(payload) == "idempotency_key_reused";
                ensure!(
                    !is_refused_as_copy,
                    Session,
                    "{server} takes the retry of call {number} for another call"
                );
                let Some(input) = caller.unanswered.remove(&number) else { return Ok(()) };
                let name = name_of(&input.parse().expect("it is JSON"));
                if status != wire::OK {
                    return self.note_refusal(&name, &code_of(payload), number >= caller.resent_below);
                }
                self.note(self.check_logged_call(&name, None));
                if caller.last_reply.is_none_or(|last| last.number < number) {
                    caller.last_reply = Some(LastReply { number, sequence });
                }
                let mut model = self.model_mut();
                model.observe(
                    &service.logs[0],
                    sequence.cast_unsigned(),
                    &name,
                    &format!("a reply from {server}"),
                )?;
                let reply: Value = serde_json::from_slice(payload).unwrap_or_default();
                model.log(&service.logs[0]).note_reply(sequence.cast_unsigned(), reply.to_string())?;
            }
            _ => {}
        }
        Ok(())
    }
}
