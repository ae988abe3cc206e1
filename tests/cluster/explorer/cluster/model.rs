//! What clients have been told, and what follows from it. Nothing here does I/O.
//!
//! Every event has a unique name. Once any response has paired a name with a sequence, no server may ever
//! pair either with another.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::builds::NewCall;
use super::finding::{Checked, check, ensure};

pub(super) const ORDERS: &str = "orders";
pub(super) const TARGETS: [&str; 2] = ["even", "odd"];

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Kind {
    #[default]
    Stream,
    /// A service's log. Its own entries are hidden, so the sequences have gaps.
    Calls,
    Outputs,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Existence {
    #[default]
    Live,
    Deleted,
    /// A request to delete or create it has got no clear response.
    Unknown,
}

/// What is known of one pipeline since it was created.
#[derive(Clone, Default)]
pub(super) struct Log {
    pub(super) kind: Kind,
    pub(super) existence: Existence,
    /// False while a standby may still serve an earlier pipeline of this name.
    pub(super) trusts_reads: bool,
    /// Whether an operator has made it drop events, so that a channel may halt.
    pub(super) is_rewound: bool,
    /// Whether a channel of this service was resumed, so that the services' states needn't agree.
    pub(super) was_resumed: bool,
    pub(super) retention: String,
    /// Retention keeps events for at least this time, under every definition so far.
    pub(super) kept_for: Duration,
    pub(super) events: BTreeMap<u64, String>,
    sequences: BTreeMap<String, u64>,
    /// Events that must turn up, at sequences that no response has named yet.
    pub(super) expected: BTreeSet<String>,
    /// The sequence of each conditional append, by the sequence that it expected.
    conditions: BTreeMap<i64, u64>,
    pub(super) replies: BTreeMap<u64, String>,
    /// The answers to queries, by their sequence and their text.
    pub(super) answers: BTreeMap<(i64, String), String>,
}

pub(super) struct Sent {
    pub(super) time: Duration,
    pub(super) is_retried: bool,
}

pub(super) struct Group {
    pub(super) name: String,
    pub(super) is_idle: bool,
    pub(super) start: u64,
    pub(super) delivered: BTreeSet<u64>,
    pub(super) acknowledged: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) logs: BTreeMap<String, Log>,
    pub(super) sent: BTreeMap<String, Sent>,
    /// By their names in the service's log.
    pub(super) new_calls: BTreeMap<String, NewCall>,
    pub(super) group: Option<Group>,
    /// Increases when an operator removes events. Responses to earlier requests then prove nothing.
    pub(super) era: u64,
    /// Set while an operator replaces the data, so that no response proves anything.
    pub(super) is_suspended: bool,
    /// Whether a pipeline may have forgotten idempotency keys, so that a retry is stored again.
    pub(super) forgets_keys: bool,
}

impl Log {
    pub(super) fn new(kind: Kind, existence: Existence, retention: &str) -> Self {
        let mut log =
            Self { kind, existence, trusts_reads: true, kept_for: Duration::MAX, ..Self::default() };
        log.set_retention(retention);
        log
    }

    pub(super) fn set_retention(&mut self, retention: &str) {
        self.retention = retention.to_owned();
        if retention != "all" {
            // A limit of the size promises no time.
            self.kept_for = self.kept_for.min(humantime::parse_duration(retention).unwrap_or_default());
        }
    }

    pub(super) fn keeps_all(&self) -> bool {
        self.kept_for == Duration::MAX
    }

    /// Returns the sequence after the last event that is known to be committed.
    pub(super) fn end(&self) -> u64 {
        self.events.last_key_value().map_or(0, |(sequence, _)| sequence + 1)
    }

    /// Forgets the events from this sequence on, which may or may not have survived.
    pub(super) fn rewind(&mut self, end: u64) {
        self.is_rewound = true;
        self.events.split_off(&end);
        self.replies.split_off(&end);
        self.sequences.retain(|_, sequence| *sequence < end);
        self.expected.clear();
        self.conditions.clear();
        self.answers.clear();
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.sequences.contains_key(name)
    }

    pub(super) fn expect(&mut self, name: &str) {
        if !self.has(name) {
            self.expected.insert(name.to_owned());
        }
    }

