//! How a node discovers the other nodes, and keeps its member list complete.
//!
//! 1. The joining node sends a hello to an address. The receiver responds with its own identity, and with any
//!    node it knows that has the joining node's name.
//! 2. If the receiver knows such a node at a different address, the joining node sends a hello to that
//!    address too. A response means that the name is taken. Without a response, the joining node assumes that
//!    the entry is its own, from before a restart.
//! 3. The joining node announces itself, and copies the member list.
//!
//! | term | meaning |
//! |---|---|
//! | seed | a configured address to join. In an attempt, the node whose member list is copied |
//! | token | the random id of an attempt. Each response repeats the token of its request |
//! | key | a hash of a node's name. Nodes with the same key have the same name |
//! | namesake | another identity with this node's name: a different node, or this one before a restart |
//! | session | a random id of a node's process, to which packets are addressed |
//! | generation | orders the identities with the same name. All nodes prefer the highest |
//! | standing | `Member`; `Dropped`, if declared dead; `Refused`, if its name is taken; or `Left` |
//! | `swim` | the library for SWIM, the gossip protocol. `settle` performs the actions that it requests |

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Buf;
use foca::Member;
use rand::RngExt;

use super::{Node, Standing};
use crate::membership::codec::{put_member, take_member};
use crate::membership::identity::Identity;
use crate::membership::packet::{Greeting, Head, Kind, Namesake, OVERHEAD_BYTES};
use crate::membership::traffic::Refused;
use crate::membership::{Error, Settings};

/// The number of probe intervals between hellos to a node that is down. These hellos let a partitioned
/// cluster heal.
pub(super) const HEAL_INTERVALS: u32 = 10;

/// The number of probe intervals between full syncs of the member list from another node, which repair missed
/// updates.
pub(super) const SYNC_INTERVALS: u32 = 60;

/// How many hellos the node sends to another node with the same name.
const NAME_CHECKS: u8 = 3;

/// The size of the token and the cursor before a part of the list of nodes.
const PART_HEAD_BYTES: usize = 16;

/// An attempt to join the cluster.
pub(super) struct Attempt {
    address: SocketAddr,
    step: Step,
    /// When the node resends its request.
    next: Duration,
    began: Duration,
    /// When the attempt times out. `None` if a waiting caller cancels it instead.
    until: Option<Duration>,
}

enum Step {
    Greet,
    Check { seed: Identity, namesake: Identity, checks: u8 },
    Learn { seed: Identity, cursor: u64 },
}

/// As much of the list of nodes as fits in one packet.
struct ListPart {
    encoded: Vec<u8>,
    /// The key after which the following part begins, or 0 if there is no such part.
    next_cursor: u64,
}

impl ListPart {
    /// Encodes as many of the first `members` as fit in `room` bytes.
    fn fill(members: &[&Member<Identity>], room: usize) -> Self {
        let mut encoded = Vec::new();
        let mut last_key = 0;
        for member in members {
            let length_before = encoded.len();
            put_member(&mut encoded, member);
            if encoded.len() > room {
                encoded.truncate(length_before);
                return Self { encoded, next_cursor: last_key };
            }
            last_key = member.id().key;
        }
        // All members fit. The cursor 0 says that no part follows.
        Self { encoded, next_cursor: 0 }
    }
}

impl Node {
    /// Returns why the node has failed to join its cluster.
    pub(in crate::membership) fn problem(&self) -> Option<&Error> {
        self.problem.as_ref()
    }

    /// Returns whether the node is searching for other nodes: it knows no other member, the cluster has
    /// declared it dead, or its name is taken.
    pub(in crate::membership) fn is_searching(&self) -> bool {
        match self.standing {
            Standing::Member => self.swim.num_members() == 0,
            Standing::Dropped | Standing::Refused => true,
            Standing::Left => false,
        }
    }

    /// Sets the seeds' addresses. `seed_error` is the error of a seed that didn't resolve, if there is one.
    pub(in crate::membership) fn set_seeds(&mut self, seeds: Vec<SocketAddr>, seed_error: Option<Error>) {
        // Greet new seeds in the next round, without waiting for the search interval.
        if self.seeds != seeds {
            self.seeds = seeds;
            self.next_search = self.now;
        }
        // If all seeds resolve, clear an earlier seed error, but keep any other problem.
        let had_seed_error = matches!(self.problem, Some(Error::Seed { .. }));
        if seed_error.is_some() || had_seed_error {
            self.problem = seed_error;
        }
    }

