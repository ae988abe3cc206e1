//! The FIX session layer: logon, sequence numbers, heartbeats, resends, rejects and logout.
//!
//! A session does no I/O and reads no clock. It turns messages, reports and clock ticks into [`Step`]s, which
//! the connection carries out in order.

use std::ops::RangeInclusive;

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::orders::{self, Parsed};
use super::wire::{Fields, Garbled, Message, Reason, Rejection, VERSION, timestamp};
use crate::message::client::{Execution, Report, Request, Serial};

/// The exchange's CompID.
pub const EXCHANGE: &str = "MARKET";
const MAX_COMP_ID_BYTES: usize = 64;
const DEFAULT_HEARTBEAT_SECONDS: u64 = 30;
/// How far a SendingTime may be from the exchange's clock.
const MAX_CLOCK_SKEW_MILLIS: u64 = 120_000;

/// A reading of two clocks, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The time since 1970, for timestamps.
    pub wall: u64,
    /// A monotonic time, for timeouts.
    pub steady: u64,
}

/// The part of a session that outlives its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Changes whenever the sequence numbers restart at 1.
    pub epoch: u64,
    /// The MsgSeqNum that the client's next message must have.
    pub next_inbound: u64,
    /// The MsgSeqNum of the exchange's last message.
    pub last_outbound: u64,
    /// The first output of the order path that the session hasn't examined for reports.
    pub next_output: Sequence,
}

/// An outbound message, with the session's position after that message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The position, whose `last_outbound` is this message's MsgSeqNum.
    pub position: Position,
    /// The MsgType.
    pub kind: char,
    /// The SendingTime, in milliseconds since 1970.
    pub time: u64,
    /// The fields after the header.
    pub body: Fields,
}

impl Record {
    /// Encodes the message for this client. `resent` is the current time, if the message was sent before.
    #[must_use]
    pub fn encode(&self, client: &str, resent: Option<u64>) -> Vec<u8> {
        let header = Fields::default()
            .with(35, self.kind)
            .with(49, EXCHANGE)
            .with(56, client)
            .with(34, self.position.last_outbound)
            .with(52, timestamp(resent.unwrap_or(self.time)));
        match resent {
            // Cap OrigSendingTime at the current time, in case the clock was set back. Clients log out if it
            // is later than SendingTime.
            Some(now) => header.with(43, 'Y').with(122, timestamp(self.time.min(now))).frame(&self.body),
            None => header.frame(&self.body),
        }
    }

    /// Whether this message is sent again in response to a ResendRequest. All other messages are replaced by
    /// a gap fill.
    #[must_use]
    pub fn is_resendable(&self) -> bool {
        !matches!(self.kind, 'A' | '0' | '1' | '2' | '4' | '5')
    }

    /// Returns a gap fill that replaces the messages from this one up to, but excluding, `next`.
    #[must_use]
    pub fn gap_fill(self, next: u64) -> Self {
        Self { kind: '4', body: Fields::default().with(123, 'Y').with(36, next), ..self }
    }
}

/// What the connection must do for its session.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Submit a request to the order path.
    Submit(Box<Request>),
    /// Store a message and send it, after all earlier requests are durable.
    Send(Record),
    /// Send the stored messages with these numbers again.
    Resend(RangeInclusive<u64>),
}

/// A valid Logon.
#[derive(Clone, Debug)]
pub struct Logon {
    /// The client's SenderCompID.
    pub client: String,
    number: u64,
    heartbeat_seconds: u64,
    resets: bool,
    /// Whether the Logon has no SendingTime, which is typical of simple scripts. Such a client may omit
    /// header fields and reuse ClOrdIDs. Its sequence numbers start at 1 on each connection, and it receives
    /// only responses.
    is_minimal: bool,
}

impl Logon {
    /// Checks the first message of a connection.
    ///
    /// # Errors
    /// Returns the text for a Logout.
    pub fn parse(message: &Message, now: Now) -> Result<Self, String> {
        if message.get(8) != Some(VERSION) {
            return Err(format!("BeginString (8) must be {VERSION}"));
        }
        if message.get(35) != Some("A") {
            return Err("send a logon first".to_owned());
        }
        Self::read(message, now).map_err(|rejection| rejection.text)
    }

