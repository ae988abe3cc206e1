//! Checks that a comment explains each memory ordering. Clippy does the same for `unsafe`.

use std::fs;

use crate::source::{crates, sources};

const SYNCHRONISING: [&str; 4] = ["Acquire", "Release", "AcqRel", "SeqCst"];

/// Returns whether a line has a comment about an ordering.
fn explains(line: &str) -> bool {
    let comment = line.split_once("//").map_or("", |(_, comment)| comment);
    SYNCHRONISING.iter().chain(&["Relaxed", "airs with", "pair with"]).any(|word| comment.contains(word))
}

/// Returns the numbers of the lines whose ordering lacks a comment. One that synchronises needs it earlier in
/// its function, or in the function's documentation. For `Relaxed`, it may also stand at the field or module.
fn unexplained(source: &str) -> Vec<usize> {
    let lines: Vec<_> = source.lines().map(str::trim).collect();
    let tests = lines.windows(2).position(|pair| {
        pair[0].starts_with("#[cfg(") && pair[0].contains("test") && pair[1].ends_with("mod tests {")
    });
    let lines = &lines[..tests.unwrap_or(lines.len())];
    let is_comment = |line: &str| line.starts_with("//");
    let has = |line: &str, name: &str| !is_comment(line) && line.contains(&format!("Ordering::{name}"));
    let lacks_comment = |at: usize| {
        if !SYNCHRONISING.iter().any(|name| has(lines[at], name)) {
            return has(lines[at], "Relaxed") && !lines.iter().any(|line| explains(line));
        }
        let is_signature = |line: &&str| !is_comment(line) && line.split(' ').any(|word| word == "fn");
        let function = lines[..at].iter().rposition(is_signature).unwrap_or(0);
        let before = lines[..function].iter().rposition(|line| !is_comment(line) && !line.starts_with("#["));
        !lines[before.map_or(0, |line| line + 1)..=at].iter().any(|line| explains(line))
    };
    (0..lines.len()).filter(|at| lacks_comment(*at)).map(|at| at + 1).collect()
}

#[test]
fn every_memory_ordering_has_a_comment() {
    let (mut orderings, mut missing) = (0, String::new());
    for path in crates(&crate::root()).iter().flat_map(|folder| sources(&folder.join("src"))) {
        let inside = path.strip_prefix(crate::root()).expect("it is below").with_extension("");
        if inside.iter().any(|part| part == "tests" || part == "model") {
            continue;
        }
        let source = fs::read_to_string(&path).expect("a source");
        orderings += source.matches("Ordering::Acquire").count();
        missing.extend(unexplained(&source).iter().map(|line| format!("\n{}:{line}", path.display())));
    }
    assert!(orderings > 20, "the sources are elsewhere");
    assert!(missing.is_empty(), "say in a comment what these orderings pair with:{missing}");
}

#[test]
fn a_comment_counts_only_for_its_own_function() {
    let source = "/// Pairs with `b`.
        fn a() {
            word.load(Ordering::Acquire);
        }
        fn b() {
            word.store(1, Ordering::Release);
            count.load(Ordering::Relaxed);
        }";
    assert_eq!(unexplained(source), [6]);
    assert_eq!(unexplained(&source.replace("Pairs with", "Calls")), [3, 6, 7]);
}
