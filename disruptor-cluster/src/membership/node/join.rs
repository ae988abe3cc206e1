//! How a node discovers the other nodes, and keeps its member list complete.
//!
//! 1. The joining node sends a hello to an address. The receiver responds with its own identity, and with any
//!    node it knows that has the joining node's name.
//! 2. If the receiver knows such a node at a different address, the joining node sends a hello to that
//!    address too. A response means that the name is taken. Without a response, the joining node assumes that
//!    the entry is its own, from before a restart.
//! 3. The joining node announces itself, and copies the member list.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use foca::Member;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{Node, Standing};
use crate::membership::identity::Identity;
use crate::membership::packet::{Greeting, Head, Kind, Namesake, OVERHEAD_BYTES, encode, take};
use crate::membership::traffic::Refused;
use crate::membership::{Error, Settings};

/// The number of probe intervals between hellos to a node that is down. These hellos let a partitioned
/// cluster heal.
pub(super) const HEAL_INTERVALS: u32 = 10;

/// The number of probe intervals between full syncs of the member list from another node, which repair missed
/// updates.
pub(super) const SYNC_INTERVALS: u32 = 60;

/// The number of probe intervals after which a sync of the member list times out.
const SYNC_TIMEOUT_INTERVALS: u32 = 10;

/// How many hellos the node sends to another node with the same name.
const MAX_NAMESAKE_HELLOS: u8 = 3;

/// The most bytes that the varints of a `ListPart` take: the token, the cursor and the number of members.
const PART_HEAD_BYTES: usize = 10 + 10 + 2;

/// The cursor that asks for the first part of the list of nodes.
const START_OF_LIST: u64 = 0;

/// The cursor with which a part of the list of nodes says that no part follows.
const END_OF_LIST: u64 = 0;

/// An attempt to join the cluster. A random token identifies it, and each response repeats that token.
pub(super) struct Attempt {
    address: SocketAddr,
    step: Step,
    /// When the node resends its request.
    resend_at: Duration,
    began: Duration,
    /// When the attempt times out. `None` if a waiting caller cancels it instead.
    deadline: Option<Duration>,
}

enum Step {
    Greet,
    CheckNamesake { seed: Identity, namesake: Identity, hellos_sent: u8 },
    CopyMembers { seed: Identity, cursor: u64 },
}

/// As much of the list of nodes as fits in one packet.
#[derive(Serialize, Deserialize)]
struct ListPart {
    /// The token of the request.
    token: u64,
    /// The name hash after which the following part begins, or `END_OF_LIST`.
    next_cursor: u64,
    members: Vec<Member<Identity>>,
}

