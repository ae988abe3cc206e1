//! The sessions and their unacknowledged messages. `docs/reference/formats.md` specifies how a snapshot
//! stores them.
//!
//! Every replica has this table. Only the leader also tracks each session's presence.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_journal::Sequence;

use super::leader::{Leader, Presence};
use crate::base::identity::Caller;
use crate::base::session::{CloseReason, Session};
use crate::base::stamp::Stamp;

/// What a message counts in addition to its JSON.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// A client that returns within this time after the close, by the log's time, learns what it has missed.
const CLOSED_KEPT_NANOS: u64 = 600 * 1_000_000_000;
const MAX_CLOSED_SESSIONS: usize = 100_000;

/// Above this size of unacknowledged messages, a session closes.
const MAX_SESSION_BYTES: usize = 32 << 20;

/// Stands for the reason of a session that is open.
const OPEN: u32 = u32::MAX;

/// A private message, which a stage sends to one session. The messages of a session are numbered from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The entry that has sent it.
    pub sequence: Sequence,
    /// The time of that entry, which tells it from an entry with the same sequence in another history.
    pub time: u64,
    /// The message itself.
    pub json: Arc<[u8]>,
}

impl Message {
    fn bytes(&self) -> usize {
        self.json.len() + MESSAGE_OVERHEAD_BYTES
    }
}

