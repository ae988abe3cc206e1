//! Agents in memory: routing, failures, outboxes, lanes and control messages, without a stream.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{
    Agent, AgentOptions, AgentState, BoxError, Context, Control, ControlError, Engine, EngineBuilder,
    PublishError, WhenFull,
};
use disruptor_runtime::wait::Blocking;
use testkit::{LONG, Locked, until, within};

use crate::common::{Committing, receive, reporter, scratch};

/// An engine with few slots, so that the ring is often full.
fn engine() -> EngineBuilder<u64> {
    Engine::builder().ring(16).wait(Blocking::default())
}

#[test]
fn agents_in_memory_get_what_they_accept_in_order_and_stop_handles_the_rest() {
    within("agents in memory get what they accept in order and stop handles the rest", || {
        let ((all, every), (odd, odds)) = (reporter("all"), reporter("odd"));
        let mut engine = engine().agent(all).agent(odd.accepts(|n| n % 2 == 1)).start().expect("started");
        let mut publisher = engine.publisher();
        for number in 0..50 {
            assert_eq!(publisher.publish(number).expect("published").wait(), Ok(number as i64));
        }
        let last = publisher.publish_batch(50..100).expect("published").expect("not empty");
        assert_eq!(last.sequence(), 99);
        engine.stop(LONG).expect("nobody is busy");
        assert_eq!(every.iter().collect::<Vec<_>>(), (0..100).collect::<Vec<_>>());
        assert_eq!(odds.iter().collect::<Vec<_>>(), (0..100).filter(|n| n % 2 == 1).collect::<Vec<_>>());
        assert!(engine.agents().iter().all(|agent| agent.state == AgentState::Stopped && agent.lag == 0));
        assert_eq!(publisher.publish(1).expect_err("it has stopped"), PublishError::Closed);
        assert!(matches!(publisher.try_publish(2), Err(refused) if refused.message == 2));
    });
}

/// A stateful agent that fails on some messages, either with an error or with a panic.
struct Moody {
    sum: u64,
    failures: Arc<AtomicU64>,
    report: Arc<Mutex<Vec<u64>>>,
}