    fn read(message: &Message, now: Now) -> Result<Self, Rejection> {
        message.defect.clone().map_or(Ok(()), Err)?;
        let (client, number) = (message.required(49)?, message.number(34)?);
        let (resets, is_minimal) = (message.flag(141), message.get(52).is_none());
        if client.len() > MAX_COMP_ID_BYTES || !client.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            let problem = format!("must have at most {MAX_COMP_ID_BYTES} printable ASCII characters");
            return Err(Reason::IncorrectValue.at(49, problem));
        }
        if !is_minimal {
            check_header(message, client, now)?;
        }
        if resets && number != 1 {
            return Err(Reason::IncorrectValue.at(34, "must be 1 if ResetSeqNumFlag (141) is set"));
        }
        if message.get(98).is_some_and(|method| method != "0") {
            return Err(Reason::IncorrectValue.at(98, "must be 0, because the exchange doesn't encrypt"));
        }
        let is_default = is_minimal && message.get(108).is_none();
        let heartbeat_seconds = if is_default { DEFAULT_HEARTBEAT_SECONDS } else { message.number(108)? };
        Ok(Self { client: client.to_owned(), number, heartbeat_seconds, resets, is_minimal })
    }
}

/// Checks the CompIDs and the SendingTime.
fn check_header(message: &Message, client: &str, now: Now) -> Result<(), Rejection> {
    for (tag, expected) in [(49, client), (56, EXCHANGE)] {
        if message.required(tag)? != expected {
            return Err(Reason::CompIdProblem.at(tag, format!("must be {expected}")));
        }
    }
    if message.time(52)?.abs_diff(now.wall) > MAX_CLOCK_SKEW_MILLIS {
        let problem = format!("is too far from the exchange's UTC time, {}", timestamp(now.wall));
        return Err(Reason::SendingTimeAccuracy.at(52, problem));
    }
    Ok(())
}

/// A logged-on session.
#[derive(Debug)]
pub struct Session {
    logon: Logon,
    position: Position,
    now: Now,
    last_received: u64,
    last_sent: u64,
    /// When the exchange sent a TestRequest, if no message has arrived since.
    tested: Option<u64>,
    /// The BeginSeqNo and the time of the exchange's last ResendRequest.
    requested: Option<(u64, u64)>,
    steps: Vec<Step>,
    end: Option<String>,
}

impl Session {
    /// Responds to a Logon. `stored` is the position of a client that has logged on before. A new client gets
    /// the reports from `next_output` on.
    #[must_use]
    pub fn open(logon: Logon, stored: Option<Position>, next_output: Sequence, now: Now) -> Self {
        let new = Position { epoch: now.wall, next_inbound: 1, last_outbound: 0, next_output };
        let mut session = Self {
            position: stored.unwrap_or(new),
            logon,
            now,
            last_received: now.steady,
            last_sent: now.steady,
            tested: None,
            requested: None,
            steps: Vec::new(),
            end: None,
        };
        if session.logon.is_minimal {
            session.position.next_output = next_output;
        }
        session.log_on();
        session
    }

    /// Returns the client's SenderCompID.
    #[must_use]
    pub fn client(&self) -> &str {
        &self.logon.client
    }

