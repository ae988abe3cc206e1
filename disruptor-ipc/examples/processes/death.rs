//! Measures how long a pipeline takes to notice that the process of a stage was killed.

use std::env;
use std::process::{self, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use disruptor_ipc::{Died, Elsewhere, OnDeath, Options, Processes, Ring};
use disruptor_pipeline::disruptor;

/// The environment variable that passes the ring's name to the process that gets killed.
const RING: &str = "DISRUPTOR_DEATH";

disruptor! { struct Watched; event: u64; < read > }

/// Runs the stage, if [`kills`] has started this process. Returns false otherwise.
pub(crate) fn play() -> bool {
    let Ok(ring) = env::var(RING) else { return false };
    let read = |_: &u64, _: i64, _: bool| {};
    Watched { read }.pipeline().attach(ring).expect("it attaches").join().expect("no stage fails");
    true
}

/// Returns the median and the maximum time from a kill to the end of the pipeline, in milliseconds.
pub(crate) fn kills(rounds: u64) -> Vec<f64> {
    let name = format!("death-{}", process::id());
    let round = |round: u64| {
        let options = Options::new(&name).on_death("read", OnDeath::End);
        let (_producer, running) = Watched { read: Elsewhere }.pipeline().create(options).expect("a ring");
        let program = env::current_exe().expect("this program");
        let mut stage = Command::new(program).env(RING, &name).spawn().expect("it starts");
        Ring::open(&*name)
            .expect("it is there")
            .wait_ready(Duration::from_secs(20))
            .expect("the stage comes");
        // Spreads the kills over the interval between two liveness checks.
        sleep(Duration::from_millis(5 + round * 37 % 100));
        let killed = Instant::now();
        stage.kill().expect("it is this program's own process");
        let failure = running.join().map(drop).expect_err("a process has died");
        let took = killed.elapsed();
        stage.wait().expect("it has ended");
        assert_eq!(Died::of(&failure), Some(Died { pid: stage.id() }));
        took.as_secs_f64() * 1e3
    };
    let mut times: Vec<_> = (0..rounds).map(round).collect();
    times.sort_unstable_by(f64::total_cmp);
    vec![times[times.len() / 2], times[times.len() - 1]]
}