    pub(super) fn note_condition(&mut self, expected: i64, sequence: u64) -> Checked {
        let first = *self.conditions.entry(expected).or_insert(sequence);
        check!(first == sequence, Condition, "the appends {first} and {sequence} both expected {expected}")
    }

    pub(super) fn note_reply(&mut self, sequence: u64, reply: String) -> Checked {
        let first = self.replies.entry(sequence).or_insert_with(|| reply.clone());
        check!(*first == reply, WrongReply, "call {sequence} got {first}, and its retry {reply}")
    }

    pub(super) fn note_answer(&mut self, sequence: i64, query: &str, answer: String) -> Checked {
        let first = self.answers.entry((sequence, query.to_owned())).or_insert_with(|| answer.clone());
        check!(*first == answer, WrongReply, "at {sequence}, `{query}` got both {first} and {answer}")
    }
}

impl Model {
    pub(super) fn log(&mut self, pipeline: &str) -> &mut Log {
        self.logs.get_mut(pipeline).expect("the cluster has this pipeline")
    }

    /// Returns the pipelines that aren't a service's, with the targets of routes before their source.
    pub(super) fn streams(&self) -> Vec<String> {
        self.logs.iter().filter(|(_, log)| log.kind == Kind::Stream).map(|(name, _)| name.clone()).collect()
    }

    /// Whether the response to a request from this era says anything about the pipeline.
    pub(super) fn trusts(&self, pipeline: &str, era: u64) -> bool {
        era == self.era && !self.is_suspended && self.logs[pipeline].existence == Existence::Live
    }

    /// Call this when all servers have the same pipelines again.
    pub(super) fn trust_all(&mut self) {
        self.is_suspended = false;
        self.logs.values_mut().for_each(|log| log.trusts_reads = true);
    }

    /// Call this before an operator removes events.
    pub(super) fn begin_era(&mut self) {
        self.era += 1;
        self.forgets_keys = true;
    }

    /// Notes that `witness` has paired a sequence with a name.
    pub(super) fn observe(&mut self, pipeline: &str, sequence: u64, name: &str, witness: &str) -> Checked {
        let place = format_args!("{witness} has {name} at {pipeline}/{sequence}");
        let sent = self.sent.get(name);
        let log = self.logs.get_mut(pipeline).expect("the cluster has this pipeline");
        if let Some(known) = log.events.get(&sequence) {
            ensure!(known == name, Changed, "{place}, where {known} was committed");
            return Ok(());
        }
        ensure!(sent.is_some() || log.kind != Kind::Stream, Invented, "{place}, which nobody has sent");
        if let Some(other) = log.sequences.insert(name.to_owned(), sequence) {
            let may_repeat = self.forgets_keys && sent.is_some_and(|sent| sent.is_retried);
            ensure!(may_repeat, Doubled, "{place}, and it is also at {other}");
        }
        log.events.insert(sequence, name.to_owned());
        log.expected.remove(name);
        Ok(())
    }

    /// Checks that a replica has all known events below `end`, apart from those that retention may remove.
    pub(super) fn check_replica(&self, pipeline: &str, replica: &Replica<'_>, now: Duration) -> Checked {
        let log = &self.logs[pipeline];
        let Replica { server, first, end, sequences } = replica;
        for (sequence, name) in log.events.range(..end) {
            let place = format_args!("{server} lacks {name} at {pipeline}/{sequence}");
            if sequence >= first || log.keeps_all() {
                ensure!(sequences.contains(sequence), Lost, "{place}");
            } else if let Some(sent) = self.sent.get(name) {
                let age = now - sent.time;
                ensure!(age >= log.kept_for, RemovedEarly, "{place}, which is only {age:?} old");
            }
        }
        Ok(())
    }

    /// Returns the first known event of `orders` that the group hasn't got.
    pub(super) fn first_undelivered(&self) -> Option<u64> {
        let group = self.group.as_ref()?;
        let mut sequences = self.logs[ORDERS].events.range(group.start..).map(|(sequence, _)| *sequence);
        sequences.find(|sequence| !group.delivered.contains(sequence))
    }
}

/// What one server has of a pipeline.
pub(super) struct Replica<'a> {
    pub(super) server: &'a str,
    pub(super) first: u64,
    /// The known end, when the read began.
    pub(super) end: u64,
    pub(super) sequences: BTreeSet<u64>,
}
