//! The errors of declarations, and the code that is still generated for them.

use super::{errors, expand, pretty};

#[track_caller]
fn accepts(declaration: &str) {
    assert_eq!(errors(declaration), [""; 0], "for `{declaration}`");
}

/// Returns the only error of a declaration.
fn error(declaration: &str) -> String {
    let mut all = errors(declaration);
    assert_eq!(all.len(), 1, "one error in `{declaration}`: {all:#?}");
    all.remove(0)
}

#[track_caller]
fn rejects(declaration: &str, text: &str, help: &str) {
    let error = error(declaration);
    let (found, helped) = error.split_once("\nhelp: ").unwrap_or((&error, ""));
    assert_eq!(found, text, "for `{declaration}`");
    assert!(helped.contains(help), "the help `{helped}` of `{declaration}` should contain `{help}`");
}

#[test]
fn wrong_settings_and_options_are_errors_with_a_remedy() {
    rejects("rign: 8; < a >", "there is no setting `rign`", "did you mean `ring`?");
    rejects("a { btach: 8 }; < a >", "there is no option `btach`", "did you mean `batch`?");
    rejects("ring: 8; ring: 16; < a >", "`ring` is given twice", "leave one of them out");
    rejects(
        "ring: ; < a >",
        "`ring` has no value",
        "write `ring: 1 << 16;` (the slots of the ring: a constant power of two), or leave it out: \
         the default is 1024",
    );
    rejects(
        "producers: many; < a >",
        "the setting `producers` must be `single` or `multi`, not `many`",
        "producers: multi;",
    );
    rejects(
        "overflow: drop_newst; < a >",
        "`drop_newst` is not an overflow rule",
        "did you mean `drop_newest`?",
    );
    rejects(
        "overflow: drop_oldest; < a >",
        "`drop_oldest` is not an overflow rule",
        "only the newest event can be dropped",
    );
    rejects("overflow: 3; < a >", "`3` is not an overflow rule", "pipeline.overflow(rule)");
    rejects("overflow: block; overflow: error; < a >", "`overflow` is given twice", "leave one of them out");
    rejects("a { core = 2 }; < a >", "`:` is missing after `core`", "name: value");
    rejects("a { 2 }; < a >", "this is not an option of a stage", "name: value");
    rejects(
        "ring: 1000; < a >",
        "a ring can't have 1000 slots: its size must be a power of two",
        "write 512 or 1024",
    );
    rejects("ring: 0; < a >", "a ring can't have 0 slots: its size must be a power of two", "write 1");
    rejects("ring: 64; a { batch: 65 }; < a >", "`batch: 65` exceeds the ring size of 64", "choose 1 to 64");
    rejects("a { batch: 0 }; < a >", "`batch: 0` is less than one event", "choose 1 to 1024");
}

#[test]
fn a_timeout_that_is_never_called_is_an_error() {
    let never = |body: &str, wait: &str| {
        rejects(
            body,
            &format!("the `timeout` of `a` is never called: its wait `{wait}` has no time limit"),
            "wait: TimeoutBlocking::with_limit(…)",
        );
    };
    never("a { timeout: |a| a.flush() }; < a >", "PhasedBackoff");
    never("wait: Blocking; a { timeout: |a| a.flush() }; < a >", "Blocking");
    never(
        "a { timeout: |a| a.flush(), wait: PhasedBackoff::before(Yielding::after(3)) }; < a >",
        "PhasedBackoff :: before (Yielding :: after (3))",
    );
    rejects(
        "wait: TimeoutBlocking; a { wait: BusySpin }; b { timeout: |b| b.flush() }; < a + b >",
        "the `timeout` of `b` is never called: it runs on the thread of `a`, whose wait `BusySpin` has no \
         time limit",
        "give `a` a wait with a limit",
    );
    for wait in [
        "TimeoutBlocking",
        "mine()",
        "Mine",
        "PhasedBackoff::before(TimeoutBlocking::default())",
        "PhasedBackoff::before(mine())",
    ] {
        let body = format!("a {{ wait: {wait} }}; b {{ timeout: |b| b.flush() }}; < a + b >");
        accepts(&body);
    }
}

