//! Tests the string parser against the table of chains that it must treat the same way as the macro.

use disruptor_topology::{Concern, parse};

include!("../data/arrow_bodies.rs");

/// Returns the names and arrows of a body in the notation of the table.
fn names_and_arrows(body: &str) -> String {
    let graph = parse(body).unwrap_or_else(|found| panic!("`{body}`: {found:#?}"));
    let names: Vec<_> = graph.stages().map(|stage| graph.name(stage)).collect();
    let arrows = graph.edges().map(|(_, from, to)| format!(" {}->{}", graph.name(from), graph.name(to)));
    format!("{} |{}", names.join(" "), arrows.collect::<String>())
}

#[test]
fn the_parser_matches_the_shared_table_of_chains() {
    for (body, expected) in ARROW_BODIES {
        match expected {
            Means(expected) => assert_eq!(names_and_arrows(body), *expected, "`{body}`"),
            Refused(expected) => {
                let found = parse(body).expect_err(body);
                let shown: Vec<_> = found
                    .iter()
                    .map(|finding| match &finding.concerns[..] {
                        [Concern::Text(range), ..] => (&body[range.clone()], finding.text.as_str()),
                        other => panic!("{other:?}"),
                    })
                    .collect();
                assert_eq!(shown, *expected, "`{body}`");
            }
        }
    }
}
