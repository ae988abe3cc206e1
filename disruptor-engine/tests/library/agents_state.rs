//! The state of durable agents: new builds, lost snapshots, long replays, and agents that outlive `stop`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use disruptor_engine::{
    Agent, AgentOptions, BoxError, Context, Engine, Error, Options, Retention, Stream, WhenFull,
};
use disruptor_journal::{Decode, Encode, Encoder};
use testkit::{LONG, Locked, read_file, remove_file, until, within, write_file};

use crate::common::{Committing, commit, fresh, join, scratch, tiny_segments};

/// The message type in version `VERSION` of a program. The second version adds the fee.
#[derive(Debug, Default)]
struct Deposit<const VERSION: u8> {
    amount: u8,
    fee: u8,
}

impl<const VERSION: u8> Encode for Deposit<VERSION> {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(&[VERSION, self.amount, self.fee][..=usize::from(VERSION)]);
        Ok(())
    }
}

impl<const VERSION: u8> Decode for Deposit<VERSION> {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = match *bytes {
            [1, amount] => Self { amount, fee: 0 },
            [2, amount, fee] if VERSION >= 2 => Self { amount, fee },
            [] => panic!("no version"),
            _ => Err("unknown version")?,
        };
        Ok(())
    }
}

/// Adds up amounts and fees. Its snapshot has the format of a message.
struct Ledger<const VERSION: u8>(Deposit<VERSION>, Arc<Mutex<(u8, u8)>>);

impl<const VERSION: u8> Ledger<VERSION> {
    fn show(&self) -> Result<(), BoxError> {
        *self.1.locked() = (self.0.amount, self.0.fee);
        Ok(())
    }
}

impl<const V: u8> Agent<Deposit<V>> for Ledger<V> {
    fn handle(&mut self, deposit: &Deposit<V>, _: &mut Context<'_, Deposit<V>>) -> Result<(), BoxError> {
        self.0 = Deposit { amount: self.0.amount + deposit.amount, fee: self.0.fee + deposit.fee };
        self.show()
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some([V, self.0.amount, self.0.fee][..=usize::from(V)].to_vec())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.0.decode(state)?;
        self.show()
    }
}

/// Publishes these payloads, and runs one version of the program until it is idle or halted. Returns its
/// sums, or the reason why it halted.
fn run<const VERSION: u8>(
    directory: &Path,
    payloads: &[&[u8]],
    given_up: &[i64],
) -> Result<(u8, u8), String> {
    let sums = Arc::new(Mutex::new((0, 0)));
    let shown = Arc::clone(&sums);
    let ledger =
        AgentOptions::new("ledger", move || Ledger::<VERSION>(Deposit::default(), Arc::clone(&shown)));
    let ledger = given_up.iter().fold(ledger, |ledger, message| ledger.give_up_on(*message));
    let mut engine = Engine::builder().agent(ledger).durable(directory).start().expect("started");
    for payload in payloads {
        let mut publisher = engine.stream().expect("it is durable").publisher();
        publisher.publish(*payload).committed();
    }
    let mut halted = None;
    until("it is idle or halted", || {
        halted = engine.agents().remove(0).halted;
        halted.is_some() || engine.is_idle()
    });
    engine.stop(LONG).expect("nobody is busy");
    halted.map_or(Ok(*sums.locked()), Err)
}

#[test]
fn messages_and_snapshots_gain_a_field() {
    within("messages and snapshots gain a field", || {
        let scratch = scratch();
        assert_eq!(run::<1>(scratch.path(), &[&[1, 10], &[1, 20]], &[]), Ok((30, 0)));
        assert_eq!(run::<2>(scratch.path(), &[&[1, 5], &[2, 40, 3]], &[]), Ok((75, 3)));
        remove_file(scratch.join("consumers/ledger/snapshot"));
        assert_eq!(run::<2>(scratch.path(), &[], &[]), Ok((75, 3)), "a replay reads both versions");
    });
}

