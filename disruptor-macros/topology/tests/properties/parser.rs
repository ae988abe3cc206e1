//! Properties of the parser. It accepts every valid body, and reports an error for every invalid body.

use std::fmt;

use disruptor_topology::{Concern, Finding, MAX_STAGES, parse, parse::MAX_FINDINGS, parse_chains};
use proptest::{collection::vec, prelude::*, sample::select};

/// A sequence of steps, without the brackets of its chain.
#[derive(Clone, Debug)]
pub(crate) struct Tree(Vec<Node>);

/// A step, whose names are numbers.
#[derive(Clone, Debug)]
enum Node {
    Stage(usize),
    Group(Vec<Tree>, bool),
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, node) in self.0.iter().enumerate() {
            f.write_str(if index > 0 { " -> " } else { "" })?;
            match node {
                Node::Stage(number) => write!(f, "s{number}")?,
                Node::Group(branches, comma) => {
                    let branches: Vec<_> = branches.iter().map(ToString::to_string).collect();
                    write!(f, "({}{})", branches.join(", "), if *comma { "," } else { "" })?;
                }
            }
        }
        Ok(())
    }
}

impl Tree {
    /// Returns the stages that an event reaches first, or last.
    fn ends(&self, last: bool) -> Vec<usize> {
        match if last { self.0.last() } else { self.0.first() } {
            Some(Node::Stage(number)) => vec![*number],
            Some(Node::Group(branches, _)) => branches.iter().flat_map(|branch| branch.ends(last)).collect(),
            None => Vec::new(),
        }
    }

    fn arrows(&self) -> Vec<(usize, usize)> {
        let mut arrows = Vec::new();
        for (index, node) in self.0.iter().enumerate() {
            if let Node::Group(branches, _) = node {
                arrows.extend(branches.iter().flat_map(Tree::arrows));
            }
            let Some(next) = self.0.get(index + 1) else { continue };
            for from in Tree(vec![node.clone()]).ends(true) {
                arrows.extend(Tree(vec![next.clone()]).ends(false).into_iter().map(|to| (from, to)));
            }
        }
        arrows
    }

    /// Gives every stage its own number, starting with `next`.
    fn number(&mut self, next: &mut usize) {
        for node in &mut self.0 {
            match node {
                Node::Stage(number) => {
                    *number = *next;
                    *next += 1;
                }
                Node::Group(branches, _) => branches.iter_mut().for_each(|branch| branch.number(next)),
            }
        }
    }
}

/// Generates sequences with nested groups. If names are repeated, there may be cycles.
pub(crate) fn tree(repeated: bool) -> impl Strategy<Value = Tree> {
    let leaf = vec((0..12_usize).prop_map(Node::Stage), 1..3).prop_map(Tree);
    let tree = leaf.prop_recursive(4, 40, 3, |inner| {
        let group =
            (vec(inner, 1..4), any::<bool>()).prop_map(|(branches, comma)| Node::Group(branches, comma));
        let node = prop_oneof![1 => (0..12_usize).prop_map(Node::Stage), 2 => group];
        vec(node, 1..4).prop_map(Tree)
    });
    let numbered = tree.prop_map(move |mut tree| {
        let mut stages = 0;
        if !repeated {
            tree.number(&mut stages);
        }
        (tree, stages)
    });
    numbered.prop_filter_map("too many stages", |(tree, stages)| (stages <= MAX_STAGES).then_some(tree))
}

/// Checks that every location is within the text, and that every finding has messages.
fn check_findings(body: &str, found: &[Finding]) -> Result<(), TestCaseError> {
    prop_assert!(!found.is_empty() && found.len() <= MAX_FINDINGS);
    for finding in found {
        prop_assert!(!finding.concerns.is_empty() && !finding.text.is_empty() && !finding.help.is_empty());
        for concern in &finding.concerns {
            let Concern::Text(range) = concern else { panic!("{concern:?}") };
            prop_assert!(body.get(range.clone()).is_some(), "{range:?} of {body:?}");
        }
    }
    Ok(())
}

/// Generates text that is almost a valid list of chains.
fn almost_a_chain() -> impl Strategy<Value = String> {
    const PIECES: &[&str] = &[
        "<", ">", "->", "(", ")", "[", "]", ",", ";", "+", "a", "b", "x1", "r#fn", "4", "0", "_", "fn", "=>",
        "-", "<-", "|>", "->>", "r#", "é", "→", "@", "\u{301}", "< a", "(b, c)", "[w; 2]",
    ];
    let piece = (select(PIECES).prop_map(str::to_owned), select(vec!["", " ", "\n"]));
    vec(piece.prop_map(|(piece, space)| piece + space), 0..40).prop_map(|pieces| pieces.concat())
}