impl Agent<u64> for Moody {
    fn handle(&mut self, number: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
        // Every third message fails once. For every ninth message, the failure is a panic.
        if number.is_multiple_of(3) && self.failures.swap(*number, Ordering::Relaxed) != *number {
            assert!(!number.is_multiple_of(9), "moody");
            return Err("moody".into());
        }
        self.sum += number;
        self.report.locked().push(*number);
        Ok(())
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
fn an_agent_in_memory_that_fails_repeats_the_message_and_the_others_see_each_once() {
    within("an agent in memory that fails repeats the message and the others see each once", || {
        let ((other, every), report) = (reporter("other"), Arc::<Mutex<Vec<u64>>>::default());
        let (failures, seen) = (Arc::new(AtomicU64::new(u64::MAX)), Arc::clone(&report));
        let make = move || Moody { sum: 0, failures: Arc::clone(&failures), report: Arc::clone(&seen) };
        let moody = AgentOptions::new("moody", make).pauses(Duration::ZERO, Duration::ZERO);
        let mut engine = engine().agent(moody).agent(other).start().expect("started");
        let mut publisher = engine.publisher();
        for number in 1..=300 {
            let _ = publisher.publish(number).expect("published");
        }
        engine.stop(LONG).expect("nobody is busy");
        let expected: Vec<_> = (1..=300).collect();
        assert_eq!(every.iter().collect::<Vec<_>>(), expected);
        assert_eq!(*report.locked(), expected);
        let status = engine.agents().remove(0);
        assert_eq!((status.errors, status.restarts, status.dead, status.handled), (100, 100, 0, 300));
        assert_eq!(status.last_error.as_deref(), Some("moody"));
    });
}

/// Adds each message to its total before it fails, and has no state until its first message.
struct Hasty {
    total: u64,
    last_failed: Arc<AtomicU64>,
    shown: Arc<AtomicU64>,
}

impl Agent<u64> for Hasty {
    fn handle(&mut self, number: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
        self.total += number;
        if number.is_multiple_of(3) && self.last_failed.swap(*number, Ordering::Relaxed) != *number {
            assert!(!number.is_multiple_of(9), "hasty");
            return Err("hasty".into());
        }
        self.shown.store(self.total, Ordering::Relaxed);
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        (self.total > 0).then(|| self.total.to_le_bytes().to_vec())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.total = u64::from_le_bytes(state.try_into()?);
        Ok(())
    }
}

#[test]
fn an_agent_in_memory_keeps_its_state_through_errors_and_panics() {
    within("an agent in memory keeps its state", || {
        let (last_failed, total) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let shown = Arc::clone(&total);
        let make =
            move || Hasty { total: 0, last_failed: Arc::clone(&last_failed), shown: Arc::clone(&shown) };
        let hasty = AgentOptions::new("hasty", make).pauses(Duration::ZERO, Duration::ZERO);
        let mut engine = engine().agent(hasty).start().expect("started");
        engine.publisher().publish_batch(1..11).expect("published");
        engine.stop(LONG).expect("nobody is busy");
        assert_eq!(total.load(Ordering::Relaxed), 55);
    });
}

#[test]
fn a_message_that_an_agent_in_memory_gives_up_on_does_not_reach_later_agents() {
    within("a message that an agent in memory gives up on does not reach later agents", || {
        let check = AgentOptions::stateless("check", |number: &u64, _| {
            if *number == 5 { Err("five is too much".into()) } else { Ok(()) }
        });
        let (dead, letters) = channel();
        let check = check
            .attempts(3)
            .pauses(Duration::ZERO, Duration::ZERO)
            .on_dead_letter(move |number, reason| dead.send((*number, reason.to_owned())).expect("it waits"));
        let (pass, _passed) = reporter("pass");
        let (book, booked) = reporter("book");
        let agents = engine().agent(book.after("pass")).agent(pass.after("check")).agent(check);
        let mut engine = agents.start().expect("started");
        engine.publisher().publish_batch(0..10).expect("published");
        engine.stop(LONG).expect("nobody is busy");
        assert_eq!(booked.iter().collect::<Vec<_>>(), [0, 1, 2, 3, 4, 6, 7, 8, 9]);
        assert_eq!(letters.recv(), Ok((5, "five is too much".to_owned())));
        let check = &engine.agents()[2];
        assert_eq!((check.name.as_str(), check.errors, check.dead), ("check", 3, 1));
    });
}

#[test]
fn workers_by_load_share_the_messages_and_a_busy_one_gets_no_more() {
    within("workers by load share the messages and a busy one gets no more", || {
        let (seen, is_free) = (Arc::new(Mutex::new(BTreeMap::new())), Arc::new(AtomicBool::new(false)));
        let (own, free) = (Arc::clone(&seen), Arc::clone(&is_free));
        let work = AgentOptions::stateless("work", move |number: &u64, _| {
            let worker = std::thread::current().name().expect("it has one").to_owned();
            assert!(own.locked().insert(*number, worker).is_none(), "{number} came twice");
            // The worker with the first message is busy until the others have handled the rest.
            while *number == 0 && !free.load(Ordering::Relaxed) {
                std::thread::yield_now();
            }
            Ok(())
        });
        let mut engine = engine().ring(256).agent(work.workers_by_load(3)).start().expect("started");
        engine.publisher().publish_batch(0..200).expect("published");
        until("all are handled", || seen.locked().len() == 200);
        is_free.store(true, Ordering::Relaxed);
        engine.stop(LONG).expect("nobody is busy");
        let seen = seen.locked();
        let busy = &seen[&0];
        assert_eq!(seen.values().filter(|worker| *worker == busy).count(), 1, "{seen:?}");
    });
}

#[test]
fn agents_publish_to_a_full_ring_through_their_outbox_and_nothing_twice() {
    within("agents publish to a full ring through their outbox and nothing twice", || {
        let failures = Arc::new(AtomicU64::new(0));
        let double = AgentOptions::stateless("double", move |number: &u64, context| {
            context.publish(number * 10)?;
            if failures.fetch_add(1, Ordering::Relaxed).is_multiple_of(3) {
                return Err("after the first message".into());
            }
            context.publish(number * 10 + 1).map_err(BoxError::from)
        });
        let double = double.accepts(|n| *n < 1_000).pauses(Duration::ZERO, Duration::ZERO);
        let (all, every) = reporter("all");
        let mut engine = engine().agent(double).agent(all).start().expect("started");
        // The ring has 16 slots, and the agents publish twice as many messages as they receive.
        engine.publisher().publish_batch(100..400).expect("published");
        engine.stop(LONG).expect("nobody is busy");
        let mut seen: Vec<_> = every.iter().collect();
        seen.sort_unstable();
        let expected = (100..400).chain((100..400).flat_map(|number| [number * 10, number * 10 + 1]));
        assert_eq!(seen, expected.collect::<Vec<_>>());
    });
}

#[test]
fn an_outbox_that_is_full_drops_or_fails_as_declared() {
    within("an outbox that is full drops or fails as declared", || {
        // Each message causes 40 more, but the ring and the outbox only have room for 20.
        let burst = |name: &str, when_full| {
            let publish = |number: &u64, context: &mut Context<'_, u64>| {
                (0..40).try_for_each(|_| context.publish(number + 1))?;
                Ok(())
            };
            AgentOptions::stateless(name, publish)
                .accepts(|number| *number == 0)
                .outbox(4, when_full)
                .attempts(2)
                .pauses(Duration::ZERO, Duration::ZERO)
        };
        for (when_full, errors, dropped) in [(WhenFull::Drop, 0, 21), (WhenFull::Fail, 2, 0)] {
            let mut engine = engine().agent(burst("burst", when_full)).start().expect("started");
            let _ = engine.publisher().publish(0).expect("published");
            engine.stop(LONG).expect("nobody is busy");
            let status = engine.agents().remove(0);
            assert_eq!((status.errors, status.dropped), (errors, dropped), "{when_full:?}: {status:?}");
            assert_eq!(status.last_error.is_some(), when_full == WhenFull::Fail);
        }
    });
}

#[test]
fn a_flood_of_urgent_messages_leaves_room_for_the_others() {
    within("a flood of urgent messages leaves room for the others", || {
        let (all, every) = reporter("all");
        let mut engine = engine().agent(all).start().expect("started");
        let is_over = Arc::new(AtomicBool::new(false));
        let flood: Vec<_> = (0..2)
            .map(|_| {
                let (mut urgent, is_over) = (engine.publisher().urgent(), Arc::clone(&is_over));
                std::thread::spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        let _ = urgent.publish(0).expect("published");
                    }
                })
            })
            .collect();
        let mut normal = engine.publisher();
        for number in 1..=200 {
            let _ = normal.publish(number).expect("published");
        }
        is_over.store(true, Ordering::Relaxed);
        flood.into_iter().for_each(|thread| thread.join().expect("no panic"));
        engine.stop(LONG).expect("nobody is busy");
        assert_eq!(
            every.iter().filter(|number| *number > 0).collect::<Vec<_>>(),
            (1..=200).collect::<Vec<_>>()
        );
    });
}

