//! An editor finds completions by expanding a declaration twice: as it is written, and with a marker at the
//! cursor. Both expansions must have the same tokens before the marker.

use disruptor_frontend::{clauses, read_any};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{for_editor, named_types, service};

const MARKER: &str = "raCompletionMarker";

const DECLARATIONS: &[&str] = &[
    "event: Trade = Trade::default(); ring: 1 << 10; journal(&raw, end_of_batch) { batch: 512 } = \
     |raw, end| w.push(raw, end); \
     risk(&order, &mut score) = |order, score| *score = order.amount / 2; < journal -> risk -> reply >",
    "event: Trade; a = |e, s, end| e.run(s, end); b(&*, sequence) = f; < (a, b) >",
    "event: Trade; wait: Yielding::default(); producer_wait: Blocking; a { wait: BusySpin, core: 2 }; < a >",
    "event: Trade; producers: multi; overflow: drop_newest; on_error: skip; cores: auto; < a -> b >",
    "event: Trade; on_error: |fault| fault.skip(); clear: |trade| trade.order = None; input: raw, order; \
     < a >",
    "event: Trade; a(&mut *) { shard: &account, start: |a| a.open(), stop: |a, b| a.close() } = \
     || F::new(); < [a; 4] >",
    "event: Trade; a(&x: Vec<u8>, &mut y: u64) { shard: |e| e.account } = |x, y| { *y = x.len(); Ok(()) }; \
     < a + b >",
    "event: Trade; a(&[*]) = |batch| batch.len(); b(&x) { poll: release }; < a -> b > < b -> c >",
    "pub struct Orders; event: Trade; wait: Blocking = Blocking::new(3); a(&x: u8); b(&y) = f; \
     < a -> b -> c >",
    "pub struct Bank; event: Request; input: raw: Vec<u8>; reply: result: Outcome; \
     a(&raw, &mut result, context) { state: Map<K, V>, batch: 4 } = |map, raw, result, context| map.run(); \
     b(&result: Outcome) { effect, start: |b| b.open() }; < journal -> a -> b >",
    "pub struct House; a(&raw, &mut x: u8) -> y: Vec<u8> = |raw, x| raw.run(); \
     b(&y) -> result { state: Lots }; input: raw: Command; reply: result: Result<A, B>; \
     c(&result, follow_up) { effect }; < journal -> a -> b >",
    "pub struct Shop; input: raw: u8; reply: result: u8; a(&raw, bank: To<BankService>) -> result { state: S }; \
     b(effect_key) { effect }; < journal -> a -> b >",
    // Half-typed declarations.
    "pub struct Shop; input: raw: u8; reply: result: u8; a(bank: To<, other: To) { state: S }; < journal -> a >",
    "pub struct House; input: raw: u8; reply: result: u8; a(&raw) -> ; b(fol) -> res { state: S }; < a >",
    "pub struct Bank; event: Request; input: raw: ; reply: ; a(&raw, con) { state: }; b() { eff }; < jour >",
    "event: Trade; ri ring: 8; a = f; < a >",
    "event: Trade; a(&x) = |x| x. b(&y) = |y| y.len(); < a -> b >",
    "event: Trade; a(&x) = |x| x.; b(&y, ) = ; < a -> >",
    "event: Trade; wait: ; a { } = Type::; b { core: , } = |x|; < a -> (b, ) >",
    "event: ; a(& , &mut ) = f; rep risk(&order) = f; < a -> , b >",
    "event: Trade = Trade::; on_error: ; producers: mu; overflow: d; a { ba } = x +; < a >",
    "; < >",
    "ring: 8; < a -> b; a = f;",
];

/// Returns the tokens of an editor's expansion, each with whether it comes from the declaration.
fn expand(declaration: &str) -> Vec<(String, bool)> {
    let mut tokens = vec![];
    flatten(expansion(declaration), &mut tokens);
    tokens
}

/// Returns an editor's expansion, followed by the types of a named pipeline.
fn expansion(declaration: &str) -> TokenStream {
    let input: TokenStream = declaration.parse().expect(declaration);
    let crate_path = quote::quote!(crate_path);
    let written = clauses(input.clone());
    let mut code = match read_any(input.clone()) {
        (declaration, None) => for_editor(&crate_path, &written, declaration),
        (declaration, Some(words)) => service::for_editor(&crate_path, &written, declaration, &words),
    };
    code.extend(match read_any(input) {
        (declaration, None) => named_types(&crate_path, declaration),
        (declaration, Some(_)) => service::types(&crate_path, declaration),
    });
    code
}

