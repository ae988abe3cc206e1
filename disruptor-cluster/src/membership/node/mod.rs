//! A node without sockets, threads or a clock: its inputs are packets and the time, and its output is
//! packets.
//!
//! The [driver](super::driver) gives it a socket, and tests give it a simulated network.

mod copies;
mod join;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use foca::{AccumulatingRuntime, Foca, OwnedNotification, Timer};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::codec::Codec;
use super::identity::Identity;
use super::packet::{GREETING_FORMAT, Head, Kind};
use super::replay::Windows;
use super::services::{About, OwnList};
use super::traffic::Refused;
use super::{Error, Settings, State};
use copies::{ChangeNumbers, Copies};
use join::Attempt;

/// Whether the cluster regards this node as a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// The node is a member, or knows no other nodes.
    Member,
    /// The cluster declared the node dead. It rejoins under a new identity.
    DeclaredDead,
    /// Another node has this node's name. This node doesn't gossip, and periodically checks whether the name
    /// is free.
    NameTaken,
    /// The node has left.
    Left,
}

/// One node's state in the gossip protocol SWIM, which the library `foca` implements.
pub(super) struct Node {
    settings: Settings,
    swim: Foca<Identity, Codec, SmallRng, ChangeNumbers>,
    /// The actions that the SWIM library has requested.
    effects: AccumulatingRuntime<Identity>,
    /// The library's timers, ordered by deadline, then by insertion.
    timers: BTreeMap<(Duration, u64), Timer<Identity>>,
    /// The number of timers that were scheduled so far.
    timers_scheduled: u64,
    now: Duration,
    /// When the next round is due: the periodic work outside SWIM, once in each gossip interval.
    next_round: Duration,
    /// The number of the last packet.
    packet_counter: u64,
    /// The packet numbers that each sender has used recently, to detect replayed packets.
    replay_windows: Windows,
    outgoing: Vec<(SocketAddr, Vec<u8>)>,
    rng: SmallRng,

    standing: Standing,
    seeds: Vec<SocketAddr>,
    attempts: BTreeMap<u64, Attempt>,
    attempt_results: HashMap<u64, Result<(), Error>>,
    pub(super) join_problem: Option<Error>,
    /// When the node next searches for other nodes, greets a node that is down, and copies another node's
    /// member list.
    next_search: Duration,
    next_heal: Duration,
    next_sync: Duration,

    /// This node's list of pipelines, which it advertises.
    pub(super) own_list: OwnList,
    /// This node's copies of the other nodes' lists of pipelines.
    pub(super) copies: Copies,
}

impl Node {
    /// Creates a node.
    ///
    /// `generation` tells the runs of a node with this name apart, and other nodes prefer the highest. So it
    /// should be higher than at the previous start, and the current time is a good choice. If it is too low,
    /// the node raises it when the first seed responds.
    pub(super) fn new(settings: Settings, address: SocketAddr, generation: u64, mut rng: SmallRng) -> Self {
        let session = rng.random();
        let identity = Identity::new(&settings.name, address, session, generation);
        // Each node numbers the changes to its list of pipelines. `swim` gossips the latest numbers, and
        // `copies` reads them to keep its copies of the lists up to date.
        let change_numbers = ChangeNumbers::new(identity.session);
        let swim_rng = SmallRng::from_rng(&mut rng);
        let swim =
            Foca::with_custom_broadcast(identity, settings.swim(), swim_rng, Codec, change_numbers.clone());
        let own_list = OwnList::new(About { http: settings.http.clone(), version: settings.version.clone() });
        // The three periodic tasks below are first due after a random fraction of their periods, so that
        // nodes that start together don't send in lockstep.
        let part_of_interval = settings.probe_interval.mul_f64(rng.random());
        let next_heal = part_of_interval * join::HEAL_INTERVALS;
        let next_sync = part_of_interval * join::SYNC_INTERVALS;
        let next_round = settings.gossip_interval.mul_f64(rng.random());
        Self {
            swim,
            effects: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            timers_scheduled: 0,
            now: Duration::ZERO,
            next_round,
            packet_counter: 0,
            replay_windows: Windows::default(),
            outgoing: Vec::new(),
            rng,
            standing: Standing::Member,
            seeds: Vec::new(),
            attempts: BTreeMap::new(),
            attempt_results: HashMap::new(),
            join_problem: None,
            next_search: Duration::ZERO,
            next_heal,
            next_sync,
            own_list,
            copies: Copies::new(change_numbers),
            settings,
        }
    }

