//! The project's performance targets, and whether the results meet them.

use super::ratios::{of_peer, readings, shown};
use super::{head, row};
use crate::contenders::{DISRUPTOR_RS, LIMIT, LMAX, OWN};
use crate::figures::{Figures, Latency, LatencySeries, Reading, Section};
use crate::plan::{Aim, PING_PONG, THROUGHPUT};
use crate::statistics::{Ratio, median, ratio};
use crate::text::number;

/// The minimum number of rounds for the table to be conclusive.
const ROUNDS: usize = 7;
const MET: &str = "✓";

/// The table of the aims.
pub(super) fn table(figures: &Figures) -> String {
    let mut text = head(
        ["", "against LMAX (Java)", "against disruptor-rs", "against the hand-written loop"]
            .map(str::to_owned),
    );
    for aim in &THROUGHPUT {
        let cell = |peer: &str, wanted: f64| match &figures.throughput {
            None => "not measured".to_owned(),
            Some(section) => throughput(section, aim, peer, wanted),
        };
        text += &row([
            format!("`{}`", aim.shape),
            cell(LMAX, aim.lmax),
            cell(DISRUPTOR_RS, aim.disruptor_rs),
            cell(LIMIT, aim.limit),
        ]);
    }
    for (name, pick) in [("p50", (|it| it.p50) as fn(&Latency) -> f64), ("p99", |it| it.p99)] {
        let cell = |peer: &str, wanted: f64| match &figures.latency {
            None => "not measured".to_owned(),
            Some(section) => ping_pong(&section.series, peer, pick, wanted),
        };
        text += &row([
            format!("`{}` {name}", PING_PONG.shape),
            cell(LMAX, PING_PONG.lmax),
            cell(DISRUPTOR_RS, PING_PONG.disruptor_rs),
            cell(LIMIT, PING_PONG.limit),
        ]);
    }
    let cells = 3 * (THROUGHPUT.len() + 2);
    text += &format!("\n{} of {cells} are met.", text.matches(MET).count());
    let rounds = [
        figures.throughput.as_ref().map(Section::rounds),
        figures.latency.as_ref().map(|it| it.conditions.rounds),
    ];
    if let Some(few) = rounds.into_iter().flatten().filter(|rounds| *rounds < ROUNDS).min() {
        text += &format!(" Fewer than {ROUNDS} rounds ({few}) decide nothing.");
    }
    text.push('\n');
    text += &figures.throughput.as_ref().map_or_else(String::new, missed_by_spinning);
    text
}

/// Compares throughput, with both sides using a yielding wait strategy.
fn throughput(section: &Section, aim: &Aim, peer: &str, wanted: f64) -> String {
    let own = readings(section, aim.shape, 0, OWN);
    let Some(ratio) = ratio(&own, &readings(section, aim.shape, 0, peer)) else {
        return format!("no figure (≥ {})", number(wanted));
    };
    format!("{} (≥ {}) {}", shown(ratio), number(wanted), verdict(is_met(ratio, wanted)))
}

fn is_met(ratio: Ratio, wanted: f64) -> bool {
    ratio.best >= wanted && ratio.median >= wanted / 2.0
}

/// Lists the targets that are met against disruptor-rs with a yielding wait strategy, but missed when it
/// spins. They are shown because disruptor-rs users may choose either strategy.
fn missed_by_spinning(section: &Section) -> String {
    let missed = THROUGHPUT.iter().filter_map(|aim| {
        let own = readings(section, aim.shape, 0, OWN);
        let against = |peer: &[Reading]| ratio(&own, peer);
        let yielding = against(&readings(section, aim.shape, 0, DISRUPTOR_RS))?;
        let better = against(&of_peer(section, aim.shape, 0, DISRUPTOR_RS))?;
        (is_met(yielding, aim.disruptor_rs) && !is_met(better, aim.disruptor_rs))
            .then(|| format!("- `{}`: {} (≥ {})\n", aim.shape, shown(better), number(aim.disruptor_rs)))
    });
    let missed: String = missed.collect();
    if missed.is_empty() {
        return missed;
    }
    format!(
        "\nAgainst the better of disruptor-rs's two waits in each round, these would be missed:\n\n{missed}"
    )
}

fn verdict(met: bool) -> &'static str {
    if met { MET } else { "**missed**" }
}

/// Compares round-trip latencies, using each side's best (lowest) round. Both sides use a yielding wait
/// strategy, because the strategy dominates latency.
fn ping_pong(series: &[LatencySeries], peer: &str, pick: fn(&Latency) -> f64, wanted: f64) -> String {
    let of = |contender: &str| {
        let found = series.iter().find(|series| series.rate.is_none() && series.contender == contender);
        found.map_or_else(Vec::new, |series| series.rounds.iter().map(pick).collect())
    };
    let (own, peer): (Vec<f64>, Vec<f64>) = (of(OWN), of(peer));
    let lowest = |values: &[f64]| values.iter().copied().min_by(f64::total_cmp);
    let (Some(own_best), Some(peer_best)) = (lowest(&own), lowest(&peer)) else {
        return format!("no figure (≤ {})", number(wanted));
    };
    let best = own_best / peer_best;
    let middle = median(own.iter().zip(&peer).map(|(own, peer)| own / peer).collect()).unwrap_or(f64::NAN);
    let met = best <= wanted && middle <= wanted * 2.0;
    format!("{}, median {} (≤ {}) {}", number(best), number(middle), number(wanted), verdict(met))
}
