//! The steps of a simulation, as values and as text.

use std::fmt;
use std::str::FromStr;

use disruptor_journal::EncodeBuffer;

use super::{Counterexample, Fault, Generator, Random};
use crate::base::declaration::Declaration;
use crate::base::identity::Caller;
use crate::stages::machine::{parse_shown, show};
use crate::stored::codec;

/// The steps of one simulated history. As text, a case has one step on each line:
///
/// | step | what happens |
/// |---|---|
/// | `call INPUT` | a call with this encoded input, as text or as `0x` and hexadecimal digits |
/// | `client N CALLER` | client `N` connects as this caller unless it is connected, and makes the following calls |
/// | `read N`, `disconnect N`, `leave N` | the client reads its messages, loses its connection, or closes its session |
/// | `retry N` | a client retries the call that was made `N` calls ago |
/// | `wait N` | `N` milliseconds of virtual time pass, and timers fire |
/// | `outage N` | `N` milliseconds pass without a leader, so timers fire late |
/// | `snapshot` | the leader writes a snapshot |
/// | `crash N` | the leader restarts from the last snapshot, and repeats the effects of up to `N` entries |
/// | `follow` | the standby catches up |
/// | `failover N` | the standby takes over. Its clock is `N` milliseconds behind, and a new standby joins |
/// | `deploy` | a replica with [the old build](super::Simulation::upgrade_from) restarts with the new one |
/// | `upgrade` | the log switches to the next version, if all replicas have it |
/// | `service NAME` | the following steps concern this one of [several services](super::Simulation::with) |
/// | `deliver TARGET` | the service brings a batch of messages to its target, and gets the answer |
/// | `lose TARGET` | the target gets the batch, but its answer is lost |
/// | `delay TARGET` | the batch stays in the network |
/// | `arrive N` | the `N`th newest batch that was sent arrives, late or again |
/// | `pause` | one second of real time passes, and then a new replica replays the whole log |
/// | `clock` | the log is replayed at several dates, to find a comparison with the real clock |
/// | `process` | a new process recovers from the middle of the log, to find state in a `static` |
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Case(pub(super) Vec<Step>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Call(Vec<u8>),
    Client(u64, Caller),
    Read(u64),
    Disconnect(u64),
    Leave(u64),
    Retry(u64),
    Wait(u64),
    Outage(u64),
    Snapshot,
    Crash(u64),
    Follow,
    Failover(u64),
    Deploy,
    Upgrade,
    Service(String),
    Send(String, Fate),
    Arrive(u64),
    Pause,
    Clock,
    Process,
}

/// What becomes of a batch of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Delivered,
    AnswerLost,
    Delayed,
}

impl Step {
    pub(super) fn is_slow_check(&self) -> bool {
        matches!(self, Self::Pause | Self::Clock | Self::Process)
    }
}

impl Case {
    /// Returns the number of steps.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the case has a step that takes real time.
    pub(super) fn has_slow_check(&self) -> bool {
        self.0.iter().any(Step::is_slow_check)
    }

    /// Generates `steps` random steps.
    ///
    /// If `callers` isn't empty, the case has one client for each caller. Each step may then be preceded by
    /// an extra one, in which a client connects, reads, disconnects or leaves.
    pub(super) fn generate<D: Declaration>(
        random: &mut Random,
        steps: usize,
        callers: &[Caller],
        generate_input: &mut Generator<D>,
    ) -> Result<Self, Counterexample> {
        let mut case = Vec::new();
        let mut buffer = EncodeBuffer::new();
        // Each case has its own time scale, from milliseconds to weeks, so that timers of any length both
        // fire and get cancelled.
        let max_millis = 10_u64.pow(random.number(1..10) as u32);
        for step in 0..steps {
            if !callers.is_empty() {
                let is_first = step == 0;
                case.extend(generate_client_step(random, callers, is_first));
            }
            // The width of each range is the step's probability in percent. The table at `Case` explains the
            // steps and their numbers.
            case.push(match random.number(0..100) {
                0..70 => {
                    let input =
                        codec::encode_input::<D>(&mut buffer, &generate_input(random)).map_err(|error| {
                            Counterexample::new(
                                Fault::Encoding,
                                format!("The service would refuse a generated input: {error}"),
                            )
                        })?;
                    Step::Call(input.to_vec())
                }
                70..74 => Step::Retry(random.number(0..20)),
                74..82 => Step::Wait(random.number(1..max_millis)),
                82..84 => Step::Outage(random.number(1..max_millis)),
                84..89 => Step::Snapshot,
                89..93 => Step::Crash(random.number(0..5)),
                93..96 => Step::Follow,
                96..99 => Step::Failover(random.number(0..max_millis.min(10_000))),
                _ => Step::Upgrade,
            });
        }
        Ok(Self(case))
    }
}

