//! What Mermaid and DOT share: the nodes, the arrows, and the order in which they are written.

use std::fmt;

use super::{Drawing, plain};

/// A node of a flowchart. `Display` writes its identifier.
#[derive(Clone, Copy)]
pub(super) enum Node {
    Producer,
    Stage(usize),
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Producer => f.write_str("producer"),
            Self::Stage(index) => write!(f, "s{index}"),
        }
    }
}

/// A language for flowcharts. Labels contain no control characters. The writer escapes everything else.
pub(super) trait Writer {
    /// Begins the drawing.
    fn open(&mut self, title: Option<&str>);
    /// Adds a node with a label of these lines.
    fn node(&mut self, node: Node, label: &[&str]);
    /// Adds an arrow in the direction in which events flow.
    fn edge(&mut self, from: Node, to: Node);
    /// Adds an arrow from a stage back to the producer that it gates.
    fn gate(&mut self, from: Node, label: &str);
    /// Ends the drawing and returns it, without a newline at its end.
    fn close(self) -> String;
}

/// Writes the producer, the stages, the arrows between them, and the arrows from the stages that gate the
/// producer.
pub(super) fn write(drawing: &Drawing<'_>, mut writer: impl Writer) -> String {
    let name = drawing.pipeline.map(|it| plain(it.name));
    writer.open(name.as_deref().filter(|name| !name.is_empty()));
    match &drawing.pipeline {
        Some(it) => {
            writer.node(Node::Producer, &[it.producers(), &format!("ring of {}", it.ring)]);
        }
        None => writer.node(Node::Producer, &["producer"]),
    }
    for (index, row) in drawing.rows.iter().enumerate() {
        let access = row.access.join(", ");
        let unit = row.unit();
        let label = [unit.as_str(), &access];
        writer.node(Node::Stage(index), if access.is_empty() { &label[..1] } else { &label });
    }
    for (index, row) in drawing.rows.iter().enumerate() {
        if row.after.is_empty() {
            writer.edge(Node::Producer, Node::Stage(index));
        }
        for &upstream in &row.after {
            writer.edge(Node::Stage(upstream), Node::Stage(index));
        }
    }
    for (index, _) in drawing.rows.iter().enumerate().filter(|(_, row)| row.gates) {
        writer.gate(Node::Stage(index), "holds back");
    }
    writer.close()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::draw::tests::ORDERS;

    /// Records each call.
    #[derive(Default)]
    struct Recorder(Vec<String>);

    impl Writer for Recorder {
        fn open(&mut self, title: Option<&str>) {
            self.0.push(format!("title {title:?}"));
        }

        fn node(&mut self, node: Node, label: &[&str]) {
            self.0.push(format!("{node} {label:?}"));
        }

        fn edge(&mut self, from: Node, to: Node) {
            self.0.push(format!("{from} to {to}"));
        }

        fn gate(&mut self, from: Node, label: &str) {
            self.0.push(format!("{from} {label}"));
        }

        fn close(self) -> String {
            self.0.join("\n")
        }
    }

    #[test]
    fn nodes_come_before_the_arrows_between_them() {
        let expected = "\
title Some(\"orders\")
producer [\"several producers\", \"ring of 65536\"]
s0 [\"unmarshal\", \"&raw, &mut order\"]
s1 [\"business\"]
s2 [\"journal\"]
producer to s0
s0 to s1
s2 to s1
producer to s2
s1 holds back";
        assert_eq!(write(&Drawing::from(&ORDERS), Recorder::default()), expected);
        let untitled = Drawing { pipeline: None, rows: Vec::new() };
        assert_eq!(write(&untitled, Recorder::default()), "title None\nproducer [\"producer\"]");
    }
}
