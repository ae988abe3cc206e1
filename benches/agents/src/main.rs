//! Compares in-memory agents with a declared pipeline, `ractor` actors and tokio's broadcast channel, in
//! interleaved rounds.
//!
//! ```text
//! cd benches/agents && cargo run --release -- [ROUNDS [ONLY [CONTENDER]]]
//! ```
//!
//! `ONLY` filters measurements by a substring of their name, and `CONTENDER` filters libraries. Each message
//! has 32 bytes. Each receiver sums its messages, and the sum is checked. Rates are in million deliveries a
//! second, so with three receivers a message counts three times. The ratio is relative to the first
//! contender, and is the median over all rounds.

mod contenders;

use std::error::Error;

use contenders::{Load, Run};
use testkit::median;

/// The messages of a contender's first run, which only finds out its speed.
const TRIAL_MESSAGES: u64 = 3 << 20;

/// A much shorter run measures where the scheduler has first put the threads.
const RUN_SECONDS: f64 = 0.5;

const LOADS: &[(&str, Load)] = &[
    ("one publisher to one agent", Load { publishers: 1, agents: 1, batch: 1 }),
    ("one publisher to one agent, batches of 64", Load { publishers: 1, agents: 1, batch: 64 }),
    ("four publishers to four agents, batches of 64", Load { publishers: 4, agents: 4, batch: 64 }),
];

const CONTENDERS: &[(&str, Run)] = &[
    ("pipeline of `Builder`", contenders::pipeline),
    ("agents in memory", contenders::agents),
    ("ractor", contenders::ractor),
    ("tokio broadcast", contenders::broadcast),
];

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let rounds: usize = arguments.next().map_or(Ok(5), |rounds| rounds.parse())?;
    let only = arguments.next().unwrap_or_default();
    let contender = arguments.next().unwrap_or_default();
    let contenders: Vec<_> = CONTENDERS.iter().filter(|(name, _)| name.contains(&contender)).collect();
    for (name, load) in LOADS.iter().filter(|(name, _)| name.contains(&only)) {
        println!("{name}");
        let mut rates = vec![Vec::new(); contenders.len()];
        let mut lengths = Vec::new();
        for (_, run) in &contenders {
            let messages_per_second = run(load, TRIAL_MESSAGES)? * 1e6 / load.agents as f64;
            let trials = (messages_per_second * RUN_SECONDS / TRIAL_MESSAGES as f64).ceil();
            lengths.push(trials as u64 * TRIAL_MESSAGES);
        }
        for _ in 0..rounds {
            for (((_, run), rates), messages) in contenders.iter().zip(&mut rates).zip(&lengths) {
                rates.push(run(load, *messages)?);
            }
        }
        for ((contender, _), own) in contenders.iter().zip(&rates) {
            let ratios = own.iter().zip(&rates[0]).map(|(own, first)| own / first).collect();
            println!("  {contender:24} {:7.1} M/s {:6.2}", median(own.clone()), median(ratios));
        }
    }
    Ok(())
}
