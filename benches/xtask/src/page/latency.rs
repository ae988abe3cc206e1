//! Latencies: round trips, and events under load.

use super::runs::Runs;
use super::{Piece, head, not_measured, paragraph, row};
use crate::chart::{Line, Lines};
use crate::figures::{Latency, LatencySection, LatencySeries};
use crate::statistics::median;
use crate::text::{number, thousands, time};

const PERCENTILES: [&str; 6] = ["p50", "p90", "p99", "p99.9", "p99.99", "max"];

fn values(latency: &Latency) -> [f64; 6] {
    [latency.p50, latency.p90, latency.p99, latency.p999, latency.p9999, latency.max]
}

/// The page fragments `ping-pong`, for round trips, and `load`, for latency under load.
pub(super) fn pieces(section: Option<&LatencySection>, runs: &Runs<'_>) -> [(&'static str, Piece); 2] {
    let (mut ping_pong, mut load) = (not_measured("latency"), not_measured("latency"));
    if let Some(section) = section {
        let run = runs.timed(&section.conditions);
        let (loads, trips): (Vec<_>, Vec<_>) =
            section.series.iter().partition(|series| series.rate.is_some());
        if !trips.is_empty() {
            ping_pong = Piece::default();
            add(&mut ping_pong, "latency-ping-pong", "Ping-pong: there and back", &trips, &run);
        }
        if !loads.is_empty() {
            load = Piece::default();
            paragraph(&mut load.text, &base(section));
        }
        for of_rate in loads.chunk_by(|a, b| a.rate == b.rate) {
            let (percent, rate) = (of_rate[0].percent.unwrap_or(0), of_rate[0].rate.unwrap_or(0.0));
            let title = format!("Load: {} events/s, {percent} %", thousands(rate as i64));
            add(&mut load, &format!("latency-load-{percent}"), &title, of_rate, &run);
        }
    }
    [("ping-pong", ping_pong), ("load", load)]
}

/// The rate that the loads are percentages of.
fn base(section: &LatencySection) -> String {
    let base = number(section.base);
    match section.base_of.as_str() {
        "" => format!("100 % is {base} M events/s, as this is a quick run."),
        slowest => {
            format!("100 % is {base} M events/s: the `unicast` of `{slowest}`, the slowest contender.")
        }
    }
}

fn add(piece: &mut Piece, name: &str, title: &str, series: &[&LatencySeries], run: &str) {
    let along: Vec<(f64, String)> =
        PERCENTILES.iter().enumerate().map(|(place, name)| (place as f64, (*name).to_owned())).collect();
    let lines: Vec<Line> = series
        .iter()
        .filter_map(|series| {
            let points = lowest(&series.rounds)?.into_iter().enumerate().collect();
            Some(Line { contender: series.contender.clone(), points })
        })
        .collect();
    let chart = Lines {
        title,
        across: "percentile",
        up: "latency, lowest of the rounds",
        shown: time,
        along: &along,
        lines: &lines,
    };
    piece.show(name, title, chart.svg());
    paragraph(&mut piece.text, &format!("{title}; lowest of the rounds ([run](#runs) {run}):"));
    piece.text += &head(
        std::iter::once(String::new())
            .chain(PERCENTILES.iter().map(|name| (*name).to_owned()))
            .chain(["p50, median".to_owned(), "p99, median".to_owned()]),
    );
    for series in series {
        let cells = match lowest(&series.rounds) {
            Some(lowest) => lowest
                .into_iter()
                .map(time)
                .chain([middle(series, |it| it.p50), middle(series, |it| it.p99)])
                .collect(),
            None => vec!["–".to_owned(); PERCENTILES.len() + 2],
        };
        piece.text += &row(std::iter::once(format!("`{}`", series.contender)).chain(cells));
    }
    piece.text.push('\n');
}

/// The lowest value of each percentile.
fn lowest(rounds: &[Latency]) -> Option<[f64; 6]> {
    rounds.iter().map(values).reduce(|a, b| std::array::from_fn(|place| a[place].min(b[place])))
}

fn middle(series: &LatencySeries, pick: fn(&Latency) -> f64) -> String {
    median(series.rounds.iter().map(pick).collect()).map_or_else(|| "–".to_owned(), time)
}
