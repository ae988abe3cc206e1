//! A node without sockets, threads or a clock: its inputs are packets and the time, and its output is
//! packets.
//!
//! The [driver](super::driver) gives it a socket, and tests give it a simulated network.
//!
//! SWIM is the gossip protocol, which the library `foca` implements. A *session* here is a random number that
//! identifies a running node, and to which packets are addressed. A *seed* is an address through which a node
//! joins. It sends a *hello* there, and the reply is a *welcome*.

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
use super::packet::{GREETING, Head, Kind};
use super::replay::Windows;
use super::services::{About, Services};
use super::traffic::Refused;
use super::{Error, Settings, State};
use copies::{Copies, News};
use join::Attempt;

/// Whether the cluster regards this node as a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// The node is a member, or knows no other nodes.
    Member,
    /// The cluster declared the node dead. It rejoins under a new identity.
    Dropped,
    /// Another node has this node's name. This node doesn't gossip, and periodically checks whether the name
    /// is free.
    Refused,
    /// The node has left.
    Left,
}

pub(super) struct Node {
    settings: Settings,
    swim: Foca<Identity, Codec, SmallRng, News>,
    /// The actions that the SWIM library has requested.
    effects: AccumulatingRuntime<Identity>,
    /// The library's timers, ordered by deadline, then by insertion.
    timers: BTreeMap<(Duration, u64), Timer<Identity>>,
    /// The number of timers that were scheduled so far.
    timers_scheduled: u64,
    now: Duration,
    /// When the next round of periodic work outside SWIM is due.
    next_round: Duration,
    /// The number of the last packet.
    counter: u64,
    /// The packet numbers that each sender has used recently, to detect replayed packets.
    windows: Windows,
    outgoing: Vec<(SocketAddr, Vec<u8>)>,
    rng: SmallRng,

    standing: Standing,
    seeds: Vec<SocketAddr>,
    attempts: BTreeMap<u64, Attempt>,
    results: HashMap<u64, Result<(), Error>>,
    problem: Option<Error>,
    /// When the node next searches for other nodes, greets a node that is down, and copies another node's
    /// member list.
    next_search: Duration,
    next_heal: Duration,
    next_sync: Duration,

    /// This node's list of pipelines, which it advertises.
    services: Services,
    /// This node's copies of the other nodes' lists of pipelines.
    copies: Copies,
}

impl Node {
    /// Creates a node. Among the identities with one name, the highest `generation` wins, so it should be
    /// higher than at the previous start. The current time is a good choice. If it isn't higher, the node
    /// corrects it when the first seed responds.
    pub(super) fn new(settings: Settings, address: SocketAddr, generation: u64, mut rng: SmallRng) -> Self {
        let session = rng.random();
        let has_left = false;
        let identity = Identity::new(&settings.name, address, session, generation, has_left);
        // `news` gossips the number of each node's latest change to its pipeline list. The SWIM library and
        // `copies` share it.
        let news = News::new(identity.session);
        let swim_rng = SmallRng::from_rng(&mut rng);
        let swim = Foca::with_custom_broadcast(identity, settings.swim(), swim_rng, Codec, news.clone());
        let services =
            Services::new(About { http: settings.http.clone(), version: settings.version.clone() });
        // Rounds, heals and syncs begin at a random point of their periods, so that nodes that start together
        // don't send in lockstep. Heals and syncs recur after several probe intervals, so they scale `phase`.
        let phase = settings.probe_interval.mul_f64(rng.random());
        Self {
            swim,
            effects: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            timers_scheduled: 0,
            now: Duration::ZERO,
            next_round: settings.gossip_interval.mul_f64(rng.random()),
            counter: 0,
            windows: Windows::default(),
            outgoing: Vec::new(),
            rng,
            standing: Standing::Member,
            seeds: Vec::new(),
            attempts: BTreeMap::new(),
            results: HashMap::new(),
            problem: None,
            next_search: Duration::ZERO,
            next_heal: phase * join::HEAL_INTERVALS,
            next_sync: phase * join::SYNC_INTERVALS,
            services,
            copies: Copies::new(news),
            settings,
        }
    }

