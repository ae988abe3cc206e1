//! Converts log entries to slots. The result depends only on the log and the operator's decisions.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use disruptor_journal::Sequence;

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
use crate::stored::codec::rewrite_input;
use crate::stored::contract::FieldCheck;
use crate::stored::cursor::{Cursor, check_version};
use crate::stored::entry::{ChannelEntry, Entry, Origin, SessionEntry};
use crate::stored::manifest::UNRECORDED;

/// Applies the log's entries in order, and fills a slot with each.
pub(crate) struct Sequencer<D: Declaration> {
    pub(crate) cursor: Cursor,
    /// See [`Manifest::strict_from`](crate::stored::manifest::Manifest::strict_from).
    pub(crate) strict_from: Sequence,
    /// The entries whose outputs the leader has tested, as it tells the standbys. They get
    /// [`Header::CHECKED`].
    pub(crate) checked_by_leader: Range<Sequence>,
    /// The entries below this sequence were handled before, as a stored output or a snapshot shows, or by the
    /// live run. They get `Header::CHECKED` too.
    pub(crate) handled_below: Sequence,
    /// Present if the log may hold inputs with fields that this build would ignore.
    pub(crate) field_check: Option<FieldCheck>,
    /// The size of the last input that was decoded.
    pub(crate) input_bytes: usize,
    /// The highest version that this build implements.
    max_version: u32,
    /// The skipped inputs, in ascending order.
    skipped: Vec<Sequence>,
    /// An event that no stage has seen.
    blank_event: D::Event,
    /// Runs the code that decodes the inputs.
    guard: Guard,
    ports: Arc<Ports>,
    /// The open session of each client.
    sessions: HashMap<u128, Session>,
    /// The identity that was last added to the ports, and its index.
    latest_identity: Identity,
    latest_identity_index: u64,
    /// [`Header::IDENTIFIED`] if the last call that named its client has the latest identity, and otherwise
    /// 0.
    inherited_identity_flag: u32,
}

impl<D: Declaration> Sequencer<D> {
    /// Creates a sequencer that continues at `cursor`.
    ///
    /// - `inherited` has the caller and the session to use for the next call, if that call names no client.
    /// - `max_version` is the highest version that this build implements.
    /// - `skipped` has the sequences of the skipped inputs, in ascending order.
    pub(crate) fn new(
        cursor: Cursor,
        inherited: Identity,
        max_version: u32,
        skipped: Vec<Sequence>,
        ports: &Arc<Ports>,
    ) -> Self {
        let mut sequencer = Self {
            cursor,
            strict_from: UNRECORDED,
            checked_by_leader: 0..0,
            handled_below: 0,
            field_check: None,
            input_bytes: 0,
            max_version,
            skipped,
            blank_event: D::event(),
            // An empty stage name stands for the decoder of the inputs.
            guard: ports.signals.guard(""),
            ports: Arc::clone(ports),
            sessions: lock(&ports.sessions).open_by_client(),
            latest_identity: Identity::default(),
            latest_identity_index: 0,
            inherited_identity_flag: 0,
        };
        // Record `inherited` as if the previous call had named it, so that the next call can inherit it.
        sequencer.inherited_identity_flag =
            sequencer.record_identity(inherited.caller.as_ref().map(Caller::as_str), inherited.session, None);
        sequencer
    }

    /// Returns the caller and the session that the next call inherits if it doesn't name its client.
    ///
    /// Of the calls that a client sends together, only the first names the client, and the others inherit its
    /// identity. A snapshot can fall between these calls, so it must store that identity.
    pub(crate) fn inherited_identity(&self) -> Identity {
        if self.inherited_identity_flag != Header::IDENTIFIED {
            return Identity::default();
        }
        // `Identity::event` says that an entry has opened or closed a session. A call doesn't inherit that.
        Identity { event: None, ..self.latest_identity.clone() }
    }