#[test]
fn an_undecodable_message_halts_the_agent_until_it_is_decoded_or_given_up() {
    within("an undecodable message halts the agent", || {
        let scratch = scratch();
        let error =
            run::<1>(scratch.path(), &[&[1, 10], &[2, 20, 1], &[], &[1, 5]], &[]).expect_err("halted");
        assert!(error.starts_with("message 1 can't be decoded: unknown version"), "{error}");
        let error = run::<2>(scratch.path(), &[], &[]).expect_err("halted");
        assert!(error.contains("panic: no version") && error.contains("give_up_on(2)"), "{error}");
        assert!(!scratch.join("dead").exists(), "nothing is skipped");
        assert_eq!(run::<2>(scratch.path(), &[], &[2]), Ok((35, 1)));
        let letters = Stream::open(&scratch).expect("opened").dead_letters().expect("opened");
        assert_eq!((letters.len(), letters.get(0, |it| it.event.sequence).expect("read")), (1, Some(2)));
    });
}

#[test]
fn a_snapshot_that_cannot_be_loaded_halts_the_agent_until_it_is_moved_away() {
    within("a snapshot that cannot be loaded halts the agent", || {
        let scratch = scratch();
        let snapshot = scratch.join("consumers/ledger/snapshot");
        assert_eq!(run::<2>(scratch.path(), &[&[1, 10], &[1, 20]], &[]), Ok((30, 0)));
        let newer = read_file(&snapshot);
        let error = run::<1>(scratch.path(), &[&[1, 5]], &[]).expect_err("halted");
        let way_out = format!("move {} away", snapshot.display());
        assert!(error.contains("before event 2") && error.contains(&way_out), "{error}");
        assert_eq!(read_file(&snapshot), newer, "it isn't overwritten");
        for damaged in [&newer[..newer.len() - 1], &[]] {
            write_file(&snapshot, damaged);
            assert!(run::<2>(scratch.path(), &[], &[]).expect_err("halted").contains(&way_out));
        }
        remove_file(snapshot);
        assert_eq!(run::<1>(scratch.path(), &[], &[]), Ok((35, 0)));
    });
}

/// Counts its messages, and publishes two new messages for each number below 1,000.
struct Echo {
    count: u64,
    shown: Arc<AtomicU64>,
    /// The agent waits for a signal on this channel before each message.
    gate: Option<Arc<Mutex<Receiver<()>>>>,
}

impl Agent<u64> for Echo {
    fn handle(&mut self, number: &u64, context: &mut Context<'_, u64>) -> Result<(), BoxError> {
        if let Some(gate) = &self.gate {
            let _ = gate.locked().recv();
        } else if *number < 1_000 {
            context.publish(number + 1_000)?;
            context.publish_at(SystemTime::now() + LONG, number + 2_000)?;
        }
        self.count += 1;
        self.shown.store(self.count, Ordering::Relaxed);
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.count.to_le_bytes().to_vec())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.count = u64::from_le_bytes(state.try_into()?);
        self.shown.store(self.count, Ordering::Relaxed);
        Ok(())
    }
}

fn echo(name: &str, gate: Option<Receiver<()>>) -> (AgentOptions<u64>, Arc<AtomicU64>) {
    let (count, gate) = (Arc::new(AtomicU64::new(0)), gate.map(|gate| Arc::new(Mutex::new(gate))));
    let shown = Arc::clone(&count);
    (AgentOptions::new(name, move || Echo { count: 0, shown: Arc::clone(&shown), gate: gate.clone() }), count)
}

fn start(directory: &Path, options: Options, agent: AgentOptions<u64>) -> Engine<u64> {
    Engine::builder().stream(options).agent(agent).durable(directory).start().expect("started")
}

/// Publishes these numbers, and stops the engine when it is idle. Returns the length of its log.
fn finish(mut engine: Engine<u64>, numbers: std::ops::Range<u64>) -> i64 {
    let _ = engine.publisher().publish_batch(numbers).expect("published");
    until("it is idle", || engine.is_idle());
    engine.stop(LONG).expect("nobody is busy");
    engine.stream().expect("it is durable").committed()
}

#[test]
fn outputs_are_published_once_however_long_the_replay() {
    within("outputs are published once, however long the replay", || {
        let scratch = scratch();
        let run = |numbers| {
            let agent = echo("echo", None).0.workers_by_key(2, |number| *number);
            finish(start(&scratch, Options::new().id_window(1), agent), numbers)
        };
        assert_eq!(run(0..50), 150);
        remove_file(scratch.join("consumers/echo_1/snapshot"));
        assert_eq!(run(50..51), 153, "the position is ahead of the state");
        fs::remove_dir_all(scratch.join("consumers/echo_0")).expect("removed");
        assert_eq!(run(51..52), 156, "the outputs are ahead of the position");
    });
}

