//! Very deep and very long declarations, as a program may generate them.

use std::panic::resume_unwind;
use std::thread;
use std::time::Instant;

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

use crate::expand;

/// Expands a declaration on a thread with the same stack size as rustc's, and returns the text of its first
/// error.
///
/// # Panics
/// If the expansion hangs.
#[track_caller]
fn first_error(what: &str, tokens: impl FnOnce() -> TokenStream + Send + 'static) -> Option<String> {
    let body = move || {
        let tokens = tokens();
        let _ = expand(&tokens);
        let found = disruptor_frontend::read(tokens.clone());
        found.report.errors().next().map(|(_, text)| text.to_owned())
    };
    let with_stack = move || {
        let thread = thread::Builder::new().stack_size(8 << 20).spawn(body).expect("a thread");
        thread.join().unwrap_or_else(|payload| resume_unwind(payload))
    };
    testkit::within(what, with_stack)
}

fn parse(text: &str) -> TokenStream {
    text.parse().expect("tokens")
}

/// Wraps `inside` in `depth` nested groups. It builds them directly, because a tokenizer may limit the depth.
fn nested(delimiter: Delimiter, depth: usize, inside: &str) -> TokenStream {
    let mut tokens = parse(inside);
    for _ in 0..depth {
        tokens = TokenTree::Group(Group::new(delimiter, tokens)).into();
    }
    tokens
}

/// Where a declaration can contain nested groups: the text before and after them.
const PLACES: &[(&str, &str)] = &[
    ("", ""),
    ("<", ">"),
    ("< a -> ", ">"),
    ("ring:", "; < a >"),
    ("wait:", "; < a >"),
    ("wait: PhasedBackoff::before", "; < a >"),
    ("event:", "; < a >"),
    ("event: Trade =", "; < a >"),
    ("producers:", "; < a >"),
    ("overflow:", "; < a >"),
    ("input:", "; < a >"),
    ("clear:", "; < a >"),
    ("a =", "; < a >"),
    ("a = |x|", "; < a >"),
    ("event: Trade; a(&mut x) = |x|", "; < a >"),
    ("a", "= b; < a >"),
    ("event: Trade; a(&x:", ") = b; < a >"),
    ("event: Trade; a(&", ") = b; < a >"),
    ("a { batch:", "} = b; < a >"),
    ("a { shard:", "} = b; < [a; 2] >"),
    ("on_error:", "; < a >"),
    ("< [a;", "] >"),
    ("pub", "struct Orders; < a >"),
    ("#", "struct Orders; < a >"),
    ("pub struct Orders; ring:", "; < a >"),
    ("a = b", "< a >"),
];

#[test]
#[ignore = "a stress run"]
fn deep_nesting_does_not_overflow_the_stack() {
    for (before, after) in PLACES {
        for delimiter in [Delimiter::Parenthesis, Delimiter::Brace, Delimiter::Bracket, Delimiter::None] {
            for (depth, inside) in [(30, "x"), (300, "*"), (40_000, "x"), (40_000, "before(x)"), (40_000, "")]
            {
                let what = format!("{before} {delimiter:?} x {depth} of {inside:?} {after}");
                // Replaces the name `here` with the groups, because source text nested this deep may not
                // parse.
                let tokens = move || {
                    let text = format!("{before} here {after}");
                    let deep = nested(delimiter, depth, inside);
                    replace(text.parse().unwrap_or_else(|error| panic!("{text}: {error}")), &deep)
                };
                let first = first_error(&what, tokens);
                if depth > 1_000 {
                    let first = first.unwrap_or_default();
                    assert!(first.contains("deep"), "{what}: {first}");
                }
            }
        }
    }
}

/// Replaces the name `here` by these tokens.
fn replace(tokens: TokenStream, with: &TokenStream) -> TokenStream {
    let each = |token: TokenTree| match token {
        TokenTree::Ident(name) if name == "here" => with.clone(),
        TokenTree::Group(group) => {
            TokenTree::Group(Group::new(group.delimiter(), replace(group.stream(), with))).into()
        }
        other => other.into(),
    };
    tokens.into_iter().flat_map(each).collect()
}

