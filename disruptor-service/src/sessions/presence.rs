//! The leader's decisions: who may attach to a session, and which sessions must close. It does no I/O.
//!
//! Closing takes two steps: the leader marks the session as closing, and the session is closed once an entry
//! in the log says so.

use super::leader::{Leader, Presence};
use super::table::{SessionRecord, Sessions};
use crate::base::identity::Caller;
use crate::base::session::{CloseReason, Session};
use crate::stored::entry::SessionEntry;

const MAX_SESSIONS: usize = 100_000;
const MAX_USER_SESSIONS: usize = 100;

/// Above this size of all unacknowledged messages, the sessions with the most close.
pub(crate) const MAX_TOTAL_BYTES: usize = 256 << 20;

/// Where a client stands in its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Resume {
    /// `None` until the client has been told its session.
    pub session: Option<Session>,
    /// The number of messages that it has received.
    pub received: u64,
    /// The [time](super::Message::time) of the last one, or 0.
    pub time: u64,
}

/// What a client is told about its closed session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ending {
    /// `None` if the service has forgotten the session, or never had it.
    pub reason: Option<CloseReason>,
    /// The number of messages that the client hasn't received, if the service knows it.
    pub missed: Option<u64>,
}

/// The answer to a client that asks for its session.
pub(super) enum Verdict {
    Attached {
        session: Session,
        connection: u64,
    },
    Missing,
    /// The session is closing, or this replica doesn't lead.
    AskAgain,
    Closed(Ending),
}

impl SessionRecord {
    /// Describes the end of this session to a client that has received this many messages.
    pub(super) fn ending(&self, reason: CloseReason, received: u64) -> Ending {
        // After `Lost`, `received` may count messages that this replica's log lacks. It then can't be
        // compared with `self.sent`.
        let missed = if reason == CloseReason::Lost { None } else { self.sent.checked_sub(received) };
        Ending { reason: Some(reason), missed }
    }

    /// Returns the time of the last message that a client has received, if it has received `count` messages.
    /// Returns `None` if the record doesn't have that message's time.
    fn time_of_last(&self, count: u64) -> Option<u64> {
        // The record drops acknowledged messages, but keeps the time of the last acknowledged one.
        if count == self.acknowledged {
            return Some(self.acknowledged_time);
        }
        let number = count.checked_sub(1)?;
        self.message(number).map(|message| message.time)
    }
}

impl Sessions {
    /// Makes this replica the one that decides when sessions close. Clients can connect to this replica only
    /// from `now` on, so every open session starts a full grace period.
    pub(crate) fn lead(&mut self, now: u64, grace_nanos: u64) {
        self.leader = Some(Leader { grace_nanos, ..Leader::default() });
        for session in self.open_by_client().into_values() {
            self.start_grace(session, now);
        }
    }

    /// Returns the limit that another session of this caller would exceed.
    pub(crate) fn exceeded_limit(&self, caller: Option<&Caller>) -> Option<usize> {
        // Only end users have a limit of their own.
        if let Some(caller) = caller
            && caller.is_user()
            && let Some(&open_sessions) = self.open_count_by_caller.get(caller)
            && open_sessions >= MAX_USER_SESSIONS
        {
            return Some(MAX_USER_SESSIONS);
        }
        if self.len() >= MAX_SESSIONS { Some(MAX_SESSIONS) } else { None }
    }

    /// Gives a client's session to its new connection, or returns why the client can't continue it.
    pub(super) fn attach(&mut self, client: u128, resume: Resume) -> Verdict {
        let session = match self.find_open(client, resume) {
            Ok(session) => session,
            Err(ending) if resume.session.is_some() => return Verdict::Closed(ending),
            // The client has never been told a session, so don't tell it that one has ended.
            Err(_) => return Verdict::Missing,
        };
        let record = &self.records[&session];
        let is_closing = matches!(record.presence, Presence::Closing(_));
        // The session is open, so its presence is `Unknown` only on a replica that doesn't lead.
        let is_not_leader = record.presence == Presence::Unknown;
        if is_closing || is_not_leader {
            return Verdict::AskAgain;
        }

        // If a failover has lost the client's last message, a new one may have the same number. So compare
        // the message's time too.
        if record.time_of_last(resume.received) != Some(resume.time) {
            // The client may have received messages that this replica's log lacks, so close the session. The
            // client learns of that when it asks again.
            self.mark_closing(session, CloseReason::Lost);
            return Verdict::AskAgain;
        }
        let (_, connection) = self.connect(client).expect("the session is open");
        self.acknowledge(session, resume.received);
        Verdict::Attached { session, connection }
    }

