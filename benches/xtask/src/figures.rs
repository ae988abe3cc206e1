//! The benchmark results in `target/benchmarks/figures.json`, from which the page is generated.

use serde::{Deserialize, Serialize};

/// All benchmark results. Each section was measured under its own conditions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Figures {
    /// LMAX's shapes.
    pub(crate) throughput: Option<Section>,
    /// Shapes with 2 to 16 threads.
    pub(crate) threads: Option<Section>,
    /// How the cost per event grows with size.
    pub(crate) growth: Option<Section>,
    /// Ping-pong, and open-loop load.
    pub(crate) latency: Option<LatencySection>,
    /// Peak memory. Files written before it was measured don't have it.
    pub(crate) memory: Option<MemorySection>,
}

/// A section whose readings are rates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Section {
    pub(crate) conditions: Conditions,
    /// Parts that were measured again later, with the conditions of that run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) reruns: Vec<Rerun>,
    pub(crate) series: Vec<Series>,
}

/// Shapes or dimensions that were measured in a run of their own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Rerun {
    pub(crate) groups: Vec<String>,
    pub(crate) conditions: Conditions,
}

impl Section {
    /// Replaces the results of every shape that `later` has measured again.
    pub(crate) fn renew(&mut self, later: Self) {
        let mut groups: Vec<String> = later.series.iter().map(|series| series.group.clone()).collect();
        groups.dedup();
        for before in &mut self.reruns {
            before.groups.retain(|group| !groups.contains(group));
        }
        self.reruns.retain(|before| !before.groups.is_empty());
        for group in &groups {
            let of_group = |series: &Series| series.group == *group;
            let place = self.series.iter().position(of_group).unwrap_or(self.series.len());
            self.series.retain(|series| !of_group(series));
            self.series.splice(place..place, later.series.iter().filter(|series| of_group(series)).cloned());
        }
        self.reruns.push(Rerun { groups, conditions: later.conditions });
    }

    /// The shapes or dimensions, each once.
    pub(crate) fn groups(&self) -> Vec<&str> {
        let mut groups: Vec<&str> = self.series.iter().map(|series| series.group.as_str()).collect();
        groups.dedup();
        groups
    }

    /// The conditions of the run that measured a shape or dimension.
    pub(crate) fn conditions_of(&self, group: &str) -> &Conditions {
        let rerun = self.reruns.iter().find(|rerun| rerun.groups.iter().any(|other| other == group));
        rerun.map_or(&self.conditions, |rerun| &rerun.conditions)
    }

    /// The lowest number of rounds of any part.
    pub(crate) fn rounds(&self) -> usize {
        let reruns = self.reruns.iter().map(|rerun| rerun.conditions.rounds);
        reruns.fold(self.conditions.rounds, usize::min)
    }
}

/// The readings of one contender in one shape, one for each round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Series {
    /// A shape of LMAX's list, or a dimension such as `ring`.
    pub(crate) group: String,
    /// The value of the dimension, or 0 for a shape.
    pub(crate) value: u64,
    pub(crate) contender: String,
    /// Events of a round.
    pub(crate) events: u64,
    pub(crate) rounds: Vec<Reading>,
}

/// The result of a round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reading {
    /// M events/s. The contender's result was right.
    Rate(f64),
    /// It timed out, so its rate was below this many M events/s.
    Below(f64),
    /// Its result was wrong, or it failed, with this message.
    Wrong(String),
    /// The contender wasn't started, because it had timed out in earlier rounds.
    Skipped,
}

impl Reading {
    /// M events/s, if it ended in time.
    pub(crate) fn rate(&self) -> Option<f64> {
        if let Self::Rate(rate) = self { Some(*rate) } else { None }
    }

    /// An upper bound on its rate in M events/s, if it timed out.
    pub(crate) fn bound(&self) -> Option<f64> {
        if let Self::Below(bound) = self { Some(*bound) } else { None }
    }
}

/// Latencies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LatencySection {
    pub(crate) conditions: Conditions,
    /// The base rate in M events/s, which the contender `base_of` reached. Loads are percentages of this
    /// rate. A quick run uses a fixed rate and leaves `base_of` empty.
    pub(crate) base: f64,
    pub(crate) base_of: String,
    pub(crate) series: Vec<LatencySeries>,
}

