//! Converts log entries to slots. The result depends only on the log and the operator's decisions.
//!
//! The *ports* are the data that this thread shares with the stages and the collector. An *identity* is an
//! entry's caller and session. It is stored in the ports, and a slot holds only its index. A *tick* is a slot
//! that has no input, but still fires the timers that are due.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use disruptor_journal::{BoxError, Sequence};

use super::ports::Ports;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::{Caller, Identity};
use crate::base::session::{Session, SessionEvent};
use crate::base::slot::{Header, Slot};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::handler::isolation::Guard;
use crate::sessions::Change;
use crate::stored::codec::ignored_field;
use crate::stored::cursor::{Cursor, check_version};
use crate::stored::entry::{ChannelEntry, Entry, Origin, SessionEntry};
use crate::stored::manifest::UNRECORDED;

pub(crate) struct Sequencer<D: Declaration> {
    pub(crate) cursor: Cursor,
    /// See [`Manifest::strict_from`](crate::stored::manifest::Manifest::strict_from).
    pub(crate) strict_from: Sequence,
    /// The entries whose outputs the leader has tested, as it tells the standbys. They get
    /// [`Header::CHECKED`].
    pub(crate) checked: Range<Sequence>,
    /// The entries below this sequence were handled before, as a stored output or a snapshot shows, or by the
    /// live run. They get `Header::CHECKED` too.
    pub(crate) handled_below: Sequence,
    /// See [`History::has_later_input`](crate::stored::contract::History::has_later_input).
    pub(crate) has_later_input: bool,
    /// The highest version that this build implements.
    build: u32,
    /// The skipped inputs, in ascending order.
    skipped: Vec<Sequence>,
    /// An event that no stage has seen.
    initial: D::Event,
    /// Runs the code that decodes the inputs.
    guard: Guard,
    ports: Arc<Ports>,
    /// The open session of each client.
    sessions: HashMap<u128, Session>,
    /// The identity that was last added to the ports, and its index.
    latest: Identity,
    latest_index: u64,
    /// [`Header::IDENTIFIED`] if the last call that named its client has the latest identity, and otherwise
    /// 0.
    continued_flag: u32,
}

impl<D: Declaration> Sequencer<D> {
    /// Creates a sequencer that continues at `cursor`.
    ///
    /// - `continued` is what [`continued`](Self::continued) returned at that cursor: the identity that the
    ///   next call inherits if it doesn't name its client.
    /// - `build` is the highest version that this build implements.
    /// - `skipped` has the sequences of the skipped inputs, in ascending order.
    pub(crate) fn new(
        cursor: Cursor,
        continued: Identity,
        build: u32,
        skipped: Vec<Sequence>,
        ports: &Arc<Ports>,
    ) -> Self {
        let mut sequencer = Self {
            cursor,
            strict_from: UNRECORDED,
            checked: 0..0,
            handled_below: 0,
            has_later_input: false,
            build,
            skipped,
            initial: D::event(),
            // An empty stage name stands for the decoder of the inputs.
            guard: ports.signals.guard(""),
            ports: Arc::clone(ports),
            // `open` changes nothing. It lists the sessions that are open.
            sessions: lock(&ports.sessions).open(),
            latest: Identity::default(),
            latest_index: 0,
            continued_flag: 0,
        };
        // The next call may not name its client, so restore the identity that it would inherit.
        sequencer.continued_flag =
            sequencer.identify(continued.caller.as_ref().map(Caller::as_str), continued.session, None);
        sequencer
    }

    /// Returns the caller and the session that the next call inherits if it doesn't name its client.
    ///
    /// Of the calls that a client sends together, only the first names the client. A snapshot between these
    /// calls must therefore store the identity.
    pub(crate) fn continued(&self) -> Identity {
        let has_identity = self.continued_flag == Header::IDENTIFIED;
        if !has_identity {
            return Identity::default();
        }
        // A call inherits no opening or closing of a session.
        Identity { event: None, ..self.latest.clone() }
    }

    /// Makes this identity the latest one, so that the slot can refer to it by `latest_index`. It is added to
    /// the ports only if it differs from the previous one. Returns the flag for the slot:
    /// [`Header::IDENTIFIED`], or 0 if there is neither a caller nor a session, in which case nothing
    /// changes.
    #[inline(never)]
    fn identify(
        &mut self,
        caller: Option<&str>,
        session: Option<Session>,
        event: Option<SessionEvent>,
    ) -> u32 {
        if caller.is_none() && session.is_none() {
            return 0;
        }
        let is_latest = self.latest.caller.as_ref().map(Caller::as_str) == caller
            && self.latest.session == session
            && self.latest.event == event;
        if !is_latest {
            self.latest = Identity { caller: caller.and_then(Caller::parse), session, event };
            self.latest_index = self.ports.add_identity(self.latest.clone());
        }
        Header::IDENTIFIED
    }

