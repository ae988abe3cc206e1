//! Simulated clients. They read messages from the leader's real sessions, and compare these with the messages
//! that the reference has sent.
//!
//! A client's `number` is its name in the steps of a test case. Its `id` is what the service knows it by, and
//! is new for each session.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use disruptor_journal::Sequence;

use super::Fault;
use super::replica::Found;
use crate::base::identity::Caller;
use crate::base::session::{Session, SessionEvent};
use crate::sessions::{Attached, Attachment, Resume, Sessions};
use crate::stages::machine::Results;
use crate::stored::entry::{ClientCall, Origin};

#[derive(Default)]
pub(super) struct Clients {
    clients: BTreeMap<u64, Client>,
    /// The last id that a client has taken, or 0. Each session has a new one.
    last_id: u128,
    /// The messages of each open session, from its start.
    open_sessions: BTreeMap<Session, Vec<Vec<u8>>>,
}

struct Client {
    id: u128,
    caller: Caller,
    resume: Resume,
    attachment: Option<Attachment>,
}

/// The outcome of a client's attempt to connect.
pub(super) enum Connection {
    Attached,
    /// The client has taken a new id. Log the opening of a session for it, and then connect again.
    NeedsSession {
        client_id: u128,
    },
}

fn fault<T>(text: String) -> Result<T, Found> {
    Err(Found(Fault::Delivery, text))
}

/// Returns the session's new messages as a client receives them, and advances `resume` past them.
fn receive_all(attachment: &mut Attachment, resume: &mut Resume) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    // One `read` passes on only a limited number of messages, so repeat it until none is left.
    let mut has_more = true;
    while has_more {
        let after_every_entry = Sequence::MAX;
        attachment.read(after_every_entry, |number, message| {
            resume.received = number + 1;
            resume.time = message.time;
            messages.push(message.json.to_vec());
            true
        });
        has_more = attachment.next_message_sequence != Attachment::NO_MESSAGE;
    }
    // Acknowledge all messages but the last, to simulate an acknowledgement that is still in flight.
    attachment.acknowledge(resume.received.saturating_sub(1));
    messages
}

impl Clients {
    pub(super) fn numbers(&self) -> Vec<u64> {
        self.clients.keys().copied().collect()
    }

    /// Records what the clients should see of one log entry: the session that the entry has opened or closed,
    /// and the entry's messages to open sessions. Fails if a session opens or closes twice.
    pub(super) fn record_sessions_and_messages(
        &mut self,
        event: Option<SessionEvent>,
        results: &Results,
    ) -> Result<(), Found> {
        let is_repeated = match event {
            Some(SessionEvent::Opened(session)) => self.open_sessions.insert(session, Vec::new()).is_some(),
            Some(SessionEvent::Closed(session, _)) => self.open_sessions.remove(&session).is_none(),
            None => false,
        };
        for (output, _) in results.outputs() {
            if let Some(session) = output.session()
                && let Some(messages) = self.open_sessions.get_mut(&session)
            {
                messages.push(output.payload.to_vec());
            }
        }
        if is_repeated { fault(format!("The stages got {event:?} twice.")) } else { Ok(()) }
    }

    /// Drops the client's connection, if it has one, and connects the client to its open session. If it has
    /// none as this `caller`, the client stays unconnected, and starts over with a new id.
    pub(super) fn connect(
        &mut self,
        number: u64,
        caller: &Caller,
        sessions: &Arc<Mutex<Sessions>>,
        now: u64,
    ) -> Result<Connection, Found> {
        self.disconnect(number, now);
        if self.try_to_resume(number, caller, sessions)? {
            return Ok(Connection::Attached);
        }
        self.last_id += 1;
        let client =
            Client { id: self.last_id, caller: caller.clone(), resume: Resume::default(), attachment: None };
        self.clients.insert(number, client);
        Ok(Connection::NeedsSession { client_id: self.last_id })
    }

    /// Attaches a client to its session. Returns false if it has no open session as this `caller`. Fails if
    /// the leader refuses a session that should be open.
    fn try_to_resume(
        &mut self,
        number: u64,
        caller: &Caller,
        sessions: &Arc<Mutex<Sessions>>,
    ) -> Result<bool, Found> {
        let Some(client) = self.clients.get_mut(&number) else { return Ok(false) };
        if client.caller != *caller {
            return Ok(false);
        }
        if let Attached::Open(attachment) = Attachment::attach(sessions, client.id, client.resume) {
            client.resume.session = Some(attachment.session);
            client.attachment = Some(attachment);
            return Ok(true);
        }
        // The leader has refused the client, which is wrong if no log entry has closed its session.
        if client.resume.session.is_some_and(|session| self.open_sessions.contains_key(&session)) {
            return fault(format!("Client {number} can't resume its open session."));
        }
        Ok(false)
    }

    /// Returns the `Origin` with which a call of this client is logged. Its `client` id links the call to the
    /// client's session.
    pub(super) fn origin(&self, client_number: u64) -> Origin {
        let client = self.clients[&client_number].id;
        // Simulated clients don't number their calls or acknowledge replies.
        Origin::Connection(Some(ClientCall { client, number: 0, acknowledged: 0 }))
    }

    /// Drops the client's connection. Its session stays open for a grace period that begins at `now`, so that
    /// the client can resume it.
    pub(super) fn disconnect(&mut self, number: u64, now: u64) {
        if let Some(client) = self.clients.get_mut(&number)
            && let Some(attachment) = client.attachment.take()
        {
            attachment.detach(now);
        }
    }

    /// Makes the leader close the client's session. Does nothing if the client isn't connected.
    pub(super) fn leave(&self, number: u64) {
        if let Some(Client { attachment: Some(attachment), .. }) = self.clients.get(&number) {
            attachment.leave();
        }
    }

    /// Reads a client's new messages, and returns how many there were: 0 if it isn't connected, or its
    /// session has closed. Fails unless they are the messages that the stages have sent.
    pub(super) fn read(&mut self, number: u64) -> Result<u64, Found> {
        let Some(Client { resume, attachment: Some(attachment), .. }) = self.clients.get_mut(&number) else {
            return Ok(0);
        };
        let Some(sent) = self.open_sessions.get(&attachment.session) else { return Ok(0) };
        let expected = &sent[resume.received as usize..];
        let found = receive_all(attachment, resume);
        if found == expected {
            return Ok(found.len() as u64);
        }
        fault(format!(
            "Client {number} got {} messages that aren't the {} sent to it.",
            found.len(),
            expected.len()
        ))
    }

    pub(super) fn check_all_closed(&self) -> Result<(), Found> {
        match self.open_sessions.keys().next() {
            Some(session) => fault(format!("Session {session} was never closed.")),
            None => Ok(()),
        }
    }
}