#[test]
fn clear_with_a_taken_name_or_a_wrong_value_is_an_error() {
    for body in ["< clear >", "clear(&*) = f; < a -> clear >", "clear = f; < a -> [clear; 2] >"] {
        rejects(
            &format!("clear: |event| event.order = None; {body}"),
            "the setting `clear` adds a stage named `clear`, but there already is one",
            "give that stage another name",
        );
    }
    rejects("clear: f; clear: g; < a >", "`clear` is given twice", "leave one of them out");
    rejects(
        "clear: |a, b| (); < a >",
        "the closure of stage `clear` has 2 parameters, but is called with `(&mut *)`",
        "1 parameter",
    );
    // A pipeline without a last stage gets one error, and no additional error about `clear`.
    assert_eq!(errors("clear: f; < a -> b -> a >").len(), 1);
    assert_eq!(errors("clear: f; < a -> >").len(), 1);
}

/// The `clear` stage runs after the last stages. If there is only one last stage and it isn't a shard,
/// `clear` shares its thread.
#[test]
fn clear_runs_after_the_last_stages() {
    for (chains, launches) in [
        ("< a -> b >", ["self.clear.fuse::", "self.b.launch_with::<After<0>"]),
        ("< a + b >", ["self.clear.fuse::", "self.b.fuse::"]),
        (
            "< a -> (b, c) > < b -> d >",
            ["self.clear.launch::<(After<2>, After<3>)", "self.d.launch::<After<1>"],
        ),
        ("< a -> [b; 2] >", ["self.clear.launch::<Workers<1, 2>", "self.b.launch::<After<0>"]),
    ] {
        let code = pretty(&format!("clear: |event| event.order = None; {chains}"));
        let code: String = code
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .replace("self .", "self.")
            .replace("< ", "<");
        for launch in launches {
            assert!(code.contains(launch), "`{launch}` of `{chains}` in {code}");
        }
    }
}

#[test]
fn malformed_clauses_are_errors() {
    rejects("a = f; a = g; < a >", "stage `a` is defined twice", "another name");
    rejects("a = ; < a >", "stage `a` has no handler after its `=`", "a = handler;");
    rejects("a f; < a >", "unexpected `f` in stage `a`", "name(&field, &mut field)");
    rejects("5; < a >", "expected a setting, a stage or a chain, found `5`", "ring: 1024;");
    rejects("a = f < a >", "`a` must end with `;`", "put `;` before the chain");
    rejects("", "this pipeline has no chain of stages", "add one");
    rejects(
        "a(&x) = f; < a >",
        "stage `a` takes `&x`, but the event type is not declared",
        "event: YourType;",
    );
}

#[test]
fn a_missing_semicolon_is_reported_where_it_belongs() {
    rejects("event: T ring: 64; < a >", "`event` must end with `;`", "put `;` before `ring`");
    rejects("ring: 64, name: \"x\"; < a >", "`ring` must end with `;`, not `,`", "write `;` instead of `,`");
    rejects("a = f b = g; < a -> b >", "`a` must end with `;`", "put `;` before `b`");
    rejects("event: T; ring: 64 b(&x) = g; < a -> b >", "`ring` must end with `;`", "put `;` before `b`");
    rejects("a { batch: 4; core: 2 }; < a >", "options must be separated by `,`, not `;`", "write `,`");
    for fine in ["a = |event: &T, wait: i64, _: bool| {}; < a >", "event: T<{ N == 1 }> = T::new(); < a >"] {
        accepts(fine);
    }
}