    pub(super) fn identity(&self) -> &Identity {
        self.swim.identity()
    }

    pub(super) fn services(&self) -> &Services {
        &self.services
    }

    pub(super) fn services_mut(&mut self) -> &mut Services {
        &mut self.services
    }

    pub(super) fn copies(&self) -> &Copies {
        &self.copies
    }

    /// Returns the other nodes, including those that are down.
    pub(super) fn others(&self) -> impl Iterator<Item = (&Identity, State)> {
        self.known().map(|member| {
            let state = match member.state() {
                _ if member.id().left => State::Left,
                foca::State::Alive => State::Alive,
                foca::State::Suspect => State::Suspected,
                foca::State::Down => State::Down,
            };
            (member.id(), state)
        })
    }

    /// Returns the SWIM library's members, except former identities of this node.
    fn known(&self) -> impl Iterator<Item = &foca::Member<Identity>> {
        // `key` is a hash of the node's name, so all identities of this node have the same one.
        let own = self.identity().key;
        self.swim.iter_membership_state().filter(move |member| member.id().key != own)
    }

    /// Returns whether the node has left the cluster.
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
        self.settle();
    }

    /// Tells the cluster that another node has left, as that node would have.
    pub(super) fn dismiss(&mut self, name: &str) {
        let known = self.known().map(foca::Member::id).find(|node| *node.name == *name && !node.left);
        // `leaving` returns the node's next identity, with the flag `left`. It replaces the current one on
        // all nodes.
        let Some(left) = known.map(Identity::leaving) else { return };
        let broadcast = true;
        // As in `leave`, this can't fail.
        let _ = self.swim.apply_many(std::iter::once(foca::Member::down(left)), broadcast, &mut self.effects);
        self.settle();
    }

    /// Returns when [`run_timers`](Self::run_timers) has something to do.
    pub(super) fn next_deadline(&self) -> Duration {
        self.timers.first_key_value().map_or(self.next_round, |((at, _), _)| self.next_round.min(*at))
    }

    /// Runs the timers and periodic work that are due at this time.
    pub(super) fn run_timers(&mut self, now: Duration) {
        self.now = now;
        while let Some(timer) = self.take_due_timer() {
            // An error means that a probe was cut short. The library then begins the next one.
            let _ = self.swim.handle_timer(timer, &mut self.effects);
            self.settle();
        }
        let is_round_due = self.next_round <= now;
        if is_round_due {
            self.next_round = now + self.settings.gossip_interval;
            // Retry the attempts to join and look for other nodes. Then announce any change to this node's
            // pipeline list, and request the other nodes' changes.
            self.join_round();
            self.copy_round();
            self.settle();
        }
        // To detect replayed packets, `windows` remembers the packet numbers of every sender. If it is full,
        // start a new session. The node then rejects all packets for the old session, so it can safely forget
        // their numbers.
        let has_too_many_senders = self.windows.is_full();
        if has_too_many_senders && self.standing == Standing::Member {
            self.change_session();
        }
    }

    /// Removes and returns the SWIM library's first timer, if it is due.
    fn take_due_timer(&mut self) -> Option<Timer<Identity>> {
        let first = self.timers.first_entry()?;
        let (deadline, _) = *first.key();
        if deadline <= self.now { Some(first.remove()) } else { None }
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
        let head = Head::read(&mut content, &self.settings.formats.reads)?;
        // The sender of a hello doesn't know this node's session yet, and a replayed hello is harmless.
        if head.kind == Kind::Hello {
            return self.take_hello(&head, content);
        }
        // Any other packet must be addressed to this session, and must not have arrived before. `is_new` also
        // records the packet as seen.
        if head.to != self.identity().session || !self.windows.is_new(head.from, head.counter) {
            return Err(Refused::Outdated);
        }
        let result = match head.kind {
            // A hello never gets here.
            Kind::Hello | Kind::Welcome => self.take_welcome(content),
            Kind::Gossip => self.take_gossip(&head, content),
            Kind::AskMembers => self.take_ask_members(&head, source, content),
            Kind::Members => self.take_members(content),
            Kind::AskServices => self.take_ask_services(&head, source, content),
            Kind::Services => self.take_services(&head, source, content),
        };
        self.settle();
        result
    }

    /// Returns the packets to send since the last call.
    pub(super) fn take_outgoing(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        std::mem::take(&mut self.outgoing)
    }

    /// Handles a gossip packet, which holds the latest change number of the sender's pipeline list, and then
    /// a SWIM message. Schedules a request if this node's copy of that list is behind.
    fn take_gossip(&mut self, head: &Head, mut content: &[u8]) -> Result<(), Refused> {
        use bytes::Buf;
        let last_change = content.try_get_u64()?;
        match self.swim.handle_data(content, &mut self.effects) {
            // `DataFromOurselves` means that another node uses this node's name. Ignore it here, because that
            // node detects the conflict itself.
            Ok(()) | Err(foca::Error::DataFromOurselves) => {}
            Err(_) => return Err(Refused::Malformed),
        }
        self.settle();
        self.copies.record_change(head.from, last_change);
        self.copies.request_if_behind(head.from, last_change, self.now);
        Ok(())
    }

    /// Queues a packet for the node with the session `to`. In a hello, `to` is 0, because the session isn't
    /// known yet.
    fn send(&mut self, kind: Kind, to: u64, address: SocketAddr, content: &[u8]) {
        self.counter += 1;
        // Greetings have a fixed format, which every release can read.
        let greets = matches!(kind, Kind::Hello | Kind::Welcome);
        let format = if greets { GREETING } else { self.settings.formats.writes };
        let head = Head { format, kind, to, from: self.identity().session, counter: self.counter };
        self.outgoing.push((address, head.write(content)));
    }

    /// Performs the actions that the SWIM library has collected in `effects`: schedules its timers, queues
    /// its packets, and handles its notifications.
    fn settle(&mut self) {
        while let Some((after, timer)) = self.effects.to_schedule() {
            // This counter gives timers with the same deadline different keys.
            self.timers_scheduled += 1;
            self.timers.insert((self.now + after, self.timers_scheduled), timer);
        }
        while let Some((to, packet)) = self.effects.to_send() {
            // Each packet begins with the number of the last change to this node's pipeline list. The
            // receiver can then tell whether its copy of the list is behind.
            let last_change = self.services.last();
            let content = [&last_change.to_be_bytes(), &packet[..]].concat();
            self.send(Kind::Gossip, to.session, to.address, &content);
        }
        while let Some(notification) = self.effects.to_notify() {
            match notification {
                OwnedNotification::MemberUp(node) | OwnedNotification::Rename(_, node) => {
                    // Start keeping a copy of that node's pipeline list.
                    self.copies.begin(node.session);
                }
                // The cluster has declared this node dead. Search for other nodes in the next round, to
                // rejoin under a new identity.
                OwnedNotification::Defunct if self.standing == Standing::Member => {
                    self.standing = Standing::Dropped;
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
        copy: &super::services::Copied,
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
        self.settle();
    }

    /// Switches to a new identity, which invalidates all packets addressed to the old session.
    fn change_session(&mut self) {
        let current = self.identity();
        // The new identity has the next generation, so that all nodes prefer it to the current one.
        let mut identity = current.after(current.generation);
        identity.session = self.rng.random();
        self.windows = Windows::default();
        // The other nodes keep this node's pipeline list under its session, so its latest change must be
        // announced again.
        self.copies.change_own(identity.session);
        // As in `leave`, this can't fail.
        let _ = self.swim.change_identity(identity, &mut self.effects);
        self.settle();
    }
}
