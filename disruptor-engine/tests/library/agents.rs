//! Agents: routing, order, failures, saved states and messages that agents publish.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{
    Agent, AgentOptions, AgentState, AlertLimits, AlertReason, BoxError, Consumer, Context, Control, Engine,
    EngineBuilder, Error, Options, Retention, Sequence, Stream,
};
use testkit::{LONG, Locked, until, within};

use crate::common::{Committing, Opening, join, receive, reporter, scratch, tiny_segments};

fn engine() -> EngineBuilder<u64> {
    Engine::builder()
        .stream(Options::new().segment_size(64 << 10).max_event(8 << 10).ring(64).window(16 << 10))
}

fn publish(engine: &Engine<u64>, numbers: impl IntoIterator<Item = u64>) {
    let mut publisher = engine.publisher();
    for number in numbers {
        let _ = publisher.publish(number).expect("published");
    }
}

#[test]
fn agents_get_the_messages_that_they_accept_in_order() {
    within("agents get the messages that they accept in order", || {
        let scratch = scratch();
        let ((all, every), (odd, odds)) = (reporter("all"), reporter("odd"));
        let mut engine = engine()
            .agent(all)
            .agent(odd.accepts(|n| n % 2 == 1))
            .durable(&scratch)
            .start()
            .expect("started");
        publish(&engine, 0..100);
        assert_eq!(receive(&every, 100), (0..100).collect::<Vec<_>>());
        assert_eq!(receive(&odds, 50), (0..100).filter(|n| n % 2 == 1).collect::<Vec<_>>());
        engine.stop(LONG).expect("nobody is busy");
        assert!(engine.agents().iter().all(|agent| agent.state == AgentState::Stopped && agent.lag == 0));
    });
}

#[test]
fn workers_share_the_messages_and_keep_those_of_a_key_together() {
    within("workers share the messages and keep those of a key together", || {
        let scratch = scratch();
        let seen: Arc<Mutex<Vec<(String, u64)>>> = Arc::default();
        let (done, last) = channel();
        let agent = |name: &str| {
            let (seen, done) = (Arc::clone(&seen), done.clone());
            AgentOptions::stateless(name, move |number: &u64, _| {
                let worker = std::thread::current().name().expect("named").to_owned();
                seen.locked().push((worker, *number));
                Ok(done.send(*number)?)
            })
        };
        let mut engine = engine()
            .agent(agent("turns").workers(3))
            .agent(agent("keys").workers_by_key(4, |number| number % 10))
            .durable(&scratch)
            .start()
            .expect("started");
        publish(&engine, 0..200);
        receive(&last, 400);
        engine.stop(LONG).expect("nobody is busy");
        let seen = seen.locked();
        for number in 0..200 {
            let workers: Vec<_> =
                seen.iter().filter(|(_, n)| *n == number).map(|(worker, _)| worker).collect();
            assert_eq!(workers.len(), 2, "each agent gets {number} once: {workers:?}");
            assert!(workers.contains(&&format!("turns_{}", number % 3)), "{workers:?}");
        }
        let worker_of =
            |number: u64| seen.iter().find(|(worker, n)| *n == number && worker.starts_with("keys"));
        assert!(
            (10..200)
                .all(|number| worker_of(number).expect("seen").0 == worker_of(number % 10).expect("seen").0)
        );
    });
}

/// Adds up numbers. It fails on some of them until it has been restarted often enough.
struct Sum {
    sum: u64,
    failures: Arc<AtomicU64>,
    report: Sender<u64>,
}

impl Agent<u64> for Sum {
    fn handle(&mut self, number: &u64, context: &mut Context<'_, u64>) -> Result<(), BoxError> {
        // This changes the state before the failure. The sum is only correct if the retry starts from the
        // saved state.
        self.sum += number;
        let attempt = || self.failures.fetch_add(1, Ordering::Relaxed);
        match context.sequence() {
            20 if attempt() == 0 => panic!("the first attempt"),
            45 if attempt() < 3 => return Err("the second attempt".into()),
            _ => {}
        }
        Ok(self.report.send(self.sum)?)
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.sum.to_le_bytes().to_vec())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.sum = u64::from_le_bytes(state.try_into()?);
        Ok(())
    }
}