#[test]
fn a_half_typed_clause_has_one_error() {
    let half = |body: &str, text: &str, help: &str| {
        rejects(&format!("event: T; {body} b(&y) {{ core: 2 }} = g; < a -> b >"), text, help);
    };
    let operator = "this expression ends with an operator";
    for value in ["|x| x.", "|x| x.len() +", "|x| T::", "|x| x =", "T::"] {
        half(&format!("a(&x) = {value}"), operator, "write the missing part after it");
        half(&format!("a(&x) = {value} ring: 64;"), operator, "write the missing part after it");
    }
    half("a(&x) = |x|", "this closure has no body", "write the missing part after it");
    half("a(&x) =", "stage `a` has no handler after its `=`", "a = handler;");
    half("a(&x) = f; ri", "`ri` is incomplete", "such as `ring: 1 << 16;`");
    half("a(&x) = f; ri wait: BusySpin;", "`ri` is incomplete", "such as `ring: 1 << 16;`");
    half("a(&x) = |x| *x = x.", operator, "write the missing part after it");
    half("a(&x) = f; third", "`third` is incomplete", "such as `third = handler;`");
    // The clause before the error is parsed completely.
    half("a(&x) = f ring: 64;", "`a` must end with `;`", "put `;` before `ring`");
}

#[test]
fn a_half_typed_last_clause_has_one_error() {
    let last =
        |clause: &str, text: &str| rejects(&format!("event: T; a(&x) = f; {clause} < a -> b >"), text, "");
    last("b(&x) = |x| x.", "this expression ends with an operator");
    last("over", "`over` must end with `;`");
    let found = errors("eve a(&x) = f; b(&x) = g; < a -> b >");
    assert_eq!(found.len(), 2, "the word, and once that the event's type is missing: {found:#?}");
}

#[test]
fn a_half_typed_name_in_a_chain_has_one_error() {
    let stages = "event: T; a(&mut x) = f; journal(&mut y) = g; c(&mut z) = h;";
    rejects(
        &format!("{stages} < (a, jour, c) >"),
        "the stage `journal` is in no chain",
        "did you mean `jour`",
    );
    // `rep` has no clause, so it counts as a function that reads the whole event. That conflicts with the
    // stages that write.
    let found = errors(&format!("{stages} < (a, journal, c, rep) >"));
    assert_eq!(found.len(), 2, "{found:#?}");
    assert!(found[1].starts_with("the other access"), "{found:#?}");
}

#[test]
fn a_stage_in_no_chain_has_one_error() {
    let text = "the stage `spare` is declared but in no chain, so it would never run";
    for spare in
        ["spare = h;", "spare(&mut x) = h;", "spare(&mut *) = h;", "spare;", "spare(&z, &mut y) { core: 1 };"]
    {
        rejects(&format!("event: T; a(&mut x) = f; b(&x) = g; {spare} < a -> b >"), text, "");
        rejects(&format!("event: T; input: w; a(&mut x) = f; b(&x) = g; {spare} < a -> b >"), text, "");
    }
}

#[test]
fn a_closure_with_a_wrong_number_of_parameters_is_an_error() {
    let called = "is called with `(&raw, &mut out)`";
    let takes = |parameters: &str, closure: &str| {
        let text = format!("the closure of stage `a` has {parameters}, but {called}");
        rejects(
            &format!("event: T; a(&raw, &mut out) = {closure}; < a >"),
            &text,
            "give the closure 2 parameters, or change the list",
        );
    };
    takes("1 parameter", "|raw| 5");
    takes("3 parameters", "|raw: &Map<K, V>, (a, b), c,| a | b");
    let text =
        "the closure of stage `a` has 2 parameters, but is called with `(&event, sequence, end_of_batch)`";
    rejects("a = |event, _| drop(event); < a >", text, "give the closure 1 or 3 parameters");
    let fine = "event: T; a(&raw, &mut out) = |raw: &Map<K, fn(V) -> W>, (a, b),| a | b; < a >";
    accepts(fine);
}

#[test]
fn a_field_of_an_event_without_fields_is_an_error() {
    let text = "stage `a` takes `&0`, but the event is not a struct";
    rejects("event: (u64, u64); a(&0) = f; < a >", text, "make the event a struct");
    // The rest of the expansion is valid Rust, so rustc reports no other error.
    for broken in ["event: (u64, u64); a(&0) = f; < a >", "a(&raw) = f; < a >"] {
        assert!(pretty(broken).contains("__disruptor::unknown()"));
    }
}