    /// Whether the client is a simple script, whose Logon had no SendingTime.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        self.logon.is_minimal
    }

    /// Returns the session's current position.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// Removes and returns the pending steps.
    pub fn steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }

    /// Returns why the session has ended, if it has. The connection closes after the pending steps.
    #[must_use]
    pub fn end(&self) -> Option<&str> {
        self.end.as_deref()
    }

    /// Handles what the decoder has returned.
    pub fn receive(&mut self, received: &Result<Message, Garbled>, now: Now) {
        self.now = now;
        match received {
            _ if self.end.is_some() => {}
            Ok(message) => {
                (self.last_received, self.tested) = (now.steady, None);
                self.sequence(message);
            }
            // Log out instead of requesting a resend, because the resent message would be too long again.
            Err(garbled @ Garbled::TooLong) => self.log_out(garbled.to_string()),
            // Ignore other garbled messages. The client's next message will reveal a gap in the sequence
            // numbers, which triggers a resend.
            Err(_) => {}
        }
    }

    /// Advances past one output of the order path. If the output is a report for this client, sends the
    /// report.
    pub fn pass(&mut self, output: Sequence, report: Option<&Report>, now: Now) {
        if self.end.is_some() || output < self.position.next_output {
            return;
        }
        (self.position.next_output, self.now) = (output + 1, now);
        let is_unsolicited = |report: &&Report| {
            use Execution::{Canceled, Fill, Replaced};
            matches!(report.event, Fill { .. } | Canceled | Replaced) && report.original_id.is_none()
        };
        if let Some(report) = report.filter(|report| !(self.logon.is_minimal && is_unsolicited(report))) {
            let (kind, body) = orders::encode(report, output);
            self.send(kind, body);
        }
    }

    /// Sends a Heartbeat or a TestRequest if one is due, and ends the session of a client that doesn't
    /// respond.
    pub fn tick(&mut self, now: Now) {
        self.now = now;
        let interval = self.interval();
        // The specification suggests 20 % for the transmission time.
        let patience = interval.saturating_add(interval / 5);
        match self.tested {
            _ if self.end.is_some() || self.logon.heartbeat_seconds == 0 => {}
            Some(tested) if now.steady - tested >= patience => {
                self.log_out("the client didn't respond to a TestRequest".to_owned());
            }
            None if now.steady - self.last_received >= patience => {
                self.tested = Some(now.steady);
                self.send('1', Fields::default().with(112, now.wall));
            }
            _ if now.steady - self.last_sent >= interval => self.send('0', Fields::default()),
            _ => {}
        }
    }

    /// Sends a Logout with this reason, and ends the session.
    pub fn log_out(&mut self, reason: String) {
        if self.end.is_none() {
            self.send('5', Fields::default().with(58, &reason));
            self.end = Some(reason);
        }
    }

    /// Returns the heartbeat interval in milliseconds.
    fn interval(&self) -> u64 {
        self.logon.heartbeat_seconds.saturating_mul(1_000)
    }

    fn log_on(&mut self) {
        let Logon { number, heartbeat_seconds, resets, is_minimal, .. } = self.logon;
        if resets || is_minimal {
            let epoch = self.now.wall.max(self.position.epoch + 1);
            self.position = Position { epoch, next_inbound: 1, last_outbound: 0, ..self.position };
            self.requested = None;
        }
        if number < self.position.next_inbound {
            return self.log_out_too_low(number);
        }
        let has_gap = number > self.position.next_inbound;
        self.position.next_inbound += u64::from(!has_gap);
        let note = "the Logon has no SendingTime (52), so this session gets no fills and can't be resumed";
        let body = Fields::default().with(98, 0).with(108, heartbeat_seconds);
        self.send('A', body.with_some(141, resets.then_some('Y')).with_some(58, is_minimal.then_some(note)));
        if has_gap {
            self.request_resend();
        }
    }

    fn log_out_too_low(&mut self, number: u64) {
        let expected = self.position.next_inbound;
        self.log_out(format!("MsgSeqNum too low, expecting {expected} but received {number}"));
    }

    /// Checks a message's header and sequence number, and handles the message if it is the next one.
    fn sequence(&mut self, message: &Message) {
        if message.get(8) != Some(VERSION) {
            return self.log_out(format!("BeginString (8) must be {VERSION}"));
        }
        let number = match message.number(34) {
            Ok(number) => number,
            Err(rejection) => return self.log_out(rejection.text),
        };
        let (kind, expected) = (message.get(35).unwrap_or_default(), self.position.next_inbound);
        let header = self.check_header(message);
        if let Err(rejection) = &header
            && matches!(rejection.reason, Reason::CompIdProblem | Reason::SendingTimeAccuracy)
        {
            self.position.next_inbound += u64::from(number == expected);
            self.reject(message, number, rejection);
            return self.log_out(rejection.text.clone());
        }
        let result = match kind {
            // These two messages set the sequence numbers, so their own number isn't compared.
            "A" if message.flag(141) => Logon::read(message, self.now).map(|logon| {
                self.logon = Logon { client: std::mem::take(&mut self.logon.client), ..logon };
                self.log_on();
            }),
            "4" if !message.flag(123) => header.and_then(|()| self.skip_to(message)),
            _ if number < expected && message.flag(43) => Ok(()),
            _ if number < expected => return self.log_out_too_low(number),
            "5" if number > expected => return self.confirm_logout(),
            _ if number > expected => {
                // Serve a ResendRequest even if it arrives after a gap. Otherwise, if both sides have a gap,
                // each would wait for the other to resend first.
                if kind == "2" {
                    _ = self.resend(message);
                }
                return self.request_resend();
            }
            _ => {
                self.position.next_inbound += 1;
                header.and_then(|()| self.handle(message, number))
            }
        };
        if let Err(rejection) = result {
            self.reject(message, number, &rejection);
        }
    }

    fn check_header(&self, message: &Message) -> Result<(), Rejection> {
        if !self.logon.is_minimal {
            check_header(message, &self.logon.client, self.now)?;
            // Don't check gap fills. They have no original send time, so many FIX engines omit
            // OrigSendingTime.
            if message.flag(43) && message.get(35) != Some("4") && message.time(122)? > message.time(52)? {
                return Err(Reason::SendingTimeAccuracy.at(122, "is later than SendingTime (52)"));
            }
        }
        message.defect.clone().map_or(Ok(()), Err)
    }

    fn handle(&mut self, message: &Message, number: u64) -> Result<(), Rejection> {
        match message.required(35)? {
            // Responding to a reject with a reject could start a loop.
            "0" | "3" | "j" => {}
            "1" => self.send('0', Fields::default().with(112, message.required(112)?)),
            "2" => self.resend(message)?,
            "4" => self.skip_to(message)?,
            "5" => self.confirm_logout(),
            "A" => return Err(Reason::IncorrectValue.at(35, "is a Logon, but the session is logged on")),
            _ => {
                let request = Request {
                    session: self.logon.client.clone(),
                    serial: Serial { epoch: self.position.epoch, number },
                    is_resent: message.flag(43) || message.flag(97),
                    may_reuse_id: self.logon.is_minimal,
                    ..Request::default()
                };
                match orders::parse(message, request)? {
                    Parsed::Request(request) => self.steps.push(Step::Submit(request)),
                    Parsed::Response(kind, body) => self.send(kind, body),
                }
            }
        }
        Ok(())
    }

    /// Applies the NewSeqNo of a SequenceReset.
    fn skip_to(&mut self, message: &Message) -> Result<(), Rejection> {
        let (next, expected) = (message.number(36)?, self.position.next_inbound);
        if next < expected {
            return Err(Reason::IncorrectValue.at(36, format!("must be at least {expected}")));
        }
        self.position.next_inbound = next;
        Ok(())
    }

    fn resend(&mut self, message: &Message) -> Result<(), Rejection> {
        let (first, last) = (message.number(7)?, message.number(16)?);
        let sent = self.position.last_outbound;
        let last = if last == 0 { sent } else { last.min(sent) };
        if !(1..=last).contains(&first) {
            return Err(Reason::IncorrectValue.at(7, format!("must be from 1 to {last}")));
        }
        self.steps.push(Step::Resend(first..=last));
        Ok(())
    }

    /// Requests all messages from the expected sequence number on, so messages after the gap don't have to be
    /// queued. If more messages arrive while the gap is open, the request is repeated at most once per
    /// heartbeat interval.
    fn request_resend(&mut self) {
        let (expected, now) = (self.position.next_inbound, self.now.steady);
        let interval = if self.interval() == 0 { DEFAULT_HEARTBEAT_SECONDS * 1_000 } else { self.interval() };
        if self.requested.is_none_or(|(first, time)| first != expected || now - time >= interval) {
            self.requested = Some((expected, now));
            self.send('2', Fields::default().with(7, expected).with(16, 0));
        }
    }

    fn confirm_logout(&mut self) {
        self.send('5', Fields::default());
        self.end = Some("the client logged out".to_owned());
    }

    fn reject(&mut self, message: &Message, number: u64, rejection: &Rejection) {
        let body = Fields::default().with(45, number).with_some(371, rejection.tag);
        let body = body.with_some(372, message.get(35)).with(373, rejection.reason as u8);
        self.send('3', body.with(58, &rejection.text));
    }

    fn send(&mut self, kind: char, body: Fields) {
        self.position.last_outbound += 1;
        self.last_sent = self.now.steady;
        self.steps.push(Step::Send(Record { position: self.position, kind, time: self.now.wall, body }));
    }
}