/// The latencies of one contender under one load, round by round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LatencySeries {
    pub(crate) contender: String,
    /// Events per second to publish; `None` for ping-pong.
    pub(crate) rate: Option<f64>,
    /// The rate as a percentage of the base rate.
    pub(crate) percent: Option<u32>,
    pub(crate) rounds: Vec<Latency>,
    /// Why some rounds have no result.
    pub(crate) without: Vec<String>,
}

/// Latencies of a round in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) events: u64,
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) p9999: f64,
    pub(crate) max: f64,
}

/// Peak memory of the contenders' processes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemorySection {
    pub(crate) conditions: Conditions,
    pub(crate) series: Vec<MemorySeries>,
}

/// Peak memory of one contender in one shape.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemorySeries {
    pub(crate) shape: String,
    pub(crate) contender: String,
    /// Events of a round.
    pub(crate) events: u64,
    /// Largest resident set of the process in bytes, one for each round.
    pub(crate) peaks: Vec<u64>,
    /// Why some rounds have no result.
    pub(crate) without: Vec<String>,
}

/// The conditions of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Conditions {
    pub(crate) machine: Machine,
    /// Such as `2026-11-21`.
    pub(crate) date: String,
    pub(crate) rounds: usize,
    /// The events in each round of a throughput benchmark.
    pub(crate) events: u64,
    /// Seconds after which a process is stopped.
    pub(crate) limit: f64,
    /// Load averages over 1, 5 and 15 minutes.
    pub(crate) load_before: Option<[f64; 3]>,
    pub(crate) load_after: Option<[f64; 3]>,
    /// `None` if there is only one core, or core-to-core latency doesn't matter.
    pub(crate) line: Option<Line>,
    pub(crate) others: Others,
    /// Contenders that weren't run, with the reason.
    pub(crate) absent: Vec<(String, String)>,
}

/// The core-to-core latency in ns, measured before each process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Line {
    pub(crate) least: f64,
    pub(crate) median: f64,
    pub(crate) most: f64,
    /// The number of runs that were repeated because the hypervisor moved the virtual cores.
    pub(crate) again: usize,
    /// The number of runs whose results were kept although the hypervisor moved the virtual cores.
    pub(crate) elsewhere: usize,
}

/// Other load on the machine during the run, as fractions of one core.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Others {
    /// Other processes.
    pub(crate) busy: f64,
    /// Time that the hypervisor gave to other machines.
    pub(crate) stolen: f64,
    /// The busiest processes, with their shares.
    pub(crate) busiest: Vec<(String, f64)>,
}

/// The machine and the software of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) kernel: String,
    pub(crate) rustc: String,
    /// Versions of LMAX's library and of Java, if they are installed.
    pub(crate) lmax: Option<String>,
    pub(crate) commit: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(rounds: usize, series: &[(&str, f64)]) -> Section {
        let series = series.iter().map(|(group, rate)| Series {
            group: (*group).to_owned(),
            value: 0,
            contender: "a".to_owned(),
            events: 1,
            rounds: vec![Reading::Rate(*rate)],
        });
        Section {
            conditions: Conditions { rounds, ..Conditions::default() },
            reruns: Vec::new(),
            series: series.collect(),
        }
    }

    #[test]
    fn figures_measured_again_keep_their_place() {
        let mut all = section(7, &[("unicast", 1.0), ("diamond", 2.0), ("raw", 3.0)]);
        all.renew(section(9, &[("diamond", 4.0)]));
        all.renew(section(3, &[("unicast", 5.0), ("diamond", 6.0)]));
        let expected = section(7, &[("unicast", 5.0), ("diamond", 6.0), ("raw", 3.0)]);
        assert_eq!(all.series, expected.series);
        assert_eq!(all.rounds(), 3);
        // The first rerun is no longer listed, because the second rerun has replaced all its results.
        assert_eq!(
            all.reruns.iter().map(|rerun| &rerun.groups[..]).collect::<Vec<_>>(),
            [["unicast", "diamond"]]
        );
    }
}