    /// Begins to join the cluster of the node at this address, and returns a token that identifies the
    /// attempt. The attempt times out at `until`. If that is `None`, it keeps retrying, and the caller must
    /// call `take_result` until there is a result, or else `abandon`.
    pub(in crate::membership) fn begin(&mut self, address: SocketAddr, until: Option<Duration>) -> u64 {
        self.attempt(address, Step::Greet, until)
    }

    /// Starts an attempt at `step`, sends its first request, and returns its token.
    fn attempt(&mut self, address: SocketAddr, step: Step, until: Option<Duration>) -> u64 {
        let token = self.rng.random();
        self.attempts.insert(token, Attempt { address, step, next: self.now, began: self.now, until });
        self.continue_attempt(token);
        token
    }

    /// Removes and returns the result of an attempt that has no deadline, or `None` while it is still
    /// running.
    pub(in crate::membership) fn take_result(&mut self, token: u64) -> Option<Result<(), Error>> {
        self.results.remove(&token)
    }

    /// Returns whether a result is ready for a waiting caller.
    pub(in crate::membership) fn has_results(&self) -> bool {
        !self.results.is_empty()
    }

    /// Cancels an attempt whose caller has stopped waiting.
    pub(in crate::membership) fn abandon(&mut self, token: u64) {
        self.attempts.remove(&token);
        self.results.remove(&token);
    }

    /// Ends an attempt, updates the node's problem, and keeps the result if a caller waits for it.
    fn end(&mut self, token: u64, result: Result<(), Error>) {
        let Some(attempt) = self.attempts.remove(&token) else { return };
        match &result {
            Ok(()) => self.problem = None,
            Err(error) => self.note_failed_attempt(error),
        }
        // A caller that waits for the result passes no deadline to `begin`, and polls `take_result`. The
        // node's own attempts have a deadline, and nobody takes their results.
        if attempt.until.is_none() {
            self.results.insert(token, result);
        }
    }

    /// Makes an attempt's error the node's problem, if the node is still searching for other nodes.
    fn note_failed_attempt(&mut self, error: &Error) {
        if !self.is_searching() {
            return;
        }
        // A timeout replaces no earlier problem, because that may be a rejection, which is more informative.
        let is_timeout = matches!(error, Error::NoAnswer { .. });
        if is_timeout && self.problem.is_some() {
            return;
        }
        self.problem = Some(error.clone());
    }

    /// Retries unanswered requests, and does the periodic work that is due: it searches for other nodes,
    /// greets a node that is down, drops stale pipeline lists, and copies the member list of a random node.
    pub(super) fn join_round(&mut self) {
        let due: Vec<u64> =
            self.attempts.iter().filter(|(_, it)| it.next <= self.now).map(|(token, _)| *token).collect();
        for token in due {
            self.continue_attempt(token);
        }
        let interval = self.settings.probe_interval;
        if self.is_searching() && self.next_search <= self.now {
            self.next_search = self.now + interval;
            self.search();
        }
        if self.next_heal <= self.now {
            self.next_heal = self.now + interval * HEAL_INTERVALS;
            self.greet_one_down();
        }
        if self.next_sync <= self.now {
            self.next_sync = self.now + interval * SYNC_INTERVALS;
            self.forget_pipeline_lists_of_unknown_nodes();
            self.sync_members();
        }
    }

    /// Greets the seeds, and up to three random nodes that aren't down.
    fn search(&mut self) {
        let mut addresses = self.seeds.clone();
        addresses.extend((0..3).filter_map(|_| self.any_other(|member| member.state() != foca::State::Down)));
        self.greet(addresses);
    }

    /// If this node is a member, greets a random node that is down and hasn't left. That node may only have
    /// been cut off, and the hello then lets the two parts of the cluster find each other again.
    fn greet_one_down(&mut self) {
        if self.standing == Standing::Member {
            let address = self.any_other(|member| member.state() == foca::State::Down && !member.id().left);
            self.greet(address.into_iter().collect());
        }
    }

    /// Drops this node's copies of the pipeline lists of nodes that it no longer knows. Each node advertises
    /// such a list, and the copies are stored by session, the id of the node's process.
    fn forget_pipeline_lists_of_unknown_nodes(&mut self) {
        let mut known: HashSet<u64> = self.others().map(|(node, _)| node.session).collect();
        known.insert(self.identity().session);
        self.copies.forget_all_but(&known);
    }