/// A typo.
#[derive(Clone, Debug)]
enum Typo {
    Delete,
    Insert(&'static str),
    CutOff,
    /// The rest of the text is written twice.
    Again,
}

fn typo() -> impl Strategy<Value = Typo> {
    const SIGNS: &[&str] = &[
        "<", ">", "-", "->", "=>", "(", ")", "[", "]", ",", ";", "+", " ", "\n", "s1", "4", "é", "\u{0}",
        "|", "r#",
    ];
    prop_oneof![
        3 => Just(Typo::Delete),
        4 => select(SIGNS).prop_map(Typo::Insert),
        1 => Just(Typo::CutOff),
        1 => Just(Typo::Again),
    ]
}

/// Nobody writes such chains by hand, but a code generator might.
#[test]
#[ignore = "a stress run"]
fn very_long_and_very_deep_chains_are_reported_as_errors() {
    testkit::within("reading long bodies", read_long_bodies);
}

fn read_long_bodies() {
    let pieces = [
        "<",
        ">",
        "->",
        "(",
        ")",
        "[",
        "]",
        ",",
        ";",
        "+",
        "a",
        " ",
        "-",
        "- >",
        "=> ",
        "a -> ",
        "(a, ",
        "a) -> ",
        "[a; ",
        "< a >",
        "< (",
        "é",
        "< a -> b > ",
        "|",
        "r#",
        "4",
        "4_",
        "a, ",
        "a + ",
        "< a - ",
    ];
    for piece in pieces {
        for (before, after) in [("", ""), ("< ", " >"), ("< a -> (", ") >")] {
            let body = format!("{before}{}{after}", piece.repeat(100_000));
            match parse(&body) {
                Ok(graph) => assert!(!graph.is_empty(), "{piece}"),
                Err(found) => check_findings(&body, &found).expect(piece),
            }
        }
    }
}

proptest! {
    #[test]
    fn chains_parse_back_to_what_was_written(tree in tree(true)) {
        let body = format!("< {tree} >");
        let graph = parse(&body).map_err(|found| TestCaseError::fail(format!("{body}: {found:?}")))?;
        let mut read: Vec<_> = graph
            .edges()
            .map(|(_, from, to)| (graph.name(from).to_owned(), graph.name(to).to_owned()))
            .collect();
        let mut written: Vec<_> =
            tree.arrows().into_iter().map(|(from, to)| (format!("s{from}"), format!("s{to}"))).collect();
        read.sort_unstable();
        written.sort_unstable();
        prop_assert_eq!(read, written, "{}", body);
    }

    #[test]
    fn spaces_do_not_change_the_meaning_of_a_chain(tree in tree(true)) {
        let spread = format!("< {tree} >");
        let dense = spread.replace(' ', "");
        let names = |body: &str| {
            let chains = parse_chains(body).expect(body);
            let chains = chains
                .into_iter()
                .map(|chain| chain.map(&mut |name| name.value.clone(), &mut |count| count.value));
            chains.flat_map(|chain| chain.edges()).collect::<Vec<_>>()
        };
        prop_assert_eq!(names(&dense), names(&spread));
    }

    #[test]
    fn any_text_gives_a_graph_or_errors(body in any::<String>()) {
        match parse(&body) {
            Ok(graph) => prop_assert!(!graph.is_empty()),
            Err(found) => check_findings(&body, &found)?,
        }
    }

    #[test]
    fn text_that_is_almost_a_chain_gives_a_graph_or_errors(
        text in almost_a_chain(),
        times in select(vec![1, 1, 1, 200]),
    ) {
        let body = text.repeat(times);
        match parse(&body) {
            Ok(graph) => prop_assert!(!graph.is_empty()),
            Err(found) => check_findings(&body, &found)?,
        }
    }

    #[test]
    fn any_bytes_give_a_graph_or_errors(bytes in vec(any::<u8>(), 0..300)) {
        let body = String::from_utf8_lossy(&bytes);
        match parse(&body) {
            Ok(graph) => prop_assert!(!graph.is_empty()),
            Err(found) => check_findings(&body, &found)?,
        }
    }

    #[test]
    fn a_chain_with_typing_mistakes_gives_a_graph_or_errors(
        tree in tree(true),
        mistakes in vec((any::<prop::sample::Index>(), typo()), 1..5),
    ) {
        let mut body = format!("< {tree} > < s1 -> [s2; 4] > < s3 + s4 >");
        for (at, mistake) in &mistakes {
            let places: Vec<_> = body.char_indices().map(|(at, _)| at).collect();
            let Some(&place) = places.get(at.index(places.len().max(1))) else { break };
            match mistake {
                Typo::Delete => drop(body.remove(place)),
                Typo::Insert(text) => body.insert_str(place, text),
                Typo::CutOff => body.truncate(place),
                Typo::Again => {
                    let rest = body[place..].to_owned();
                    body.insert_str(place, &rest);
                }
            }
        }
        match parse(&body) {
            Ok(graph) => prop_assert!(!graph.is_empty()),
            Err(found) => check_findings(&body, &found)?,
        }
    }

    #[test]
    fn a_chain_without_one_of_its_brackets_is_an_error(
        tree in tree(true),
        which in any::<prop::sample::Index>(),
    ) {
        let body = format!("< {tree} >");
        let brackets: Vec<_> = body.match_indices(['(', ')']).map(|(at, _)| at).collect();
        // Choose a bracket to remove: a random parenthesis, or the chain's `>` if there are no groups.
        let at = if brackets.is_empty() { body.len() - 1 } else { *which.get(&brackets) };
        let mut broken = body.clone();
        broken.remove(at);
        let found = parse(&broken).expect_err(&broken);
        check_findings(&broken, &found)?;
    }
}