/// What an entry does to the sessions.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Open(u128, Option<Caller>),
    Close(Session, CloseReason),
    /// For some sessions: the id, and the number of messages that the client has acknowledged.
    Received(Vec<u8>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct SessionRecord {
    pub(super) client: u128,
    pub(super) caller: Option<Caller>,
    /// The number of acknowledged messages, and the time of the last one.
    pub(super) acknowledged: u64,
    pub(super) acknowledged_time: u64,
    /// The number of messages that the stages have sent.
    pub(super) sent: u64,
    /// The messages after the acknowledged ones, while the session is open.
    pub(super) messages: VecDeque<Message>,
    pub(super) bytes: usize,
    pub(super) closed: Option<Closed>,
    pub(super) presence: Presence,
    /// The task of the connection, while it waits for messages.
    pub(super) waker: Option<Waker>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Closed {
    pub(super) reason: CloseReason,
    /// The time of the closing entry.
    time: u64,
}

impl SessionRecord {
    /// Returns the message with this number, or `None` if it is acknowledged or doesn't exist yet.
    pub(super) fn message(&self, number: u64) -> Option<&Message> {
        let index = number.checked_sub(self.acknowledged)?;
        self.messages.get(usize::try_from(index).ok()?)
    }

    fn encode(&self, session: Session, into: &mut Vec<u8>) {
        let (reason, closed_at) = match self.closed {
            Some(closed) => (closed.reason as u32, closed.time),
            None => (OPEN, 0),
        };
        into.extend(self.client.to_le_bytes());
        // A session without a caller stores an empty name.
        put_bytes(into, self.caller.as_ref().map_or("", Caller::as_str).as_bytes());
        into.extend(reason.to_le_bytes());
        into.extend(session.0.to_le_bytes());
        into.extend(closed_at.to_le_bytes());
        into.extend(self.acknowledged.to_le_bytes());
        into.extend(self.acknowledged_time.to_le_bytes());
        into.extend(self.sent.to_le_bytes());
        into.extend((self.messages.len() as u64).to_le_bytes());
        for Message { sequence, time, json } in &self.messages {
            into.extend(sequence.to_le_bytes());
            into.extend(time.to_le_bytes());
            put_bytes(into, json);
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Option<(Session, Self)> {
        let client = fields.u128()?;
        let caller = Caller::parse(str::from_utf8(fields.bytes()?).ok()?);
        let mut record = Self { client, caller, ..Self::default() };
        let reason = fields.u32()?;
        let session = Session(fields.u64()?);
        let closed_at = fields.u64()?;
        if reason != OPEN {
            record.closed = Some(Closed { reason: CloseReason::from_code(reason)?, time: closed_at });
        }
        record.acknowledged = fields.u64()?;
        record.acknowledged_time = fields.u64()?;
        record.sent = fields.u64()?;
        for _ in 0..fields.u64()? {
            let message =
                Message { sequence: fields.i64()?, time: fields.u64()?, json: fields.bytes()?.into() };
            record.bytes += message.bytes();
            record.messages.push_back(message);
        }
        Some((session, record))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions {
    /// The open and the recently closed sessions.
    pub(super) records: BTreeMap<Session, SessionRecord>,
    /// The latest session of each client.
    pub(super) by_client: HashMap<u128, Session>,
    pub(super) open_count_by_caller: HashMap<Caller, usize>,
    /// The closed sessions in `records`, oldest first, which is the order in which they are forgotten.
    closed_sessions: VecDeque<Session>,
    /// The changes whose slots haven't reached the collector yet.
    changes: VecDeque<Change>,
    pub(super) bytes: usize,
    /// What the memory budget allows for `bytes`, once the collector has asked it.
    pub(super) limit: Option<usize>,
    dropped_messages: u64,
    /// The replies of all entries below this sequence are in their mailboxes, so their messages may follow.
    pub(super) released_below: Sequence,
    /// The sessions that have got messages since the last release.
    sessions_to_wake: Vec<Session>,
    pub(super) leader: Option<Leader>,
}

impl Sessions {
    /// Returns the number of open sessions.
    pub(crate) fn len(&self) -> usize {
        self.records.len() - self.closed_sessions.len()
    }

    /// Returns the number of messages that were sent to a closed session, or not acknowledged before it
    /// closed.
    pub(crate) fn dropped_messages(&self) -> u64 {
        self.dropped_messages
    }

    /// Returns the open session of each client.
    pub(crate) fn open_by_client(&self) -> HashMap<u128, Session> {
        let open = self.records.iter().filter(|(_, record)| record.closed.is_none());
        open.map(|(session, record)| (record.client, *session)).collect()
    }

    /// Queues what an entry does to the sessions. The change takes effect in `apply`, once the entry has
    /// passed the stages.
    pub(crate) fn queue(&mut self, change: Change) {
        self.changes.push_back(change);
    }

    /// Opens or closes a session, or applies acknowledgements, as the log entry with this stamp says. The
    /// entry's change is the first in `changes`, because changes are queued in the order of the log.
    pub(crate) fn apply(&mut self, Stamp { sequence, time }: Stamp) {
        match self.changes.pop_front().expect("the sequencer has queued the entry's change") {
            Change::Open(client, caller) => {
                let session = Session(sequence.cast_unsigned());
                self.insert(session, SessionRecord { client, caller, ..SessionRecord::default() });
                // The client's connection attaches only after this entry. If it never does, the session
                // expires.
                self.start_grace(session, time);
            }
            Change::Close(session, reason) => self.close(session, reason, time),
            Change::Received(pairs) => {
                let mut fields = Fields(&pairs);
                while let Some(session) = fields.u64()
                    && let Some(acknowledged) = fields.u64()
                {
                    // The leader has dropped these messages already, but a standby or a replay hasn't.
                    self.drop_acknowledged(Session(session), acknowledged);
                }
            }
        }
        self.forget_old_closed_sessions(time);
    }

    /// Adds a record, of a new session or from a snapshot, and updates the indexes and the total size.
    fn insert(&mut self, session: Session, record: SessionRecord) {
        if record.closed.is_some() {
            self.closed_sessions.push_back(session);
        } else if let Some(caller) = &record.caller {
            *self.open_count_by_caller.entry(caller.clone()).or_default() += 1;
        }
        self.bytes += record.bytes;
        self.by_client.insert(record.client, session);
        self.records.insert(session, record);
    }

    /// Closes a session, and drops its unacknowledged messages. The record stays for a while, so that a
    /// client that returns can learn why the session closed, and how many messages it has missed.
    fn close(&mut self, session: Session, reason: CloseReason, time: u64) {
        // This removes the session from the leader's deadlines, so that it isn't closed again.
        self.set_presence(session, Presence::Unknown);
        let record = self.records.get_mut(&session).expect("the sequencer closes only open sessions");
        assert!(record.closed.is_none(), "a session closes once");
        record.closed = Some(Closed { reason, time });
        self.dropped_messages += record.messages.len() as u64;
        record.messages = VecDeque::new();
        self.bytes -= record.bytes;
        record.bytes = 0;
        record.waker = None;
        if let Some(caller) = record.caller.take()
            && let Some(count) = self.open_count_by_caller.get_mut(&caller)
        {
            *count -= 1;
            if *count == 0 {
                self.open_count_by_caller.remove(&caller);
            }
        }
        self.closed_sessions.push_back(session);
    }

    /// Removes the sessions that have been closed for long, and the oldest closed ones if there are too many.
    fn forget_old_closed_sessions(&mut self, now: u64) {
        while let Some(&session) = self.closed_sessions.front() {
            let SessionRecord { client, closed, .. } = self.records[&session];
            let is_recent = closed.is_some_and(|closed| now.saturating_sub(closed.time) < CLOSED_KEPT_NANOS);
            let is_within_limit = self.closed_sessions.len() <= MAX_CLOSED_SESSIONS;
            if is_recent && is_within_limit {
                break;
            }
            self.closed_sessions.pop_front();
            self.records.remove(&session);
            // The client may have opened a newer session, which must stay in `by_client`.
            if self.by_client.get(&client) == Some(&session) {
                self.by_client.remove(&client);
            }
        }
    }

    /// Counts a session's messages with numbers less than `below` as acknowledged, and drops them. Returns
    /// true if there were any.
    pub(super) fn drop_acknowledged(&mut self, session: Session, below: u64) -> bool {
        let Some(record) = self.records.get_mut(&session) else { return false };
        let acknowledged_before = record.acknowledged;
        while record.acknowledged < below
            && let Some(message) = record.messages.pop_front()
        {
            record.acknowledged += 1;
            record.acknowledged_time = message.time;
            record.bytes -= message.bytes();
            self.bytes -= message.bytes();
        }
        // A burst of messages may have grown the queue. Free that memory, but keep some room for new ones.
        record.messages.shrink_to(4 + 4 * record.messages.len());
        record.acknowledged > acknowledged_before
    }

    /// Adds a message for a session, from the entry with this sequence and time. If the session is closed or
    /// unknown, the message is dropped.
    pub(crate) fn push(&mut self, session: Session, Stamp { sequence, time }: Stamp, json: &[u8]) {
        let Some(record) = self.records.get_mut(&session) else {
            self.dropped_messages += 1;
            return;
        };
        // A closed session counts the message too, so that its client can learn how many it has missed.
        record.sent += 1;
        if record.closed.is_some() {
            self.dropped_messages += 1;
            return;
        }
        let message = Message { sequence, time, json: json.into() };
        record.bytes += message.bytes();
        self.bytes += message.bytes();
        record.messages.push_back(message);
        // A duplicate in this list does no harm, so it is enough to check the last element.
        if self.sessions_to_wake.last() != Some(&session) {
            self.sessions_to_wake.push(session);
        }
        if self.records[&session].bytes > MAX_SESSION_BYTES {
            self.mark_closing(session, CloseReason::Overflow);
        }
    }

    /// Changes a session's presence, and updates the leader's `deadlines`. On a standby, this does nothing.
    pub(super) fn set_presence(&mut self, session: Session, presence: Presence) {
        let Some(leader) = &mut self.leader else { return };
        let Some(record) = self.records.get_mut(&session) else { return };
        let previous = std::mem::replace(&mut record.presence, presence);
        if let Some(deadline) = previous.deadline() {
            leader.deadlines.remove(&(deadline, session));
        }
        if let Some(deadline) = presence.deadline() {
            leader.deadlines.insert((deadline, session));
        }
    }

    /// Marks the client as absent, so that its session expires unless it connects within the grace period. On
    /// a standby, this does nothing.
    pub(super) fn start_grace(&mut self, session: Session, now: u64) {
        let Some(leader) = &self.leader else { return };
        let deadline = now.saturating_add(leader.grace_nanos);
        self.set_presence(session, Presence::Absent(deadline));
    }

    /// Marks an open session as closing, so that the supervisor logs its end. A session that is already
    /// closing keeps its first reason. On a standby, this does nothing.
    pub(super) fn mark_closing(&mut self, session: Session, reason: CloseReason) {
        let Some(record) = self.records.get(&session) else { return };
        if record.presence.is_active() {
            self.set_presence(session, Presence::Closing(reason));
        }
    }

    /// Lets connections send the messages of the entries below `next`. Returns the tasks to wake.
    pub(crate) fn release(&mut self, next: Sequence) -> Vec<Waker> {
        self.released_below = next;
        // `push` has only noted which sessions got messages. Their wakers are taken here, so as to include a
        // task that has begun to wait since then.
        let mut wakers = Vec::new();
        for session in self.sessions_to_wake.drain(..) {
            wakers.extend(self.records.get_mut(&session).and_then(|record| record.waker.take()));
        }
        wakers
    }

    /// Encodes the sessions for a snapshot. The result is empty if there is no session and no dropped
    /// message.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut into = Vec::new();
        if self.dropped_messages > 0 || !self.records.is_empty() {
            into.extend(self.dropped_messages.to_le_bytes());
        }
        for (session, record) in &self.records {
            record.encode(*session, &mut into);
        }
        into
    }

    /// Reverses [`encode`](Self::encode). `bytes` come from a snapshot that covers the entries below `next`.
    pub(crate) fn decode(bytes: &[u8], next: Sequence) -> Option<Self> {
        let mut fields = Fields(bytes);
        let dropped_messages = fields.u64().unwrap_or(0);
        // Every message in the snapshot is from an entry below `next`, and may be sent at once.
        let mut sessions = Self { dropped_messages, released_below: next, ..Self::default() };
        while !fields.0.is_empty() {
            let (session, record) = SessionRecord::decode(&mut fields)?;
            sessions.insert(session, record);
        }
        // `insert` has filled `closed_sessions` in the order of the ids. Sort it by closing time, so that the
        // session that closed first is forgotten first.
        let Self { closed_sessions, records, .. } = &mut sessions;
        let closing_time = |session: &Session| records[session].closed.map(|closed| closed.time);
        closed_sessions.make_contiguous().sort_by_key(closing_time);
        Some(sessions)
    }
}
