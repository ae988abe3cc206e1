//! Runs the steps of one service on its simulated replicas.
//!
//! The replicas share one log in memory. The reference applies each entry first, and its results are logged
//! with the entry. The twin, the leader and the standby apply it later, and fail if their results differ.

use std::any::Any;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use disruptor_journal::{BoxError, EncodeBuffer, Sequence};

use super::case::Step;
use super::clients::{Clients, Connection};
use super::process::SecondProcess;
use super::replica::{AnyReplica, Checks, Disk, Found, Logged, OldBuild, Replica, Written};
use super::upgrade::AnyMachine;
use super::{Fault, Report, View, clock};
use crate::base::declaration::Declaration;
use crate::base::identity::Caller;
use crate::base::stamp::Stamp;
use crate::base::sync::{catch_panic, lock};
use crate::channels::{Batch, ChannelPorts};
use crate::stages::machine::{Machine, ReadState, Results, show};
use crate::stored::cause::Cause;
use crate::stored::contract::Rollback;
use crate::stored::entry::{Entry, MESSAGE_ENVELOPE_BYTES, Origin, OwnCall, SessionEntry};
use crate::stored::outputs::Recipient;
use crate::stored::position::Position;
use crate::stored::timers::{Firing, NEVER};

/// The virtual time at the start of a case: 1 January 2030, in nanoseconds since 1970.
const START_NANOS: u64 = 1_893_456_000_000_000_000;

/// The virtual time that each call takes.
const CALL_NANOS: u64 = 1_000;

/// How often one wait may stop for timers or sessions. A short periodic timer would otherwise fill a long
/// wait with ticks.
const MAX_WAIT_ROUNDS: usize = 20;

/// The maximum number of rounds of scheduled calls and of follow-ups before a call, because a chain of them
/// may be as long as a wait, or endless.
const MAX_OWN_CALL_ROUNDS: usize = 20;

/// The maximum number of scheduled calls in one round.
const MAX_SCHEDULED_CALLS: usize = 16;

/// The maximum number of follow-up calls after one step. The rest is dropped.
const MAX_FOLLOW_UPS: Sequence = 10_000;

/// A little more than a second, so that the clock's seconds have changed afterwards.
const PAUSE: Duration = Duration::from_millis(1_010);

pub(super) struct World<D: Declaration> {
    checks: Checks<D>,
    second_process: Option<SecondProcess>,
    disk: Disk,
    /// Applies every entry first, and never stops.
    reference: Machine<D>,
    /// A second replica that never stops. It applies each entry right after the reference, so that
    /// nondeterminism isn't mistaken for a snapshot bug.
    twin: Replica<Machine<D>>,
    leader: AnyReplica,
    standby: AnyReplica,
    /// Whether the stored manifest is that of the old build.
    has_old_manifest: bool,
    last_snapshot: Option<Vec<u8>>,
    /// The leader has definitely run the effects of all entries below this sequence.
    effects_done_below: Sequence,
    clock: u64,
    version: u32,
    max_version: u32,
    max_input_bytes: usize,
    /// The cause of the last follow-up call that each effect has in the log.
    last_logged_causes: BTreeMap<u64, Cause>,
    clients: Clients,
    /// The client that makes the calls.
    current_client: Option<(u64, Caller)>,
    /// `None` if the service has no sessions.
    grace_nanos: Option<u64>,
}

impl<D: Declaration> World<D> {
    pub(super) fn new(checks: Checks<D>, second_process: Option<SecondProcess>) -> Result<Self, Found> {
        let mut disk = Disk::default();
        let service = (checks.service)();
        // The leader starts first, on an empty disk. Its manifest is then stored for the other replicas.
        let is_old = checks.old.is_some();
        let leader = start(&checks, is_old, &disk, None)?;
        leader.machine.lead();
        lock(leader.machine.sessions()).lead(START_NANOS, service.config.grace_nanos());
        disk.manifest = Some(leader.machine.manifest().encode());
        if is_old {
            // A start on an empty log accepts any types.
            let mut shapes = leader.machine.manifest().shapes.clone();
            let admitted = shapes.admit(&service.config.contract, str::to_owned, Rollback::JudgedByTypes);
            admitted.map_err(|reason| Found(Fault::Upgrade, reason))?;
        }
        Ok(Self {
            second_process,
            reference: checks.start(&disk, None)?.machine,
            twin: checks.start(&disk, None)?,
            leader,
            standby: start(&checks, is_old, &disk, None)?,
            has_old_manifest: is_old,
            disk,
            last_snapshot: None,
            effects_done_below: 0,
            clock: START_NANOS,
            version: 1,
            max_version: service.config.version,
            max_input_bytes: service.log.max_event_bytes(),
            last_logged_causes: BTreeMap::new(),
            clients: Clients::default(),
            current_client: None,
            grace_nanos: service.config.grace.map(|_| service.config.grace_nanos()),
            checks,
        })
    }

