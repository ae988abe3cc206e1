//! Publishes events to a NATS subject, or to a JetStream stream through that subject.

mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::net::ToSocketAddrs;
use std::time::Duration;

use disruptor_api::{NatsStage, Secret};
use disruptor_engine::{Event, Sequence};
use serde::Deserialize;
use ureq::http::Uri;

use super::delivery::delivery_id;
use super::handler::{Failure, Handler, Recipe, Taken};
use super::targets::Origin;
use super::{Check, Context, Kind, LivePermissions, MAX_BATCH_BYTES};
use crate::outgoing::tls_config;
use client::{Client, Login, Received};

/// The length of the longest subject.
const MAX_SUBJECT_BYTES: usize = 255;

/// If a connection has been idle for longer than this, it is checked before a batch is sent.
const MAX_UNCHECKED_IDLE: Duration = Duration::from_secs(1);

struct Nats {
    stage: NatsStage,
    permissions: LivePermissions,
    /// The names of the pipeline and the stage, as `PIPELINE/STAGE`.
    source: String,
    /// The prefix of the reply subjects for JetStream's acks. A number follows it.
    reply_prefix: String,
    /// The number for the next reply subject.
    next_reply_number: u64,
    messages: Vec<Message>,
    /// The events from failed batches that JetStream has already stored. They are tracked here because
    /// retries can outlast JetStream's duplicate window.
    stored_by_failed_batches: BTreeSet<Sequence>,
    /// The bytes of the payloads in `messages`.
    payload_bytes: usize,
    client: Option<Client>,
}

struct Message {
    sequence: Sequence,
    headers: String,
    data: Vec<u8>,
}

/// The messages that JetStream hasn't confirmed: the number in each one's reply subject, and its event.
type Unconfirmed = BTreeMap<u64, Sequence>;

/// JetStream's reply to a message. An error reply names the stream too, so that variant is tried first.
#[derive(Deserialize)]
#[serde(untagged)]
enum Ack {
    Refused {
        error: Refusal,
    },
    Stored {
        #[serde(rename = "stream")]
        _stream: String,
        #[serde(rename = "seq")]
        _sequence: u64,
    },
}

#[derive(Deserialize)]
struct Refusal {
    /// Early releases of JetStream send no such code.
    err_code: Option<u32>,
    #[serde(default)]
    description: String,
}

/// JetStream's errors for a message and for headers that exceed the stream's maximum size.
const TOO_LARGE: [u32; 2] = [10054, 10097];

impl Refusal {
    /// Converts JetStream's refusal to a failure. The event is at fault only if its message is too large.
    fn to_failure(&self) -> Failure {
        let reason = format!("JetStream rejected the message: {}", self.description);
        // Use `err_code`, because the status 400 can also mean a full account, or a stream that takes no more
        // writes. Early releases of JetStream send no `err_code`.
        let is_too_large = match self.err_code {
            Some(code) => TOO_LARGE.contains(&code),
            None => self.description.contains("size exceeds"),
        };
        if is_too_large { Failure::Attempt(reason) } else { Failure::Wait(reason) }
    }
}

/// Where a NATS server listens.
struct Address {
    origin: Origin,
    is_tls: bool,
}

fn parse_address(url: &str) -> Result<Address, String> {
    let uri = url.parse::<Uri>().map_err(|error| error.to_string())?;
    let is_tls = match uri.scheme_str() {
        Some("nats") => false,
        Some("tls") => true,
        _ => return Err("it must begin with `nats://` or `tls://`".to_owned()),
    };
    let authority = uri.authority().ok_or("it has no host")?;
    if authority.as_str().contains('@') {
        return Err("it must not contain credentials; use the keys `user` and `password`".to_owned());
    }
    Ok(Address { origin: Origin::new(authority, 4222), is_tls })
}

