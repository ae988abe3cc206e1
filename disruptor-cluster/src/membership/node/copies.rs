//! Keeps a local copy of each other node's list of pipelines.
//!
//! Each node numbers the changes to its list, and gossips the latest *change number*. A node whose copy is
//! behind requests the missing changes, and gets them in *parts* of one packet each. A *session* is the
//! random id of a node's process, and a *round* is one gossip interval. In names, *services* means a node's
//! list of pipelines. *The library* is `foca`, which implements the gossip protocol SWIM.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Buf;
use disruptor_engine::lock;
use foca::{BroadcastHandler, Invalidates};

use super::Node;
use crate::membership::identity::Identity;
use crate::membership::packet::{Head, Kind, OVERHEAD_BYTES};
use crate::membership::services::{Ask, Copied};
use crate::membership::traffic::Refused;

/// How many parts a node requests per gossip interval. This bounds the traffic when many nodes change.
const MAX_PARTS_PER_ROUND: usize = 64;

/// How many unanswered requests a node sends to a peer before it gives up. The peer's next update or gossip
/// packet makes it begin again.
const MAX_ATTEMPTS: u8 = 10;

/// The broadcast type that announces the latest change number of a node's pipeline list.
const CHANGED: u8 = 1;

/// The latest change number of each node's pipeline list, according to gossip.
#[derive(Default)]
struct Latest {
    changes: HashMap<u64, u64>,
    /// The nodes whose change number has increased since the last round.
    grown: Vec<u64>,
}

/// Spreads change numbers by gossip. Clones share their state, because the SWIM library takes ownership of
/// its handler.
#[derive(Clone)]
pub(super) struct News(Arc<Mutex<Latest>>);

impl News {
    pub(super) fn new(own: u64) -> Self {
        let changes = HashMap::from([(own, 0)]);
        Self(Arc::new(Mutex::new(Latest { changes, grown: Vec::new() })))
    }

    fn with<T>(&self, use_latest: impl FnOnce(&mut Latest) -> T) -> T {
        use_latest(&mut lock(&self.0))
    }
}

/// A change that is being spread.
pub(super) struct Change {
    session: u64,
    last: u64,
}

impl Invalidates for Change {
    /// Whether this broadcast makes `other` obsolete, so that the library stops spreading `other`.
    fn invalidates(&self, other: &Self) -> bool {
        self.session == other.session && self.last >= other.last
    }
}

impl BroadcastHandler<Identity> for News {
    type Key = Change;
    type Error = Refused;

    /// Records the change number in a broadcast. Returns the change if the library should pass it on, and
    /// `None` for a number that isn't new, an unknown node or an unknown type of broadcast.
    fn receive_item(&mut self, mut item: &[u8], _: Option<&Identity>) -> Result<Option<Change>, Refused> {
        if item.try_get_u8()? != CHANGED {
            return Ok(None);
        }
        let session = item.try_get_u64()?;
        let last = item.try_get_u64()?;
        Ok(self.with(|latest| latest.grow(session, last)).then_some(Change { session, last }))
    }
}

impl Latest {
    /// Makes a node known, with no change yet, unless it is known already.
    fn add_node(&mut self, session: u64) {
        self.changes.entry(session).or_insert(0);
    }

    /// Records a node's latest change number. If the node is known and the number is new, this returns true,
    /// and adds the node to `grown`, so that the next round requests its changes.
    fn grow(&mut self, session: u64, last: u64) -> bool {
        let Some(known) = self.changes.get_mut(&session).filter(|known| **known < last) else { return false };
        *known = last;
        self.grown.push(session);
        true
    }
}

/// A pending request to a node.
struct Request {
    /// When to send it, or to send it again.
    due: Duration,
    /// How often it was sent since the node last replied or announced a change.
    tries: u8,
}

/// This node's copies of the other nodes' pipeline lists, keyed by the other node's session id.
pub(in crate::membership) struct Copies {
    news: News,
    copies: HashMap<u64, Copied>,
    requests: BTreeMap<u64, Request>,
    /// How many more parts the node may request in this gossip interval.
    parts_left: usize,
    /// The latest change number that this node has announced.
    last_announced: u64,
    /// How often a copy has changed.
    revision: u64,
}

impl Copies {
    pub(super) fn new(news: News) -> Self {
        let copies = HashMap::new();
        let requests = BTreeMap::new();
        // `last_announced` begins at 1, because change 1 needs no announcement. Every list has that change,
        // and other nodes request it as soon as they learn of this node.
        Self { news, copies, requests, parts_left: MAX_PARTS_PER_ROUND, last_announced: 1, revision: 0 }
    }

    pub(in crate::membership) fn get(&self, session: u64) -> Option<&Copied> {
        self.copies.get(&session)
    }

    pub(in crate::membership) fn revision(&self) -> u64 {
        self.revision
    }

    /// Starts copying the pipeline list of a node that has joined or rejoined.
    pub(super) fn begin(&mut self, session: u64) {
        self.copies.entry(session).or_default();
        self.news.with(|latest| latest.add_node(session));
        // Every list has a change with the number 1, which holds the node's details. For a new session, that
        // is news, so the next round requests the list.
        self.record_change(session, 1);
    }

    /// Records the latest change number that a node reports.
    pub(super) fn record_change(&mut self, session: u64, last: u64) {
        self.news.with(|latest| latest.grow(session, last));
    }

