//! This project's throughput divided by a peer's.

use crate::contenders::{DISRUPTOR_RS, DISRUPTOR_RS_SPIN, OWN, OWN_APART, RTRB};
use crate::figures::{Reading, Section};
use crate::statistics::{Ratio, better};
use crate::text::number;

/// The readings of one contender, with the wait strategy that its name implies.
pub(super) fn readings(section: &Section, group: &str, value: u64, contender: &str) -> Vec<Reading> {
    let mut all = section.series.iter();
    let found = all.find(|series| {
        (series.group.as_str(), series.value, series.contender.as_str()) == (group, value, contender)
    });
    found.map(|series| series.rounds.clone()).unwrap_or_default()
}

/// A peer's readings. For disruptor-rs, each round uses the faster of its two wait strategies.
pub(super) fn of_peer(section: &Section, group: &str, value: u64, peer: &str) -> Vec<Reading> {
    let named = readings(section, group, value, peer);
    if peer == DISRUPTOR_RS {
        better(&named, &readings(section, group, value, DISRUPTOR_RS_SPIN))
    } else {
        named
    }
}

/// This project's readings to compare with a peer's. If the peer uses one queue per producer, these are the
/// readings with one ring per producer.
pub(super) fn own_beside(section: &Section, group: &str, value: u64, peer: &str) -> Vec<Reading> {
    let apart = if peer == RTRB { readings(section, group, value, OWN_APART) } else { Vec::new() };
    if apart.is_empty() { readings(section, group, value, OWN) } else { apart }
}

/// The ratio of the best rounds, and the median of the rounds' ratios.
pub(super) fn shown(ratio: Ratio) -> String {
    let least = |bound| if bound { "> " } else { "" };
    let (best, median) = (number(ratio.best), number(ratio.median));
    format!("{}{best}, median {}{median}", least(ratio.at_least), least(ratio.median_at_least))
}
