//! The order of named consumers, in the same notation as in `disruptor!`.

use disruptor_topology::{Finding, check, parse};

use crate::Error;

/// Parses and checks an order, such as `< a -> b >`. Returns each consumer's name, with the names of those
/// directly upstream. A consumer comes after its upstream consumers in the result.
pub(super) fn read(order: &str) -> Result<Vec<(String, Vec<String>)>, Error> {
    let graph = parse(order).map_err(|findings| wrong_order(order, &findings))?;
    let plan = check(&graph).map_err(|findings| wrong_order(order, &findings))?;
    let mut consumers = Vec::with_capacity(plan.order().len());
    for &stage in plan.order() {
        let name = graph.name(stage).to_owned();
        let upstream = plan.upstreams(stage).iter().map(|&before| graph.name(before).to_owned()).collect();
        consumers.push((name, upstream));
    }
    Ok(consumers)
}

/// Returns an error that lists the problems of an order, each with its help.
fn wrong_order(order: &str, findings: &[Finding]) -> Error {
    let lines: Vec<_> =
        findings.iter().map(|finding| format!("{}\nhelp: {}", finding.text, finding.help)).collect();
    Error::Order { order: order.to_owned(), problems: lines.join("\n") }
}