/// Holds an agent in message 0 until `publish` has returned. Returns the order of its further attempts. `fails`
/// gets each message with the number of its earlier attempts.
fn order_behind_backlog(
    options: impl FnOnce(AgentOptions<u64>) -> AgentOptions<u64>,
    fails: fn(u64, usize) -> bool,
    publish: impl FnOnce(&Engine<u64>),
) -> Vec<u64> {
    let (gate, attempts) = (Arc::new(std::sync::Barrier::new(2)), Arc::new(Mutex::new(Vec::new())));
    let (held, seen) = (Arc::clone(&gate), Arc::clone(&attempts));
    let agent = AgentOptions::stateless("slow", move |number: &u64, _| {
        if *number == 0 {
            (0..2).for_each(|_| _ = held.wait());
            return Ok(());
        }
        let mut seen = seen.locked();
        let earlier = seen.iter().filter(|it| *it == number).count();
        seen.push(*number);
        if fails(*number, earlier) { Err("not now".into()) } else { Ok(()) }
    });
    let (plain, in_ring_order) = reporter("plain");
    let agent = options(agent.urgent_first().attempts(2).pauses(Duration::ZERO, Duration::ZERO));
    let mut engine = engine().ring(64).agent(agent).agent(plain).start().expect("started");
    let _ = engine.publisher().publish(0).expect("published");
    gate.wait();
    publish(&engine);
    until("the other agent has passed all", || engine.agents()[1].lag == 0);
    gate.wait();
    engine.stop(LONG).expect("nobody is busy");
    assert!(in_ring_order.iter().collect::<Vec<_>>().is_sorted(), "other agents keep the order");
    attempts.locked().clone()
}

fn publish_both(engine: &Engine<u64>, normal: std::ops::Range<u64>, urgent: std::ops::Range<u64>) {
    let _ = engine.publisher().publish_batch(normal).expect("published");
    let _ = engine.publisher().urgent().publish_batch(urgent).expect("published");
}

#[test]
fn urgent_messages_overtake_the_backlog_and_starve_nothing() {
    within("urgent messages overtake the backlog and starve nothing", || {
        let order = order_behind_backlog(|it| it, |_, _| false, |engine| publish_both(engine, 1..5, 10..28));
        let expected = (10..18).chain([1]).chain(18..26).chain([2, 26, 27, 3, 4]);
        assert_eq!(order, expected.collect::<Vec<_>>());
    });
}

#[test]
fn urgent_messages_are_retried_and_wait_for_retries_and_controls() {
    within("urgent messages are retried and wait for retries and controls", || {
        let fails = |number, earlier| number == 10 || (number, earlier) == (1, 0);
        let order = order_behind_backlog(|it| it, fails, |engine| publish_both(engine, 1..3, 10..19));
        assert_eq!(order, [10, 10, 11, 12, 13, 14, 15, 16, 17, 1, 1, 18, 2]);
        let around_reload = |engine: &Engine<u64>| {
            publish_both(engine, 1..3, 3..3);
            let _ = engine.control("slow", Control::Reload).expect("published");
            publish_both(engine, 3..5, 10..11);
        };
        assert_eq!(order_behind_backlog(|it| it, |_, _| false, around_reload), [1, 2, 10, 3, 4]);
    });
}

