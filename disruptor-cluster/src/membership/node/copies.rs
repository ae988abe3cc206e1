//! Keeps a local copy of each other node's list of pipelines.
//!
//! Each node numbers the changes to its list, and gossips the latest change number. A node whose copy is
//! behind requests the missing changes, and gets them one packet at a time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use disruptor_engine::lock;
use foca::{BroadcastHandler, Invalidates};
use serde::{Deserialize, Serialize};

use super::Node;
use crate::membership::identity::Identity;
use crate::membership::packet::{Head, Kind, OVERHEAD_BYTES, encode, take};
use crate::membership::services::{Applied, FIRST_CHANGE, ListCopy};
use crate::membership::traffic::Refused;

/// How many parts a node requests per gossip interval. This bounds the traffic when many nodes change.
const MAX_REQUESTS_PER_ROUND: usize = 64;

/// How many unanswered requests a node sends to a peer before it gives up. The peer's next update or gossip
/// packet makes it begin again.
const MAX_UNANSWERED_TRIES: u8 = 10;

/// The latest change number of each node's pipeline list, according to gossip.
#[derive(Default)]
struct Latest {
    by_session: HashMap<u64, u64>,
    /// The nodes whose change number has increased since the last round.
    changed_sessions: Vec<u64>,
}

/// Spreads change numbers by gossip. Clones share their state, because the SWIM library takes ownership of
/// its handler.
#[derive(Clone)]
pub(super) struct ChangeNumbers(Arc<Mutex<Latest>>);

impl ChangeNumbers {
    pub(super) fn new(own_session: u64) -> Self {
        let by_session = HashMap::from([(own_session, 0)]);
        Self(Arc::new(Mutex::new(Latest { by_session, changed_sessions: Vec::new() })))
    }

    fn lock(&self) -> MutexGuard<'_, Latest> {
        lock(&self.0)
    }
}

/// A change that is being spread.
#[derive(Serialize, Deserialize)]
pub(super) struct Change {
    session: u64,
    last_change: u64,
}

impl Invalidates for Change {
    fn invalidates(&self, other: &Self) -> bool {
        self.session == other.session && self.last_change >= other.last_change
    }
}

impl BroadcastHandler<Identity> for ChangeNumbers {
    type Key = Change;
    type Error = Refused;

    /// Returns the change if it should be gossiped further.
    fn receive_item(&mut self, mut item: &[u8], _: Option<&Identity>) -> Result<Option<Change>, Refused> {
        let change: Change = take(&mut item)?;
        let is_new = self.lock().record(change.session, change.last_change);
        Ok(is_new.then_some(change))
    }
}

impl Latest {
    /// Returns false if the node is unknown, or the number isn't new.
    fn record(&mut self, session: u64, last_change: u64) -> bool {
        let Some(recorded) = self.by_session.get_mut(&session) else { return false };
        if last_change <= *recorded {
            return false;
        }
        *recorded = last_change;
        self.changed_sessions.push(session);
        true
    }
}

/// A request to a node. It is pending until the copy is up to date, or this node gives up.
struct Request {
    /// When to send it, or to send it again.
    send_at: Duration,
    /// How often it was sent since the node last replied or announced a change.
    unanswered_tries: u8,
}

/// This node's copies of the other nodes' pipeline lists, keyed by the other node's session id.
pub(in crate::membership) struct Copies {
    change_numbers: ChangeNumbers,
    lists: HashMap<u64, ListCopy>,
    requests: BTreeMap<u64, Request>,
    /// How many more parts the node may request in this gossip interval.
    requests_left_in_round: usize,
    /// The latest change number that this node has announced.
    last_announced: u64,
    /// How often a copy has changed.
    pub(in crate::membership) revision: u64,
}

impl Copies {
    pub(super) fn new(change_numbers: ChangeNumbers) -> Self {
        Self {
            change_numbers,
            lists: HashMap::new(),
            requests: BTreeMap::new(),
            requests_left_in_round: MAX_REQUESTS_PER_ROUND,
            // This node's pipeline list starts at `FIRST_CHANGE`. That needs no announcement, because other
            // nodes request the list as soon as they know this node.
            last_announced: FIRST_CHANGE,
            revision: 0,
        }
    }

    pub(in crate::membership) fn get(&self, session: u64) -> Option<&ListCopy> {
        self.lists.get(&session)
    }

    pub(super) fn start_copying_pipelines(&mut self, session: u64) {
        self.lists.entry(session).or_default();
        self.change_numbers.lock().by_session.entry(session).or_insert(0);
        // Act as if the other node had announced the first change to its list. The next round of gossip then
        // requests the list, unless a change of that node was already recorded.
        self.record_change_number(session, FIRST_CHANGE);
    }

    pub(super) fn record_change_number(&mut self, session: u64, last_change: u64) {
        self.change_numbers.lock().record(session, last_change);
    }