#[test]
fn without_a_snapshot_and_the_start_of_the_log_an_agent_refuses() {
    within("without a snapshot and the start of the log, an agent refuses", || {
        let scratch = scratch();
        let options = || tiny_segments().keep(Retention::Size(1));
        for _ in 0..6 {
            finish(start(&scratch, options(), echo("echo", None).0), 1_000..1_500);
        }
        remove_file(scratch.join("consumers/echo/snapshot"));
        let mut engine = start(&scratch, options(), echo("echo", None).0);
        until("it halts", || engine.agents()[0].halted.is_some());
        let error = engine.agents().remove(0).halted.expect("it has halted");
        assert!(error.contains("needs events 0 to") && error.contains("rename `echo`"), "{error}");
        assert!(!engine.is_idle());
        engine.stop(LONG).expect("nobody is busy");
        drop(engine);

        let (renamed, count) = echo("echo2", None);
        let engine = start(&scratch, options(), renamed);
        until("it is idle", || engine.is_idle());
        let counts = engine.agents()[0].counts;
        assert!(counts.expired > 0);
        assert_eq!((counts.passed, counts.total()), (count.load(Ordering::Relaxed), 3_000));
    });
}

#[test]
fn an_agent_that_outlives_stop_writes_nothing() {
    within("an agent that outlives stop writes nothing", || {
        let scratch = scratch();
        let (release, gate) = channel();
        let (stuck, old_count) = echo("echo", Some(gate));
        let mut first = start(&scratch, Options::new(), stuck);
        let _ = first.publisher().publish(1_000).expect("published");
        until("it is stuck", || first.agents()[0].message.is_some());
        first.stop(Duration::ZERO).expect_err("it is busy");
        drop(first);
        assert_eq!(finish(start(&scratch, Options::new(), echo("echo", None).0), 1_000..1_009), 10);
        let files =
            || ["snapshot", "position"].map(|name| fs::read(scratch.join("consumers/echo").join(name)).ok());
        let before = files();
        drop(release);
        until("the old agent has ended", || Arc::strong_count(&old_count) == 1);
        assert_eq!((old_count.load(Ordering::Relaxed), files()), (1, before));
    });
}

#[test]
fn a_consumer_of_a_closed_stream_writes_until_the_directory_has_another_owner() {
    let (scratch, stream) = fresh(Options::new());
    commit(&stream, "a");
    let mut old = join(&stream, "billing");
    stream.dead_letters().expect("opened");
    drop(stream);
    old.next().expect("readable").expect("it is committed");
    old.save_snapshot(b"first").expect("nobody has taken over");

    let stream = Stream::open(&scratch).expect("opened");
    for result in [old.save_snapshot(b"late"), old.store(), old.reject("late"), old.give_up("late")] {
        assert!(matches!(result, Err(Error::Fenced)), "{result:?}");
    }
    let mut new = join(&stream, "billing");
    assert_eq!(new.load_snapshot().expect("readable").as_deref(), Some(&b"first"[..]));
    assert!(stream.dead_letters().expect("the old consumer doesn't lock them").is_empty());
}

#[test]
fn another_division_among_workers_loses_no_message_and_is_refused_with_state() {
    within("another number of workers loses no message", || {
        for (before, after) in [(3, 2), (2, 3), (3, 3)] {
            let scratch = scratch();
            let (sender, handled) = channel();
            let check = |workers, fails_at| {
                let sender = sender.clone();
                let handle = move |number: &u64, _: &mut Context<'_, u64>| {
                    if Some(*number) == fails_at { Err("not yet".into()) } else { Ok(sender.send(*number)?) }
                };
                AgentOptions::stateless("check", handle).workers(workers).attempts(u32::MAX)
            };
            let mut engine = start(&scratch, Options::new(), check(before, Some(before as u64 - 1)));
            let _ = engine.publisher().publish_batch(0..12).expect("published");
            until("all but one are done", || {
                engine.agents().iter().filter(|it| it.position < 12).count() == 1
            });
            engine.stop(LONG).expect("nobody is busy");
            drop(engine);
            let mut changed = check(after, None);
            if before == after {
                changed = changed.workers_by_key(after, |_| 0);
            }
            let engine = start(&scratch, Options::new(), changed);
            assert_eq!(engine.stream().expect("it is durable").consumers().len(), after);
            finish(engine, 12..13);
            assert_eq!(handled.try_iter().collect::<BTreeSet<_>>(), (0..13).collect());
        }
        let scratch = scratch();
        let agent = |workers| echo("echo", None).0.workers_by_key(workers, |number| *number);
        finish(start(&scratch, Options::new(), agent(2)), 0..5);
        for changed in [agent(3), agent(2).workers(2)] {
            let error = Engine::builder().agent(changed).durable(&scratch).start().expect_err("refused");
            assert!(error.to_string().contains("divided among 2 workers by `workers_by_key`"), "{error}");
        }
    });
}