#[test]
fn malformed_argument_lists_are_errors() {
    let refused = |list: &str, text: &str| rejects(&format!("event: T; a({list}) = f; < a >"), text, "");
    refused("raw", "expected an argument, found `raw`");
    refused("sequense", "expected an argument, found `sequense`");
    refused("&raw.id", "an argument list can't name part of a field");
    refused("&[4]", "this is not a field's name");
    refused("&", "a field's name is missing");
    refused("&[*], &raw", "a stage that takes the whole batch can't also take `&raw`");
    refused("&5u8", "a field's number can't have a suffix");
    refused("5", "this is not an argument of a handler");
}

#[test]
fn malformed_chains_are_errors() {
    rejects("a -> b;", "this is outside of a chain `< … >`", "`< a -> b >`");
    rejects("(a, b) -> c >", "this is outside of a chain `< … >`", "`< (a, b) -> c >`");
    rejects("< a -> \"b\" >", "`\"` has no place in a chain", "names, arrows and groups");
    for chain in ["< a -> book.apply >", "< (a, book.apply(x)) -> b >"] {
        let text = "a chain can't contain the method `book.apply`";
        rejects(chain, text, "`apply = |event, sequence, end| book.apply(event, sequence, end);`");
    }
    rejects(
        "< a + [b; 4] >",
        "`b` runs on several threads and can't be fused with another stage",
        "write `->`",
    );
}

#[test]
fn an_event_value_without_a_type_is_an_error() {
    for (value, help) in [
        ("Trade::new(1)", "event: Trade = Trade::new"),
        ("orders::Trade(1)", "event: orders::Trade = "),
        ("Trade { price: 0 }", "event: Trade = "),
        ("Trade::new().priced(1)", "event: Type = "),
        ("Default::default()", "event: Type = "),
        ("[0; 4]", "event: Type = "),
        ("-1", "event: Type = "),
    ] {
        rejects(&format!("event: {value}; a(&*); < a >"), "`event` needs a type before this value", help);
    }
    for kind in [
        "fn(u8) -> u8",
        "&'static dyn Fn(u8)",
        "[u8; 4]",
        "(u8, u8)",
        "map!(u8)",
        "map! { u8 }",
        "Vec<[u8; 4]>",
        "()",
    ] {
        accepts(&format!("event: {kind}; a; < a >"));
    }
}

#[test]
fn mistakes_in_named_pipelines_are_errors() {
    let named =
        |rest: &str, text: &str, help: &str| rejects(&format!("pub struct Orders; {rest}"), text, help);
    named("< a >", "the named pipeline `Orders` must declare its event type", "event: YourType;");
    let text = "the type of `&x` can't be inferred, because `a` has no handler here";
    named("event: T; a(&x); < a >", text, "write `&x: Type`");
    let text = "the type of this wait can't be inferred from its value";
    named("event: T; wait: my_wait(); < a >", text, "write `wait: Type = value`");
    named("event: T; producer_wait: WAIT.clone(); < a >", text, "write `producer_wait: Type = value`");
    named("event: T; a { wait: make!() }; < a >", text, "write `wait: Type = value`");
    let text = "this pipeline is already named `Orders`";
    named("struct More; event: T; < a >", text, "its own `disruptor!`");
    rejects("event: T; struct Orders; < a >", "the pipeline's name must come first", "first");
    rejects("struct Orders<T>; event: T; < a >", "expected `;` after `struct Orders`", "struct Orders;");
    rejects("pub a = f; < a >", "expected `struct` and the pipeline's name", "pub struct Orders;");
    rejects("event: T; a(&x:) = f; < a >", "the field's type is missing", "leave the `:` out");
    let fine = "/// Doc.\n #[derive(Debug)] pub(crate) struct Orders; event: T; wait: Mine = make(); \
                a(&x) = f; b(&x: Map<u8, T>, end_of_batch) { wait: whatever() }; < a -> b >";
    accepts(fine);
}