    /// Applies an entry that opens or closes a session, and returns the flags of its slot.
    #[cold]
    fn change_session(&mut self, sequence: Sequence, entry: SessionEntry, caller: Option<&str>) -> u32 {
        let Some((session, event)) = self.open_or_close(sequence, entry, caller) else {
            // The entry has changed no session, so it only fires timers.
            return Header::TICK;
        };
        // A skipped entry still opens or closes its session, but the handlers don't get the event.
        let event_flag = if self.is_skipped(sequence) { 0 } else { Header::SESSION_EVENT };
        let identity_flag = self.identify(caller, Some(session), Some(event));
        identity_flag | event_flag | Header::CHANGES_SESSIONS | Header::TICK
    }

    /// Opens or closes a session, and queues that change for the collector. Returns the session and the event
    /// for the handlers, or `None` if the session is already open or already closed.
    #[cold]
    fn open_or_close(
        &mut self,
        sequence: Sequence,
        entry: SessionEntry,
        caller: Option<&str>,
    ) -> Option<(Session, SessionEvent)> {
        match entry {
            SessionEntry::Open { client } => {
                if self.sessions.contains_key(&client) {
                    return None;
                }
                // A session's id is the sequence of the entry that opened it.
                let session = Session(sequence.cast_unsigned());
                self.sessions.insert(client, session);
                let change = Change::Open(client, caller.and_then(Caller::parse));
                lock(&self.ports.sessions).queue(change);
                Some((session, SessionEvent::Opened(session)))
            }
            SessionEntry::Close { client, session, reason } => {
                // Compare the session too: if the client has opened a newer one, that must stay open.
                if self.sessions.get(&client) != Some(&session) {
                    return None;
                }
                self.sessions.remove(&client);
                lock(&self.ports.sessions).queue(Change::Close(session, reason));
                Some((session, SessionEvent::Closed(session, reason)))
            }
        }
    }

    #[inline(always)]
    fn is_skipped(&self, sequence: Sequence) -> bool {
        self.skipped.binary_search(&sequence).is_ok()
    }

    /// Applies an entry that updates a channel between two services, and isn't a message. Returns the flags
    /// of its slot, or 0 if it needs none.
    #[inline(never)]
    fn change_channel(&self, entry: ChannelEntry<'_>) -> u32 {
        let channels = &self.ports.channels;
        match entry {
            ChannelEntry::Delivered { target, count, .. } => {
                // This service is the sender, and `target` has committed `count` of its messages. The flag
                // makes the collector remove them from the outbox.
                channels.queue_delivery(target, count);
                Header::DELIVERY
            }
            ChannelEntry::Resume { sender, from, to } => {
                // This service is the receiver of a halted channel. Move its position in the sender's
                // messages to `to`, but only if that position is still `from`.
                channels.move_inbox(sender, to, |position| position == from);
                0
            }
        }
    }

    /// Returns the header of a marker, which is a slot without an entry in the log. It repeats the sequence,
    /// the time and the version of the last entry.
    pub(crate) fn marker(&self) -> Header {
        let Cursor { next, time, version } = self.cursor;
        Header { sequence: next - 1, time, timer: 0, version, flags: 0 }
    }

    /// Applies the log's next entry, and fills a slot with it. After an error, the slot still has its
    /// previous header.
    #[inline(always)]
    pub(crate) fn fill(
        &mut self,
        slot: &mut Slot<D::Event>,
        Stamp { sequence, time }: Stamp,
        entry: Entry<'_>,
    ) -> Result<(), Failure> {
        let entry = self.accept_message(entry);
        let content_flags = self.apply(&mut slot.event, sequence, entry)?;
        self.cursor.next = sequence + 1;
        // The time must never decrease from one slot to the next, even if this entry has an earlier one.
        self.cursor.time = self.cursor.time.max(time);
        let rule_flags = self.strict_flags(sequence) | self.checked_flag(sequence);
        // This may change `latest_index`, so it must come before `timer_or_identity`, which reads that.
        let origin_flags = self.record_origin(entry);
        slot.header = Header {
            sequence,
            time: self.cursor.time,
            timer: self.timer_or_identity(entry),
            version: self.cursor.version,
            flags: Header::ENTRY | content_flags | rule_flags | origin_flags,
        };
        Ok(())
    }

    /// Returns the timer of a scheduled call, and for any other entry the index of the latest identity. The
    /// header has one field for both.
    #[inline(always)]
    fn timer_or_identity(&self, entry: Entry<'_>) -> u64 {
        match entry {
            Entry::Call { origin: Origin::Timer { timer, .. }, .. } => timer,
            _ => self.latest_index,
        }
    }