#[test]
#[ignore = "a stress run"]
fn long_declarations_do_not_hang() {
    let many = std::env::var("LARGE").map_or(1_000, |many| many.parse().expect("a number"));
    let lines = |line: fn(usize) -> String| (0..many).map(line).collect::<String>();
    let texts: Vec<(&str, String)> = vec![
        ("stages", lines(|n| format!("s{n}(&x) = |x| x;")) + "< s0 >"),
        ("one stage", lines(|_| "a(&x) = |x| x;".to_owned()) + "< a >"),
        ("settings", lines(|_| "ring: 4;".to_owned()) + "< a >"),
        ("settings that there are not", lines(|n| format!("setting{n}: 4;")) + "< a >"),
        ("clauses without an end", lines(|n| format!("s{n} = 4 ")) + "< a >"),
        ("settings with commas", lines(|_| "ring: 4, ".to_owned()) + "< a >"),
        ("settings without an end", lines(|_| "ring: 4 ".to_owned()) + "< a >"),
        ("an event of many types", format!("event: {} u8; < a >", "Vec<".repeat(many))),
        ("an event and its types", format!("event: Trade {}; < a >", "= x ".repeat(many))),
        ("a chain", format!("< {} a >", "a -> ".repeat(many))),
        ("chains", "< a -> b >".repeat(many)),
        ("chains without an end", "< a -> b ".repeat(many)),
        ("branches", format!("< ({}) >", "a, ".repeat(many))),
        ("branches of branches", format!("< ({}) -> ({}) >", "a, ".repeat(600), "b, ".repeat(600))),
        ("wrong arrows", format!("< {} a >", "a => ".repeat(many))),
        ("no arrows", format!("< {} >", "a ".repeat(many))),
        ("signs", "<".repeat(many) + &">".repeat(many)),
        ("arrows", "-> ".repeat(many)),
        ("arrows with names", "a -> ".repeat(many)),
        ("semicolons in a chain", format!("< {} a >", "a; ".repeat(many))),
        ("semicolons", ";".repeat(many)),
        ("colons", ":".repeat(many)),
        ("words", "word ".repeat(many)),
        ("commas", "a, ".repeat(many)),
        ("arguments", format!("event: T; a({}) = b; < a >", lines(|n| format!("&x{n}, ")))),
        ("arguments that write", format!("event: T; a({}) = b; < a >", lines(|n| format!("&mut x{n}, ")))),
        ("the same argument", format!("event: T; a({}) = b; < a >", "&x, ".repeat(many))),
        ("arguments without commas", format!("event: T; a({}) = b; < a >", "&x ".repeat(many))),
        ("options", format!("a {{ {} }} = b; < a >", "core: 1, ".repeat(many))),
        ("options that there are not", format!("a {{ {} }} = b; < a >", lines(|n| format!("o{n}: 1, ")))),
        ("options with bars", format!("a {{ {} }} = b; < a >", "on_error: |f, ".repeat(many))),
        ("bars", format!("a = {}; < a >", "|x| ".repeat(many))),
        ("a closure of many parameters", format!("a = |{}| (); < a >", lines(|n| format!("p{n}, ")))),
        ("a sum", format!("ring: {} 1; < a >", "1 + ".repeat(many))),
        ("input", format!("input: {} x; < a >", lines(|n| format!("f{n}, ")))),
        ("equals", format!("a {}; < a >", "= b ".repeat(many))),
        ("attributes", format!("{} struct Orders; < a >", "#[doc = \"\"]".repeat(many))),
        ("names of pipelines", "struct Orders; ".repeat(many) + "< a >"),
        ("a long name", format!("{} = b; < {0} >", "a".repeat(100_000))),
        ("a long name that is no setting", format!("{}: b; < a >", "a".repeat(100_000))),
        ("a long number", format!("ring: {}; < a >", "1".repeat(100_000))),
        ("a long text", format!("name: \"{}\"; < a >", "x".repeat(100_000))),
        ("shards", format!("< {} a >", "[a; 2] -> ".repeat(many))),
        ("a shard of much", format!("< [a; {} 1] >", "1 + ".repeat(many))),
        ("fused stages", format!("< {} z >", (0..60).map(|n| format!("s{n} + ")).collect::<String>())),
        ("sixty-four stages that read and write", sixty_four()),
    ];
    for (what, text) in texts {
        let begun = Instant::now();
        first_error(what, move || parse(&text));
        println!("{what}: {:?}", begun.elapsed());
    }
}

/// Returns 64 stages. Each reads or writes every field.
fn sixty_four() -> String {
    let list = |stage: usize| {
        (0..64)
            .map(move |field| if field == stage { format!("&mut f{field},") } else { format!("&f{field},") })
    };
    let stages = (0..64).map(|stage| format!("s{stage}({}) = h;", list(stage).collect::<String>()));
    let chains = (0..64).map(|stage| format!("< s{stage} >"));
    format!("event: Trade; {} {}", stages.collect::<String>(), chains.collect::<String>())
}