#[test]
fn a_closure_that_writes_what_its_stage_reads_is_an_error() {
    let listed = |closure: &str| {
        rejects(
            &format!("event: T; a(&x, &mut y) = {closure}; < a >"),
            "`a` only reads `&x`, but its closure changes it",
            "list it as `&mut x`",
        );
    };
    listed("|x, y| *x = *y");
    listed("|x, y|{*x=-*y}");
    listed("|x, y| { if *y > 0 { x.count += 1 } }");
    listed("move |x: &mut X, _| ()");
    rejects(
        "event: T; a(&x, &mut y) = |y, x| *y = x.len(); < a >",
        "the closure of `a` takes `y, x`, but its list is `x, y`",
        "`|x, y|`",
    );
    let bare = |closure: &str| {
        accepts(&format!("a = {closure}; < a -> b >"));
        let found = errors(&format!("a = {closure}; < (a, b) >"));
        assert!(found[0].starts_with("`a` and `b` may run at the same time: `a` writes the whole event"));
    };
    bare("|event, _, _| event.0.price = 1");
    bare("|event, _, _| *event *= 2");
    let fine = [
        "|event, _, _| { let mut event = event.clone(); event.x = 1; }",
        "|event, _, _| log.iter_mut().for_each(|event| event.x = 1)",
        "|event, _, _| drop(event.x == 1 || event.y >= 2 || *event != 3)",
        "|event, s, _| { *total += event.x; other.event = s; }",
        "|event, _, _| match event.x { n if n <= 2 => {} _ => {} }",
        "|event, _, _| unsafe { *event.pointer = 5 }",
        "|event, _, _| event.cell.set(5)",
        "|_, event, _| event.x = 5",
    ];
    for closure in fine {
        accepts(&format!("event: T; a = {closure}; < (a, b) >"));
    }
}

#[test]
fn impossible_shards_are_errors() {
    rejects("< [a; 0usize] >", "the shard `a` has no workers", "write `[a; 1]` or more");
    rejects(
        "< [a; 2] -> b > < [a; 3] >",
        "`a` has 2 workers in one place but 3 in another",
        "write `[a; 3]` once",
    );
    rejects(
        "a { shard: |e| e.x }; < a >",
        "stage `a` has the option `shard` but only one worker",
        "`[a; 4]`",
    );
    rejects(
        "a(&[*]) = f; < [a; 2] >",
        "the workers of `a` can't take a whole batch: each handles only some of its events",
        "`&*`",
    );
    rejects("a { core: 1 }; < [a; 2] >", "the 2 workers of `a` are all pinned to one core", "core: [2, 3]");
    rejects(
        "a { shard: &x }; < [a; 2] >",
        "stage `a` takes `&x`, but the event type is not declared",
        "event:",
    );
    let mutates = |list: &str, key: &str, text: &str, help: &str| {
        rejects(&format!("event: T; a({list}) {{ shard: {key} }} = f; < [a; 2] >"), text, help);
    };
    let others = "while the others read the key `x`";
    mutates("&mut x", "&x", &format!("a worker of `a` writes `&mut x` {others}"), "leave `shard` out");
    mutates("&mut *", "&x", &format!("a worker of `a` writes `&mut *` {others}"), "list only the fields");
    mutates(
        "&mut x",
        "|e| e.y",
        "a worker of `a` writes `&mut x` while the others read the whole event in the key function",
        "shard: &field",
    );
    let beside = errors("event: T; a(&y) { shard: &x } = f; b(&mut x) = g; < ([a; 2], b) >");
    assert!(
        beside[0].starts_with("`b` and `a` may run at the same time: `b` writes the field `x`"),
        "{beside:?}"
    );
    assert_eq!(errors("event: T; a(&x, &mut y) { shard: &x } = f; < [a; 2] -> [b; N + 1] -> a >").len(), 1);
    accepts("event: T; a(&x, &mut y) { shard: &x } = f; < [a; 2] -> [b; N + 1] > < a -> c >");
}

#[test]
fn circles_and_conflicts_are_errors() {
    rejects(
        "< a -> b -> c -> a >",
        "these stages wait on each other in a cycle: `a -> b -> c -> a`",
        "c -> a",
    );
    assert!(error("b = f; < a >").contains("`b`"), "a stage that is in no chain is named");
    let both = errors("event: T; a(&mut x) = f; b(&x) = f; < (a, b) >");
    assert_eq!(both.len(), 2, "a conflict is shown at both places: {both:#?}");
    assert!(both[0].starts_with(
        "`a` and `b` may run at the same time: `a` writes the field `x`, `b` reads the field `x`"
    ));
}

