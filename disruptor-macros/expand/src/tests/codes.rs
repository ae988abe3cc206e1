//! Checks that every `disruptor_topology` error that a declaration can trigger appears in a `tests/ui` file.

use std::fs;
use std::path::Path;

use disruptor_topology::Code;

/// Returns a message fragment that is unique to this error, or `None` if no declaration can trigger the
/// error.
fn message(code: Code) -> Option<&'static str> {
    Some(match code {
        Code::TooManyStages => "and at most 64 are supported",
        Code::Unreachable => "is declared but in no chain",
        Code::SelfLoop => "waits on itself",
        Code::Cycle => "wait on each other in a cycle",
        Code::SelfConflict => "more than once: `&mut order` and `&order`",
        Code::Conflict => "may run at the same time",
        Code::UnwrittenRead => "and no stage writes it",
        Code::ExpectedChain => "this is outside of a chain",
        Code::EmptyChain => "this chain has no stage",
        Code::UnclosedChain => "this chain is not closed",
        Code::EmptyGroup => "this group has no stage",
        Code::TooDeep => "groups are nested more than",
        Code::TooLong => "the body names stages more than",
        Code::WrongArrow => "is not an arrow",
        Code::MissingArrow => "an arrow is missing before",
        Code::MissingStage => "there is no stage",
        Code::StrayComma => "side by side need parentheses",
        Code::Unexpected => "has no place in a chain",
        Code::BadName => "is a keyword and",
        Code::BadCount => "a whole number above zero",
        // The macro has its own message for a declaration without a chain. Two stages can't have one name,
        // because chains refer to stages by name. rustc itself reports unclosed groups.
        Code::EmptyTopology | Code::DuplicateStage | Code::UnclosedGroup => return None,
        other => panic!("`{other}` needs a message here, and a test in tests/ui that shows it"),
    })
}

/// Returns the errors that rustc shows for all files in `tests/ui`.
fn ui_errors() -> String {
    let ui = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/ui");
    let mut shown = String::new();
    for folder in fs::read_dir(ui).expect("the tests that must not compile") {
        let Ok(files) = fs::read_dir(folder.expect("an entry").path()) else { continue };
        for file in files {
            let path = file.expect("a file").path();
            if path.extension().is_some_and(|extension| extension == "stderr") {
                shown += &fs::read_to_string(path).expect("a readable file");
            }
        }
    }
    shown
}

#[test]
fn a_ui_test_shows_every_topology_error() {
    let shown = ui_errors();
    for code in Code::ALL {
        if let Some(message) = message(*code) {
            assert!(shown.contains(message), "no test in tests/ui shows `{code}`: {message}");
        }
    }
}
