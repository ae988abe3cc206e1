//! Agents that panic at random points under load. The other agents must be unaffected, and all final states
//! must be correct.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Agent, AgentOptions, BoxError, Context, Engine, Options};
use testkit::{LONG, Locked, until, within};

use crate::common::scratch;

const MESSAGES: u64 = 4_000;
const PUBLISHERS: u64 = 3;

/// Decides when an agent panics. It panics on about one message in 40, either before or after changing its
/// state.
#[derive(Clone)]
struct Chance(Arc<AtomicU64>);

impl Chance {
    fn new(seed: u64) -> Self {
        Self(Arc::new(seed.into()))
    }

    fn strike(&self) {
        // The constants of a linear congruential generator by Knuth.
        let next =
            |last: u64| last.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let last = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        assert!(last.expect("always some") >> 33 & 0x7f > 0, "struck");
    }
}

/// The latest state of each agent, keyed by the name of the agent's thread.
type States = Arc<Mutex<BTreeMap<String, Vec<u64>>>>;

/// Counts the messages of each of 10 keys, and adds their values.
struct Totals {
    totals: Vec<u64>,
    chance: Chance,
    states: States,
}

impl Agent<u64> for Totals {
    fn handle(&mut self, message: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
        self.chance.strike();
        self.totals[(message % 10) as usize] += message;
        self.chance.strike();
        let worker = std::thread::current().name().expect("it has one").to_owned();
        self.states.locked().insert(worker, self.totals.clone());
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.totals.iter().flat_map(|total| total.to_le_bytes()).collect())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        let (totals, rest) = state.as_chunks();
        assert!(rest.is_empty());
        self.totals = totals.iter().map(|total| u64::from_le_bytes(*total)).collect();
        Ok(())
    }
}

fn check(seed: u64) {
    let scratch = scratch();
    let states = States::default();
    let totals = |name: &str, seed| {
        let (chance, states) = (Chance::new(seed), Arc::clone(&states));
        let make =
            move || Totals { totals: vec![0; 10], chance: chance.clone(), states: Arc::clone(&states) };
        AgentOptions::new(name, make)
            .attempts(u32::MAX)
            .pauses(Duration::ZERO, Duration::ZERO)
            .messages_per_snapshot(50)
    };
    let seen = Arc::new(Mutex::new(Vec::new()));
    let all = Arc::clone(&seen);
    let witness = AgentOptions::stateless("witness", move |message: &u64, context| {
        all.locked().push((context.sequence(), *message));
        Ok(())
    });
    let mut engine = Engine::builder()
        .stream(Options::new().segment_size(64 << 10).max_event(8 << 10).ring(64))
        .agent(totals("all", seed))
        .agent(totals("keys", seed + 1).workers_by_key(3, |message| message % 10))
        .agent(witness)
        .durable(&scratch)
        .start()
        .expect("started");
    std::thread::scope(|scope| {
        for first in 0..PUBLISHERS {
            let mut publisher = engine.publisher();
            scope.spawn(move || {
                for message in (first..MESSAGES).step_by(PUBLISHERS as usize) {
                    let _ = publisher.publish(message).expect("published");
                }
            });
        }
    });
    until("all agents have handled everything", || {
        engine.stream().expect("durable").committed() == MESSAGES as i64
            && engine.agents().iter().all(|agent| agent.lag == 0 && agent.message.is_none())
    });
    engine.stop(LONG).expect("nobody is busy");

    let seen = seen.locked();
    assert!(seen.iter().map(|(sequence, _)| *sequence).eq(0..MESSAGES as i64), "seed {seed}: in order, once");
    for first in 0..PUBLISHERS {
        let own = seen.iter().map(|(_, message)| *message).filter(|message| message % PUBLISHERS == first);
        assert!(own.eq((first..MESSAGES).step_by(PUBLISHERS as usize)), "seed {seed}: publisher {first}");
    }
    let expected: Vec<u64> = (0..10).map(|key| (key..MESSAGES).step_by(10).sum()).collect();
    let states = states.locked();
    assert_eq!(states["all"], expected, "seed {seed}");
    let workers = states.iter().filter(|(worker, _)| worker.starts_with("keys"));
    let sums = workers.fold(vec![0; 10], |sums: Vec<u64>, (_, totals)| {
        sums.iter().zip(totals).map(|(sum, total)| sum + total).collect()
    });
    assert_eq!(sums, expected, "seed {seed}");
    let restarts: u64 = engine.agents().iter().map(|agent| agent.restarts).sum();
    assert!(restarts > 50, "seed {seed}: only {restarts} restarts");
}

#[test]
fn agents_that_panic_at_random_points_reach_the_right_state_and_disturb_nobody() {
    within("agents that panic at random points reach the right state and disturb nobody", || {
        (1..=3).for_each(|seed| check(seed * 1_000));
    });
}
