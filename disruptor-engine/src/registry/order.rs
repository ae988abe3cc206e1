//! The order of named consumers, in the same notation as in `disruptor!`.

use disruptor_topology::{Finding, check, parse};

use crate::Error;

/// Returns each consumer with the consumers directly upstream.
pub(super) fn read(order: &str) -> Result<Vec<(String, Vec<String>)>, Error> {
    let wrong = |findings: Vec<Finding>| {
        let line = |finding: &Finding| format!("{}\nhelp: {}", finding.text, finding.help);
        let problems = findings.iter().map(line).collect::<Vec<_>>().join("\n");
        Error::Order { order: order.to_owned(), problems }
    };
    let graph = parse(order).map_err(wrong)?;
    let plan = check(&graph).map_err(wrong)?;
    let named = |stage| graph.name(stage).to_owned();
    Ok(plan
        .order()
        .iter()
        .map(|stage| (named(*stage), plan.upstreams(*stage).iter().map(|before| named(*before)).collect()))
        .collect())
}