/// Picks a random client, and returns its next step, or `None` if it does nothing. The client's number is its
/// index in `callers`. With `is_first`, which marks the start of a case, the client always connects.
fn generate_client_step(random: &mut Random, callers: &[Caller], is_first: bool) -> Option<Step> {
    let client = random.number(0..callers.len() as u64);
    let connect = || Step::Client(client, callers[client as usize].clone());
    if is_first {
        return Some(connect());
    }
    match random.number(0..100) {
        0..50 => Some(connect()),
        50..70 => Some(Step::Read(client)),
        70..80 => Some(Step::Disconnect(client)),
        80..84 => Some(Step::Leave(client)),
        _ => None,
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|step| match step {
            Step::Call(input) => writeln!(f, "call {}", show(input)),
            Step::Client(client, caller) => {
                writeln!(f, "client {client} {}", show(caller.as_str().as_bytes()))
            }
            Step::Read(client) => writeln!(f, "read {client}"),
            Step::Disconnect(client) => writeln!(f, "disconnect {client}"),
            Step::Leave(client) => writeln!(f, "leave {client}"),
            Step::Retry(calls_ago) => writeln!(f, "retry {calls_ago}"),
            Step::Wait(millis) => writeln!(f, "wait {millis}"),
            Step::Outage(millis) => writeln!(f, "outage {millis}"),
            Step::Snapshot => writeln!(f, "snapshot"),
            Step::Crash(entries) => writeln!(f, "crash {entries}"),
            Step::Follow => writeln!(f, "follow"),
            Step::Failover(millis) => writeln!(f, "failover {millis}"),
            Step::Deploy => writeln!(f, "deploy"),
            Step::Upgrade => writeln!(f, "upgrade"),
            Step::Service(name) => writeln!(f, "service {name}"),
            Step::Send(target, Fate::Delivered) => writeln!(f, "deliver {target}"),
            Step::Send(target, Fate::AnswerLost) => writeln!(f, "lose {target}"),
            Step::Send(target, Fate::Delayed) => writeln!(f, "delay {target}"),
            Step::Arrive(batches_ago) => writeln!(f, "arrive {batches_ago}"),
            Step::Pause => writeln!(f, "pause"),
            Step::Clock => writeln!(f, "clock"),
            Step::Process => writeln!(f, "process"),
        })
    }
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty());
        let mut steps = Vec::new();
        for (number, line) in lines {
            let error =
                || format!("line {number} of the case isn't a step: `{line}`; `Case` lists the steps");
            steps.push(parse_step(line).ok_or_else(error)?);
        }
        Ok(Self(steps))
    }
}

/// Parses one line in the format of the table at `Case`. Returns `None` if the line isn't a step.
fn parse_step(line: &str) -> Option<Step> {
    let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
    Some(match (word, rest.trim()) {
        // `parse_shown` reads bytes that are written as plain text, or as `0x` and hexadecimal digits.
        ("call", input) => Step::Call(parse_shown(input)?),
        ("client", arguments) => {
            let (client, caller) = arguments.split_once(' ')?;
            let client = client.parse().ok()?;
            let caller_bytes = parse_shown(caller.trim())?;
            Step::Client(client, Caller::parse(str::from_utf8(&caller_bytes).ok()?)?)
        }
        ("read", client) => Step::Read(client.parse().ok()?),
        ("disconnect", client) => Step::Disconnect(client.parse().ok()?),
        ("leave", client) => Step::Leave(client.parse().ok()?),
        ("retry", calls_ago) => Step::Retry(calls_ago.parse().ok()?),
        ("wait", millis) => Step::Wait(millis.parse().ok()?),
        ("outage", millis) => Step::Outage(millis.parse().ok()?),
        ("crash", entries) => Step::Crash(entries.parse().ok()?),
        ("failover", millis) => Step::Failover(millis.parse().ok()?),
        ("service", name) => Step::Service(name.to_owned()),
        ("deliver", target) => Step::Send(target.to_owned(), Fate::Delivered),
        ("lose", target) => Step::Send(target.to_owned(), Fate::AnswerLost),
        ("delay", target) => Step::Send(target.to_owned(), Fate::Delayed),
        ("arrive", batches_ago) => Step::Arrive(batches_ago.parse().ok()?),
        ("snapshot", "") => Step::Snapshot,
        ("follow", "") => Step::Follow,
        ("deploy", "") => Step::Deploy,
        ("upgrade", "") => Step::Upgrade,
        ("pause", "") => Step::Pause,
        ("clock", "") => Step::Clock,
        ("process", "") => Step::Process,
        _ => return None,
    })
}