#[test]
fn impossible_fusions_are_errors() {
    rejects("< x -> b > < a + b >", "`b` runs on the thread of `a` but also waits on `x`", "`x -> a + b`");
    rejects("< a + b > < a + c >", "`a` is fused with both `b` and `c`", "a + b + c");
    rejects(
        "b { core: 2 }; < a + b >",
        "`b` runs on the thread of `a` and can't have its own `core`",
        "the first stage of the thread",
    );
    rejects("< a + a >", "the stage `a` waits on itself: `a -> a`", "");
}

#[test]
fn a_thread_limit_that_is_too_low_or_unknown_is_an_error() {
    let needs = "these stages need at least 4 threads";
    rejects("threads: 3; < a -> [work; 2] -> b >", needs, "write `threads: 4;`");
    rejects(
        "threads: 1; b { wait: W }; c { name: \"c\" }; < a -> b -> c >",
        "these stages need at least 3 threads",
        "needs its own thread",
    );
    for wrong in ["0", "two", "1 + 1"] {
        rejects(
            &format!("threads: {wrong}; < a >"),
            "`threads` must be a literal number above zero",
            "write `threads: 2;`",
        );
    }
    rejects(
        "threads: 3; < [work; N] >",
        "`threads` needs the number of workers of `work` as a literal",
        "[work; 4]",
    );
    rejects("threads: 2; threads: 2; < a >", "`threads` is given twice", "");
    rejects(
        "threads: 1; wait: TimeoutBlocking; b { timeout: |_| () }; < a -> b >",
        "these stages need at least 2 threads",
        "`timeout`",
    );
    for enough in [
        "threads: 9; < a -> b >",
        "threads: 1; a { core: 1 }; < a -> (b, c) -> d >",
        "threads: 2; < [work; 2] >",
    ] {
        accepts(enough);
    }
}

#[test]
fn impossible_pollers_are_errors() {
    for (word, help) in [("relase", "did you mean `release`?"), ("3", "`poll: end` (it ends)")] {
        let text = format!("the option `poll` must be `release` or `end`, not `{word}`");
        rejects(&format!("a {{ poll: {word} }}; < a >"), &text, help);
    }
    rejects("a { poll: end, poll: end }; < a >", "`poll` is given twice", "");
    rejects(
        "a { poll: end } = f; < a >",
        "`a` is a polled stage, so it can't have a handler",
        "pollers.a.poll(…)",
    );
    rejects(
        "a { poll: end } = |x| f(x); < a >",
        "`a` is a polled stage, so it can't have a handler",
        "leave out",
    );
    for option in [
        "core: 1",
        "batch: 0",
        "on_error: skip",
        "name: n",
        "start: f",
        "stop: f",
        "timeout: f",
        "shard: |e| e",
    ] {
        let (name, _) = option.split_once(':').expect("an option");
        let text = format!("`a` is a polled stage, so it can't have the option `{name}`");
        rejects(&format!("a {{ poll: end, {option} }}; < a >"), &text, "`poll` and `wait`");
    }
    rejects("a { poll: end }; < [a; 2] >", "`a` is a polled stage, so it can't be a shard", "write `a`");
    for chain in ["< a + b >", "< b + a >", "< b + a -> c >"] {
        let text = "`a` is a polled stage, so it can't share a thread";
        rejects(&format!("a {{ poll: end, wait: w }}; {chain}"), text, "`->`");
    }
    let text = "a polled stage can't write, but the argument list of `a` has `&mut x`";
    rejects("event: T; a(&mut x) { poll: end }; < a >", text, "list it as `&x`");
    let text = "`a` is polled, so its argument list must name one field or the whole event";
    for list in ["", "sequence", "&x, &y", "&x, sequence", "&[*]"] {
        rejects(
            &format!("event: T; a({list}) {{ poll: end }}; < a >"),
            text,
            "the closure of `poll` also gets",
        );
    }
    let text = "the type of `&x` can't be inferred, because `a` has no handler here";
    rejects("struct Orders; event: T; a(&x) { poll: end }; < a >", text, "write `&x: Type`");
    let text = "the type of this wait can't be inferred from its value";
    rejects(
        "struct Orders; event: T; a { poll: release }; b { wait: w() }; < a -> b >",
        text,
        "Type = value",
    );
    rejects("struct Orders; event: T; a { poll: end, wait: w() }; < b -> a >", text, "Type = value");
    for fine in [
        "a(&*) { poll: end }; < a >",
        "event: T; a(&x) { poll: release, wait: w }; < b -> a -> c >",
        "struct Orders; event: T; a { poll: end }; b { wait: w() }; < a -> b >",
        "threads: 1; a { poll: end }; < b -> a > < b -> c >",
    ] {
        accepts(fine);
    }
    let needs = "these stages need at least 2 threads";
    rejects("threads: 1; a { poll: end }; < b -> a -> c >", needs, "write `threads: 2;`");
}