    /// If this node is a member, begins to copy the member list of a random other member, to repair any
    /// updates that it has missed.
    fn sync_members(&mut self) {
        let count = self.swim.num_members();
        if self.standing != Standing::Member || count == 0 {
            return;
        }
        let chosen = self.rng.random_range(0..count);
        let seed = self.swim.iter_members().nth(chosen).map(|member| member.id().clone());
        let Some(seed) = seed else { return };
        // `HEAL_INTERVALS` only serves as the attempt's timeout here.
        let until = Some(self.now + self.settings.probe_interval * HEAL_INTERVALS);
        // This node is a member already, so the attempt skips the hello, and begins at its last step.
        self.attempt(seed.address, Step::Learn { seed, cursor: 0 }, until);
    }

    /// Returns the address of a random node that satisfies `fits`.
    fn any_other(&mut self, fits: impl Fn(&Member<Identity>) -> bool) -> Option<SocketAddr> {
        let count = self.known().filter(|member| fits(member)).count();
        if count == 0 {
            return None;
        }
        let chosen = self.rng.random_range(0..count);
        self.known().filter(|member| fits(member)).nth(chosen).map(|member| member.id().address)
    }

    /// Begins an attempt to join each of these addresses, with a timeout of three probe intervals. Skips this
    /// node's own address, and any address to which an attempt is already in progress.
    fn greet(&mut self, mut addresses: Vec<SocketAddr>) {
        addresses.sort_unstable();
        addresses.dedup();
        let own = self.identity().address;
        addresses
            .retain(|address| *address != own && self.attempts.values().all(|it| it.address != *address));
        let until = self.now + self.settings.probe_interval * 3;
        for address in addresses {
            self.begin(address, Some(until));
        }
    }

    /// Takes an attempt's next step, which is usually to send a request, or times the attempt out.
    fn continue_attempt(&mut self, token: u64) {
        let Some(attempt) = self.attempts.get_mut(&token) else { return };
        if attempt.until.is_some_and(|until| until <= self.now) {
            let error = Error::NoAnswer { address: attempt.address, waited: self.now - attempt.began };
            return self.end(token, Err(error));
        }
        attempt.next = self.now + self.settings.response_timeout();
        match &mut attempt.step {
            Step::Greet => {
                let address = attempt.address;
                self.send_hello(token, address);
            }
            // The node with the same name has responded to none of the hellos, so its entry is taken to be
            // this node's own, from before a restart.
            Step::Check { seed, namesake, checks: NAME_CHECKS } => {
                let seed = seed.clone();
                let generation = namesake.generation;
                self.enter(token, seed, Some(generation));
            }
            // Ask the node with the same name whether it is still running.
            Step::Check { namesake, checks, .. } => {
                *checks += 1;
                let address = namesake.address;
                self.send_hello(token, address);
            }
            // Ask the seed for the part of its member list that follows `cursor`.
            Step::Learn { seed, cursor } => {
                let to = seed.session;
                let address = seed.address;
                let question = [token.to_be_bytes(), cursor.to_be_bytes()].concat();
                self.send(Kind::AskMembers, to, address, &question);
            }
        }
    }

    /// Encodes the content of a hello or a welcome. Only a welcome has a `namesake`.
    fn greeting(&self, token: u64, namesake: Option<Namesake>) -> Vec<u8> {
        let Settings { formats, packet_size, .. } = &self.settings;
        let node = self.identity().clone();
        Greeting { token, formats: formats.clone(), packet_size: *packet_size, node, namesake }.write()
    }

    fn send_hello(&mut self, token: u64, address: SocketAddr) {
        let greeting = self.greeting(token, None);
        // The receiver's session isn't known yet, so it is 0.
        self.send(Kind::Hello, 0, address, &greeting);
    }

    /// Responds to a hello with a welcome. If this node knows a member with the sender's name, the welcome
    /// includes that member, so that the sender can check whether its name is taken.
    pub(super) fn take_hello(&mut self, head: &Head, content: &[u8]) -> Result<(), Refused> {
        let hello = Greeting::read(content)?;
        if head.from == self.identity().session {
            // One of the seeds is this node, so it has greeted itself.
            self.end(hello.token, Ok(()));
            return Ok(());
        }
        if self.may_welcome(&hello.node) {
            let welcome = self.greeting(hello.token, self.namesake_of(&hello.node));
            // Respond to the address in the authenticated payload. The UDP source address could be spoofed.
            self.send(Kind::Welcome, hello.node.session, hello.node.address, &welcome);
        }
        Ok(())
    }