    /// Checks that a message from another service is the next one in its channel. If so, this advances the
    /// channel's position, and returns the entry. If not, it returns a tick, so that no handler gets the
    /// message. An entry that is no message is returned unchanged.
    #[inline(always)]
    fn accept_message<'a>(&self, entry: Entry<'a>) -> Entry<'a> {
        let Entry::Call { input, origin: Origin::Message(end), caller: Some(sender), .. } = entry else {
            return entry;
        };
        // `end` is the channel's position after this message. The check is needed because a message can be in
        // the log twice, if a disk failure has hidden the first copy from the thread that delivers messages.
        let is_accepted = self.ports.channels.accept(sender, end, input);
        if is_accepted { entry } else { Entry::Tick }
    }

    /// Decodes a call into the event, or acts on another entry. Returns the flags that say what the slot
    /// holds, or 0 if no flag applies.
    #[inline(always)]
    fn apply(&mut self, event: &mut D::Event, sequence: Sequence, entry: Entry<'_>) -> Result<u32, Failure> {
        Ok(match entry {
            // A skipped call isn't decoded, and only fires timers.
            Entry::Call { .. } if self.is_skipped(sequence) => Header::TICK,
            Entry::Call { input, has_id, .. } => {
                self.decode(event, sequence, input)?;
                if has_id {
                    Header::CALL | Header::FROM_CLIENT | Header::HAS_ID
                } else if entry.is_from_client() {
                    Header::CALL | Header::FROM_CLIENT
                } else {
                    Header::CALL
                }
            }
            Entry::Tick => Header::TICK,
            Entry::Version(version) => {
                check_version(version, self.build).map_err(|failure| failure.at(sequence))?;
                self.cursor.version = self.cursor.version.max(version);
                0
            }
            Entry::Session(change, caller) => self.change_session(sequence, change, caller),
            Entry::Received(pairs) => {
                // Clients have acknowledged messages of their sessions. Each pair is a session and its
                // acknowledgement. The flag makes the collector apply the queued change.
                lock(&self.ports.sessions).queue(Change::Received(pairs.to_vec()));
                Header::CHANGES_SESSIONS
            }
            Entry::Channel(entry) => self.change_channel(entry),
            // These change nothing in the sequencer. Acting on them is left to the caller of `fill`.
            Entry::Hashes(_) | Entry::Snapshot | Entry::SnapshotHash(_) => 0,
        })
    }

    /// Decodes an input into the event. Fails if the decoding code returns an error, or panics.
    #[inline(always)]
    fn decode(&self, event: &mut D::Event, sequence: Sequence, input: &[u8]) -> Result<(), Failure> {
        let decoded = self.guard.run(sequence, FailureKind::Input, || {
            // Clear what the slot's previous call has left. In a replay, this call might land in another
            // slot, and would see other leftovers.
            D::reset(event, &self.initial);
            // After a rollback to an older build, the log may hold inputs with fields that this build would
            // drop. Only a replay can meet such inputs, so a live leader needn't check.
            let may_be_from_later_build = self.has_later_input && !self.ports.is_live.get();
            if may_be_from_later_build {
                check_fields::<D>(input)?;
            }
            D::decode_input(event, input)
        });
        match decoded {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(undecodable(sequence, &error)),
            Err(panic) => Err(undecodable(sequence, &panic)),
        }
    }

    /// Returns `STRICT` if the strict rules apply to an entry, plus `ALL_STRICT` if they apply to the whole
    /// log. Under these rules, overdue timers fire in order, and outputs must read back after encoding.
    #[inline(always)]
    fn strict_flags(&self, sequence: Sequence) -> u32 {
        if self.strict_from == 0 {
            Header::STRICT | Header::ALL_STRICT
        } else if sequence >= self.strict_from {
            Header::STRICT
        } else {
            0
        }
    }

    /// Returns `CHECKED` if the stages needn't test that the entry's outputs can be decoded again, and
    /// otherwise 0. The test is needless if the entry was handled before, or if the leader has tested its
    /// outputs.
    #[inline(always)]
    fn checked_flag(&self, sequence: Sequence) -> u32 {
        let was_handled_before = sequence < self.handled_below;
        let is_checked = was_handled_before || self.checked.contains(&sequence);
        if is_checked { Header::CHECKED } else { 0 }
    }

    /// Returns the flags that say where a call came from, or 0 if none applies. If the call has a caller or a
    /// session, this also makes that the latest identity, to which the slot will refer.
    #[inline(always)]
    fn record_origin(&mut self, entry: Entry<'_>) -> u32 {
        match entry {
            Entry::Call { origin: Origin::Timer { .. }, .. } => Header::SCHEDULED,
            Entry::Call { origin: Origin::Connection(first_call), caller, .. } => {
                // Of the calls that a client sends together, only the first names the client, so `first_call`
                // is `None` for the others. They inherit the first one's identity, and `continued_flag`
                // remembers whether it had one.
                if let Some(call) = first_call {
                    let session = self.sessions.get(&call.client).copied();
                    self.continued_flag = self.identify(caller, session, None);
                }
                Header::FROM_CONNECTION | self.continued_flag
            }
            Entry::Call { caller: caller @ Some(_), .. } => self.identify(caller, None, None),
            _ => 0,
        }
    }
}

/// Fails if an input has a field that this build doesn't know, because a replay would lose its value.
#[cold]
fn check_fields<D: Declaration>(input: &[u8]) -> Result<(), BoxError> {
    match ignored_field::<D>(input) {
        Some(field) => {
            Err(format!("this build would ignore `{field}`, which a later build has added").into())
        }
        None => Ok(()),
    }
}

#[cold]
fn undecodable(sequence: Sequence, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Input, format!("the input can't be decoded: {error}")).at(sequence)
}
