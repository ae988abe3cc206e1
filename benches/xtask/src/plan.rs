//! What is measured, and the targets that the results are compared with.

use crate::options::Part;

/// A performance target, expressed as the ratio of this project's best round to the peer's.
pub(crate) struct Aim {
    pub(crate) shape: &'static str,
    pub(crate) lmax: f64,
    pub(crate) disruptor_rs: f64,
    pub(crate) limit: f64,
}

const fn aim(shape: &'static str, lmax: f64, disruptor_rs: f64, limit: f64) -> Aim {
    Aim { shape, lmax, disruptor_rs, limit }
}

/// The minimum throughput ratios.
pub(crate) const THROUGHPUT: [Aim; 7] = [
    aim("unicast", 2.5, 1.2, 0.9),
    aim("unicast-batch", 4.0, 1.2, 0.9),
    aim("pipeline", 5.0, 6.0, 0.9),
    aim("diamond", 5.0, 6.0, 0.9),
    aim("multicast", 5.0, 6.0, 0.9),
    aim("sequencer", 2.5, 4.0, 0.9),
    aim("sequencer-batch", 2.5, 4.0, 0.9),
];

/// The maximum latency ratios, for p50 and p99.
pub(crate) const PING_PONG: Aim = aim("ping-pong", 0.7, 1.0, 1.1);

/// The loads, as percentages of the slowest contender's throughput.
pub(crate) const LOADS: [u32; 3] = [10, 50, 90];

/// A dimension along which the cost of an event is shown.
pub(crate) struct Dimension {
    /// Its name in the program `growth`.
    pub(crate) name: &'static str,
    /// The axis, with its unit.
    pub(crate) label: &'static str,
    pub(crate) title: &'static str,
    pub(crate) values: &'static [u64],
    /// Whether the value counts threads.
    pub(crate) threads: bool,
}

/// The dimensions of the growth.
pub(crate) const GROWTH: [Dimension; 6] = [
    Dimension {
        name: "ring",
        label: "slots",
        title: "Size of the ring: one producer, one stage",
        values: &[1 << 4, 1 << 6, 1 << 8, 1 << 10, 1 << 12, 1 << 14, 1 << 16, 1 << 18, 1 << 20],
        threads: false,
    },
    Dimension {
        name: "chain",
        label: "stages in a row",
        title: "Stages in a row",
        values: &[1, 2, 3, 4, 8, 16],
        threads: true,
    },
    Dimension {
        name: "fan-out",
        label: "stages side by side",
        title: "Stages side by side",
        values: &[1, 2, 3, 4, 8, 16],
        threads: true,
    },
    Dimension {
        name: "producers",
        label: "producers",
        title: "Producers",
        values: &[1, 2, 3, 4, 6, 8],
        threads: true,
    },
    Dimension {
        name: "event",
        label: "bytes of an event, all written and read",
        title: "Size of an event",
        values: &[8, 16, 32, 64, 128, 256, 512, 1024],
        threads: false,
    },
    Dimension {
        name: "batch",
        label: "events of a batch",
        title: "Size of a batch",
        values: &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024],
        threads: false,
    },
];

/// All names that `--only` accepts, other than shapes.
pub(crate) fn names<'a>() -> impl Iterator<Item = &'a str> {
    let dimensions = GROWTH.iter().map(|dimension| dimension.name);
    dimensions.chain(CROWDS.iter().map(|crowd| crowd.name)).chain(["ping-pong", "load"])
}

/// Numbers of threads to compare with the machine's cores.
pub(crate) const THREADS: [u64; 4] = [2, 4, 8, 16];

/// A shape that can have any number of threads.
pub(crate) struct Crowd {
    /// Its name in the program `growth`.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    /// The number of threads in addition to those that the dimension varies.
    pub(crate) others: u64,
}

/// The shapes for many threads.
pub(crate) const CROWDS: [Crowd; 4] = [
    Crowd { name: "chain", title: "Pipeline: one producer, all other threads in a row", others: 1 },
    Crowd {
        name: "diamond",
        title: "Diamond: one producer, the others side by side, and one after them",
        others: 2,
    },
    Crowd { name: "fan-out", title: "Multicast: one producer, all other threads side by side", others: 1 },
    Crowd { name: "producers", title: "Sequencer: all threads but one publish", others: 1 },
];

/// The shapes whose peak memory is measured. They cover a large ring, several stages (with small rings, or a
/// queue per edge), several producers, and 16 KiB events.
pub(crate) const MEMORY: [&str; 4] = ["unicast", "diamond", "sequencer", "long-array"];

/// Enough events for three producers to fill a 65,536-slot queue each. More events don't increase memory use.
pub(crate) const MEMORY_EVENTS: u64 = 200_000;

/// The number of events per round. Cases with many threads get fewer events, so that no contender's round
/// takes more than a few seconds.
pub(crate) fn events(part: Part, events: u64, threads: u64) -> u64 {
    match part {
        Part::Throughput | Part::Latency => events,
        Part::Memory => events.min(MEMORY_EVENTS),
        Part::Threads | Part::Growth => (events / 15 / threads.max(2)).max(1_000),
    }
}

/// The number of events per round for a shape. As in LMAX's tests, three producers that publish single events
/// get a fifth of the usual number. `long-array` gets fewer events, because its 16 KiB events are two
/// thousand times as large.
pub(crate) fn shape_events(shape: &str, events: u64) -> u64 {
    match shape {
        "sequencer" | "three-to-three" => (events / 5).max(1_000),
        "long-array" => (events / 1_000).max(1_000),
        _ => events,
    }
}

/// All values, or only the first and the last for a quick run.
pub(crate) fn ends<T: Copy>(values: &[T], quick: bool) -> Vec<T> {
    if quick && values.len() > 2 { vec![values[0], values[values.len() - 1]] } else { values.to_vec() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_run_takes_the_ends() {
        assert_eq!(ends(&[1, 2, 3], true), [1, 3]);
        assert_eq!(ends(&[1, 2, 3], false), [1, 2, 3]);
        assert_eq!(ends(&[1], true), [1]);
    }

    #[test]
    fn many_threads_have_fewer_events() {
        assert_eq!(events(Part::Throughput, 100_000_000, 16), 100_000_000);
        assert!(events(Part::Threads, 100_000_000, 16) < events(Part::Threads, 100_000_000, 2));
    }
}