/// Adds up numbers, and has no snapshot until it has received a number. It fails once on each number from
/// `fails_from` on.
struct Lazy {
    sum: Option<u64>,
    shown: Arc<AtomicU64>,
    fails_from: Arc<AtomicU64>,
}

impl Agent<u64> for Lazy {
    fn handle(&mut self, number: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
        if self.fails_from.fetch_max(number + 1, Ordering::Relaxed) <= *number {
            return Err("the first attempt".into());
        }
        self.shown.store(*self.sum.insert(self.sum.unwrap_or(0) + number), Ordering::Relaxed);
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        self.sum.map(|sum| sum.to_le_bytes().to_vec())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.sum = Some(u64::from_le_bytes(state.try_into()?));
        Ok(())
    }
}

#[test]
fn an_agent_without_a_snapshot_at_first_keeps_its_state_and_one_without_load_ignores_it() {
    within("an agent without a snapshot at first keeps its state", || {
        let scratch = scratch();
        let (sum, fails_from) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(3)));
        for (numbers, expected) in [(1..5, 10), (5..6, 15)] {
            let (shown, fails_from) = (Arc::clone(&sum), Arc::clone(&fails_from));
            let make =
                move || Lazy { sum: None, shown: Arc::clone(&shown), fails_from: Arc::clone(&fails_from) };
            finish(start(&scratch, Options::new(), AgentOptions::new("sum", make)), numbers);
            assert_eq!(sum.load(Ordering::Relaxed), expected);
        }
        let (sender, handled) = channel();
        let handle = move |number: &u64, _: &mut Context<'_, u64>| Ok(sender.send(*number)?);
        finish(start(&scratch, Options::new(), AgentOptions::stateless("sum", handle)), 6..7);
        assert_eq!(handled.try_iter().collect::<Vec<_>>(), [6]);
    });
}

#[test]
fn giving_up_in_a_replay_makes_no_dead_letter_of_what_was_passed_on() {
    within("giving up in a replay makes no dead letter", || {
        let scratch = scratch();
        assert_eq!(run::<2>(scratch.path(), &[&[2, 10, 1], &[1, 20]], &[]), Ok((30, 1)));
        remove_file(scratch.join("consumers/ledger/snapshot"));
        assert!(run::<1>(scratch.path(), &[], &[]).expect_err("halted").contains("give_up_on(0)"));
        assert_eq!(run::<1>(scratch.path(), &[], &[0]), Ok((20, 0)));
        assert!(!scratch.join("dead").exists());
    });
}

#[test]
fn a_panic_in_a_filter_makes_a_dead_letter_that_the_hook_gets() {
    within("a panic in a filter makes a dead letter", || {
        let scratch = scratch();
        for engine in [Engine::builder(), Engine::builder().durable(&scratch)] {
            let (sender, dead) = channel();
            let agent = AgentOptions::stateless("check", |_: &u64, _| Ok(()))
                .accepts(|number| 6 / (number ^ 2) > 0)
                .attempts(1)
                .on_dead_letter(move |number, _| _ = sender.send(*number));
            let mut engine = engine.agent(agent).start().expect("started");
            let _ = engine.publisher().publish_batch(1..4).expect("published");
            until("it is idle", || engine.is_idle());
            engine.stop(LONG).expect("nobody is busy");
            assert_eq!(dead.try_iter().collect::<Vec<_>>(), [2]);
        }
    });
}

