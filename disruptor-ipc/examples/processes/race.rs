//! Measures events between processes: round-trip latency and throughput.

use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Instant;

/// The environment variable that holds the name prefix for the rings of a benchmark run.
const RACE: &str = "DISRUPTOR_RACE";

/// A transport for 64-byte events between processes. Each event carries its number, which the readers check.
pub(crate) trait Contender: Sync {
    /// Creates a ring for this number of readers, calls `ready`, and then writes all events.
    fn write(&self, readers: usize, events: u64, ready: &mut dyn FnMut());

    /// Opens the ring as the reader with this index, calls `ready`, and then reads and checks all events.
    fn read(&self, reader: usize, events: u64, ready: &mut dyn FnMut());

    /// Sends an event to the other process and waits for the reply, `rounds` times. Calls `ready` before the
    /// first round. Returns the time of each round in nanoseconds.
    fn ping(&self, rounds: u64, ready: &mut dyn FnMut()) -> Vec<u64>;

    /// Replies to each event from [`ping`](Self::ping).
    fn pong(&self, rounds: u64, ready: &mut dyn FnMut());
}

/// Returns a ring name that is unique to this benchmark run.
pub(crate) fn ring(name: &str) -> String {
    format!("race-{}-{name}", env::var(RACE).expect("the race has set it"))
}

/// Another process of the race.
struct Other(Child, BufReader<ChildStdout>);

impl Other {
    fn start(contender: &str, part: &str, number: usize, events: u64) -> Self {
        let mut child = Command::new(env::current_exe().expect("this program"))
            .args([contender, part, &number.to_string(), &events.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let says = BufReader::new(child.stdout.take().expect("piped"));
        Self(child, says)
    }

    /// Waits until the process prints this word.
    fn says(&mut self, word: &str) {
        let mut line = String::new();
        while line.trim() != word {
            line.clear();
            assert!(self.1.read_line(&mut line).expect("text") > 0, "the other process has ended early");
        }
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        // This is our own child process, which has usually exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs one benchmark scenario once. Returns the round-trip percentiles in nanoseconds, or the throughput in
/// millions of events per second.
pub(crate) fn race(name: &str, contender: &dyn Contender, shape: &str, events: u64) -> Vec<f64> {
    static RACES: AtomicU32 = AtomicU32::new(0);
    let race = format!("{}-{}", std::process::id(), RACES.fetch_add(1, Relaxed));
    // SAFETY: this process has no other thread that uses the environment.
    unsafe { env::set_var(RACE, race) };
    if shape == "ping-pong" {
        let mut other = Other::start(name, "pong", 0, events);
        let mut rounds = contender.ping(events, &mut || other.says("ready"));
        other.says("done");
        rounds.sort_unstable();
        let at = |share: f64| rounds[((rounds.len() - 1) as f64 * share) as usize] as f64;
        return vec![at(0.5), at(0.99), at(0.999)];
    }
    let readers = if shape == "fan-out" { 3 } else { 1 };
    let mut others: Vec<_> = (0..readers).map(|reader| Other::start(name, "read", reader, events)).collect();
    let mut begun = Instant::now();
    contender.write(readers, events, &mut || {
        others.iter_mut().for_each(|other| other.says("ready"));
        begun = Instant::now();
    });
    others.iter_mut().for_each(|other| other.says("done"));
    vec![events as f64 / begun.elapsed().as_secs_f64() / 1e6]
}

/// Runs a role in a process that [`race`] has started. Returns false in any other process.
pub(crate) fn play(contenders: &[(&str, &dyn Contender)]) -> bool {
    let given: Vec<_> = env::args().skip(1).collect();
    let [name, part, number, events] = &given[..] else { return false };
    let (_, contender) = contenders.iter().find(|(known, _)| known == name).expect("a contender");
    let (number, events) = (number.parse().expect("a number"), events.parse().expect("a number"));
    let mut ready = || println!("ready");
    match part.as_str() {
        "read" => contender.read(number, events, &mut ready),
        "pong" => contender.pong(events, &mut ready),
        _ => panic!("no part is called {part}"),
    }
    println!("done");
    true
}