    /// Returns the open session that a client wants to continue, which must be the client's latest session.
    /// Otherwise the error says what is known about how the wanted session has ended.
    fn find_open(&self, client: u128, resume: Resume) -> Result<Session, Ending> {
        let unknown_ending = Ending { reason: None, missed: None };
        let latest = *self.by_client.get(&client).ok_or(unknown_ending)?;
        if resume.session.is_some_and(|wanted| wanted != latest) {
            return Err(unknown_ending);
        }
        let record = &self.records[&latest];
        match record.closed {
            Some(closed) => Err(record.ending(closed.reason, resume.received)),
            None => Ok(latest),
        }
    }

    /// Gives a client's open session to a new connection. Returns the session, and the number that identifies
    /// the connection. Returns `None` if the client has no open session, if its session is closing, or if
    /// this replica doesn't lead.
    pub(super) fn connect(&mut self, client: u128) -> Option<(Session, u64)> {
        let session = *self.by_client.get(&client)?;
        if !self.records[&session].presence.is_active() {
            return None;
        }
        let leader = self.leader.as_mut()?;
        leader.connections += 1;
        let connection = leader.connections;
        self.set_presence(session, Presence::Connected(connection));
        Some((session, connection))
    }

    /// Adds `nanos` to the time by which each disconnected client must reconnect. This makes up for time in
    /// which no client could connect. `nanos` is negative if the clock was set back.
    pub(crate) fn postpone_grace_periods(&mut self, nanos: i64) {
        let Some(leader) = &self.leader else { return };
        let deadlines = leader.deadlines.clone();
        for (deadline, session) in deadlines {
            // A session that is closing is in `deadlines` too, with the deadline 0. Don't postpone that one.
            if self.records[&session].presence == Presence::Absent(deadline) {
                self.set_presence(session, Presence::Absent(deadline.saturating_add_signed(nanos)));
            }
        }
    }

    /// Starts the grace period, unless a newer connection has the session.
    pub(super) fn detach(&mut self, session: Session, connection: u64, now: u64) {
        if let Some(record) = self.attached(session, connection) {
            record.waker = None;
            self.start_grace(session, now);
        }
    }

    /// Returns the session's record, if this connection still has the session.
    pub(super) fn attached(&mut self, session: Session, connection: u64) -> Option<&mut SessionRecord> {
        self.records.get_mut(&session).filter(|record| record.presence == Presence::Connected(connection))
    }

    /// Drops the session's messages with numbers below `below`, which the client has acknowledged.
    pub(super) fn acknowledge(&mut self, session: Session, below: u64) {
        if self.drop_acknowledged(session, below)
            && let Some(leader) = &mut self.leader
        {
            // The leader logs the acknowledgement later, so that the standbys drop the messages too.
            leader.sessions_with_unlogged_acks.insert(session);
        }
    }

    /// Returns the size of all unacknowledged messages.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the size of all unacknowledged messages above which the sessions with the most close.
    pub(crate) fn set_limit(&mut self, max_bytes: usize) {
        self.limit = Some(max_bytes);
    }

    fn max_bytes(&self) -> usize {
        self.limit.unwrap_or(MAX_TOTAL_BYTES)
    }

    /// Returns the earliest time at which a session must close, or 0 if one must close at once. Returns
    /// `None` if no session has a deadline, or if this replica doesn't lead.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let leader = self.leader.as_ref()?;
        if self.bytes > self.max_bytes() {
            // The unacknowledged messages are too large in total.
            return Some(0);
        }
        leader.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Whether a session must close at once, for example because too many of its messages are unacknowledged.
    pub(crate) fn must_close_one_now(&self) -> bool {
        self.next_deadline() == Some(0)
    }

    /// Marks the sessions whose deadlines have passed as closing. Returns the log entries that close them,
    /// each with the session's caller.
    ///
    /// Later calls return a session's entry again, until the entry is applied. So a lost entry is rewritten.
    pub(crate) fn begin_closing_due(
        &mut self,
        now: u64,
        max_entries: usize,
    ) -> Vec<(SessionEntry, Option<Caller>)> {
        if self.bytes > self.max_bytes() {
            // This sets the deadlines of the marked sessions to 0, so the loop below finds them.
            self.mark_largest_backlogs_closing();
        }
        let mut entries = Vec::new();
        for session in self.past_deadline(now, max_entries) {
            // A session that is already closing keeps its reason.
            self.mark_closing(session, CloseReason::Expired);
            let record = &self.records[&session];
            let Presence::Closing(reason) = record.presence else {
                unreachable!("the session was marked as closing")
            };
            entries.push((
                SessionEntry::Close { client: record.client, session, reason },
                record.caller.clone(),
            ));
        }
        entries
    }

    /// Returns up to `max` sessions whose deadlines have passed, the earliest first.
    fn past_deadline(&self, now: u64, max: usize) -> Vec<Session> {
        let Some(leader) = &self.leader else { return Vec::new() };
        let passed = leader.deadlines.iter().take_while(|(deadline, _)| *deadline <= now);
        passed.take(max).map(|(_, session)| *session).collect()
    }

