//! Kills an engine's process at any step, on a simulated disk that loses all unsynced writes. After a
//! restart, the engine must produce the same messages and states as an undisturbed run.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use disruptor_crash::{Harness, Run, directory};
use disruptor_engine::{Agent, AgentOptions, BoxError, Context, Engine, Message, Options, Start};
use testkit::{LONG, Patience};

/// The test publishes messages with values below this number. For each of them, an agent publishes a message
/// with the value plus `OWN`.
const OWN: u64 = 1_000;
const MESSAGES: u64 = 120;

/// Adds up all messages, and exposes the sum to the test.
struct Sum(u64, Arc<AtomicU64>);

impl Agent<u64> for Sum {
    fn handle(&mut self, number: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
        self.0 += number;
        self.1.store(self.0, Ordering::Relaxed);
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.0.to_le_bytes().to_vec())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_le_bytes(state.try_into()?);
        self.1.store(self.0, Ordering::Relaxed);
        Ok(())
    }
}

/// Starts the engine, publishes the messages that are still missing, and waits until all messages are
/// handled. Returns the sum of all messages.
fn work(directory: &Path) -> Result<u64, BoxError> {
    let options = Options::new().segment_size(16 << 10).max_event(4 << 10).ring(32).window(8 << 10);
    let sum = Arc::new(AtomicU64::new(0));
    let shown = Arc::clone(&sum);
    let mut engine = Engine::builder()
        .stream(options.position_interval(Duration::ZERO))
        .agent(AgentOptions::new("sum", move || Sum(0, Arc::clone(&shown))).messages_per_snapshot(8))
        .agent(
            AgentOptions::stateless("answer", |number: &u64, context| {
                context.publish(number + OWN)?;
                Ok(())
            })
            .accepts(|number| *number < OWN),
        )
        .durable(directory.join("stream"))
        .start()?;
    let mut publisher = engine.publisher();
    for number in 0..MESSAGES {
        let _ = publisher.publish_as(number, Message::default().id(&number.to_string()))?;
    }
    let mut patience = Patience::default();
    // Also wait for the sum. An agent without lag may still be loading its state, and reports the sum only
    // afterwards.
    while sum.load(Ordering::Relaxed) == 0
        || engine.stream().expect("it is durable").committed() < 2 * MESSAGES as i64
        || engine.agents().iter().any(|agent| agent.lag > 0)
    {
        if patience.is_over() {
            return Err(format!("it hangs: {:?}", engine.agents()).into());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    engine.stop(LONG)?;
    Ok(sum.load(Ordering::Relaxed))
}

#[test]
fn child() {
    let Some(directory) = directory() else { return };
    work(&directory).expect("all is handled");
}

fn check(run: &Run) -> Result<(), String> {
    let sum = work(&run.directory).map_err(|error| error.to_string())?;
    let stream =
        disruptor_engine::Stream::open(run.directory.join("stream")).map_err(|error| error.to_string())?;
    let mut found = Vec::new();
    let mut events = stream.consumer(Start::First);
    while let Some(event) = events.try_next().map_err(|error| error.to_string())? {
        found.push(event.decode_payload::<u64>().map_err(|error| error.to_string())?);
    }
    found.sort_unstable();
    let expected: Vec<u64> = (0..MESSAGES).chain(OWN..OWN + MESSAGES).collect();
    if found != expected {
        return Err(format!("the stream should have each message once: {found:?}"));
    }
    let total: u64 = expected.iter().sum();
    if sum != total { Err(format!("the agent's state is {sum} instead of {total}")) } else { Ok(()) }
}

#[test]
fn messages_and_states_survive_random_kills() {
    let number =
        |name: &str, usual| std::env::var(name).map_or(usual, |number| number.parse().expect("a number"));
    let seed = testkit::seed(1);
    let runs = number("DISRUPTOR_CRASH_RUNS", 50);
    let report = Harness::of_test("child").random_kills(seed, runs, check);
    let report = report.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!(report.kills * 2 > runs, "{report:?}");
}