fn flatten(tokens: TokenStream, flat: &mut Vec<(String, bool)>) {
    for token in tokens {
        let TokenTree::Group(group) = token else {
            // `#[cfg(any())]` hides an unrecognized word. It has the same length as `#[cfg(all())]`.
            let text = token.to_string().replace("any", "all");
            flat.push((text, !token.span().byte_range().is_empty()));
            continue;
        };
        let (open, close) = match group.delimiter() {
            Delimiter::Parenthesis => ("(", ")"),
            Delimiter::Brace => ("{", "}"),
            Delimiter::Bracket => ("[", "]"),
            Delimiter::None => ("", ""),
        };
        flat.push((open.to_owned(), false));
        flatten(group.stream(), flat);
        flat.push((close.to_owned(), false));
    }
}

/// Collects the positions after tokens at which a user may type a word.
fn places(tokens: TokenStream, places: &mut Vec<usize>) {
    for token in tokens {
        match token {
            TokenTree::Ident(word) => places.push(word.span().byte_range().end),
            TokenTree::Punct(sign) => {
                if sign.spacing() == proc_macro2::Spacing::Alone {
                    places.push(sign.span().byte_range().end);
                }
            }
            TokenTree::Group(group) => {
                places.push(group.span_open().byte_range().end);
                self::places(group.stream(), places);
            }
            TokenTree::Literal(_) => {}
        }
    }
}

#[test]
fn a_marker_at_the_cursor_does_not_change_the_tokens_before_it() {
    let mut wrong = vec![];
    let mut all = 0;
    for declaration in DECLARATIONS {
        let written = expand(declaration);
        let mut places = vec![];
        self::places(declaration.parse().expect("tokens"), &mut places);
        for place in places {
            let (before, after) = declaration.split_at(place);
            // Skip the positions where an editor offers no completions: inside the pipeline's name, and next
            // to the `*` in an argument list.
            let is_name = before.starts_with("pub") && !before.contains(';');
            if is_name || before.ends_with('*') && !before.ends_with("| *") || after.starts_with("*]") {
                continue;
            }
            all += 1;
            let marked = expand(&format!("{before}{MARKER}{after}"));
            let at = marked.iter().position(|(text, is_written)| *is_written && text.contains(MARKER));
            let Some(at) = at else {
                wrong.push(format!("lost: {before}$0{after}"));
                continue;
            };
            if let Some(other) =
                (0..at).find(|other| written.get(*other).map(|one| &one.0) != Some(&marked[*other].0))
            {
                let context = |tokens: &[(String, bool)]| {
                    let end = tokens.len().min(other + 8);
                    tokens[other.saturating_sub(12).min(end)..end]
                        .iter()
                        .map(|one| one.0.as_str())
                        .collect::<Vec<_>>()
                        .join(" ")
                };
                wrong.push(format!(
                    "differs: {before}$0{after}\n    {}\n    {}",
                    context(&written),
                    context(&marked)
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{} of {all}:\n{}", wrong.len(), wrong.join("\n"));
}

/// Returns the token before each occurrence of a word in the expansion, sorted by the word's position in the
/// declaration.
fn named_after(declaration: &str, word: &str) -> Vec<(usize, String)> {
    let mut tokens = vec![];
    places_of(expansion(declaration), word, &mut tokens);
    tokens.sort();
    tokens
}

fn places_of(tokens: TokenStream, word: &str, found: &mut Vec<(usize, String)>) {
    let mut before = String::new();
    for token in tokens {
        match &token {
            TokenTree::Ident(name) if *name == word && !name.span().byte_range().is_empty() => {
                found.push((name.span().byte_range().start, before));
            }
            TokenTree::Group(group) => places_of(group.stream(), word, found),
            _ => {}
        }
        before = token.to_string();
    }
}

#[test]
fn a_stage_is_one_field_that_its_clause_defines_and_chains_use() {
    let uses = |declaration, word| -> Vec<String> {
        named_after(declaration, word).into_iter().map(|(_, before)| before).collect()
    };
    let pipeline = "event: Trade; risk(&x) = f; < a -> risk > < risk -> b >";
    assert_eq!(uses(pipeline, "risk"), ["pub", ".", "."]);
    // `b` is a plain function, so the chain refers to that function and not to a struct field.
    assert_eq!(uses(pipeline, "b"), ["[cfg (all ())]"]);
    assert_eq!(uses(pipeline, "x"), ["."]);
    let named = "struct Orders; event: Trade; risk(&x: u8); sum(&y) = f; < risk -> sum -> b > < risk >";
    assert_eq!(uses(named, "risk"), ["pub", ".", "."]);
    assert_eq!(uses(named, "sum"), ["pub", "."]);
    // `b` has no clause, so its first occurrence in a chain serves as the definition of its field.
    assert_eq!(uses(named, "b"), [".", "pub"]);
}