    /// Stores an entry's identity, to which its slot will refer by `latest_identity_index`.
    ///
    /// Returns a flag for that slot: [`Header::IDENTIFIED`], or 0 if there is neither a caller nor a session.
    #[inline(never)]
    fn record_identity(
        &mut self,
        caller: Option<&str>,
        session: Option<Session>,
        event: Option<SessionEvent>,
    ) -> u32 {
        if caller.is_none() && session.is_none() {
            return 0;
        }
        let is_same_as_latest = self.latest_identity.caller.as_ref().map(Caller::as_str) == caller
            && self.latest_identity.session == session
            && self.latest_identity.event == event;
        if !is_same_as_latest {
            self.latest_identity = Identity { caller: caller.and_then(Caller::of_entry), session, event };
            self.latest_identity_index = self.ports.add_identity(self.latest_identity.clone());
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
        let identity_flag = self.record_identity(caller, Some(session), Some(event));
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
                channels.queue_delivery(target, count);
                Header::DELIVERY
            }
            ChannelEntry::Resume { sender, from, to } => {
                channels.move_inbox_if(sender, to, |position| position == from);
                0
            }
        }
    }

    /// Returns the header of a marker. It repeats the sequence, the time and the version of the last entry.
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
        // This may change `latest_identity_index`, so it must come before the header.
        let origin_flags = self.record_origin(entry);
        slot.header = Header {
            sequence,
            time: self.cursor.time,
            // This field has two uses: a scheduled call's timer, or the index of the latest identity.
            timer: match entry {
                Entry::Call { origin: Origin::Timer { timer, .. }, .. } => timer,
                _ => self.latest_identity_index,
            },
            version: self.cursor.version,
            flags: Header::ENTRY | content_flags | rule_flags | origin_flags,
        };
        Ok(())
    }

    /// Checks that a message from another service is the next one in its channel. If so, this advances the
    /// channel's position, and returns the entry. If not, it returns a tick, so that no handler gets the
    /// message. An entry that isn't a message is returned unchanged.
    ///
    /// The check is needed because a message can be in the log twice, if a disk failure has hidden the first
    /// copy from the thread that delivers messages.
    #[inline(always)]
    fn accept_message<'a>(&self, entry: Entry<'a>) -> Entry<'a> {
        let Entry::Call { input, origin: Origin::Message(position_after), caller: Some(sender), .. } = entry
        else {
            return entry;
        };
        if self.ports.channels.accept(sender, position_after, input) { entry } else { Entry::Tick }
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
                self.input_bytes = input.len();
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
                check_version(version, self.max_version).map_err(|failure| failure.at(sequence))?;
                self.cursor.version = self.cursor.version.max(version);
                0
            }
            Entry::Session(change, caller) => self.change_session(sequence, change, caller),
            Entry::Received(pairs) => {
                lock(&self.ports.sessions).queue(Change::Received(pairs.to_vec()));
                Header::CHANGES_SESSIONS
            }
            Entry::Channel(entry) => self.change_channel(entry),
            // These change nothing here. The code that reads the log and calls `fill` acts on them.
            Entry::Hashes(_) | Entry::Snapshot | Entry::SnapshotHash(_) => 0,
        })
    }

    /// Decodes an input into the event. Fails if the decoding code returns an error, or panics.
    #[inline(always)]
    fn decode(&self, event: &mut D::Event, sequence: Sequence, input: &[u8]) -> Result<(), Failure> {
        let decoded = self.guard.run(sequence, FailureKind::Input, || {
            // The event still has data from the slot's previous call. Clear it, so that a replay gives the
            // same result even if this call lands in another slot.
            D::reset(event, &self.blank_event);
            // A live leader has written its inputs itself.
            if let Some(check) = &self.field_check
                && !self.ports.is_live.get()
            {
                check.run(input, rewrite_input::<D>)?;
            }
            D::decode_input(event, input)
        });
        match decoded {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(undecodable(sequence, &error)),
            Err(panic) => Err(undecodable(sequence, &panic)),
        }
    }

    /// Returns `STRICT` if the strict rules apply to the entry with this sequence, plus `ALL_STRICT` if they
    /// apply to the whole log.
    ///
    /// The rules are that overdue timers fire in order, and that an encoded output must decode again.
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

    /// Returns `CHECKED` if this entry's outputs are known to decode again, and otherwise 0. Without the
    /// flag, the stages test that themselves.
    #[inline(always)]
    fn checked_flag(&self, sequence: Sequence) -> u32 {
        let was_handled_before = sequence < self.handled_below;
        if was_handled_before || self.checked_by_leader.contains(&sequence) { Header::CHECKED } else { 0 }
    }

    /// Returns the flags that say where a call came from, or 0 if none applies. If the call has a caller or a
    /// session, this also records them as the slot's identity.
    #[inline(always)]
    fn record_origin(&mut self, entry: Entry<'_>) -> u32 {
        match entry {
            Entry::Call { origin: Origin::Timer { .. }, .. } => Header::SCHEDULED,
            Entry::Call { origin: Origin::Connection(first_call), caller, .. } => {
                // Of the calls that a client sends together, only the first names the client. For the others,
                // `first_call` is `None`, and they inherit the caller and session that are recorded here.
                if let Some(call) = first_call {
                    let session = self.sessions.get(&call.client).copied();
                    self.inherited_identity_flag = self.record_identity(caller, session, None);
                }
                Header::FROM_CONNECTION | self.inherited_identity_flag
            }
            Entry::Call { caller: caller @ Some(_), .. } => self.record_identity(caller, None, None),
            _ => 0,
        }
    }
}

#[cold]
fn undecodable(sequence: Sequence, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Input, format!("the input can't be decoded: {error}")).at(sequence)
}