    fn log_end(&self) -> Sequence {
        self.disk.log.len() as Sequence
    }

    /// Returns the old build, while a replica runs it.
    fn old_build(&self) -> Option<Rc<OldBuild>> {
        self.checks.old.clone().filter(|_| self.leader.is_old || self.standby.is_old)
    }

    /// Restarts one replica of the old build with the new one. A leader first hands over.
    fn deploy(&mut self, report: &mut Report) -> Result<(), Found> {
        if self.leader.is_old && !self.standby.is_old {
            self.fail_over(0, report)?;
        }
        if self.standby.is_old {
            report.restarts += 1;
            self.standby = self.start_from_snapshot(false)?;
        }
        Ok(())
    }

    /// Logs a call of the current client, after the scheduled calls that are due.
    fn call(&mut self, input: &[u8], report: &mut Report) -> Result<(), Found> {
        let readers = self.old_build().and_then(|old| old.readers.clone());
        let Ok(input) = readers.map_or(Ok(input.into()), |readers| readers.admit(input)) else {
            report.refused += 1;
            return Ok(());
        };
        report.calls += 1;
        self.clock = self.clock.saturating_add(CALL_NANOS);
        let max = self.max_input_bytes;
        if input.len() > max {
            let text = format!("An input has {} bytes, and the log's `max_event` allows {max}.", input.len());
            return Err(Found(Fault::Encoding, text));
        }
        let origin = self.connect_current_client(report)?;
        self.fire_due_calls(report)?;
        let caller = self.current_client.as_ref().map(|(_, caller)| caller.clone());
        self.append(Written::Call(origin, caller, input.to_vec()), self.clock)
    }

    /// Checks the reply that a retry would get for the call that was made this many calls ago.
    fn check_retry(&self, calls_ago: u64, report: &mut Report) -> Result<(), Found> {
        let mut replies = self.disk.log.iter().rev().filter_map(|logged| logged.results.reply.as_deref());
        let Some(stored) = replies.nth(calls_ago as usize) else { return Ok(()) };
        report.retries += 1;
        let reply = decode_reply::<D>(stored)?;
        let mut buffer = EncodeBuffer::new();
        let again = buffer.encode(&reply).unwrap_or_default();
        if again == stored {
            return Ok(());
        }
        let text = format!(
            "A retry gets a different reply, because the reply changes when it is decoded.\n  \
             first reply: {}\n  \
         reply to the retry: {}",
            show(stored),
            show(again)
        );
        Err(Found(Fault::Encoding, text))
    }

    /// Advances the clock to `until`. On the way, timers fire and sessions expire in the order of their
    /// times, for at most `MAX_WAIT_ROUNDS` rounds. Whatever is still due after that happens late.
    fn wait_until(&mut self, until: u64, report: &mut Report) -> Result<(), Found> {
        for _ in 0..MAX_WAIT_ROUNDS {
            let next_expiry = lock(self.leader.machine.sessions()).next_deadline().unwrap_or(NEVER);
            let next_timer = self.leader.machine.due().of_any_kind();
            let next_due = next_timer.min(next_expiry);
            if next_due > until || next_due == NEVER {
                break;
            }
            self.clock = self.clock.max(next_due);
            if next_timer <= next_expiry {
                self.fire_first_timer(report)?;
            } else {
                self.close_due_sessions(report)?;
            }
        }
        self.clock = until;
        Ok(())
    }

    /// Compares the replicas' states, and takes the leader's snapshot, from which later restarts begin.
    fn take_snapshot(&mut self, report: &mut Report) -> Result<(), Found> {
        report.snapshots += 1;
        self.append(Written::Snapshot, self.clock)?;
        self.compare_states()?;
        self.last_snapshot = Some(self.leader.machine.snapshot()?.encode());
        // A restart begins after the snapshot, so it can't repeat the effects of the entries so far.
        self.effects_done_below = self.log_end();
        Ok(())
    }

