//! Writes, reads and compares a pipeline's declaration, which is stored as text in its ring's file.

use disruptor_runtime::__private::{Producers, Topology};
use disruptor_runtime::processes::Layout;

use crate::event::{Shape, Shareable};

/// Returns everything that processes must agree on before they share a ring, one item per line.
pub(crate) fn declaration<E: Shareable>(topology: &Topology, layout: &Layout) -> String {
    let producers = match topology.producers {
        Producers::Single => "one producer",
        Producers::Multi => "several producers",
    };
    let mut lines = vec![format!("ring: {} slots, {producers}", topology.ring)];
    for stage in topology.stages {
        let after: Vec<_> = stage.after.iter().map(|at| topology.stages[*at].name).collect();
        let after = if after.is_empty() { "the producer".to_owned() } else { after.join(", ") };
        let access = if stage.access.is_empty() { "&*".to_owned() } else { stage.access.join(", ") };
        lines.push(format!("stage {} x{}: after {after}, with ({access})", stage.name, stage.workers));
    }
    lines.extend_from_slice(Shape::of::<E>().lines());
    lines.push(format!("memory: {layout:?}"));
    lines.join("\n")
}

/// Returns the first lines in which two declarations differ. If an event or a field has the same type but a
/// different layout, returns the lines of the inner field that causes the difference.
pub(crate) fn difference(there: &str, here: &str) -> Option<(String, String)> {
    let lines = |text| str::lines(text).chain(["nothing more"]);
    let mut lines = lines(there).zip(lines(here)).skip_while(|(there, here)| there == here);
    // The lines are `event: …`, "field `a`: …", "field `a.b`: …".
    let path = |line: &str| match line.strip_prefix("field `") {
        Some(field) => field.split('`').next().map(|field| format!(".{field}.")),
        None => line.starts_with("event: ").then(|| ".".to_owned()),
    };
    let type_of = |line: &str| line.split(',').next().map(str::to_owned);
    let mut found = lines.next()?;
    for (there, here) in lines {
        if type_of(found.0) != type_of(found.1) {
            break;
        }
        let is_inside =
            path(found.0).zip(path(there)).is_some_and(|(outer, inner)| inner.starts_with(&outer));
        if !is_inside {
            break;
        }
        if there != here {
            found = (there, here);
        }
    }
    Some((found.0.to_owned(), found.1.to_owned()))
}

/// Returns the stages in a ring's text, each with the number of its workers.
pub(crate) fn stages(text: &str) -> impl Iterator<Item = (&str, usize)> {
    text.lines().filter_map(|line| {
        let (stage, _) = line.strip_prefix("stage ")?.split_once(": ")?;
        let (name, workers) = stage.split_once(" x")?;
        Some((name, workers.parse().ok()?))
    })
}

/// Looks up a stage in a ring's declaration text, and returns its upstream stages or `the producer`.
pub(crate) fn upstreams<'a>(text: &'a str, stage: &str) -> impl Iterator<Item = &'a str> {
    let begin = format!("stage {stage} x");
    let line =
        text.lines().find_map(|line| line.strip_prefix(&begin)?.split_once(": after ")).unwrap_or_default();
    line.1.split(", with (").next().unwrap_or_default().split(", ")
}
