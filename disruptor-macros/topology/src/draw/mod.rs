//! Drawings of a topology: as text, for Mermaid and for Graphviz.

mod dot;
mod flow;
mod mermaid;
mod shape;
mod text;

use std::borrow::Cow;
use std::fmt;

use crate::{
    blueprint::{Producers, Topology},
    graph::Graph,
    plan::Plan,
};

/// A drawing of a [`Topology`], or of a [`Graph`] with its [`Plan`].
///
/// ```
/// use disruptor_topology::{Drawing, check, parse};
///
/// let graph = parse("< journal -> (replicate, unmarshal) -> business >").unwrap();
/// let plan = check(&graph).unwrap();
/// let expected = "\
/// 4 stages
///   producer -> journal -> (replicate, unmarshal) -> business
///   journal      waits on the producer
///   replicate    waits on journal
///   unmarshal    waits on journal
///   business     waits on replicate and unmarshal; holds back the producer";
/// assert_eq!(Drawing::from_plan(&graph, &plan).text(), expected);
/// ```
#[derive(Clone, Debug)]
pub struct Drawing<'a> {
    pipeline: Option<Pipeline<'a>>,
    rows: Vec<Row<'a>>,
}

/// The title of a drawing: facts about the whole pipeline.
#[derive(Clone, Copy, Debug)]
struct Pipeline<'a> {
    name: &'a str,
    ring: usize,
    producers: Producers,
}

/// One stage.
#[derive(Clone, Debug)]
struct Row<'a> {
    name: Cow<'a, str>,
    /// The rows that it waits on, sorted. The list is empty if it waits on the producer.
    after: Vec<usize>,
    gates: bool,
    access: Vec<Cow<'a, str>>,
    workers: usize,
}

impl<'a> Drawing<'a> {
    /// Creates a drawing of the stages. [`of_pipeline`](Self::of_pipeline) adds a title.
    ///
    /// # Panics
    /// If the plan belongs to another graph.
    #[must_use]
    pub fn from_plan(graph: &'a Graph, plan: &Plan) -> Self {
        let row = |stage| Row {
            name: plain(graph.name(stage)),
            after: plan.upstreams(stage).iter().map(|upstream| upstream.index()).collect(),
            gates: plan.gates().contains(&stage),
            access: graph.accesses(stage).map(|(_, access)| Cow::Owned(access.to_string())).collect(),
            workers: graph.workers(stage),
        };
        Self { pipeline: None, rows: graph.stages().map(row).collect() }
    }

    /// Adds a title with the pipeline's name, the number of slots in its ring, and its kind of producers.
    #[must_use]
    pub fn of_pipeline(self, name: &'a str, ring: usize, producers: Producers) -> Self {
        Self { pipeline: Some(Pipeline { name, ring, producers }), ..self }
    }

    /// Omits everything except the order: access lists, and which stages gate the producer.
    #[must_use]
    pub fn order_only(mut self) -> Self {
        for row in &mut self.rows {
            (row.gates, row.access) = (false, Vec::new());
        }
        self
    }

    /// Draws the graph as text for a terminal. The output has the title, the shape, and one line per stage.
    /// Each stage's line lists its upstream stages, and says whether it gates the producer. The stages are
    /// sorted into layers by their longest path from the producer.
    ///
    /// The shape shows the order of the stages. It is a single chain such as `a -> (b, c) -> d` if one chain
    /// can express the order. Otherwise it is the output of [`chains`](Self::chains).
    #[must_use]
    pub fn text(&self) -> String {
        text::write(self)
    }

    /// Draws a Mermaid flowchart.
    #[must_use]
    pub fn mermaid(&self) -> String {
        flow::write(self, mermaid::Mermaid::default())
    }

    /// Draws a directed graph in Graphviz' language, DOT.
    #[must_use]
    pub fn dot(&self) -> String {
        flow::write(self, dot::Dot::default())
    }

    /// Returns chains that declare this order, as in `< (a, b) -> d > < b -> e >`.
    ///
    /// If all names are identifiers, [`parse`](crate::parse()) turns the result back into a graph with
    /// exactly the same upstream stages.
    #[must_use]
    pub fn chains(&self) -> String {
        let chains = shape::chains(&self.rows);
        chains.iter().map(|chain| format!("< {chain} >")).collect::<Vec<_>>().join(" ")
    }
}

