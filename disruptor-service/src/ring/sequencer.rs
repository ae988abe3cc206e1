//! Converts log entries to slots. The result depends only on the log and the operator's decisions.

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
    /// The entries that get [`Header::CHECKED`]: those that the leader names, and those whose outputs are
    /// stored.
    pub(crate) checked: Range<Sequence>,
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
    /// Creates a sequencer that continues at `cursor`. `continued` is what [`continued`](Self::continued)
    /// returned at that cursor, and `skipped` has the sequences of the skipped inputs, in ascending order.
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
            guard: ports.signals.guard(""),
            ports: Arc::clone(ports),
            sessions: lock(&ports.sessions).open(),
            latest: Identity::default(),
            latest_index: 0,
            continued_flag: 0,
        };
        sequencer.continued_flag =
            sequencer.identify(continued.caller.as_ref().map(Caller::as_str), continued.session, None);
        sequencer
    }

    /// Returns the caller and the session that the next entry has if it continues a client's calls. Of the
    /// calls that a client sends together, only the first names the client, so a snapshot between them must
    /// store this identity.
    pub(crate) fn continued(&self) -> Identity {
        if self.continued_flag == 0 {
            Identity::default()
        } else {
            Identity { event: None, ..self.latest.clone() }
        }
    }

    /// Shares an identity with the stages, unless it is empty or the same as the latest one. Returns the flag
    /// for its slot: [`Header::IDENTIFIED`], or 0 for an empty identity.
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

    /// Opens or closes a session, and returns the flags of the entry's slot. If the session is already open
    /// or already closed, the entry changes no session, and counts as a tick, which only fires timers.
    #[cold]
    fn change_session(&mut self, sequence: Sequence, entry: SessionEntry, caller: Option<&str>) -> u32 {
        let (session, event) = match entry {
            SessionEntry::Open { client } if !self.sessions.contains_key(&client) => {
                let session = Session(sequence.cast_unsigned());
                self.sessions.insert(client, session);
                let change = Change::Open(client, caller.and_then(Caller::parse));
                lock(&self.ports.sessions).queue(change);
                (session, SessionEvent::Opened(session))
            }
            SessionEntry::Close { client, session, reason }
                if self.sessions.get(&client) == Some(&session) =>
            {
                self.sessions.remove(&client);
                lock(&self.ports.sessions).queue(Change::Close(session, reason));
                (session, SessionEvent::Closed(session, reason))
            }
            _ => return Header::TICK,
        };
        // A skipped entry still opens or closes its session, but the handlers don't get the event.
        let is_skipped = self.skipped.binary_search(&sequence).is_ok();
        let event_flag = if is_skipped { 0 } else { Header::SESSION_EVENT };
        let identity_flag = self.identify(caller, Some(session), Some(event));
        identity_flag | event_flag | Header::CHANGES_SESSIONS | Header::TICK
    }

    /// Applies an entry of a channel, and returns the flags of its slot. On the sender, `Delivered` is queued
    /// for the collector, which removes those messages from the outbox. On the receiver, `Resume` moves the
    /// position of a halted channel, unless that position has changed meanwhile.
    #[inline(never)]
    fn change_channel(&self, entry: ChannelEntry<'_>) -> u32 {
        let channels = &self.ports.channels;
        match entry {
            ChannelEntry::Delivered { target, count, .. } => {
                channels.queue_delivery(target, count);
                Header::DELIVERY
            }
            ChannelEntry::Resume { sender, from, to } => {
                channels.move_inbox(sender, to, |at| at == from);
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

    /// Fills a slot with an entry. After an error, the slot's header is stale.
    #[inline(always)]
    pub(crate) fn fill(
        &mut self,
        slot: &mut Slot<D::Event>,
        Stamp { sequence, time }: Stamp,
        entry: Entry<'_>,
    ) -> Result<(), Failure> {
        let entry = self.accept_message(entry);
        let mut flags = self.read(&mut slot.event, sequence, entry)?;
        self.cursor.next = sequence + 1;
        self.cursor.time = self.cursor.time.max(time);
        flags |= Header::ENTRY | self.rule_flags(sequence) | self.origin_flags(entry);
        // The header has one field for the timer of a scheduled call, and for the index of an identity.
        let timer = match entry {
            Entry::Call { origin: Origin::Timer { timer, .. }, .. } => timer,
            _ => self.latest_index,
        };
        slot.header = Header { flags, timer, ..self.marker() };
        Ok(())
    }

    /// If the entry is the next message from another service, advances the position in that sender's channel.
    /// Any other message is replaced by a tick, and all other entries are returned unchanged. A message can
    /// be in the log twice, if a disk failure has hidden its first copy from the courier.
    #[inline(always)]
    fn accept_message<'a>(&self, entry: Entry<'a>) -> Entry<'a> {
        if let Entry::Call { input, origin: Origin::Message(end), caller: Some(sender), .. } = entry
            && !self.ports.channels.accept(sender, end, input)
        {
            return Entry::Tick;
        }
        entry
    }

    /// Decodes a call into the event, or acts on another entry. Returns the flags that say what the slot
    /// holds.
    #[inline(always)]
    fn read(&mut self, event: &mut D::Event, sequence: Sequence, entry: Entry<'_>) -> Result<u32, Failure> {
        Ok(match entry {
            Entry::Call { input, has_id, .. } if self.skipped.binary_search(&sequence).is_err() => {
                self.decode(event, sequence, input)?;
                if has_id {
                    Header::CALL | Header::FROM_CLIENT | Header::HAS_ID
                } else if entry.is_from_client() {
                    Header::CALL | Header::FROM_CLIENT
                } else {
                    Header::CALL
                }
            }
            Entry::Call { .. } | Entry::Tick => Header::TICK,
            Entry::Version(version) => {
                check_version(version, self.build).map_err(|failure| failure.at(sequence))?;
                self.cursor.version = self.cursor.version.max(version);
                0
            }
            Entry::Session(change, caller) => self.change_session(sequence, change, caller),
            Entry::Received(pairs) => {
                lock(&self.ports.sessions).queue(Change::Received(pairs.to_vec()));
                Header::CHANGES_SESSIONS
            }
            Entry::Channel(entry) => self.change_channel(entry),
            Entry::Hashes(_) | Entry::Snapshot | Entry::SnapshotHash(_) => 0,
        })
    }

    #[inline(always)]
    fn decode(&self, event: &mut D::Event, sequence: Sequence, input: &[u8]) -> Result<(), Failure> {
        let decoded = self.guard.run(sequence, FailureKind::Input, || {
            // In a replay, the call may land in a different slot, so no data from the slot's previous call
            // may remain.
            D::reset(event, &self.initial);
            if self.has_later_input && !self.ports.is_live.get() {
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

    /// Returns the flags that say which rules apply to an entry. `STRICT` is set from `strict_from` on, and
    /// `ALL_STRICT` if that is the whole log. `CHECKED` is set if a leader has already found that the entry's
    /// outputs read back, so that the stages needn't check that again.
    #[inline(always)]
    fn rule_flags(&self, sequence: Sequence) -> u32 {
        let strict = match self.strict_from {
            0 => Header::STRICT | Header::ALL_STRICT,
            from if sequence >= from => Header::STRICT,
            _ => 0,
        };
        let is_checked = sequence < self.handled_below || self.checked.contains(&sequence);
        if is_checked { strict | Header::CHECKED } else { strict }
    }

    /// Returns the flags that say who has made a call, and makes that identity the latest one.
    #[inline(always)]
    fn origin_flags(&mut self, entry: Entry<'_>) -> u32 {
        match entry {
            Entry::Call { origin: Origin::Timer { .. }, .. } => Header::SCHEDULED,
            Entry::Call { origin: Origin::Connection(call), caller, .. } => {
                // Of the calls that a client sends together, only the first names the client. The others keep
                // the identity of that first call.
                if let Some(call) = call {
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