    /// Logs how far the clients have received their sessions' messages, and lets the standby catch up. The
    /// effects of all entries count as done from then on.
    fn catch_up_standby(&mut self) -> Result<(), Found> {
        let received = lock(self.leader.machine.sessions()).take_unlogged_acks(usize::MAX);
        if !received.is_empty() {
            self.append(Written::Received(received), self.clock)?;
        }
        self.effects_done_below = self.log_end();
        self.standby.apply_until(&self.disk.log, self.effects_done_below)
    }

    /// Sleeps for `PAUSE` of real time, and then replaces the replica `twin` with a new one, which replays
    /// the whole log. That catches a handler that reads the system's clock.
    fn replay_after_pause(&mut self) -> Result<(), Found> {
        std::thread::sleep(PAUSE);
        self.twin = self.checks.start(&self.disk, None)?;
        self.twin.apply_until(&self.disk.log, self.disk.log.len() as Sequence)?;
        self.compare_states()
    }

    /// Restarts the leader from the last snapshot. The effects of the log's last `entries_to_repeat` entries
    /// may run again.
    fn crash_leader(&mut self, entries_to_repeat: u64, report: &mut Report) -> Result<(), Found> {
        report.restarts += 1;
        self.leader = self.start_from_snapshot(self.leader.is_old)?;
        let effects_done_below = self.log_end().saturating_sub_unsigned(entries_to_repeat);
        self.take_over(effects_done_below)
    }

    /// Makes the standby the leader, and starts a new standby from the last snapshot. The new leader's clock
    /// is `behind_nanos` behind the old leader's.
    fn fail_over(&mut self, behind_nanos: u64, report: &mut Report) -> Result<(), Found> {
        report.failovers += 1;
        report.restarts += 1;
        let new_standby = self.start_from_snapshot(self.leader.is_old)?;
        self.leader = std::mem::replace(&mut self.standby, new_standby);
        self.clock = self.clock.saturating_sub(behind_nanos);
        // The old leader may not have run the last entry's effects.
        let effects_done_below = self.log_end() - 1;
        self.take_over(effects_done_below)
    }

    /// Logs the scheduled calls that are due, because they must come before a client's next entry.
    ///
    /// If only timers without a call are due, this logs nothing. The client's entry fires those timers.
    fn fire_due_calls(&mut self, report: &mut Report) -> Result<(), Found> {
        // One round may not be enough: it may fire an earlier timer that has no call, it logs only a limited
        // number of calls, and those calls can schedule more.
        for _ in 0..MAX_OWN_CALL_ROUNDS {
            if self.leader.machine.due().call <= self.clock {
                self.fire_first_timer(report)?;
            }
        }
        Ok(())
    }

    /// Connects the current client if the service has sessions, and returns the origin of its calls.
    fn connect_current_client(&mut self, report: &mut Report) -> Result<Origin, Found> {
        let has_sessions = self.grace_nanos.is_some();
        let (client, caller) = match &self.current_client {
            Some(current) if has_sessions => current.clone(),
            _ => return Ok(Origin::Client),
        };
        // Close the sessions that are due first, so that the client can't resume one that has expired.
        self.close_due_sessions(report)?;
        if let Connection::NeedsSession { client_id } = self.try_connect(client, &caller)? {
            report.sessions += 1;
            self.fire_due_calls(report)?;
            self.append(
                Written::Session(SessionEntry::Open { client: client_id }, Some(caller.clone())),
                self.clock,
            )?;
            self.try_connect(client, &caller)?;
        }
        Ok(self.clients.origin(client))
    }

    fn try_connect(&mut self, client: u64, caller: &Caller) -> Result<Connection, Found> {
        self.clients.connect(client, caller, self.leader.machine.sessions(), self.clock)
    }

    /// Logs the end of each session that is due to close, for example because its client has left or its
    /// grace period is over.
    fn close_due_sessions(&mut self, report: &mut Report) -> Result<(), Found> {
        let due = lock(self.leader.machine.sessions()).begin_closing_due(self.clock, usize::MAX);
        for (entry, caller) in due {
            self.fire_due_calls(report)?;
            self.append(Written::Session(entry, caller), self.clock)?;
        }
        Ok(())
    }