impl<'a> From<&'a Topology> for Drawing<'a> {
    /// Ignores indices outside of [`Topology::stages`].
    fn from(topology: &'a Topology) -> Self {
        let known = |index: &usize| *index < topology.stages.len();
        let rows = topology.stages.iter().map(|stage| {
            let mut after: Vec<_> = stage.after.iter().copied().filter(known).collect();
            after.sort_unstable();
            after.dedup();
            let access = stage.access.iter().map(|access| plain(access)).collect();
            Row { name: plain(stage.name), after, gates: stage.gates, access, workers: stage.workers }
        });
        Self { pipeline: None, rows: rows.collect() }.of_pipeline(
            topology.name,
            topology.ring,
            topology.producers,
        )
    }
}

impl Row<'_> {
    /// Returns the stage in the syntax of a chain: `risk`, or `[work; 4]`.
    fn unit(&self) -> String {
        if self.workers == 1 { self.name.to_string() } else { format!("[{}; {}]", self.name, self.workers) }
    }
}

impl Pipeline<'_> {
    /// Returns `single producer` or `several producers`.
    fn producers(&self) -> &'static str {
        match self.producers {
            Producers::Single => "single producer",
            Producers::Multi => "several producers",
        }
    }
}

/// Escapes control characters, so that the text stays on one line.
fn plain(text: &str) -> Cow<'_, str> {
    if !text.contains(char::is_control) {
        return Cow::Borrowed(text);
    }
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    Cow::Owned(text.chars().map(escape).collect())
}

impl Topology {
    /// Draws the topology as text for a terminal; see [`Drawing::text`].
    #[must_use]
    pub fn to_text(&self) -> String {
        Drawing::from(self).text()
    }

    /// Draws the topology as a Mermaid flowchart; see [`Drawing::mermaid`].
    #[must_use]
    pub fn to_mermaid(&self) -> String {
        Drawing::from(self).mermaid()
    }

    /// Draws the topology in Graphviz' language, DOT; see [`Drawing::dot`].
    #[must_use]
    pub fn to_dot(&self) -> String {
        Drawing::from(self).dot()
    }
}

impl fmt::Display for Topology {
    /// Writes the text of [`Topology::to_text`].
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        access::{Access, Target},
        blueprint::StageRow,
        check, parse,
    };

    /// The pipeline that the tests of all drawings use.
    pub(super) const ORDERS: Topology = Topology {
        name: "orders",
        ring: 1 << 16,
        producers: Producers::Multi,
        stages: &[
            StageRow {
                name: "unmarshal",
                after: &[],
                gates: false,
                access: &["&raw", "&mut order"],
                workers: 1,
            },
            StageRow { name: "business", after: &[0, 2], gates: true, access: &[], workers: 1 },
            StageRow { name: "journal", after: &[], gates: false, access: &[], workers: 1 },
        ],
    };

    #[test]
    fn a_plan_and_its_blueprint_draw_the_same() {
        let mut graph = parse("< (unmarshal, journal) -> business >").unwrap();
        let unmarshal = graph.stage_named("unmarshal").unwrap();
        graph.add_access(unmarshal, Access::read(Target::Field("raw".into())));
        graph.add_access(unmarshal, Access::write(Target::Field("order".into())));
        let plan = check(&graph).unwrap();
        let drawing = Drawing::from_plan(&graph, &plan).of_pipeline("orders", 1 << 16, Producers::Multi);
        // Compare only the text drawings. The two topologies number their stages differently, and Mermaid and
        // DOT output would show those numbers.
        assert_eq!(drawing.text(), ORDERS.to_text());
    }

    #[test]
    fn order_can_be_drawn_alone() {
        let text = Drawing::from(&ORDERS).order_only().text();
        assert!(
            text.contains("unmarshal    waits on") && !text.contains("holds back") && !text.contains('&'),
            "{text}"
        );
    }

    #[test]
    fn a_graph_is_drawn_with_its_workers() {
        let graph = parse("< a -> [work; 4] >").unwrap();
        let plan = check(&graph).unwrap();
        let drawing = Drawing::from_plan(&graph, &plan);
        assert_eq!(drawing.chains(), "< a -> [work; 4] >");
        assert!(drawing.text().contains("[work; 4]    waits on a"), "{}", drawing.text());
    }

    #[test]
    fn a_blueprint_is_displayed_as_text() {
        assert_eq!(ORDERS.to_string(), ORDERS.to_text());
    }

    #[test]
    fn a_broken_blueprint_is_drawn_as_far_as_it_goes() {
        const BROKEN: Topology = Topology {
            stages: &[
                StageRow { name: "a\nb", after: &[1, 9, 1], gates: false, access: &[], workers: 1 },
                StageRow { name: "c", after: &[0], gates: false, access: &[], workers: 1 },
            ],
            ..ORDERS
        };
        let drawing = Drawing::from(&BROKEN);
        assert_eq!(drawing.chains(), r"< c -> a\nb -> c >");
        assert!(drawing.text().contains(r"a\nb    waits on c"));
    }
}