impl Node {
    /// Returns whether the node is searching for other nodes: it knows no other member, the cluster has
    /// declared it dead, or its name is taken.
    pub(in crate::membership) fn is_searching(&self) -> bool {
        match self.standing {
            Standing::Member => self.swim.num_members() == 0,
            Standing::DeclaredDead | Standing::NameTaken => true,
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
        if seed_error.is_some() || matches!(self.join_problem, Some(Error::Seed { .. })) {
            self.join_problem = seed_error;
        }
    }

    /// Begins to join the cluster of the node at this address, and returns a token that identifies the
    /// attempt. It never times out, so the caller must take its result, or else abandon it.
    pub(in crate::membership) fn start_attempt_without_deadline(&mut self, address: SocketAddr) -> u64 {
        self.start_attempt(address, Step::Greet, None)
    }

    fn start_attempt(&mut self, address: SocketAddr, step: Step, deadline: Option<Duration>) -> u64 {
        let token = self.rng.random();
        let attempt = Attempt { address, step, resend_at: self.now, began: self.now, deadline };
        self.attempts.insert(token, attempt);
        self.continue_attempt(token);
        token
    }

    /// Takes the result of an attempt from `start_attempt_without_deadline`, or `None` while it runs.
    pub(in crate::membership) fn take_attempt_result(&mut self, token: u64) -> Option<Result<(), Error>> {
        self.attempt_results.remove(&token)
    }

    pub(in crate::membership) fn has_attempt_results(&self) -> bool {
        !self.attempt_results.is_empty()
    }

    pub(in crate::membership) fn abandon_attempt(&mut self, token: u64) {
        self.attempts.remove(&token);
        self.attempt_results.remove(&token);
    }

    /// Ends an attempt, updates `join_problem`, and keeps the result if a caller waits for it.
    fn end_attempt(&mut self, token: u64, result: Result<(), Error>) {
        let Some(attempt) = self.attempts.remove(&token) else { return };
        match &result {
            Ok(()) => self.join_problem = None,
            // After a timeout, keep the earlier problem. It may be a rejection, which says more than a
            // timeout.
            Err(Error::NoAnswer { .. }) if self.join_problem.is_some() => {}
            Err(error) if self.is_searching() => self.join_problem = Some(error.clone()),
            Err(_) => {}
        }
        // Only a waiting caller's attempt has no deadline.
        if attempt.deadline.is_none() {
            self.attempt_results.insert(token, result);
        }
    }

    pub(super) fn maintain_member_list(&mut self) {
        let due = self.attempts.iter().filter(|(_, attempt)| attempt.resend_at <= self.now);
        let due_tokens: Vec<u64> = due.map(|(token, _)| *token).collect();
        for token in due_tokens {
            self.continue_attempt(token);
        }
        let interval = self.settings.probe_interval;
        if self.is_searching() && self.next_search <= self.now {
            self.next_search = self.now + interval;
            let mut addresses = self.seeds.clone();
            for _ in 0..3 {
                if let Some(address) = self.random_other_address(|member| member.state() != foca::State::Down)
                {
                    addresses.push(address);
                }
            }
            self.greet(addresses);
        }
        if self.next_heal <= self.now {
            self.next_heal = self.now + interval * HEAL_INTERVALS;
            // A node that is down may only have been cut off. The hello then joins the two parts again.
            let is_down =
                |member: &Member<Identity>| member.state() == foca::State::Down && !member.id().left;
            if self.standing == Standing::Member
                && let Some(address) = self.random_other_address(is_down)
            {
                self.greet(vec![address]);
            }
        }
        if self.next_sync <= self.now {
            self.next_sync = self.now + interval * SYNC_INTERVALS;
            let mut known: HashSet<u64> = self.others().map(|(node, _)| node.session).collect();
            known.insert(self.identity().session);
            self.copies.forget_all_but(&known);
            self.sync_members();
        }
    }

    pub(in crate::membership) fn introduce(&mut self, addresses: Vec<SocketAddr>) {
        if self.standing == Standing::Member {
            self.greet(addresses);
        }
    }

    /// Begins to copy the member list of a random peer, in case this node has missed some gossip.
    fn sync_members(&mut self) {
        let count = self.swim.num_members();
        if self.standing != Standing::Member || count == 0 {
            return;
        }
        let chosen = self.rng.random_range(0..count);
        let peer = self.swim.iter_members().nth(chosen).map(|member| member.id().clone());
        let Some(peer) = peer else { return };
        let deadline = Some(self.now + self.settings.probe_interval * SYNC_TIMEOUT_INTERVALS);
        self.start_attempt(peer.address, Step::CopyMembers { seed: peer, cursor: START_OF_LIST }, deadline);
    }

    fn random_other_address(&mut self, fits: impl Fn(&Member<Identity>) -> bool) -> Option<SocketAddr> {
        let count = self.other_swim_members().filter(|member| fits(member)).count();
        if count == 0 {
            return None;
        }
        let chosen = self.rng.random_range(0..count);
        let member = self.other_swim_members().filter(|member| fits(member)).nth(chosen)?;
        Some(member.id().address)
    }

    /// Begins an attempt at each address, except this node's own and those that have one already.
    fn greet(&mut self, mut addresses: Vec<SocketAddr>) {
        addresses.sort_unstable();
        addresses.dedup();
        let own = self.identity().address;
        let has_attempt =
            |address: SocketAddr| self.attempts.values().any(|attempt| attempt.address == address);
        addresses.retain(|&address| address != own && !has_attempt(address));
        let deadline = self.now + self.settings.probe_interval * 3;
        for address in addresses {
            self.start_attempt(address, Step::Greet, Some(deadline));
        }
    }

    /// Takes an attempt's next step, which is usually to send a request, or times the attempt out.
    fn continue_attempt(&mut self, token: u64) {
        let Some(attempt) = self.attempts.get_mut(&token) else { return };
        if attempt.deadline.is_some_and(|deadline| deadline <= self.now) {
            let error = Error::NoAnswer { address: attempt.address, waited: self.now - attempt.began };
            return self.end_attempt(token, Err(error));
        }
        attempt.resend_at = self.now + self.settings.response_timeout();
        match &mut attempt.step {
            Step::Greet => {
                let address = attempt.address;
                self.send_hello(token, address);
            }
            // The namesake has answered none of the hellos. Assume that it was this node before a restart.
            Step::CheckNamesake { seed, namesake, hellos_sent } if *hellos_sent == MAX_NAMESAKE_HELLOS => {
                let seed = seed.clone();
                let generation = namesake.generation;
                self.enter(token, seed, Some(generation));
            }
            Step::CheckNamesake { namesake, hellos_sent, .. } => {
                *hellos_sent += 1;
                let address = namesake.address;
                self.send_hello(token, address);
            }
            Step::CopyMembers { seed, cursor } => {
                let session = seed.session;
                let address = seed.address;
                let question = encode(&(token, *cursor));
                self.send(Kind::AskMembers, session, address, &question);
            }
        }
    }

    /// Encodes the content of a hello or a welcome. Only a welcome has a `namesake`.
    fn greeting(&self, token: u64, namesake: Option<Namesake>) -> Vec<u8> {
        let Settings { format, packet_size, .. } = self.settings;
        let node = self.identity().clone();
        Greeting { token, format, packet_size, node, namesake }.write()
    }

    fn send_hello(&mut self, token: u64, address: SocketAddr) {
        let greeting = self.greeting(token, None);
        // The receiver's session isn't known yet, so it is 0.
        self.send(Kind::Hello, 0, address, &greeting);
    }

    /// Responds to a hello with a welcome. If this node knows a member with the sender's name, the welcome
    /// includes that member, so that the sender can check whether its name is taken.
    pub(super) fn handle_hello(&mut self, head: &Head, content: &[u8]) -> Result<(), Refused> {
        let hello = Greeting::read(content)?;
        if head.from_session == self.identity().session {
            // One of the seeds is this node, so it has greeted itself.
            self.end_attempt(hello.token, Ok(()));
            return Ok(());
        }
        if self.may_welcome(&hello.node) {
            let known =
                self.other_swim_members().find(|member| member.id().name_hash == hello.node.name_hash);
            let namesake = known
                .map(|it| Namesake { node: it.id().clone(), is_active: it.state() != foca::State::Down });
            let welcome = self.greeting(hello.token, namesake);
            // Respond to the address in the authenticated payload. The UDP source address could be spoofed.
            self.send(Kind::Welcome, hello.node.session, hello.node.address, &welcome);
        }
        Ok(())
    }

    fn may_welcome(&self, sender: &Identity) -> bool {
        let has_same_name = sender.name_hash == self.identity().name_hash;
        match self.standing {
            Standing::Member => true,
            // A welcome would tell a sender with the same name that the name is taken. Only a member has the
            // right to claim that.
            Standing::DeclaredDead => !has_same_name,
            Standing::NameTaken | Standing::Left => false,
        }
    }

    pub(super) fn handle_welcome(&mut self, content: &[u8]) -> Result<(), Refused> {
        let welcome = Greeting::read(content)?;
        let Some(attempt) = self.attempts.get(&welcome.token) else { return Ok(()) };
        // If the sender has this node's name, the name is taken. Check this at every step, because
        // `Step::CheckNamesake` also sends hellos, to find out whether such a node is running.
        if welcome.node.name_hash == self.identity().name_hash {
            self.end_with_name_taken(welcome.token, &welcome.node);
            return Ok(());
        }
        // Hellos are resent, so an attempt may get several welcomes. Only the first one counts.
        if !matches!(attempt.step, Step::Greet) {
            return Ok(());
        }
        match self.check_compatible(&welcome, attempt.address) {
            Ok(()) => self.enter_or_check_name(welcome),
            Err(error) => self.end_attempt(welcome.token, Err(error)),
        }
        Ok(())
    }

    /// Fails an attempt, because the running node `namesake` has this node's name. Only one of the two can
    /// keep the name.
    fn end_with_name_taken(&mut self, token: u64, namesake: &Identity) {
        let has_peers = self.swim.num_members() > 0;
        // A node's generation is initially its start time, so the lower generation means the earlier start.
        let started_first = self.identity().generation < namesake.generation;
        let keeps_name = self.standing == Standing::Member && (has_peers || started_first);
        if !keeps_name {
            self.standing = Standing::NameTaken;
        }
        let error = Error::NameTaken { name: self.settings.name.clone(), address: namesake.address };
        self.end_attempt(token, Err(error));
    }

    /// Enters the cluster of the node that has sent `welcome`, unless this node's name needs a check first.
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
            let step = Step::CheckNamesake { seed, namesake, hellos_sent: 0 };
            self.attempts.get_mut(&token).expect("it is there").step = step;
            self.continue_attempt(token);
        } else {
            // The name is free: the namesake was declared down, or was an earlier process at this node's
            // address. This node replaces it by entering with a higher generation. That also applies if the
            // process that was declared down is this one.
            self.enter(token, seed, Some(namesake.generation));
        }
    }

    fn check_compatible(&self, welcome: &Greeting, address: SocketAddr) -> Result<(), Error> {
        if welcome.format != self.settings.format {
            return Err(Error::Format { address, theirs: welcome.format, ours: self.settings.format });
        }
        if welcome.packet_size != self.settings.packet_size {
            let ours = self.settings.packet_size;
            return Err(Error::PacketSize { address, theirs: welcome.packet_size, ours });
        }
        Ok(())
    }

    fn enter(&mut self, token: u64, seed: Identity, generation_to_outrank: Option<u64>) {
        let is_outranked = generation_to_outrank.is_some_and(|theirs| theirs >= self.identity().generation);
        if self.standing != Standing::Member || is_outranked {
            let identity = self.identity().successor_above(generation_to_outrank.unwrap_or(0));
            let _ = self.swim.change_identity(identity, &mut self.effects);
            self.standing = Standing::Member;
        }
        // If this node already knows other members, broadcast the seed to them. They may not know the seed
        // yet, for example if two seeds have both just started.
        let broadcast = self.swim.num_members() > 0;
        // These calls fail only if a packet can't hold two identities, which the minimum packet size rules
        // out.
        let _ = self.swim.apply_many([Member::alive(seed.clone())].into_iter(), broadcast, &mut self.effects);
        let _ = self.swim.announce(seed.clone(), &mut self.effects);
        self.apply_swim_effects();
        let attempt = self.attempts.get_mut(&token).expect("only living attempts enter");
        attempt.step = Step::CopyMembers { seed, cursor: START_OF_LIST };
        self.continue_attempt(token);
    }

    pub(super) fn handle_ask_members(
        &mut self,
        head: &Head,
        source: SocketAddr,
        mut content: &[u8],
    ) -> Result<(), Refused> {
        let (token, cursor) = take(&mut content)?;
        let response = encode(&self.list_part_after(token, cursor));
        self.send(Kind::Members, head.from_session, source, &response);
        Ok(())
    }

    /// Returns the part of the list of nodes that begins after the name hash `cursor`. The list includes this
    /// node, and is sorted by name hash.
    fn list_part_after(&self, token: u64, cursor: u64) -> ListPart {
        let own = Member::alive(self.identity().clone());
        let all = self.other_swim_members().chain([&own]);
        let mut rest: Vec<_> = all.filter(|member| member.id().name_hash > cursor).collect();
        rest.sort_unstable_by_key(|member| member.id().name_hash);
        let mut members: Vec<Member<Identity>> = Vec::new();
        let mut bytes = OVERHEAD_BYTES + PART_HEAD_BYTES;
        for member in rest {
            bytes += encode(member).len();
            // The smallest packet has room for any one member.
            if bytes > self.settings.packet_size
                && let Some(last) = members.last()
            {
                return ListPart { token, next_cursor: last.id().name_hash, members };
            }
            members.push(member.clone());
        }
        ListPart { token, next_cursor: END_OF_LIST, members }
    }

    pub(super) fn handle_members(&mut self, mut content: &[u8]) -> Result<(), Refused> {
        let ListPart { token, next_cursor, members } = take(&mut content)?;
        let Some(attempt) = self.attempts.get_mut(&token) else { return Ok(()) };
        let Step::CopyMembers { cursor, .. } = &mut attempt.step else { return Ok(()) };
        let is_last = next_cursor == END_OF_LIST;
        // Requests are resent, so a part may arrive twice. This node has copied the list up to `cursor`, and
        // this part ends at `next_cursor`. The last part has no such position to compare.
        if !is_last && next_cursor <= *cursor {
            return Ok(());
        }
        *cursor = next_cursor;
        // The other nodes already know these members, so don't broadcast them.
        let broadcast = false;
        let _ = self.swim.apply_many(members.into_iter(), broadcast, &mut self.effects);
        self.apply_swim_effects();
        if is_last {
            self.end_attempt(token, Ok(()));
        } else {
            self.continue_attempt(token);
        }
        Ok(())
    }
}
