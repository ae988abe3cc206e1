//! Compares ways to pass 64-byte events between processes, in interleaved rounds:
//!
//! ```sh
//! cd benches/processes
//! cargo run --release -- 5                # five rounds of each shape
//! cargo run --release -- 5 ping-pong      # of one
//! ```
//!
//! Prints the median of each result, and the median ratio of `own` to each other contender.

#[path = "../../../disruptor-ipc/examples/processes/own.rs"]
mod own;
#[path = "../../../disruptor-ipc/examples/processes/race.rs"]
mod race;

mod by_hand;
mod iceoryx2;
mod mp;

use race::Contender;
use testkit::median;

/// The number of slots in each ring.
pub(crate) const SLOTS: usize = 4096;

const CONTENDERS: [(&str, &dyn Contender); 4] = [
    ("own", &own::Own),
    ("by-hand", &by_hand::ByHand),
    ("disruptor-mp", &mp::DisruptorMp),
    ("iceoryx2", &iceoryx2::Iceoryx2),
];

/// Removes the files that disruptor-mp left behind for its readers in the previous run.
fn remove_leftovers() {
    for file in std::fs::read_dir("/dev/shm").expect("shared memory").flatten() {
        if file.file_name().to_string_lossy().starts_with(&race::ring("")) {
            std::fs::remove_file(file.path()).expect("it is this program's");
        }
    }
}

fn main() {
    if race::play(&CONTENDERS) {
        return;
    }
    let mut given = std::env::args().skip(1);
    let rounds = given.next().map_or(3, |rounds| rounds.parse().expect("a number of rounds"));
    let chosen = given.next();
    let shapes = [("ping-pong", 100_000), ("throughput", 10_000_000), ("fan-out", 5_000_000)];
    for (shape, events) in
        shapes.into_iter().filter(|(shape, _)| chosen.as_ref().is_none_or(|only| only == shape))
    {
        let mut figures = vec![Vec::new(); CONTENDERS.len()];
        for _ in 0..rounds {
            for ((name, contender), figures) in CONTENDERS.iter().zip(&mut figures) {
                // The slow contender gets fewer events, so that it runs about as long.
                let events = if *name == "iceoryx2" && shape != "ping-pong" { events / 20 } else { events };
                let figure = race::race(name, *contender, shape, events)[0];
                remove_leftovers();
                eprintln!("{shape} {name}: {figure:.1}");
                figures.push(figure);
            }
        }
        for ((name, _), of_it) in CONTENDERS.iter().zip(&figures).filter(|(_, of_it)| !of_it.is_empty()) {
            let ratios = figures[0].iter().zip(of_it).map(|(own, other)| own / other).collect();
            let unit = if shape == "ping-pong" { "ns" } else { "M/s" };
            println!(
                "{shape:10} {name:12} {:8.1} {unit:3}  own / it: {:.2}",
                median(of_it.clone()),
                median(ratios)
            );
        }
    }
}