    pub(super) fn identity(&self) -> &Identity {
        self.swim.identity()
    }

    /// Returns the other nodes, including those that are down.
    pub(super) fn others(&self) -> impl Iterator<Item = (&Identity, State)> {
        self.other_swim_members().map(|member| {
            let state = match member.state() {
                _ if member.id().left => State::Left,
                foca::State::Alive => State::Alive,
                foca::State::Suspect => State::Suspected,
                foca::State::Down => State::Down,
            };
            (member.id(), state)
        })
    }

    /// Returns the SWIM library's members, except those with this node's name, such as its former identities.
    fn other_swim_members(&self) -> impl Iterator<Item = &foca::Member<Identity>> {
        let own = self.identity().name_hash;
        self.swim.iter_membership_state().filter(move |member| member.id().name_hash != own)
    }

    pub(super) fn has_left(&self) -> bool {
        self.standing == Standing::Left
    }

    /// Tells a few nodes that this node is leaving. This node then sends nothing until it joins again.
    pub(super) fn leave(&mut self) {
        if self.standing == Standing::Left {
            return;
        }
        self.standing = Standing::Left;
        self.attempts.clear();
        // SWIM reports a node that leaves as down. So first take an identity with the flag `left`, which
        // tells the other nodes that this one hasn't crashed.
        let leaving = self.identity().leaving();
        // These calls fail only if a packet can't hold the identity, which the minimum packet size rules out.
        let _ = self.swim.change_identity(leaving, &mut self.effects);
        let _ = self.swim.leave_cluster(&mut self.effects);
        self.apply_swim_effects();
    }

    /// Announces on behalf of another node that it has left the cluster.
    pub(super) fn dismiss(&mut self, name: &str) {
        let current =
            self.other_swim_members().map(foca::Member::id).find(|node| *node.name == *name && !node.left);
        let Some(current) = current else { return };
        // This is the node's next identity, with the flag `left`. It replaces the current one on all nodes.
        let left = current.leaving();
        let broadcast = true;
        // This fails only if a packet can't hold the identity, which the minimum packet size rules out.
        let _ = self.swim.apply_many(std::iter::once(foca::Member::down(left)), broadcast, &mut self.effects);
        self.apply_swim_effects();
    }

    /// Returns when [`run_timers`](Self::run_timers) has something to do.
    pub(super) fn next_deadline(&self) -> Duration {
        self.timers.first_key_value().map_or(self.next_round, |((at, _), _)| self.next_round.min(*at))
    }

    pub(super) fn run_timers(&mut self, now: Duration) {
        self.now = now;
        while let Some(first) = self.timers.first_entry()
            && first.key().0 <= now
        {
            // An error only means that a probe of another node was cut short. `swim` begins the next probe.
            let _ = self.swim.handle_timer(first.remove(), &mut self.effects);
            self.apply_swim_effects();
        }
        if self.next_round <= now {
            self.next_round = now + self.settings.gossip_interval;
            self.maintain_member_list();
            self.exchange_pipeline_changes();
            self.apply_swim_effects();
        }
        // `replay_windows` grows with each sender, but merely clearing it would let replayed packets through.
        // `change_session` clears it safely, because all packets for the old session are then rejected.
        if self.replay_windows.has_too_many_senders() && self.standing == Standing::Member {
            self.change_session();
        }
    }

    /// Handles a packet, and queues any replies for `take_outgoing`. Fails if the packet is refused, for
    /// example because it is malformed or a replay.
    pub(super) fn receive(
        &mut self,
        source: SocketAddr,
        packet: &[u8],
        now: Duration,
    ) -> Result<(), Refused> {
        self.now = now;
        let mut content = packet;
        let head = Head::read(&mut content, self.settings.format)?;
        // The sender of a hello doesn't know this node's session yet, and a replayed hello is harmless.
        if head.kind == Kind::Hello {
            return self.handle_hello(&head, content);
        }
        if head.to_session != self.identity().session {
            return Err(Refused::Outdated);
        }
        if !self.replay_windows.mark_received(head.from_session, head.counter) {
            // The packet is a replay, or is too old to tell.
            return Err(Refused::Outdated);
        }
        let result = match head.kind {
            // Hellos were handled above. `Hello` is listed only to make the match exhaustive.
            Kind::Hello | Kind::Welcome => self.handle_welcome(content),
            Kind::Gossip => self.handle_gossip(&head, content),
            Kind::AskMembers => self.handle_ask_members(&head, source, content),
            Kind::Members => self.handle_members(content),
            Kind::AskPipelines => self.handle_ask_pipelines(&head, source, content),
            Kind::Pipelines => self.handle_pipelines(&head, source, content),
        };
        self.apply_swim_effects();
        result
    }