    /// Fires the timer that is due first, by logging a tick or the scheduled calls that are due.
    fn fire_first_timer(&mut self, report: &mut Report) -> Result<(), Found> {
        if let Some(Firing::Tick(time)) = self.leader.machine.due().firing(self.clock) {
            report.ticks += 1;
            return self.append(Written::Tick, time);
        }
        let calls = self.leader.machine.due_calls(self.clock, MAX_SCHEDULED_CALLS)?;
        report.own_calls += calls.len() as u64;
        for OwnCall { origin, time, input, tick_before } in calls {
            if let Some(time) = tick_before {
                report.ticks += 1;
                self.append(Written::Tick, time)?;
            }
            self.append(Written::Call(origin, None, input), time)?;
        }
        Ok(())
    }

    /// Logs the follow-up calls that the leader's effects have made, and drops those beyond `MAX_FOLLOW_UPS`.
    fn log_follow_ups(&mut self, report: &mut Report) -> Result<(), Found> {
        let max_end = self.log_end() + MAX_FOLLOW_UPS;
        // The calls of one round may cause further ones.
        for _ in 0..MAX_OWN_CALL_ROUNDS {
            for (origin, input) in self.leader.machine.take_follow_ups() {
                if self.log_end() < max_end {
                    self.log_follow_up(origin, input, report)?;
                }
            }
        }
        Ok(())
    }

    /// Logs a follow-up call, unless the log has it already.
    fn log_follow_up(&mut self, origin: Origin, input: Vec<u8>, report: &mut Report) -> Result<(), Found> {
        let Origin::Effect(effect, cause) = origin else { unreachable!("an effect has made the call") };
        // After a crash or a failover, an effect may run again and repeat its calls. The causes of an
        // effect's calls ascend, so only a call beyond the last logged cause is new.
        if self.last_logged_causes.get(&effect).is_some_and(|last| cause <= *last) {
            return Ok(());
        }
        self.last_logged_causes.insert(effect, cause);
        report.own_calls += 1;
        self.append(Written::Call(origin, None, input), self.clock)
    }

    /// Starts a replica from the last snapshot, and checks the invariants on its state. The replica hasn't
    /// applied the entries after the snapshot yet.
    fn start_from_snapshot(&self, is_old: bool) -> Result<AnyReplica, Found> {
        let mut replica = start(&self.checks, is_old, &self.disk, self.last_snapshot.as_deref())?;
        if let Some(machine) = (&mut replica.machine as &mut dyn Any).downcast_mut().filter(|_| !is_old) {
            let view = View { machine, call: None, results: &Results::default() };
            self.checks.check_invariants(view, "after a restart from the snapshot at")?;
        }
        Ok(replica)
    }

    /// Lets a new leader catch up with the log, and take over the effects and the sessions. The old leader
    /// had run the effects of at least the entries below `effects_done_below`.
    fn take_over(&mut self, effects_done_below: Sequence) -> Result<(), Found> {
        self.effects_done_below = self.effects_done_below.max(effects_done_below);
        if self.has_old_manifest && !self.leader.is_old {
            // The new build's changes take effect where it first leads, and the standby must fit them.
            self.has_old_manifest = false;
            self.leader = self.start_from_snapshot(false)?;
            self.disk.manifest = Some(self.leader.machine.manifest().encode());
            self.standby = self.start_from_snapshot(self.standby.is_old)?;
        }
        // A replica runs effects only after `lead`. So first apply the entries whose effects are done, and
        // call `lead` only before the rest.
        self.leader.apply_until(&self.disk.log, self.effects_done_below)?;
        self.leader.machine.lead();
        self.leader.apply_until(&self.disk.log, self.disk.log.len() as Sequence)?;
        for client in self.clients.numbers() {
            self.clients.disconnect(client, self.clock);
        }
        lock(self.leader.machine.sessions()).lead(self.clock, self.grace_nanos.unwrap_or(0));
        Ok(())
    }