    /// Whether this node responds to a hello from `sender`.
    fn may_welcome(&self, sender: &Identity) -> bool {
        let has_same_name = sender.key == self.identity().key;
        match self.standing {
            Standing::Member => true,
            // A welcome would tell a sender with the same name that the name is taken. Only a member has the
            // right to claim that.
            Standing::Dropped => !has_same_name,
            Standing::Refused | Standing::Left => false,
        }
    }

    /// Returns the member that this node knows under the name of `node`, if any.
    fn namesake_of(&self, node: &Identity) -> Option<Namesake> {
        let member = self.known().find(|member| member.id().key == node.key)?;
        Some(Namesake { node: member.id().clone(), is_active: member.state() != foca::State::Down })
    }

    /// Handles the response to a hello. The attempt fails if the two nodes have the same name or are
    /// incompatible, and otherwise goes on.
    pub(super) fn take_welcome(&mut self, content: &[u8]) -> Result<(), Refused> {
        let welcome = Greeting::read(content)?;
        let Some(attempt) = self.attempts.get(&welcome.token) else { return Ok(()) };
        // If the sender has this node's name, that name is taken. The sender may be the seed itself, or the
        // namesake that `Step::Check` has greeted.
        let has_same_name = welcome.node.key == self.identity().key;
        if has_same_name {
            self.end_with_name_taken(welcome.token, &welcome.node);
            return Ok(());
        }
        // Hellos are resent, so an attempt may get several welcomes. Only the first one counts.
        let is_already_welcomed = !matches!(attempt.step, Step::Greet);
        if is_already_welcomed {
            return Ok(());
        }
        match self.check_compatible(&welcome, attempt.address) {
            Ok(()) => self.enter_or_check_name(welcome),
            Err(error) => self.end(welcome.token, Err(error)),
        }
        Ok(())
    }

    /// Fails an attempt, because the running node `namesake` has this node's name. Unless this node keeps the
    /// name, it counts as refused from now on.
    fn end_with_name_taken(&mut self, token: u64, namesake: &Identity) {
        if !self.keeps_name(namesake) {
            self.standing = Standing::Refused;
        }
        let error = Error::NameTaken { name: self.settings.name.clone(), address: namesake.address };
        self.end(token, Err(error));
    }

    /// Enters the cluster of the node that has sent the welcome. If that node knows another process with this
    /// node's name that may still be running, this begins to check on that process instead.
    fn enter_or_check_name(&mut self, welcome: Greeting) {
        let Greeting { token, node: seed, namesake, .. } = welcome;
        let Some(Namesake { node: namesake, is_active }) = namesake else {
            return self.enter(token, seed, None);
        };
        let own = self.identity();
        if is_active && namesake.session == own.session {
            // The namesake is this very process, which the cluster already knows as a member.
            self.enter(token, seed, None);
        } else if is_active && namesake.address != own.address {
            // Another process with this name may be running at that address, so ask there first.
            let step = Step::Check { seed, namesake, checks: 0 };
            self.attempts.get_mut(&token).expect("it is there").step = step;
            self.continue_attempt(token);
        } else {
            // The namesake is an earlier process at this node's own address, or was declared down (it may
            // then be this very process). The name is free, but this node needs a higher generation.
            self.enter(token, seed, Some(namesake.generation));
        }
    }

    /// Whether this node keeps its name, although the running node `namesake` has the same one. Only a member
    /// can keep it. A member that knows other members always does.
    fn keeps_name(&self, namesake: &Identity) -> bool {
        let has_peers = self.swim.num_members() > 0;
        // Without peers, this node keeps the name only if it started first. A generation begins as the time
        // of the node's start, so the lower one is the earlier.
        let started_first = self.identity().generation < namesake.generation;
        self.standing == Standing::Member && (has_peers || started_first)
    }

    /// Checks that this node can exchange packets with the node at `address`, which has sent the welcome.
    fn check_compatible(&self, welcome: &Greeting, address: SocketAddr) -> Result<(), Error> {
        if !self.settings.formats.fit(&welcome.formats) {
            let ours = self.settings.formats.reads.clone();
            return Err(Error::Format { address, theirs: welcome.formats.reads.clone(), ours });
        }
        if welcome.packet_size != self.settings.packet_size {
            let ours = self.settings.packet_size;
            return Err(Error::PacketSize { address, theirs: welcome.packet_size, ours });
        }
        Ok(())
    }

