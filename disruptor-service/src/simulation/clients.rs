//! Simulated clients. They read messages from the leader's real sessions, and compare these with the messages
//! that the *reference replica* has sent. That replica applies every entry first, and never stops.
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
    open: BTreeMap<Session, Vec<Vec<u8>>>,
}

struct Client {
    id: u128,
    caller: Caller,
    resume: Resume,
    attachment: Option<Attachment>,
}

fn fault<T>(text: String) -> Result<T, Found> {
    Err(Found(Fault::Delivery, text))
}

/// Returns the session's new messages as a client receives them, and advances `resume` past them.
fn receive_all(attachment: &mut Attachment, resume: &mut Resume) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    // One read passes on only a limited number of messages.
    let mut has_more = true;
    while has_more {
        let of_all_entries = Sequence::MAX;
        attachment.read(of_all_entries, |number, message| {
            resume.received = number + 1;
            resume.time = message.time;
            messages.push(message.json.to_vec());
            true
        });
        // `read` sets `next_sequence` to the log sequence of the next unread message, or to `MAX` if there is
        // none.
        has_more = attachment.next_sequence != Sequence::MAX;
    }
    // Acknowledge all messages but the last, to simulate an acknowledgement that is still in flight.
    attachment.acknowledge(resume.received.saturating_sub(1));
    messages
}

impl Clients {
    pub(super) fn all(&self) -> Vec<u64> {
        self.clients.keys().copied().collect()
    }

    /// Tracks the open sessions, and the messages that were sent to each, from the results of one entry in
    /// the reference replica. `read` later expects those messages. Fails if a session opens or closes twice.
    pub(super) fn observe(&mut self, event: Option<SessionEvent>, results: &Results) -> Result<(), Found> {
        let is_repeated = match event {
            Some(SessionEvent::Opened(session)) => self.open.insert(session, Vec::new()).is_some(),
            Some(SessionEvent::Closed(session, _)) => self.open.remove(&session).is_none(),
            None => false,
        };
        for (output, _) in results.outputs() {
            if let Some(session) = output.session()
                && let Some(messages) = self.open.get_mut(&session)
            {
                messages.push(output.payload.to_vec());
            }
        }
        if is_repeated { fault(format!("The stages got {event:?} twice.")) } else { Ok(()) }
    }

    /// Drops the client's connection, if it has one, and connects the client to its open session. Returns
    /// `None` if that works.
    ///
    /// If the client has no open session as this `caller`, this gives it a new id, and returns that id. The
    /// simulation must then log the opening of a session for the id, and call this again.
    pub(super) fn connect(
        &mut self,
        number: u64,
        caller: &Caller,
        sessions: &Arc<Mutex<Sessions>>,
        now: u64,
    ) -> Result<Option<u128>, Found> {
        self.disconnect(number, now);
        let has_resumed = self.try_to_resume(number, caller, sessions)?;
        if has_resumed {
            return Ok(None);
        }
        self.last_id += 1;
        let client =
            Client { id: self.last_id, caller: caller.clone(), resume: Resume::default(), attachment: None };
        self.clients.insert(number, client);
        Ok(Some(self.last_id))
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
        // The leader has refused the client, which is wrong if the session is open in the reference replica.
        if client.resume.session.is_some_and(|session| self.open.contains_key(&session)) {
            return fault(format!("Client {number} can't resume its open session."));
        }
        Ok(false)
    }

    /// Returns the origin with which a call of this client is logged. The client's id in the origin links the
    /// call to the client's session.
    pub(super) fn origin(&self, number: u64) -> Origin {
        Origin::Connection(Some(ClientCall { client: self.clients[&number].id, number: 0, acknowledged: 0 }))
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
        let Some(sent) = self.open.get(&attachment.session) else { return Ok(0) };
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
        match self.open.keys().next() {
            Some(session) => fault(format!("Session {session} was never closed.")),
            None => Ok(()),
        }
    }
}
