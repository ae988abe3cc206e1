//! Throughput with 2 to 16 threads, and the ratio to the best peer.

use super::ratios::{of_peer, own_beside, shown};
use super::runs::Runs;
use super::throughput::rate;
use super::{Piece, contenders, head, not_measured, paragraph, row};
use crate::chart::{Line, Lines};
use crate::contenders::{LIMIT, is_own};
use crate::figures::Section;
use crate::plan::{CROWDS, Crowd};
use crate::statistics::{best, ratio};
use crate::text::number;

/// A chart and a table for each many-thread shape.
pub(super) fn piece(section: Option<&Section>, runs: &Runs<'_>) -> Piece {
    let Some(section) = section else { return not_measured("threads") };
    let mut piece = Piece::default();
    for crowd in &CROWDS {
        if section.groups().contains(&crowd.name) {
            add(&mut piece, section, crowd, runs);
        }
    }
    piece
}

fn add(piece: &mut Piece, section: &Section, crowd: &Crowd, runs: &Runs<'_>) {
    let of_crowd = || section.series.iter().filter(|series| series.group == crowd.name);
    let contenders = contenders(of_crowd().map(|series| series.contender.as_str()));
    let mut values: Vec<u64> = of_crowd().map(|series| series.value).collect();
    values.dedup();
    let along: Vec<(f64, String)> = values
        .iter()
        .map(|value| (((value + crowd.others) as f64).log2(), (value + crowd.others).to_string()))
        .collect();
    let lines: Vec<Line> = contenders
        .iter()
        .map(|contender| {
            let of_one = of_crowd().filter(|series| series.contender == *contender);
            let points = of_one.filter_map(|series| {
                Some((values.iter().position(|value| *value == series.value)?, best(&series.rounds)?.rate()?))
            });
            Line { contender: (*contender).to_owned(), points: points.collect() }
        })
        .collect();
    let chart = Lines {
        title: crowd.title,
        across: "threads in all",
        up: "M events/s",
        along: &along,
        lines: &lines,
        shown: number,
    };
    piece.show(&format!("threads-{}", crowd.name), crowd.title, chart.svg());
    let run = runs.timed(section.conditions_of(crowd.name));
    paragraph(&mut piece.text, &format!("{}; M events/s ([run](#runs) {run}):", crowd.title));
    piece.text += &head(
        std::iter::once("threads".to_owned())
            .chain(contenders.iter().map(|name| format!("`{name}`")))
            .chain(["against the best peer".to_owned()]),
    );
    for value in values {
        let cells = contenders.iter().map(|contender| {
            let mut found =
                of_crowd().filter(|series| series.value == value && series.contender == *contender);
            found.next().map_or_else(|| "–".to_owned(), |series| rate(&series.rounds))
        });
        let peers = contenders.iter().filter(|peer| !is_own(peer) && **peer != LIMIT);
        let ratios = peers.filter_map(|peer| {
            let own = own_beside(section, crowd.name, value, peer);
            ratio(&own, &of_peer(section, crowd.name, value, peer))
        });
        let lowest = ratios.min_by(|a, b| a.best.total_cmp(&b.best)).map_or_else(
            || "–".to_owned(),
            |ratio| {
                let verdict = if ratio.best >= 1.0 { "✓" } else { "**below**" };
                format!("{} {verdict}", shown(ratio))
            },
        );
        piece.text += &row(std::iter::once((value + crowd.others).to_string()).chain(cells).chain([lowest]));
    }
    piece.text.push('\n');
}