#[test]
fn a_full_outbox_is_emptied_before_the_backoff() {
    within("a full outbox is emptied before the backoff", || {
        let scratch = scratch();
        let flood = AgentOptions::stateless("flood", |number: &u64, context| {
            Ok((0..100_000 * u64::from(*number == 0)).try_for_each(|_| context.publish(1))?)
        });
        let flood = flood.outbox(20, WhenFull::Fail).pauses(LONG, LONG);
        let engine = start(&scratch, Options::new().ring(4), flood);
        let _ = engine.publisher().publish(0).expect("published");
        until("it has failed", || engine.agents()[0].errors > 0);
        let status = engine.agents().remove(0);
        assert!(status.last_error.as_ref().expect("one").contains("outbox of 20 messages"), "{status:?}");
        assert_eq!(status.outbox, 0);
    });
}

#[test]
fn agents_run_on_a_stream_that_is_already_open() {
    within("agents on an open stream", || {
        let (_scratch, stream) = fresh(Options::new());
        let (sender, amounts) = channel();
        let agent = |name| {
            let sender = sender.clone();
            AgentOptions::stateless(name, move |deposit: &Deposit<1>, _| Ok(sender.send(deposit.amount)?))
        };
        let ordered = Engine::builder().agent(agent("a")).agent(agent("b").after("a")).on(stream.clone());
        assert!(matches!(ordered.start(), Err(Error::Agent { agent, .. }) if agent == "b"));
        let mut engine = Engine::builder().agent(agent("a")).on(stream.clone()).start().expect("started");
        let publish = || stream.publisher().publish(disruptor_engine::Message::new(&[1, 50]));
        publish().committed();
        assert_eq!(amounts.recv(), Ok(50));
        engine.stop(LONG).expect("stopped");
        drop(engine);
        publish().expect("the stream is still open").wait().expect("committed");
    });
}

#[test]
fn a_snapshot_with_a_damaged_sequence_is_reported_and_rolls_nothing_back() {
    let (scratch, stream) = fresh(Options::new());
    commit(&stream, "a");
    let mut billing = join(&stream, "billing");
    billing.next().expect("readable").expect("it is committed");
    billing.done().expect("handled");
    billing.save_snapshot(b"one event").expect("saved");
    drop((billing, stream));
    let snapshot = scratch.join("consumers/billing/snapshot");
    let mut bytes = read_file(&snapshot);
    // The sequence follows a checksum of four bytes, so this raises it by 256.
    bytes[5] ^= 1;
    write_file(&snapshot, bytes);

    let stream = Stream::open(&scratch).expect("opened");
    assert!(stream.rolled_back().is_empty());
    assert_eq!(stream.damage().map(|damage| damage.path), Some(snapshot));
    let mut billing = join(&stream, "billing");
    assert_eq!(billing.next_sequence(), 1);
    assert!(matches!(billing.load_snapshot(), Err(Error::Damaged { .. })));
}

#[test]
fn a_worker_by_load_keeps_its_failed_message_while_its_position_is_stored() {
    within("a worker by load keeps its failed message", || {
        let scratch = scratch();
        let (sender, handled) = channel();
        let attempted = Mutex::new(BTreeSet::new());
        let work = AgentOptions::stateless("work", move |number: &u64, _| {
            if attempted.locked().insert(*number) {
                return Err("the first attempt".into());
            }
            Ok(sender.send(*number)?)
        });
        // The position becomes due during each backoff.
        let interval = Duration::from_millis(20);
        let work = work.workers_by_load(2).pauses(2 * interval, 2 * interval);
        finish(start(&scratch, Options::new().position_interval(interval), work), 0..12);
        let mut handled: Vec<_> = handled.try_iter().collect();
        handled.sort_unstable();
        assert_eq!(handled, (0..12).collect::<Vec<_>>());
    });
}

#[test]
fn a_worker_by_load_that_turns_out_to_have_state_halts() {
    within("a worker by load that has state halts", || {
        let scratch = scratch();
        let agent = || {
            let fails_from = Arc::new(AtomicU64::new(u64::MAX));
            let make = move || Lazy { sum: None, shown: Arc::default(), fails_from: Arc::clone(&fails_from) };
            AgentOptions::new("sum", make).workers_by_load(2)
        };
        finish(start(&scratch, Options::new(), agent()), 1..5);
        let mut engine = start(&scratch, Options::new(), agent());
        let halted = || engine.agents().into_iter().find_map(|worker| worker.halted);
        until("it halts", || halted().is_some_and(|error| error.contains("instead of `workers_by_load`")));
        engine.stop(LONG).expect("nobody is busy");
    });
}
