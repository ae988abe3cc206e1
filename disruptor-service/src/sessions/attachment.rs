//! A connection's place in the messages of its session.
//!
//! A session belongs to at most one connection at a time.

use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::SystemTime;

use disruptor_journal::Sequence;

use super::leader::Presence;
use super::presence::Verdict;
use super::{Ending, Message, Resume, Sessions};
use crate::base::session::{CloseReason, Session};
use crate::base::sync::{lock, nanos};

/// The maximum number of messages that are taken under one lock, which the collector needs too.
const MAX_TAKEN_MESSAGES: usize = 256;

/// What a client finds when it asks for its session.
pub(crate) enum Attached {
    Open(Attachment),
    Missing,
    /// The session is closing, or this replica doesn't lead.
    AskAgain,
    Closed(Ending),
}

/// What has become of a session since a connection got it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Fate {
    /// It is open, or this replica no longer decides.
    Open,
    /// It closes with an entry that the service hasn't processed yet.
    Closing,
    /// It is over.
    Closed(Ending),
}

/// Keeps a session from expiring while its client has reconnected, but still waits for the service. It counts
/// as the session's connection, so dropping it starts the grace period, unless a newer connection has the
/// session.
pub(crate) struct Hold {
    sessions: Arc<Mutex<Sessions>>,
    session: Session,
    connection: u64,
}

impl Hold {
    /// Keeps the client's session from expiring. Returns `None` unless that session is open, and this replica
    /// leads.
    pub(crate) fn new(sessions: &Arc<Mutex<Sessions>>, client: u128) -> Option<Self> {
        let (session, connection) = lock(sessions).connect(client)?;
        Some(Self { sessions: Arc::clone(sessions), session, connection })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        lock(&self.sessions).detach(self.session, self.connection, nanos(SystemTime::now()));
    }
}

/// A connection's handle to its session, through which it reads and acknowledges the messages.
pub(crate) struct Attachment {
    sessions: Arc<Mutex<Sessions>>,
    pub(crate) session: Session,
    connection: u64,
    /// The number of messages that the client had received when it connected.
    received: u64,
    /// The number of the next message to pass on.
    next: u64,
    /// The sequence of the log entry that has sent the message `next`, as of the last `read`. It is
    /// `NO_MESSAGE` if there was no such message yet.
    pub(crate) next_message_sequence: Sequence,
}

impl Attachment {
    /// The `next_message_sequence` while no unread message is known. It is above every entry's sequence.
    pub(crate) const NO_MESSAGE: Sequence = Sequence::MAX;

    /// Gives the client's session to a new connection, or returns why that isn't possible. `resume` says how
    /// many messages the client has received, and the connection continues after those.
    pub(crate) fn attach(sessions: &Arc<Mutex<Sessions>>, client: u128, resume: Resume) -> Attached {
        match lock(sessions).attach(client, resume) {
            Verdict::Attached { session, connection } => Attached::Open(Self {
                sessions: Arc::clone(sessions),
                session,
                connection,
                received: resume.received,
                next: resume.received,
                // The first `read` or `peek_next_message` finds out whether there is a message.
                next_message_sequence: Self::NO_MESSAGE,
            }),
            Verdict::Missing => Attached::Missing,
            Verdict::AskAgain => Attached::AskAgain,
            Verdict::Closed(ending) => Attached::Closed(ending),
        }
    }

    /// Returns the sequence of the first log entry whose messages must not be sent yet. An entry's messages
    /// must wait until the entry's reply has been passed to the caller's connection.
    ///
    /// Also registers `waker`, which is woken when the session's next message can be sent.
    pub(crate) fn poll_released_end(&self, waker: &Waker) -> Sequence {
        let mut sessions = lock(&self.sessions);
        // Register the waker only if this connection still has the session, so that it never replaces the
        // waker of a newer connection.
        if let Some(record) = sessions.attached(self.session, self.connection) {
            record.waker.get_or_insert_with(|| waker.clone()).clone_from(waker);
        }
        sessions.released_below
    }

    /// Passes the session's unread messages to `each`, with their numbers.
    ///
    /// A message's `sequence` is that of the log entry that has sent it. Reading stops:
    /// - before a message whose `sequence` is `end` or higher,
    /// - after a message for which `each` returns false (that message counts as read),
    /// - after `MAX_TAKEN_MESSAGES` messages.
    pub(crate) fn read(&mut self, end: Sequence, mut each: impl FnMut(u64, &Message) -> bool) {
        let sessions = lock(&self.sessions);
        let record = sessions.records.get(&self.session);
        let peek = |number| record.and_then(|record| record.message(number));
        for _ in 0..MAX_TAKEN_MESSAGES {
            let number = self.next;
            let Some(message) = peek(number) else { break };
            if message.sequence >= end {
                break;
            }
            self.next += 1;
            if !each(number, message) {
                break;
            }
        }
        // Cache the `sequence` of the first unread message. The connection can then check for a message to
        // send without locking `sessions`.
        self.next_message_sequence = peek(self.next).map_or(Self::NO_MESSAGE, |message| message.sequence);
    }

    /// Updates `next_message_sequence` without passing on any message.
    pub(crate) fn peek_next_message(&mut self) {
        // With -1 as its `end`, `read` stops before the first message.
        let before_every_entry = -1;
        self.read(before_every_entry, |_, _| false);
    }

    /// Drops the messages `0..below`, which the client has received. A message that `read` hasn't passed on
    /// yet is never dropped.
    pub(crate) fn acknowledge(&self, below: u64) {
        lock(&self.sessions).acknowledge(self.session, below.min(self.next));
    }

    /// Makes the leader close the session, because its client leaves.
    pub(crate) fn leave(&self) {
        // This only marks the session as closing. The leader then writes the entry that closes it.
        lock(&self.sessions).mark_closing(self.session, CloseReason::Left);
    }

    /// Returns whether the session is still open, is about to close, or has closed.
    pub(crate) fn fate(&self) -> Fate {
        let sessions = lock(&self.sessions);
        // The record of a closed session is removed after a while. How it ended is then unknown, so this
        // falls back to `Open`.
        let Some(record) = sessions.records.get(&self.session) else { return Fate::Open };
        match (record.closed, record.presence) {
            (Some(closed), _) => Fate::Closed(record.ending(closed.reason, self.received)),
            (None, Presence::Closing(_)) => Fate::Closing,
            (None, _) => Fate::Open,
        }
    }

    /// Starts the session's grace period at `now`, because this connection has ended. Does nothing if a newer
    /// connection has taken the session over.
    pub(crate) fn detach(&self, now: u64) {
        lock(&self.sessions).detach(self.session, self.connection, now);
    }
}