    /// Logs an entry. The reference replica applies it before the others, and must then satisfy the user's
    /// invariants.
    fn append(&mut self, written: Written, time: u64) -> Result<(), Found> {
        let results = self.reference.apply(Stamp::new(self.log_end(), time), written.entry())?;
        let unstorable = |reason| Found(Fault::Encoding, format!("A reply can't be stored: {reason}"));
        self.reference.check_reply().map_err(unstorable)?;
        // For a call that was answered, the invariants also see the decoded input and reply.
        let mut event = D::event();
        let reply = results.reply.as_deref().map(decode_reply::<D>).transpose()?;
        let call = match (&written, &reply) {
            (Written::Call(.., input), Some(reply)) => {
                decode("An input", input, || D::decode_input(&mut event, input))?;
                Some((&*D::input(&mut event), reply))
            }
            _ => None,
        };
        let view = View { machine: &mut self.reference, call, results: &results };
        self.checks.check_invariants(view, "after")?;
        // The clients' reads are later checked against this record.
        self.clients.record_sessions_and_messages(self.reference.identity().event, &results)?;
        self.disk.log.push(Logged { time, written, results });
        let end = self.log_end();
        self.twin.apply_until(&self.disk.log, end)?;
        self.leader.apply_until(&self.disk.log, end)
    }

    fn compare_states(&mut self) -> Result<(), Found> {
        let expected = self.checks.labeled_values(&mut self.reference)?;
        let sequence = self.log_end() - 1;
        // After an upgrade, the leader's state may lack what only the new build keeps.
        let leader = self.checks.old.is_none().then_some(&mut *self.leader);
        for replica in [&mut self.twin as &mut Replica<dyn AnyMachine>].into_iter().chain(leader) {
            let machine = (&mut replica.machine as &mut dyn Any).downcast_mut().expect("it runs this build");
            let observed = self.checks.labeled_values(machine)?;
            let difference = expected.iter().zip(&observed).find(|(one, other)| one != other);
            if let Some(((label, expected), (_, found))) = difference {
                return Err(replica.describe_difference(label, sequence, expected, found));
            }
        }
        Ok(())
    }
}

fn start<D: Declaration>(
    checks: &Checks<D>,
    is_old: bool,
    disk: &Disk,
    snapshot: Option<&[u8]>,
) -> Result<AnyReplica, Found> {
    match &checks.old {
        Some(old) if is_old => (old.start)(&checks.place, disk, snapshot),
        _ => Ok(Box::new(checks.start(disk, snapshot)?)),
    }
}

fn decode_reply<D: Declaration>(bytes: &[u8]) -> Result<D::Reply, Found> {
    decode("A reply", bytes, || D::decode_reply(bytes))
}

/// Runs `decode`, and reports its error or panic as a fault. `what` and `bytes` are only for the message.
fn decode<T>(what: &str, bytes: &[u8], decode: impl FnOnce() -> Result<T, BoxError>) -> Result<T, Found> {
    let decoded = catch_panic(|| decode().map_err(|error| error.to_string())).flatten();
    decoded.map_err(|reason| {
        Found(Fault::Encoding, format!("{what} can't be decoded: {reason}\n  {}", show(bytes)))
    })
}

/// A simulated service with its types erased.
pub(super) trait Simulated {
    fn step(&mut self, step: &Step, report: &mut Report) -> Result<(), Found>;
    /// Makes the checks that end a case.
    fn finish(&mut self, report: &mut Report) -> Result<(), Found>;
    /// Returns the leader's channels.
    fn channels(&self) -> &ChannelPorts;
    /// Logs the messages of a batch from another service, and returns the position after the last message
    /// that this service has accepted from that sender.
    fn receive(&mut self, sender: &Caller, batch: &Batch<'_>, report: &mut Report)
    -> Result<Position, Found>;
    /// Logs that the service `target` has got the first `count` messages of its channel, which removes them
    /// from the outbox.
    fn log_delivery(&mut self, target: &str, count: u64) -> Result<(), Found>;
    /// Returns the messages that the stages of the reference have sent to a target.
    fn sent(&self, target: &str) -> Vec<&[u8]>;
    /// Returns the messages of a sender that the stages of the reference have handled.
    fn handled(&self, sender: &Caller) -> Vec<&[u8]>;
    /// Shows `read` the state of each worker of the reference.
    fn read_states(&self, read: &ReadState);
}

impl<D: Declaration> Simulated for World<D> {
    /// Runs one step of a case. Then logs what a leader writes by itself: the ends of the sessions that are
    /// due, and the follow-up calls.
    fn step(&mut self, step: &Step, report: &mut Report) -> Result<(), Found> {
        let nanos = |millis: &u64| millis.saturating_mul(1_000_000);
        match step {
            Step::Call(input) => self.call(input, report)?,
            Step::Client(client, caller) => {
                self.current_client = Some((*client, caller.clone()));
                self.connect_current_client(report)?;
            }
            Step::Read(client) => report.messages += self.clients.read(*client)?,
            Step::Disconnect(client) => self.clients.disconnect(*client, self.clock),
            Step::Leave(client) => self.clients.leave(*client),
            Step::Retry(calls_ago) => self.check_retry(*calls_ago, report)?,
            Step::Wait(millis) => self.wait_until(self.clock.saturating_add(nanos(millis)), report)?,
            // Unlike in a wait, no timer fires on the way.
            Step::Outage(millis) => self.clock = self.clock.saturating_add(nanos(millis)),
            Step::Snapshot => self.take_snapshot(report)?,
            Step::Crash(entries_to_repeat) => self.crash_leader(*entries_to_repeat, report)?,
            Step::Follow => self.catch_up_standby()?,
            Step::Failover(millis) => self.fail_over(nanos(millis), report)?,
            Step::Deploy => self.deploy(report)?,
            Step::Upgrade if self.version < self.old_build().map_or(self.max_version, |old| old.version) => {
                self.version += 1;
                self.append(Written::Version(self.version), self.clock)?;
            }
            // There is no version left to upgrade to, or the step concerns the network between the services,
            // which `network.rs` simulates.
            Step::Upgrade | Step::Service(_) | Step::Send(..) | Step::Arrive(_) => {}
            Step::Pause => self.replay_after_pause()?,
            Step::Clock => clock::check(&self.checks, &self.disk)?,
            Step::Process => {
                if let Some(process) = self.second_process {
                    report.processes += u64::from(process.check(&self.checks, &self.disk)?);
                }
            }
        }
        self.close_due_sessions(report)?;
        self.log_follow_ups(report)
    }