    pub(super) fn take_outgoing(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        std::mem::take(&mut self.outgoing)
    }

    /// A gossip packet holds the latest change number of the sender's pipeline list, and then a SWIM message.
    fn handle_gossip(&mut self, head: &Head, mut content: &[u8]) -> Result<(), Refused> {
        use bytes::Buf;
        let last_change = content.try_get_u64()?;
        match self.swim.handle_data(content, &mut self.effects) {
            // `DataFromOurselves` means that another node uses this node's name. Ignore it here, because that
            // node detects the conflict itself.
            Ok(()) | Err(foca::Error::DataFromOurselves) => {}
            Err(_) => return Err(Refused::Malformed),
        }
        self.apply_swim_effects();
        self.copies.record_change_number(head.from_session, last_change);
        self.copies.request_if_behind(head.from_session, last_change, self.now);
        Ok(())
    }

    /// `to_session` is 0 in a hello, which is sent before the receiver's session is known.
    fn send(&mut self, kind: Kind, to_session: u64, address: SocketAddr, content: &[u8]) {
        self.packet_counter += 1;
        // Greetings have a fixed format, which every release can read.
        let format = if kind.is_greeting() { GREETING_FORMAT } else { self.settings.format };
        let from_session = self.identity().session;
        let head = Head { format, kind, to_session, from_session, counter: self.packet_counter };
        self.outgoing.push((address, head.to_packet(content)));
    }

    fn apply_swim_effects(&mut self) {
        while let Some((after, timer)) = self.effects.to_schedule() {
            self.timers_scheduled += 1;
            self.timers.insert((self.now + after, self.timers_scheduled), timer);
        }
        while let Some((to, packet)) = self.effects.to_send() {
            // Each packet begins with the number of the last change to this node's pipeline list. The
            // receiver can then tell whether its copy of the list is behind.
            let last_change = self.own_list.last_change;
            let content = [&last_change.to_be_bytes(), &packet[..]].concat();
            self.send(Kind::Gossip, to.session, to.address, &content);
        }
        while let Some(notification) = self.effects.to_notify() {
            match notification {
                OwnedNotification::MemberUp(node) | OwnedNotification::Rename(_, node) => {
                    self.copies.start_copying_pipelines(node.session);
                }
                // The cluster has declared this node dead. Search for other nodes in the next round, to
                // rejoin under a new identity.
                OwnedNotification::Defunct if self.standing == Standing::Member => {
                    self.standing = Standing::DeclaredDead;
                    self.next_search = self.now;
                }
                _ => {}
            }
        }
    }

    /// For tests: makes the node a member of an existing cluster without joining. `copy` is the pipeline list
    /// that each other node advertises.
    #[cfg(test)]
    pub(super) fn preset<'a>(
        &mut self,
        members: impl Iterator<Item = &'a Identity>,
        copy: &super::services::ListCopy,
        now: Duration,
    ) {
        self.now = now;
        let members = members.filter(|member| member.session != self.identity().session);
        let members: Vec<_> = members.cloned().collect();
        for member in &members {
            self.copies.preset(member.session, copy.clone());
        }
        let members = members.into_iter().map(foca::Member::alive);
        let broadcast = false;
        self.swim.apply_many(members, broadcast, &mut self.effects).expect("the members fit");
        self.apply_swim_effects();
    }

    /// Gives this node a new session. Packets for the old one are rejected from now on.
    fn change_session(&mut self) {
        let mut identity = self.identity().successor();
        identity.session = self.rng.random();
        self.replay_windows = Windows::default();
        // The other nodes keep a copy of this node's pipeline list under its session. This makes the node
        // announce the list's latest change again, under the new session.
        self.copies.set_own_session(identity.session);
        // This fails only if a packet can't hold the identity, which the minimum packet size rules out.
        let _ = self.swim.change_identity(identity, &mut self.effects);
        self.apply_swim_effects();
    }
}
