//! A service that uses every feature, and a model of it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_service::{
    BoxError, Context, Options, Sequence, Start, State, Stream, disruptor, stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, read_file, write_file};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    #[default]
    Nothing,
    /// Adds to an account, and emits the new balance.
    Add(u64, i64),
    /// Sets the timer with this id, which is due after this many milliseconds.
    Remind(u64, u64),
    Cancel(u64),
    /// Replies with the context's values.
    Draw,
    /// Changes the state, and then panics unless the ledger is fixed.
    Poison,
    /// Emits an output of this many bytes.
    Emit(usize),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply(pub(crate) Vec<i64>);

stored_as_json!(Command, Reply);

#[derive(Default)]
pub(crate) struct Event {
    command: Command,
    checked: Command,
    reply: Reply,
}

/// The timer that panics unless the ledger is fixed.
pub(crate) const POISON_TIMER: u64 = 666;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) balances: BTreeMap<u64, i64>,
    pub(crate) fired: Vec<u64>,
    /// The number of calls that this process has applied.
    #[serde(skip)]
    pub(crate) applied: u64,
    #[serde(skip)]
    pub(crate) build: Build,
}

/// How a build of the program differs from the first build.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Build {
    pub(crate) is_fixed: bool,
    /// Adds 1 to every amount for this account.
    pub(crate) favours: Option<u64>,
    /// Changes the state in a call that has no reply and no output.
    pub(crate) notes_nothing: bool,
    pub(crate) cannot_load: bool,
    pub(crate) cannot_save: bool,
}

impl Ledger {
    fn apply(&mut self, command: &Command, reply: &mut Reply, context: &mut Context) {
        self.applied += 1;
        match *command {
            Command::Nothing => self.fired.extend(self.build.notes_nothing.then_some(7)),
            Command::Add(account, amount) => {
                let balance = self.balances.entry(account).or_default();
                *balance += amount + i64::from(self.build.favours == Some(account));
                context.emit_with_key(&account.to_string(), &format!("{account}={balance}"));
                reply.0.push(*balance);
            }
            Command::Remind(id, millis) => context.set_timer_after(id, Duration::from_millis(millis)),
            Command::Cancel(id) => reply.0.push(context.cancel_timer(id).into()),
            Command::Draw => {
                let values = [context.next_id(), context.random(), context.random(), context.time_nanos()];
                reply.0.extend(values.map(|value| value as i64));
                reply.0.extend([context.sequence(), context.version().into()]);
            }
            Command::Poison => {
                self.balances.insert(0, -1);
                context.emit("poison");
                assert!(self.build.is_fixed, "poisoned");
            }
            Command::Emit(bytes) => context.emit(&"x".repeat(bytes)),
        }
    }
}

impl State for Ledger {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        assert!(!self.build.cannot_save, "out of ink");
        Ok(serde_json::to_writer(into, self)?)
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        if self.build.cannot_load {
            return Err("unknown field".into());
        }
        *self = Self { build: self.build, ..serde_json::from_slice(bytes)? };
        Ok(())
    }

    fn on_timer(&mut self, id: u64, context: &mut Context) {
        assert!(id != POISON_TIMER || self.build.is_fixed, "poisoned timer");
        self.fired.push(id);
        context.emit(&format!("timer {id}"));
    }
}

disruptor! {
    pub(crate) struct Bank;
    event: Event;
    ring: 64;
    input: command: Command;
    reply: reply: Reply;
    check(&command, &mut checked) = |command, checked| checked.clone_from(command);
    business(&checked, &mut reply, context) { state: Ledger } = Ledger::apply;
    notify(&reply: Reply, sequence) { effect };
    < journal -> (replicate, check) -> business -> notify >
}

/// The sequences for which the effect has run.
pub(crate) type Notified = Arc<Mutex<Vec<Sequence>>>;

pub(crate) fn options() -> Options {
    Options::new().segment_size(16 << 10).max_event(4 << 10).ring(256).window(64 << 10)
}

pub(crate) fn bank_with(
    build: Build,
    notify: impl FnMut(&Reply, Sequence) -> Result<(), String> + Clone + Send + 'static,
) -> BankBuilder {
    let business = Ledger { build, ..Ledger::default() };
    Bank { business, notify }.service().log(options()).outputs(options()).timeout(LONG)
}

pub(crate) fn bank() -> BankBuilder {
    bank_of(Build::default())
}

pub(crate) fn bank_of(build: Build) -> BankBuilder {
    bank_with(build, |_, _| Ok(()))
}

pub(crate) fn notifying(notified: &Notified) -> BankBuilder {
    let notified = Arc::clone(notified);
    bank_with(Build::default(), move |_, sequence| {
        notified.lock().expect("not poisoned").push(sequence);
        Ok(())
    })
}

pub(crate) fn ledger(bank: &BankService) -> Ledger {
    bank.query(Ledger::clone).expect("an answer").value
}

/// Returns every output of the calls that have been answered.
pub(crate) fn outputs(bank: &BankService) -> Vec<String> {
    let next = bank.status().committed;
    testkit::until("the log is processed", || bank.status().processed >= next);
    let stream = bank.outputs().expect("attached");
    testkit::until("the outputs are committed", || stream.committed() == stream.next_sequence());
    read(&stream)
}

pub(crate) fn read(stream: &Stream) -> Vec<String> {
    let (mut events, mut texts) = (stream.consumer(Start::First), Vec::new());
    while let Some(event) = events.try_next().expect("readable") {
        texts.push(event.decode_payload().expect("a string"));
    }
    texts
}

/// Stops a service as a crash does: without a last snapshot.
pub(crate) fn crash(bank: BankService) {
    bank.detach();
}

/// Waits until the log has the leader's hashes of every call so far.
pub(crate) fn wait_for_hashes(bank: &BankService) {
    let (log, from) = (bank.log().expect("attached"), bank.status().processed);
    let mut entries = log.consumer(Start::First);
    while let Some(entry) = entries.next_within(LONG).expect("readable") {
        if entry.kind() == Some("service.hashes") {
            let first = i64::from_le_bytes(*entry.payload().first_chunk().expect("a sequence"));
            let end = first + (entry.payload().len() as i64 - 16) / 2;
            if end >= from || end == entry.sequence && end + 1 >= from {
                return;
            }
        }
    }
}

/// Flips a bit in each of these snapshots.
pub(crate) fn damage_snapshots(directory: &Path, notes: &[usize]) {
    for note in notes {
        let path = directory.join(format!("log/consumers/_note-snapshot-{note}/snapshot"));
        let mut bytes = read_file(&path);
        *bytes.last_mut().expect("not empty") ^= 1;
        write_file(path, bytes);
    }
}