/// Whether a client may publish to this subject, which consists of tokens that are separated by dots.
fn is_valid_subject(subject: &str) -> bool {
    let is_valid_token = |token: &str| {
        // Wildcards are only for subscribing.
        let is_wildcard = token == "*" || token == ">";
        let has_forbidden_char = token.contains(|c: char| c.is_whitespace() || c.is_control());
        !token.is_empty() && !is_wildcard && !has_forbidden_char
    };
    subject.len() <= MAX_SUBJECT_BYTES && subject.split('.').all(is_valid_token)
}

impl<'a> Kind<'a> for &'a NatsStage {
    fn name(&self) -> &'static str {
        "nats"
    }

    fn acts_outside(&self) -> bool {
        true
    }

    fn idle_files(&self) -> usize {
        1
    }

    fn check(&self, check: &mut Check<'_>) {
        match parse_address(&self.url) {
            Ok(address) => check.reject_forbidden_host(&address.origin),
            Err(reason) => {
                let text = format!("`{}` is not the URL of a NATS server: {reason}", self.url.escape_debug());
                check.error("/url", text, "write it as in `nats://127.0.0.1:4222`");
            }
        }
        if !is_valid_subject(&self.subject) {
            let text = format!("`{}` is not a valid subject to publish to", self.subject.escape_debug());
            check.error("/subject", text, "use dot-separated tokens, as in `orders.new`");
        }
        if self.user.is_some() != self.password.is_some() {
            let (there, missing) =
                if self.user.is_some() { ("user", "password") } else { ("password", "user") };
            check.error(
                &format!("/{there}"),
                format!("`{there}` needs `{missing}`"),
                format!("add `{missing}`"),
            );
        }
        check.batch(self.batch);
        check.timeout(self.timeout.0);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let stage = NatsStage::clone(self);
        let source = context.source();
        let permissions = context.environment.permissions.clone();
        Recipe::new(move || {
            Ok(Nats {
                stage: stage.clone(),
                permissions: permissions.clone(),
                source: source.clone(),
                // `RandomState` supplies randomness, so that no other client has the same prefix.
                reply_prefix: format!("_INBOX.{:016x}.", RandomState::new().hash_one(&source)),
                next_reply_number: 0,
                messages: Vec::new(),
                stored_by_failed_batches: BTreeSet::new(),
                payload_bytes: 0,
                client: None,
            })
        })
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        let secrets = [("/token", &self.token), ("/password", &self.password)];
        secrets.into_iter().filter_map(|(pointer, it)| Some((pointer.to_owned(), it.as_ref()?))).collect()
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

impl Nats {
    /// Turns an I/O error into a failure after which the stage retries. `action` is a verb such as
    /// `connect to`.
    fn io_failure(&self, action: &str, error: &io::Error) -> Failure {
        let reason = match error.kind() {
            ErrorKind::TimedOut | ErrorKind::WouldBlock => {
                format!("no response in {}", humantime::format_duration(self.stage.timeout.0))
            }
            _ => error.to_string(),
        };
        Failure::Wait(format!("cannot {action} the NATS server {}: {reason}", self.stage.url))
    }

    /// Takes the connection of the previous batch, unless it has closed.
    fn take_connection(&mut self) -> Option<Client> {
        let mut client = self.client.take()?;
        // The client doesn't answer pings between batches, so the server eventually closes an idle
        // connection. So after a long pause, ping the server to check that the connection is still open.
        if client.idle_for() >= MAX_UNCHECKED_IDLE && client.send_and_await_pong().is_err() {
            return None;
        }
        Some(client)
    }

    /// Connects and logs in to the NATS server. With `jetstream`, it also subscribes to the subjects on which
    /// JetStream's acks arrive.
    fn connect(&self) -> io::Result<Client> {
        let Address { origin, is_tls } = parse_address(&self.stage.url).map_err(io::Error::other)?;
        let found: Vec<_> = (origin.host.as_str(), origin.port).to_socket_addrs()?.collect();
        let permissions = self.permissions.get();
        let addresses = permissions.targets.allowed_addresses(&origin, &found).map_err(io::Error::other)?;
        let login = Login {
            name: &self.source,
            auth_token: self.stage.token.as_ref().map(Secret::reveal),
            user: self.stage.user.as_deref(),
            pass: self.stage.password.as_ref().map(Secret::reveal),
        };
        let tls = || tls_config(&permissions.authorities);
        let mut client =
            Client::connect(&addresses, &origin.host, is_tls, tls, &login, self.stage.timeout.0)?;
        if self.stage.jetstream {
            client.subscribe(&format!("{}*", self.reply_prefix)).map_err(|error| {
                io::Error::other(format!(
                    "{error}; `jetstream` needs the permission to subscribe to `_INBOX.>`"
                ))
            })?;
        }
        Ok(client)
    }

    /// Publishes the batch, and returns when the server has accepted every message.
    fn publish(&mut self, client: &mut Client) -> Result<(), Failure> {
        let limit = client.max_payload;
        for message in &self.messages {
            let size = message.headers.len() + message.data.len();
            if size > limit {
                let reason =
                    format!("the message has {size} bytes, and the NATS server's `max_payload` is {limit}");
                return Err(Failure::Event(reason));
            }
        }
        if self.stage.jetstream {
            return self.publish_to_jetstream(client);
        }
        // Plain NATS sends no acks. The pong for a ping after the messages shows that it has accepted them.
        for message in &self.messages {
            client.queue_message(&self.stage.subject, "", &message.headers, &message.data);
        }
        client.send_and_await_pong().map_err(|error| self.io_failure("publish to", &error))
    }

    /// Publishes the batch, and waits for JetStream's acks. After a failure, this remembers the messages that
    /// were stored, so that the retry leaves them out.
    fn publish_to_jetstream(&mut self, client: &mut Client) -> Result<(), Failure> {
        // Each attempt uses new reply numbers, so that a late ack can't confirm the wrong message.
        // Each message asks for its ack on a reply subject that ends in its number.
        let numbers = self.next_reply_number..self.next_reply_number + self.messages.len() as u64;
        self.next_reply_number = numbers.end;
        for (number, message) in numbers.clone().zip(&self.messages) {
            let reply = format!("{}{number}", self.reply_prefix);
            client.queue_message(&self.stage.subject, &reply, &message.headers, &message.data);
        }
        let mut unconfirmed: Unconfirmed =
            numbers.zip(self.messages.iter().map(|message| message.sequence)).collect();
        let result = self.send_and_await_acks(client, &mut unconfirmed);
        if result.is_err() {
            // Note the events that JetStream has confirmed, so that the retry skips them.
            let unconfirmed: BTreeSet<_> = unconfirmed.into_values().collect();
            let sequences = self.messages.iter().map(|message| message.sequence);
            self.stored_by_failed_batches
                .extend(sequences.filter(|sequence| !unconfirmed.contains(sequence)));
        }
        result
    }

    /// Sends the queued messages, and waits for JetStream's reply to each. Every stored message is removed
    /// from `unconfirmed`. If JetStream refuses any messages, this fails with the first refusal.
    fn send_and_await_acks(&self, client: &mut Client, unconfirmed: &mut Unconfirmed) -> Result<(), Failure> {
        client.send_queued().map_err(|error| self.jetstream_io_failure(&error))?;
        let mut first_refusal = None;
        // JetStream replies once to each message.
        for _ in 0..unconfirmed.len() {
            let (number, ack) = self.next_ack(client, unconfirmed)?;
            match ack {
                Ack::Stored { .. } => _ = unconfirmed.remove(&number),
                Ack::Refused { error } => _ = first_refusal.get_or_insert(error),
            }
        }
        first_refusal.map_or(Ok(()), |refusal| Err(refusal.to_failure()))
    }

    /// Waits for JetStream's next reply to one of the `unconfirmed` messages. Returns that message's number,
    /// which is its key in `unconfirmed`, and the reply.
    fn next_ack(&self, client: &mut Client, unconfirmed: &Unconfirmed) -> Result<(u64, Ack), Failure> {
        loop {
            let received = client.receive().map_err(|error| self.jetstream_io_failure(&error))?;
            let Received::Reply(reply) = received else { continue };
            let number = reply.subject.strip_prefix(&self.reply_prefix).and_then(|it| it.parse().ok());
            let Some(number) = number.filter(|it| unconfirmed.contains_key(it)) else { continue };
            if reply.has_no_responders {
                return Err(Failure::Wait(format!(
                    "no JetStream stream listens on the subject `{}`: create one, or set `jetstream: false`",
                    self.stage.subject
                )));
            }
            // Ignore a reply that isn't from JetStream. It comes from another subscriber to the subject.
            if let Ok(ack) = serde_json::from_slice::<Ack>(&reply.payload) {
                return Ok((number, ack));
            }
        }
    }

    fn jetstream_io_failure(&self, error: &io::Error) -> Failure {
        self.io_failure("publish to JetStream on", error)
    }
}

impl Handler for Nats {
    fn batch(&self) -> usize {
        self.stage.batch as usize
    }

    fn is_full(&self) -> bool {
        self.payload_bytes >= MAX_BATCH_BYTES
    }

    fn begin(&mut self) {
        self.messages.clear();
        self.payload_bytes = 0;
    }

    /// Adds a message for the event to the batch, which `finish` publishes.
    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        // A failed batch is retried as a whole, so JetStream may have this event already.
        if self.stored_by_failed_batches.contains(&event.sequence) {
            return Ok(Taken::Passed);
        }
        // NATS headers are a block of lines that begins with `NATS/1.0`, and ends with an empty line.
        let mut headers = format!("NATS/1.0\r\nDisruptor-Sequence: {}\r\n", event.sequence);
        if self.stage.jetstream {
            // A retry sends the same id, so JetStream drops the duplicate if it has seen the id recently.
            headers += &format!("Nats-Msg-Id: {}\r\n", delivery_id(&self.source, event));
        }
        self.payload_bytes += event.payload().len();
        self.messages.push(Message {
            sequence: event.sequence,
            headers: headers + "\r\n",
            data: event.payload().to_vec(),
        });
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        if self.messages.is_empty() {
            return Ok(());
        }
        let mut client = match self.take_connection() {
            Some(client) => client,
            None => self.connect().map_err(|error| self.io_failure("connect to", &error))?,
        };
        self.publish(&mut client)?;
        // Events before this batch won't be retried.
        let batch_start = self.messages[0].sequence;
        self.stored_by_failed_batches = self.stored_by_failed_batches.split_off(&batch_start);
        // Keep the connection only after a success. After a failure, the next attempt resolves the host name
        // again and reconnects.
        self.client = Some(client);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_size_of_a_message_is_the_events_fault() {
        for (error, waits) in [
            (
                r#"{"code": 400, "err_code": 10002, "description": "resource limits exceeded for account"}"#,
                true,
            ),
            (
                r#"{"code": 400, "err_code": 10109, "description": "invalid operation on sealed stream"}"#,
                true,
            ),
            (r#"{"code": 503, "err_code": 10077, "description": "maximum messages exceeded"}"#, true),
            (r#"{"code": 400, "err_code": 10054}"#, false),
            (r#"{"code": 400, "description": "message size exceeds maximum allowed"}"#, false),
        ] {
            let failure = serde_json::from_str::<Refusal>(error).expect("an error").to_failure();
            assert_eq!(matches!(failure, Failure::Wait(_)), waits, "{error}");
        }
    }

    #[test]
    fn address_needs_a_scheme_and_has_a_default_port() {
        let found =
            |url| parse_address(url).map(|Address { origin, is_tls }| (origin.host, origin.port, is_tls));
        assert_eq!(found("nats://127.0.0.1"), Ok(("127.0.0.1".to_owned(), 4222, false)));
        assert_eq!(found("tls://Nats.example.com:4443"), Ok(("nats.example.com".to_owned(), 4443, true)));
        for wrong in ["127.0.0.1:4222", "http://127.0.0.1", "nats://a:b@127.0.0.1", ""] {
            assert!(found(wrong).is_err(), "{wrong}");
        }
    }
}