#[test]
fn urgent_messages_overtake_what_an_upstream_agent_has_passed() {
    within("urgent messages overtake what an upstream agent has passed", || {
        let order =
            order_behind_backlog(|it| it.after("plain"), |_, _| false, |it| publish_both(it, 1..3, 10..12));
        assert_eq!(order, [10, 11, 1, 2]);
    });
}

#[test]
fn urgent_first_is_refused_where_it_would_break_an_order() {
    let directory = scratch();
    let agent = || reporter("all").0.urgent_first();
    for (builder, fix) in [
        (engine().agent(agent()).durable(directory.path()), "remove `urgent_first`"),
        (engine().agent(agent().workers_by_load(2)), "instead of `workers_by_load`"),
    ] {
        let error = builder.start().expect_err("it is refused").to_string();
        assert!(error.contains(fix), "{error}");
    }
}

#[test]
fn control_messages_take_effect_between_two_messages() {
    within("control messages take effect between two messages", || {
        let made = Arc::new(AtomicU64::new(0));
        let (count, (sender, report)) = (Arc::clone(&made), channel());
        let make = move || {
            count.fetch_add(1, Ordering::Relaxed);
            let sender = sender.clone();
            move |number: &u64, _: &mut Context<'_, u64>| Ok(sender.send(*number)?)
        };
        let (later, _later) = reporter("later");
        let mut engine = engine()
            .agent(AgentOptions::new("first", make))
            .agent(later.after("first"))
            .start()
            .expect("started");
        let mut publisher = engine.publisher();
        let _ = publisher.publish(1).expect("published");
        engine.control("first", Control::Pause).committed();
        let _ = publisher.publish(2).expect("published");
        until("it is paused", || engine.agents()[0].state == AgentState::Paused);
        assert_eq!(report.try_iter().collect::<Vec<_>>(), [1]);
        engine.control("first", Control::Resume).committed();
        assert_eq!(receive(&report, 1), [2]);
        assert_eq!(made.load(Ordering::Relaxed), 1);
        engine.control("first", Control::Reload).committed();
        let _ = publisher.publish(3).expect("published");
        assert_eq!(receive(&report, 1), [3]);
        assert_eq!(made.load(Ordering::Relaxed), 2);
        assert!(
            matches!(engine.control("first", Control::Drain), Err(ControlError::HasLater { later, .. }) if later == "later")
        );
        let unknown = engine.control("fisrt", Control::Pause).expect_err("there is none").to_string();
        assert_eq!(unknown, "there is no agent `fisrt`: the agents are first, later");
        engine.control("later", Control::Drain).committed();
        until("it has ended", || engine.agents()[1].state == AgentState::Stopped);
        let _ = publisher.publish(4).expect("published");
        engine.stop(LONG).expect("nobody is busy");
        assert_eq!(report.try_iter().collect::<Vec<_>>(), [4]);
    });
}

#[test]
fn agents_in_memory_that_do_not_fit_are_refused() {
    let circle = engine().agent(reporter("a").0.after("b")).agent(reporter("b").0.after("a")).start();
    assert!(circle.expect_err("it is a circle").to_string().contains("a -> b"));
    let none = engine().start().expect_err("it has no agent").to_string();
    assert!(none.contains("add one with `EngineBuilder::agent`"), "{none}");
    let ring = engine().ring(100).agent(reporter("a").0).start().expect_err("not a power of two").to_string();
    assert!(ring.contains("128"), "{ring}");
}

#[test]
#[cfg(feature = "profile")]
fn a_profile_shows_what_an_agent_computes() {
    #[inline(never)]
    fn add_up(number: u64) -> u64 {
        (0..1_000_000).fold(number, |sum, next| std::hint::black_box(sum ^ next))
    }

    within("a profile shows what an agent computes", || {
        let work = |number: &u64, context: &mut Context<'_, u64>| Ok(context.publish(add_up(*number))?);
        let engine = engine().agent(AgentOptions::stateless("work", work)).start().expect("started");
        let _ = engine.publisher().publish(1).expect("published");
        let scratch = scratch();
        let file = scratch.join("profile.svg");
        until("the profile has the function", || {
            engine.profile(Duration::from_millis(100), &file).expect("written");
            std::fs::read_to_string(&file).expect("readable").contains("add_up")
        });
        let nowhere = engine.profile(Duration::ZERO, &scratch).expect_err("it is a directory");
        assert!(nowhere.to_string().starts_with("cannot create"), "{nowhere}");
    });
}