    /// Enters the cluster through the member `seed`, and begins to copy that member's list of nodes.
    /// `recorded` is the generation that the cluster has for this node's name, if any.
    fn enter(&mut self, token: u64, seed: Identity, recorded: Option<u64>) {
        self.become_member(recorded);
        self.announce_to(&seed);
        let attempt = self.attempts.get_mut(&token).expect("only living attempts enter");
        attempt.step = Step::Learn { seed, cursor: 0 };
        self.continue_attempt(token);
    }

    /// Makes this node a member. `recorded` is the generation that the cluster has for this node's name, if
    /// any. The node needs a higher one, because the others prefer the identity with the highest generation.
    fn become_member(&mut self, recorded: Option<u64>) {
        let has_higher_generation = recorded.is_none_or(|generation| self.identity().generation > generation);
        if has_higher_generation && self.standing == Standing::Member {
            return;
        }
        // Take a generation above both the current and the recorded one. A node that was dropped or refused,
        // or that has left, needs a new identity even if nothing is recorded.
        let identity = self.identity().after(recorded.unwrap_or(0));
        let _ = self.swim.change_identity(identity, &mut self.effects);
        self.standing = Standing::Member;
    }

    /// Adds `seed` to the members that this node knows, and announces this node to it.
    fn announce_to(&mut self, seed: &Identity) {
        // If this node already knows other members, tell them of the seed. They may not know it, as when two
        // seeds have both just started.
        let broadcast = self.swim.num_members() > 0;
        // These calls fail only if a packet can't hold two identities, which the minimum packet size rules
        // out.
        let _ = self.swim.apply_many([Member::alive(seed.clone())].into_iter(), broadcast, &mut self.effects);
        let _ = self.swim.announce(seed.clone(), &mut self.effects);
        self.settle();
    }

    /// Responds to a request for a part of the list of nodes. The response has the request's token, the
    /// cursor for the following part, and the nodes.
    pub(super) fn take_ask_members(
        &mut self,
        head: &Head,
        source: SocketAddr,
        mut content: &[u8],
    ) -> Result<(), Refused> {
        let token = content.try_get_u64()?;
        let cursor = content.try_get_u64()?;
        let ListPart { encoded, next_cursor } = self.list_part_after(cursor);
        let response = [&token.to_be_bytes(), &next_cursor.to_be_bytes(), &encoded[..]].concat();
        self.send(Kind::Members, head.from, source, &response);
        Ok(())
    }

    /// Returns the part of the list of nodes that begins after the key `cursor`. The list includes this node,
    /// and is in the order of the keys.
    fn list_part_after(&self, cursor: u64) -> ListPart {
        let own = Member::alive(self.identity().clone());
        let all = self.known().chain([&own]);
        let mut rest: Vec<_> = all.filter(|member| member.id().key > cursor).collect();
        rest.sort_unstable_by_key(|member| member.id().key);
        // What is left of a packet after its own overhead, the token and the cursor.
        let room = self.settings.packet_size - OVERHEAD_BYTES - PART_HEAD_BYTES;
        ListPart::fill(&rest, room)
    }

    /// Applies a part of another node's member list, and requests the next part, or ends the attempt.
    pub(super) fn take_members(&mut self, mut content: &[u8]) -> Result<(), Refused> {
        let token = content.try_get_u64()?;
        let next = content.try_get_u64()?;
        let Some(Attempt { step: Step::Learn { cursor, .. }, .. }) = self.attempts.get_mut(&token) else {
            return Ok(());
        };
        // `next` is the cursor for the following part, or 0 if there is none. `cursor` is the one that this
        // node has last asked for.
        let is_last = next == 0;
        if !is_last && next <= *cursor {
            // Requests are resent, so a part may arrive twice. This one has been applied already.
            return Ok(());
        }
        *cursor = next;
        let mut members = Vec::new();
        while content.has_remaining() {
            members.push(take_member(&mut content)?);
        }
        // The other nodes already know these members, so don't broadcast them.
        let broadcast = false;
        let _ = self.swim.apply_many(members.into_iter(), broadcast, &mut self.effects);
        self.settle();
        if is_last {
            self.end(token, Ok(()));
        } else {
            self.continue_attempt(token);
        }
        Ok(())
    }
}