#[test]
fn an_agent_that_fails_gets_its_state_back_and_the_others_go_on() {
    within("an agent that fails gets its state back and the others go on", || {
        let scratch = scratch();
        let (other, every) = reporter("other");
        let failures = Arc::new(AtomicU64::new(0));
        let start = |other: Option<AgentOptions<u64>>| {
            let (report, sums) = channel();
            let failures = Arc::clone(&failures);
            let make = move || Sum { sum: 0, failures: Arc::clone(&failures), report: report.clone() };
            let sum = AgentOptions::new("sum", make).messages_per_snapshot(16);
            let engine = other.into_iter().fold(engine().agent(sum), EngineBuilder::agent);
            (engine.durable(&scratch).start().expect("started"), sums)
        };
        let (mut engine, sums) = start(Some(other));
        publish(&engine, 1..=60);
        assert_eq!(receive(&every, 60), (1..=60).collect::<Vec<_>>());
        let total = |last: u64| last * (last + 1) / 2;
        while sums.recv_timeout(LONG).expect("it recovers") != total(60) {}
        let status = engine.agents().remove(0);
        assert_eq!((status.name.as_str(), status.restarts), ("sum", 2), "{status:?}");
        assert_eq!(status.last_error.as_deref(), Some("the second attempt"));
        engine.stop(LONG).expect("nobody is busy");
        drop(engine);
        // The state also survives a restart of the process.
        let (mut engine, sums) = start(None);
        publish(&engine, [61]);
        assert_eq!(receive(&sums, 1), [total(61)]);
        engine.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_message_that_always_fails_becomes_a_dead_letter_that_later_agents_do_not_get() {
    within("a message that always fails becomes a dead letter that later agents do not get", || {
        let scratch = scratch();
        let attempts = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&attempts);
        let check = AgentOptions::stateless("check", move |number: &u64, _| {
            if *number == 5 {
                count.fetch_add(1, Ordering::Relaxed);
                return Err("five is too much".into());
            }
            Ok(())
        });
        let (book, booked) = reporter("book");
        let check = check.attempts(3).pauses(Duration::from_millis(1), Duration::from_millis(2));
        let mut engine =
            engine().agent(book.after("check")).agent(check).durable(&scratch).start().expect("started");
        publish(&engine, 0..10);
        assert_eq!(receive(&booked, 9), [0, 1, 2, 3, 4, 6, 7, 8, 9]);
        assert_eq!(attempts.load(Ordering::Relaxed), 3);
        let mut letters = Vec::new();
        let read =
            engine.stream().expect("it is durable").dead_letters().expect("opened").read(0, |letter| {
                letters.push((letter.consumer.to_owned(), letter.reason.to_owned(), letter.event.sequence));
            });
        read.expect("readable");
        assert_eq!(letters, [("check".to_owned(), "five is too much".to_owned(), 5)]);
        engine.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_message_that_is_repeated_publishes_nothing_twice() {
    within("a message that is repeated publishes nothing twice", || {
        let scratch = scratch();
        let failures = Arc::new(AtomicU64::new(0));
        let double = AgentOptions::stateless("double", move |number: &u64, context| {
            context.publish(number * 10)?;
            if failures.fetch_add(1, Ordering::Relaxed).is_multiple_of(3) {
                return Err("after the first message".into());
            }
            context.publish(number * 10 + 1)?;
            Ok(())
        });
        let double = double.accepts(|number| *number < 10).pauses(Duration::ZERO, Duration::ZERO);
        let (all, every) = reporter("all");
        let mut engine = engine().agent(double).agent(all).durable(&scratch).start().expect("started");
        publish(&engine, 1..10);
        let mut seen = receive(&every, 27);
        engine.stop(LONG).expect("nobody is busy");
        seen.sort_unstable();
        let expected = (1..10).chain((1..10).flat_map(|number| [number * 10, number * 10 + 1]));
        assert_eq!(seen, expected.collect::<Vec<_>>());
        assert!(every.try_recv().is_err(), "nothing comes twice");
    });
}

#[test]
fn a_stuck_agent_is_named_and_agents_that_do_not_fit_are_refused() {
    within("a stuck agent is named and agents that do not fit are refused", || {
        let scratch = scratch();
        let (release, released) = channel::<()>();
        let (begun, has_begun) = channel();
        let released = Mutex::new(released);
        let stuck = AgentOptions::stateless("stuck", move |_: &u64, _| {
            begun.send(())?;
            let _ = released.locked().recv();
            Ok(())
        });
        let mut running = engine().agent(stuck).durable(scratch.join("a")).start().expect("started");
        publish(&running, [1]);
        has_begun.recv_timeout(LONG).expect("it begins");
        assert!(running.agents()[0].busy_for.is_some());
        assert_eq!(running.stop(Duration::from_millis(10)).expect_err("it is busy").agents, ["stuck"]);
        drop(release);
        running.stop(LONG).expect("it is free now");

        let refused = |builder: EngineBuilder<u64>, path: &Path| {
            builder.durable(path).start().expect_err("refused").to_string()
        };
        let agent = |name: &str| reporter(name).0;
        let path = scratch.join("b");
        assert!(
            refused(engine().agent(agent("a")).agent(agent("a")), &path)
                .contains("another agent has this name")
        );
        assert!(refused(engine().agent(agent("a-b")), &path).contains("choose a name of ASCII letters"));
        assert!(
            refused(engine().agent(agent("a").after("c")), &path).contains("add an agent with that name")
        );
        let circle =
            engine().agent(agent("a").after("b")).agent(agent("b").after("a")).durable(&path).start();
        assert!(matches!(circle, Err(Error::Order { .. })));
    });
}

#[test]
fn agents_that_are_stuck_or_behind_or_keep_failing_are_reported_once() {
    within("agents that are stuck or behind or keep failing are reported once", || {
        let scratch = scratch();
        let (release, released) = channel::<()>();
        let released = Mutex::new(released);
        let stuck = AgentOptions::stateless("stuck", move |_: &u64, _| {
            let _ = released.locked().recv();
            Ok(())
        });
        let failing = AgentOptions::stateless("failing", |_: &u64, _| Err("no luck".into()));
        let failing = failing.attempts(10).pauses(Duration::ZERO, Duration::ZERO);
        let (sender, alerts) = channel();
        let limits = AlertLimits::default().busy_for(Duration::from_millis(1)).lag(5).restarts(4);
        let mut engine = engine()
            .agent(stuck)
            .agent(failing)
            .on_alert(limits, move |alert| {
                let _ = sender.send((alert.agent.name.clone(), alert.reason, alert.to_string()));
            })
            .durable(&scratch)
            .start()
            .expect("started");
        publish(&engine, 0..10);
        let expected = [
            ("stuck", AlertReason::Stuck, "agent `stuck` has been handling one message for"),
            ("stuck", AlertReason::Behind, "agent `stuck` is "),
            ("failing", AlertReason::Failing, "agent `failing` keeps failing"),
        ];
        let mut seen: Vec<(String, AlertReason, String)> = Vec::new();
        let is_seen = |seen: &[(String, AlertReason, String)],
                       (name, reason, text): &(&str, AlertReason, &str)| {
            seen.iter()
                .filter(|alert| alert.0 == *name && alert.1 == *reason && alert.2.starts_with(text))
                .count()
        };
        while !expected.iter().all(|alert| is_seen(&seen, alert) > 0) {
            seen.push(alerts.recv_timeout(LONG).unwrap_or_else(|_| panic!("only {seen:?}")));
        }
        drop(release);
        engine.stop(LONG).expect("nobody is busy");
        seen.extend(alerts.try_iter());
        assert!(
            expected[1..].iter().all(|alert| is_seen(&seen, alert) == 1),
            "each is reported once: {seen:?}"
        );
    });
}

#[test]
fn retention_keeps_the_events_since_a_saved_state() {
    within("retention keeps the events since a saved state", || {
        let scratch = scratch();
        let options = || tiny_segments().ring(64).keep(Retention::Size(1));
        let publish = |stream: &Stream, count| {
            let mut publisher = stream.publisher();
            let receipts = (0..count).map(|_| publisher.publish(&[7; 1_000]).expect("published"));
            receipts.last().expect("there are some").wait().expect("committed");
        };
        let stream = options().opened(&scratch);
        let mut consumer = join(&stream, "total");
        publish(&stream, 200);
        let read = |consumer: &mut Consumer| {
            (0..100).for_each(|_| assert!(consumer.next().expect("readable").is_some()));
        };
        read(&mut consumer);
        consumer.save_snapshot(b"a hundred").expect("saved");
        read(&mut consumer);
        consumer.done().expect("stored");
        consumer.store().expect("stored");
        publish(&stream, 200);
        drop(consumer);
        let mut consumer = join(&stream, "total");
        assert_eq!(consumer.next_sequence(), 200 as Sequence);
        assert_eq!(consumer.load_snapshot().expect("readable").as_deref(), Some(&b"a hundred"[..]));
        assert_eq!(consumer.next().expect("it was kept").expect("it is there").sequence, 100);
    });
}

#[test]
fn a_paused_agent_stays_paused_after_a_restart_and_misses_nothing() {
    within("a paused agent stays paused after a restart and misses nothing", || {
        let scratch = scratch();
        let start = || {
            let ((paused, got), (other, every)) = (reporter("paused"), reporter("other"));
            let agents = engine().agent(paused).agent(other);
            (agents.durable(&scratch).start().expect("started"), got, every)
        };
        let is_paused = |engine: &Engine<u64>| engine.agents()[0].state == AgentState::Paused;
        let (mut engine, got, every) = start();
        publish(&engine, [1]);
        engine.control("paused", Control::Pause).committed();
        publish(&engine, [2]);
        assert_eq!((receive(&got, 1), receive(&every, 2)), (vec![1], vec![1, 2]));
        until("it is paused", || is_paused(&engine));
        engine.stop(LONG).expect("nobody is busy");
        drop(engine);
        let (mut engine, got, _every) = start();
        until("it is paused again", || is_paused(&engine));
        publish(&engine, [3]);
        engine.control("paused", Control::Resume).committed();
        publish(&engine, [4]);
        assert_eq!(receive(&got, 3), [2, 3, 4]);
        engine.control("paused", Control::Drain).committed();
        until("it has ended", || engine.agents()[0].state == AgentState::Stopped);
        publish(&engine, [5]);
        engine.stop(LONG).expect("nobody is busy");
        drop(engine);
        let (mut engine, got, _every) = start();
        assert_eq!(receive(&got, 1), [5], "it goes on after the messages before the end");
        engine.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_paused_agent_ends_with_its_stream() {
    within("a paused agent ends with its stream", || {
        let scratch = scratch();
        let (paused, _got) = reporter("paused");
        let engine = engine().agent(paused).durable(&scratch).start().expect("started");
        engine.control("paused", Control::Pause).committed();
        until("it is paused", || engine.agents()[0].state == AgentState::Paused);
        engine.stream().expect("it is durable").clone().close();
        until("it has ended", || engine.agents()[0].state == AgentState::Stopped);
    });
}