    /// Schedules a request if the copy lacks `last_change`, even if an earlier request for it was given up.
    pub(super) fn request_if_behind(&mut self, session: u64, last_change: u64, now: Duration) {
        if self.lists.get(&session).is_some_and(|copy| copy.copied_until < last_change) {
            self.requests.entry(session).or_insert(Request { send_at: now, unanswered_tries: 0 });
        }
    }

    /// Records that this node has taken a new session id.
    pub(super) fn set_own_session(&mut self, session: u64) {
        // Changes to the pipeline list are numbered from 1, so 0 means that none was announced. The next
        // round of gossip then announces the latest change again, under the new id.
        self.change_numbers.lock().by_session.insert(session, 0);
        self.last_announced = 0;
    }

    pub(super) fn forget_all_but(&mut self, known: &HashSet<u64>) {
        self.lists.retain(|session, _| known.contains(session));
        self.change_numbers.lock().by_session.retain(|session, _| known.contains(session));
    }

    /// Installs an up-to-date copy, for tests that start with a complete cluster.
    #[cfg(test)]
    pub(super) fn preset(&mut self, session: u64, copy: ListCopy) {
        self.change_numbers.lock().by_session.insert(session, 1);
        self.lists.insert(session, copy);
    }
}

impl Node {
    pub(super) fn exchange_pipeline_changes(&mut self) {
        let last_change = self.own_list.last_change;
        if self.copies.last_announced < last_change {
            self.copies.last_announced = last_change;
            let item = encode(&Change { session: self.identity().session, last_change });
            // This can't fail, because the broadcast fits into any packet.
            let _ = self.swim.add_broadcast(&item);
        }

        let sessions = std::mem::take(&mut self.copies.change_numbers.lock().changed_sessions);
        for session in sessions {
            // This node's own announcements are recorded too, but it needs no copy of its own list.
            if session == self.identity().session {
                continue;
            }
            if let Some(pending) = self.copies.requests.get_mut(&session) {
                // The node has shown a sign of life, so the pending request gets all its tries again.
                pending.unanswered_tries = 0;
            } else {
                self.copies.requests.insert(session, Request { send_at: self.now, unanswered_tries: 0 });
            }
        }

        self.send_due_requests();
    }

    /// Sends as many of the due requests as one round allows. Gives up on nodes that are down or aren't
    /// responding.
    fn send_due_requests(&mut self) {
        self.copies.requests_left_in_round = MAX_REQUESTS_PER_ROUND;
        let due = self.copies.requests.iter().filter(|(_, request)| request.send_at <= self.now);
        let due: Vec<u64> = due.map(|(session, _)| *session).take(MAX_REQUESTS_PER_ROUND).collect();
        for session in due {
            let member = self.swim.iter_members().find(|member| member.id().session == session);
            if let Some(address) = member.map(|member| member.id().address)
                && self.copies.requests[&session].unanswered_tries < MAX_UNANSWERED_TRIES
            {
                self.request_next_part(session, address);
            } else {
                self.copies.requests.remove(&session);
            }
        }
    }

    fn request_next_part(&mut self, session: u64, address: SocketAddr) {
        let Some(copy) = self.copies.lists.get(&session) else { return };
        let Some(request) = self.copies.requests.get_mut(&session) else { return };
        if self.copies.requests_left_in_round == 0 {
            // Keep the request due, so that a later round sends it.
            request.send_at = self.now;
            return;
        }
        self.copies.requests_left_in_round -= 1;
        // The request stays pending, and is sent again if no reply comes in time.
        request.send_at = self.now + self.settings.response_timeout();
        request.unanswered_tries += 1;
        let ask = encode(&copy.next_ask());
        self.send(Kind::AskPipelines, session, address, &ask);
    }

    pub(super) fn handle_ask_pipelines(
        &mut self,
        head: &Head,
        source: SocketAddr,
        mut content: &[u8],
    ) -> Result<(), Refused> {
        let ask = take(&mut content)?;
        let part = self.own_list.encode_part(ask, self.settings.packet_size - OVERHEAD_BYTES);
        self.send(Kind::Pipelines, head.from_session, source, &part);
        Ok(())
    }

    pub(super) fn handle_pipelines(
        &mut self,
        head: &Head,
        source: SocketAddr,
        content: &[u8],
    ) -> Result<(), Refused> {
        let Some(copy) = self.copies.lists.get_mut(&head.from_session) else { return Ok(()) };
        let applied = copy.apply(content)?;
        if applied == Applied::Ignored {
            return Ok(());
        }
        self.copies.revision += 1;
        if applied == Applied::Complete {
            self.copies.requests.remove(&head.from_session);
        } else if let Some(request) = self.copies.requests.get_mut(&head.from_session) {
            // More parts follow, and this node hasn't given up on the request.
            request.unanswered_tries = 0;
            self.request_next_part(head.from_session, source);
        }
        Ok(())
    }
}