    /// Schedules a request if the copy of a node's pipeline list lacks the change with the number `last`.
    /// Unlike `record_change`, this also acts on a number that is already known, because this node may have
    /// given up an earlier request for that change.
    pub(super) fn request_if_behind(&mut self, session: u64, last: u64, now: Duration) {
        if self.copies.get(&session).is_some_and(|copy| copy.ask().have < last) {
            self.requests.entry(session).or_insert(Request { due: now, tries: 0 });
        }
    }

    /// Returns the nodes to which a request is due, but no more than one round may ask.
    fn due_sessions(&self, now: Duration) -> Vec<u64> {
        let due = self.requests.iter().filter(|(_, request)| request.due <= now);
        due.map(|(session, _)| *session).take(MAX_PARTS_PER_ROUND).collect()
    }

    /// Registers the new session id that this node has taken. The next round then announces this node's
    /// latest change again, under that id.
    pub(super) fn change_own(&mut self, session: u64) {
        self.news.with(|latest| latest.changes.insert(session, 0));
        self.last_announced = 0;
    }

    /// Drops the copies of nodes that this one no longer knows.
    pub(super) fn forget_all_but(&mut self, known: &HashSet<u64>) {
        self.copies.retain(|session, _| known.contains(session));
        self.news.with(|latest| latest.changes.retain(|session, _| known.contains(session)));
    }

    /// Installs an up-to-date copy, for tests that start with a complete cluster.
    #[cfg(test)]
    pub(super) fn preset(&mut self, session: u64, copy: Copied) {
        self.news.with(|latest| latest.changes.insert(session, 1));
        self.copies.insert(session, copy);
    }
}

impl Node {
    /// Announces this node's latest change, and requests the changes of other nodes.
    pub(super) fn copy_round(&mut self) {
        self.announce_change();
        self.schedule_requests();
        self.send_due_requests();
    }

    /// Broadcasts the number of this node's latest change, unless it has done so already.
    fn announce_change(&mut self) {
        let last = self.services.last();
        if self.copies.last_announced < last {
            self.copies.last_announced = last;
            let mut item = vec![CHANGED];
            item.extend(self.identity().session.to_be_bytes());
            item.extend(last.to_be_bytes());
            // This can't fail, because the broadcast fits into any packet.
            let _ = self.swim.add_broadcast(&item);
        }
    }

    /// Schedules a request to each node that has announced a new change since the last round.
    fn schedule_requests(&mut self) {
        let changed_sessions = self.copies.news.with(|latest| std::mem::take(&mut latest.grown));
        for session in changed_sessions {
            // This node's own announcements are recorded in `news` too, but it needs no copy of its own list.
            if session == self.identity().session {
                continue;
            }
            if let Some(pending) = self.copies.requests.get_mut(&session) {
                // The request stays due when it was, but gets all its tries back.
                pending.tries = 0;
            } else {
                self.copies.requests.insert(session, Request { due: self.now, tries: 0 });
            }
        }
    }

    /// Sends as many of the due requests as one round allows. Gives up on nodes that are down or aren't
    /// responding.
    fn send_due_requests(&mut self) {
        self.copies.parts_left = MAX_PARTS_PER_ROUND;
        for session in self.copies.due_sessions(self.now) {
            if let Some(address) = self.address_if_up(session)
                && self.copies.requests[&session].tries < MAX_ATTEMPTS
            {
                self.ask_services(session, address);
            } else {
                self.copies.requests.remove(&session);
            }
        }
    }

    /// Returns a node's address, or `None` if the node is down or unknown.
    fn address_if_up(&self, session: u64) -> Option<SocketAddr> {
        let member = self.swim.iter_members().find(|member| member.id().session == session)?;
        Some(member.id().address)
    }

    /// Sends the pending request for the next part of a node's pipeline list, if there is such a request. It
    /// stays pending until the copy is up to date, or `send_due_requests` gives up on the node.
    fn ask_services(&mut self, session: u64, address: SocketAddr) {
        let Some(copy) = self.copies.copies.get(&session) else { return };
        let Some(request) = self.copies.requests.get_mut(&session) else { return };
        if self.copies.parts_left == 0 {
            // This round may request no more, so leave it to the next one.
            request.due = self.now;
            return;
        }
        self.copies.parts_left -= 1;
        // The request is sent again if no reply has come within the timeout.
        request.due = self.now + self.settings.response_timeout();
        request.tries += 1;
        // The request says up to which change the copy is complete.
        let ask = copy.ask().write();
        self.send(Kind::AskServices, session, address, &ask);
    }

    /// Responds to a request for the changes of this node's pipeline list, with as many as fit into a packet.
    pub(super) fn take_ask_services(
        &mut self,
        head: &Head,
        source: SocketAddr,
        content: &[u8],
    ) -> Result<(), Refused> {
        let part = self.services.part(Ask::read(content)?, self.settings.packet_size - OVERHEAD_BYTES);
        self.send(Kind::Services, head.from, source, &part);
        Ok(())
    }

    /// Applies a part of another node's pipeline list, and requests the next part if there is one.
    pub(super) fn take_services(
        &mut self,
        head: &Head,
        source: SocketAddr,
        content: &[u8],
    ) -> Result<(), Refused> {
        let Some(copy) = self.copies.copies.get_mut(&head.from) else { return Ok(()) };
        let Some(is_up_to_date) = copy.apply(content)? else {
            // The part is out of sequence, so it wasn't applied.
            return Ok(());
        };
        self.copies.revision += 1;
        if is_up_to_date {
            self.copies.requests.remove(&head.from);
        } else if let Some(request) = self.copies.requests.get_mut(&head.from) {
            // The node has responded, so the count of unanswered requests begins again.
            request.tries = 0;
            self.ask_services(head.from, source);
        }
        Ok(())
    }
}