    fn finish(&mut self, report: &mut Report) -> Result<(), Found> {
        self.compare_states()?;
        let Some(grace_nanos) = self.grace_nanos else { return Ok(()) };
        for client in self.clients.numbers() {
            report.messages += self.clients.read(client)?;
            self.clients.disconnect(client, self.clock);
        }
        self.clock = self.clock.saturating_add(grace_nanos);
        self.close_due_sessions(report)?;
        self.clients.check_all_closed()
    }

    fn channels(&self) -> &ChannelPorts {
        self.leader.machine.channels()
    }

    fn receive(
        &mut self,
        sender: &Caller,
        batch: &Batch<'_>,
        report: &mut Report,
    ) -> Result<Position, Found> {
        let max_bytes = self.max_input_bytes.saturating_sub(MESSAGE_ENVELOPE_BYTES);
        let accepted_until = self.channels().accepted_until(sender.as_str());
        let entries = batch.entries::<D>(sender.as_str(), accepted_until, max_bytes, |_| Ok(()));
        let refused =
            |reason| Found(Fault::Encoding, format!("A channel from `{}` is stuck: {reason}", sender.name()));
        for entry in entries.map_err(refused)? {
            let Entry::Call { input, origin, .. } = entry else { unreachable!("a batch has only messages") };
            report.delivered += 1;
            self.clock = self.clock.saturating_add(CALL_NANOS);
            self.fire_due_calls(report)?;
            self.append(Written::Call(origin, Some(sender.clone()), input.to_vec()), self.clock)?;
        }
        self.log_follow_ups(report)?;
        Ok(self.channels().accepted_until(sender.as_str()))
    }

    fn log_delivery(&mut self, target: &str, count: u64) -> Result<(), Found> {
        self.append(Written::Delivered(target.to_owned(), count), self.clock)
    }

    fn sent(&self, target: &str) -> Vec<&[u8]> {
        let outputs = self.disk.log.iter().flat_map(|logged| logged.results.outputs());
        let targets = self.channels().targets();
        let messages = outputs.filter(|(output, _)| {
            matches!(output.recipient, Recipient::Service(to) if targets.channel_of(to, output.payload) == target)
        });
        messages.map(|(output, _)| output.payload).collect()
    }

    fn handled(&self, sender: &Caller) -> Vec<&[u8]> {
        let mut messages = Vec::new();
        for Logged { written, results, .. } in &self.disk.log {
            // Only a message with a reply was handled. A message that was logged out of its channel's order
            // doesn't reach the stages, and so has no reply.
            if let Written::Call(Origin::Message(_), Some(caller), input) = written
                && caller == sender
                && results.reply.is_some()
            {
                messages.push(&input[..]);
            }
        }
        messages
    }

    fn read_states(&self, read: &ReadState) {
        self.reference.read_states(read);
    }
}
