//! Compares the documentation of the language with the code: settings, options and errors.

use std::fs;
use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};

use super::errors;
use disruptor_syntax::settings::{OPTIONS, Row, SETTINGS, WAITS, WAITS_WITH_FIELDS};

const LANGUAGE: &str = include_str!("../../../../docs/reference/language.md");

/// The tables in the documentation of `disruptor!`.
const TABLES: &str = include_str!("../../../../src/settings.md");

/// The file that documents the settings and options for editors. It must contain the same texts as the
/// tables.
const WORDS: &str = include_str!("../../../../src/__private/words.rs");

#[test]
fn every_setting_and_option_has_its_row_in_the_language_reference() {
    for Row { name, doc, default, example, .. } in SETTINGS.iter().chain(OPTIONS) {
        let cells = [format!("`{name}`"), (*doc).to_owned(), (*default).to_owned(), format!("`{example}`")];
        let row = format!("| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
        for (file, text) in [("docs/reference/language.md", LANGUAGE), ("src/settings.md", TABLES)] {
            assert!(text.lines().any(|line| line == row), "{file} should have the line\n{row}");
        }
    }
}

#[test]
fn an_editor_explains_every_setting_and_option_in_the_same_words() {
    let text = WORDS.replace("///", " ");
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for (module, table) in [("settings", SETTINGS), ("options", OPTIONS)] {
        let start = text.find(&format!("pub mod {module} {{")).expect("a module for each table");
        let words = &text[start..start + text[start..].find(" }").expect("an end")];
        assert_eq!(words.matches("pub const ").count(), table.len(), "words of {module}");
        for Row { name, doc, default, example, .. } in table {
            let (first, rest) = doc.split_at(1);
            let first = first.to_uppercase();
            let word = format!(
                "{first}{rest}. Default: {default}. Example: `{example}` pub const {name}: Word = Word;"
            );
            assert!(words.contains(&word), "src/__private/words.rs should have, in `{module}`:\n{word}");
        }
    }
}

#[test]
fn every_wait_strategy_is_in_all_lists_and_pages() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |file: &str| fs::read_to_string(root.join(file)).expect("a file of the project");
    let mut found = 0;
    for file in fs::read_dir(root.join("disruptor-runtime/src/wait")).expect("a folder of the project") {
        let text = fs::read_to_string(file.expect("a file").path()).unwrap_or_default();
        let implemented = text.lines().filter(|line| line.starts_with("impl"));
        let names = implemented.filter_map(|line| line.split_once(" Wait for ")?.1.split(['<', ' ']).next());
        for name in names.filter(|name| text.contains(&format!("pub struct {name}"))) {
            found += 1;
            assert!(WAITS.contains(&name), "`WAITS` in disruptor-macros/syntax/src/settings.rs lacks {name}");
            let (quoted, has_fields) = (format!("`{name}`"), WAITS_WITH_FIELDS.contains(&name));
            for (file, part) in [
                ("disruptor-runtime/src/wait/mod.rs", &*quoted),
                ("disruptor-runtime/src/stage/diagnostics.rs", &*quoted),
                ("disruptor-runtime/src/lib.rs", name),
                ("src/__private/words.rs", name),
                ("docs/library/waits.md", &*quoted),
            ] {
                assert!(read(file).contains(part), "{file} should name {part}");
            }
            let as_value = format!("pub const {name}: ()");
            let is_unit = text.contains(&format!("pub struct {name};"));
            assert_eq!(has_fields, !is_unit, "`WAITS_WITH_FIELDS` lists the waits with fields: {name}");
            assert_eq!(read("disruptor-runtime/src/wait/names.rs").contains(&as_value), has_fields, "{name}");
        }
    }
    assert_eq!(found, WAITS.len());
}

#[test]
fn examples_that_must_not_compile_cause_the_error_they_show() {
    let mut examples = 0;
    let parts = LANGUAGE.split("```compile_fail\n").skip(1);
    for example in parts.filter_map(|rest| rest.split("```").next()) {
        let shown: Vec<_> =
            example.lines().filter_map(|line| line.trim().strip_prefix("// error: ")).collect();
        let tokens: Vec<TokenTree> =
            example.parse::<TokenStream>().expect("an example is Rust").into_iter().collect();
        let declarations: Vec<_> = declarations(&tokens);
        let [declaration] = &declarations[..] else { panic!("one declaration in\n{example}") };
        let found = errors(declaration);
        let first: Vec<_> = found.iter().filter_map(|error| error.lines().next()).collect();
        assert_eq!(first, shown, "in\n{example}");
        examples += 1;
    }
    assert!(examples > 0, "the page has no example that must not compile");
}

/// Returns the contents of each `disruptor! { … }`, including those in groups.
fn declarations(tokens: &[TokenTree]) -> Vec<String> {
    let mut found = vec![];
    for (at, token) in tokens.iter().enumerate() {
        let TokenTree::Group(group) = token else { continue };
        let before = &tokens[at.saturating_sub(2)..at];
        match before {
            [TokenTree::Ident(word), TokenTree::Punct(_)] if *word == "disruptor" => {
                found.push(group.stream().to_string());
            }
            _ => found.extend(declarations(&group.stream().into_iter().collect::<Vec<_>>())),
        }
    }
    found
}