    /// Marks the sessions with the most unacknowledged bytes as closing, until the others add up to at most
    /// 90% of the limit.
    fn mark_largest_backlogs_closing(&mut self) {
        let mut by_size: Vec<_> = self.records.iter().map(|(id, record)| (record.bytes, *id)).collect();
        by_size.sort_unstable();
        let mut remaining_bytes = self.bytes;
        while remaining_bytes > self.max_bytes() / 10 * 9
            && let Some((bytes, session)) = by_size.pop()
        {
            remaining_bytes -= bytes;
            self.mark_closing(session, CloseReason::Overflow);
        }
    }

    /// Takes the acknowledgements that aren't logged yet, and encodes them as the payload of an
    /// `Entry::Received`. The payload has at most `max_bytes`, and is empty if there is nothing to log.
    pub(crate) fn take_unlogged_acks(&mut self, max_bytes: usize) -> Vec<u8> {
        const PAIR_BYTES: usize = 2 * size_of::<u64>();
        let Some(leader) = &mut self.leader else { return Vec::new() };
        let mut pairs = Vec::new();
        while pairs.len() + PAIR_BYTES <= max_bytes {
            let Some(session) = leader.sessions_with_unlogged_acks.pop_first() else { break };
            if let Some(record) = self.records.get(&session) {
                pairs.extend(session.0.to_le_bytes());
                pairs.extend(record.acknowledged.to_le_bytes());
            }
        }
        pairs
    }
}

#[cfg(test)]
mod tests {
    use super::super::Change;
    use super::*;
    use crate::base::stamp::Stamp;

    fn with_sessions(count: u64) -> Sessions {
        let mut sessions = Sessions::default();
        sessions.lead(0, 10);
        for id in 0..count {
            sessions.queue(Change::Open(id.into(), Some(Caller::user("anna"))));
            sessions.apply(Stamp::new(id.cast_signed(), 0));
        }
        sessions
    }

    /// Closes the sessions that are due, and returns them.
    fn close_due(sessions: &mut Sessions, now: u64) -> Vec<(u64, CloseReason)> {
        let due = sessions.begin_closing_due(now, usize::MAX);
        let close = |(entry, _)| {
            let SessionEntry::Close { session, reason, .. } = entry else { unreachable!() };
            sessions.queue(Change::Close(session, reason));
            sessions.apply(Stamp::new(999, now));
            (session.0, reason)
        };
        due.into_iter().map(close).collect()
    }

    #[test]
    fn a_client_from_another_history_loses_its_session() {
        for (received, time, fits) in [(0, 0, true), (1, 7, true), (1, 8, false), (2, 7, false)] {
            let mut sessions = with_sessions(1);
            sessions.push(Session(0), Stamp::new(1, 7), b"1");
            let mut sessions = Sessions::decode(&sessions.encode(), 2).expect("it decodes");
            sessions.lead(100, 10);
            let verdict = sessions.attach(0, Resume { session: Some(Session(0)), received, time });
            assert_eq!(matches!(verdict, Verdict::Attached { .. }), fits);
            assert_eq!(
                close_due(&mut sessions, 109),
                Vec::from_iter((!fits).then_some((0, CloseReason::Lost)))
            );
        }
    }

    #[test]
    fn an_old_connection_does_not_start_the_grace_period_of_a_new_one() {
        let mut sessions = with_sessions(1);
        (0..2).for_each(|_| _ = sessions.attach(0, Resume::default()));
        sessions.detach(Session(0), 1, 50);
        assert_eq!(sessions.next_deadline(), None);
        sessions.detach(Session(0), 2, 50);
        sessions.postpone_grace_periods(100);
        assert_eq!(close_due(&mut sessions, 159), []);
        assert_eq!(close_due(&mut sessions, 160), [(0, CloseReason::Expired)]);
    }

    #[test]
    fn the_largest_backlogs_go_first_and_a_user_has_a_limit() {
        let mut sessions = with_sessions(100);
        let large = vec![0; MAX_TOTAL_BYTES / 64];
        let limits = [Caller::user("anna"), Caller::user("ben")].map(|it| sessions.exceeded_limit(Some(&it)));
        assert_eq!(limits, [Some(MAX_USER_SESSIONS), None]);
        (0..100).for_each(|id| {
            sessions.push(Session(id), Stamp::new(100, 0), if id < 64 { &large } else { b"1" })
        });
        let closed = close_due(&mut sessions, 0);
        assert!(closed.iter().all(|(id, reason)| *id < 64 && *reason == CloseReason::Overflow));
        assert_eq!((closed.len(), sessions.dropped_messages(), sessions.len()), (7, 7, 93));
    }
}