#[test]
fn each_mistake_has_an_error_of_its_own() {
    let all = errors("rign: 8; a { btach: 2 } = f; b(raw) = g; < a => b > < c d >");
    assert_eq!(all.len(), 5, "{all:#?}");
}

#[test]
fn the_expansion_keeps_the_valid_parts_of_a_wrong_declaration() {
    let code = pretty(
        "event: Trade = Trade::new(); rign: 8; a(&raw) = first; b = |e, s, end| second(e); < a -> b >",
    );
    for kept in ["Trade::new()", "first", "second(e)", "__disruptor::refused_single("] {
        assert_eq!(code.matches(kept).count(), 1, "`{kept}` once in:\n{code}");
    }
}

#[test]
fn a_stage_with_a_wrong_list_is_not_looked_up_by_its_name() {
    let code = pretty("a(raw) = first; < a >");
    assert!(code.contains("__disruptor::unknown()"), "{code}");
}

#[test]
fn odd_tokens_expand_without_a_panic() {
    let odd = [
        "<",
        ">",
        ";;;",
        "a",
        "a(",
        "< <",
        "a = ; b",
        "event: ;",
        "event = 5;",
        ": :",
        "< ( > )",
        "<(((a)))>",
        "-> ;",
        "pub",
        "pub struct;",
        "#",
        "#[x];",
        "struct Orders;",
        "struct Orders; a(&x:); < [a; ] > < [; 2] > < [b; 1; 2] >",
        "a { shard: & }; < [a; 2] >",
    ];
    for declaration in odd {
        if let Ok(tokens) = declaration.parse() {
            let expansion =
                crate::expansion(&quote::quote!(::disruptor_pipeline), disruptor_frontend::read(tokens));
            assert!(!expansion.is_empty(), "`{declaration}` expands to something");
        }
    }
    assert!(!expand("<(((a)))>").is_empty());
}

#[test]
fn a_sum_that_only_a_move_closure_sees_is_a_warning() {
    let warned = |handler: &str| {
        let declaration = format!("event: Trade; add(&price, sequence) = {handler}; < add >");
        let declared = disruptor_frontend::read(declaration.parse().expect("tokens"));
        assert!(declared.report.is_empty(), "errors in `{declaration}`");
        declared.report.warnings().map(|(_, text)| text.to_owned()).collect::<Vec<_>>()
    };
    let text = "the closure of `add` adds to its own copy of `sum`, and nothing reads that copy";
    for lost in [
        "move |price, _| sum += price",
        "move |price, _| { sum += price; }",
        "move |price, n| if n > 3 { sum -= price }",
    ] {
        let all = warned(lost);
        assert!(all.len() == 1 && all[0].starts_with(text) && all[0].contains("\nhelp: "), "{lost}: {all:?}");
    }
    for meant in [
        "|price, _| sum += price",
        "move |price, _| { sum += price; println!(\"{sum}\") }",
        "move |price, _| *sum += price",
        "move |price, _| shared.sum += price",
        // The macro doesn't warn about the next two closures, because rustc already does.
        "move |price, _| sum += *price",
        "move |_, sequence| sum += sequence",
    ] {
        assert!(warned(meant).is_empty(), "{meant}");
    }
}
