//! The cost of an event along each dimension.

use super::runs::Runs;
use super::{Piece, contenders, head, not_measured, paragraph, row};
use crate::chart::{Line, Lines};
use crate::figures::{Reading, Section};
use crate::plan::{Dimension, GROWTH};
use crate::statistics::best;
use crate::text::{number, thousands};

/// One page fragment per dimension, keyed by the dimension's name.
pub(super) fn pieces(section: Option<&Section>, runs: &Runs<'_>) -> Vec<(&'static str, Piece)> {
    let piece = |dimension: &Dimension| match section {
        Some(section) if section.groups().contains(&dimension.name) => one(section, dimension, runs),
        _ => not_measured("growth"),
    };
    GROWTH.iter().map(|dimension| (dimension.name, piece(dimension))).collect()
}

fn one(section: &Section, dimension: &Dimension, runs: &Runs<'_>) -> Piece {
    let mut piece = Piece::default();
    let of_it = || section.series.iter().filter(|series| series.group == dimension.name);
    let contenders = contenders(of_it().map(|series| series.contender.as_str()));
    let mut values: Vec<u64> = of_it().map(|series| series.value).collect();
    values.dedup();
    let along: Vec<(f64, String)> =
        values.iter().map(|value| ((*value as f64).log2(), label(dimension, *value))).collect();
    let lines: Vec<Line> = contenders
        .iter()
        .map(|contender| {
            let of_one = of_it().filter(|series| series.contender == *contender);
            let points = of_one.filter_map(|series| {
                let place = values.iter().position(|value| *value == series.value)?;
                Some((place, cost(best(&series.rounds)?.rate()?)))
            });
            Line { contender: (*contender).to_owned(), points: points.collect() }
        })
        .collect();
    let chart = Lines {
        title: dimension.title,
        across: dimension.label,
        up: "ns per event, best of the rounds",
        along: &along,
        lines: &lines,
        shown: number,
    };
    piece.show(&format!("growth-{}", dimension.name), dimension.title, chart.svg());
    let run = runs.timed(section.conditions_of(dimension.name));
    paragraph(&mut piece.text, &format!("ns per event ([run](#runs) {run}):"));
    piece.text += &head(
        std::iter::once(dimension.label.to_owned()).chain(contenders.iter().map(|name| format!("`{name}`"))),
    );
    for value in values {
        let cells = contenders.iter().map(|contender| {
            let mut found = of_it().filter(|series| series.value == value && series.contender == *contender);
            found.next().map_or_else(
                || "–".to_owned(),
                |series| match best(&series.rounds) {
                    Some(Reading::Rate(rate)) => number(cost(rate)),
                    Some(Reading::Below(bound)) => format!("above {}", number(cost(bound))),
                    _ => "wrong".to_owned(),
                },
            )
        });
        piece.text += &row(std::iter::once(label(dimension, value)).chain(cells));
    }
    piece
}

/// Nanoseconds per event, from M events/s.
fn cost(rate: f64) -> f64 {
    1e3 / rate
}

fn label(dimension: &Dimension, value: u64) -> String {
    if dimension.name == "ring" && value.is_power_of_two() {
        return match value {
            1..1024 => value.to_string(),
            1024..1_048_576 => format!("{} Ki", value / 1024),
            _ => format!("{} Mi", value / 1_048_576),
        };
    }
    thousands(value as i64)
}
