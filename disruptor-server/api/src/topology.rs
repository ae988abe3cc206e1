//! The stages of a pipeline and their order, as data and as drawings.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

/// The stages of a pipeline and their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
pub struct Topology {
    /// The pipeline's name.
    pub name: String,
    /// The order of the stages, in the arrow syntax of `disruptor!`.
    #[cfg_attr(feature = "describe", schema(example = "< journal -> check -> notify >"))]
    pub flow: String,
    /// The stages, upstream first.
    pub stages: Vec<TopologyStage>,
    /// A drawing for a terminal.
    pub text: String,
    /// A Mermaid flowchart.
    pub mermaid: String,
    /// A graph in Graphviz's DOT language.
    pub dot: String,
}

/// A stage and its dependencies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
pub struct TopologyStage {
    /// The stage's name.
    pub name: String,
    /// The kind of the stage, such as `filter`.
    pub kind: String,
    /// Its direct upstream stages.
    pub after: Vec<String>,
}

impl Topology {
    /// Draws the stages as SVG: a column for each step, and an arrow from each stage to its downstream
    /// stages.
    #[must_use]
    pub fn svg(&self) -> String {
        const WIDTH: usize = 150;
        const HEIGHT: usize = 44;
        const GAP: usize = 60;
        const ROW: usize = 64;
        let mut places: Vec<(usize, usize)> = Vec::new();
        let mut rows = Vec::new();
        let index = |name: &String| self.stages.iter().position(|stage| stage.name == *name).unwrap_or(0);
        for stage in &self.stages {
            let column = stage.after.iter().map(|before| places[index(before)].0 + 1).max().unwrap_or(0);
            if rows.len() <= column {
                rows.push(0);
            }
            places.push((column, rows[column]));
            rows[column] += 1;
        }
        let most = rows.iter().copied().max().unwrap_or(0);
        let x = |column: usize| 10 + column * (WIDTH + GAP);
        // Columns are centred.
        let y = |(column, row): (usize, usize)| 10 + row * ROW + (most - rows[column]) * ROW / 2;
        let (width, height) = (x(rows.len()) - GAP + 10, 20 + most * ROW - (ROW - HEIGHT));
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
             height=\"{height}\" font-family=\"sans-serif\" \
             font-size=\"13\">\n<title>{}</title>\n<defs><marker \
             id=\"end\" viewBox=\"0 0 8 8\" refX=\"8\" refY=\"4\" markerWidth=\"8\" markerHeight=\"8\" \
             orient=\"auto\"><path d=\"M0 0L8 4L0 8z\" fill=\"#567\"/></marker></defs>\n",
            escape(&self.name)
        );
        for (stage, place) in self.stages.iter().zip(&places) {
            for before in &stage.after {
                let from = places[index(before)];
                let (left, right) = (x(from.0) + WIDTH, x(place.0));
                let (start, end) = (y(from) + HEIGHT / 2, y(*place) + HEIGHT / 2);
                let (bend, until) = (left + GAP / 2, right - GAP / 2);
                // Writing to a `String` never fails.
                let _ = writeln!(
                    svg,
                    "<path d=\"M{left} {start}C{bend} {start} {until} {end} {right} {end}\" fill=\"none\" \
                     stroke=\"#567\" marker-end=\"url(#end)\"/>"
                );
            }
        }
        for (stage, place) in self.stages.iter().zip(&places) {
            let (left, top) = (x(place.0), y(*place));
            let (middle, name, kind) = (left + WIDTH / 2, escape(&stage.name), escape(&stage.kind));
            let _ = writeln!(
                svg,
                "<rect x=\"{left}\" y=\"{top}\" width=\"{WIDTH}\" height=\"{HEIGHT}\" rx=\"6\" \
                fill=\"#eef3f8\" \
                 stroke=\"#567\"/>\n<text x=\"{middle}\" y=\"{}\" text-anchor=\"middle\" \
                 fill=\"#123\">{name}</text>\n\
                 <text x=\"{middle}\" y=\"{}\" text-anchor=\"middle\" fill=\"#567\" \
                 font-size=\"11\">{kind}</text>",
                top + 19,
                top + 35
            );
        }
        svg + "</svg>\n"
    }
}

/// Escapes a string for XML.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
