//! Filters, as their users see them.

mod check;
mod limits;

use disruptor_filter::{Metadata, Program};
use proptest::prelude::*;

fn map(filter: &str, data: impl AsRef<[u8]>) -> Result<String, String> {
    let program = Program::compile(filter).unwrap_or_else(|errors| panic!("{filter}: {errors:?}"));
    let mut output = String::new();
    let result = program.map(data.as_ref(), &Metadata::default(), &mut output);
    result.map(|_| output).map_err(|error| error.to_string())
}

/// Returns the offset and the text of each error.
fn errors(filter: &str) -> Vec<String> {
    let errors = Program::compile(filter).expect_err(filter);
    errors.iter().map(|error| format!("{}: {error}", error.offset)).collect()
}

/// Runs a file of cases; `jq.txt` describes the format.
fn check(cases: &str) {
    let (mut input, mut filter, mut results) = ("null", "", Vec::new());
    for line in cases.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(data) = line.strip_prefix("< ") {
            input = data;
        } else if let Some(expected) = line.strip_prefix("  > ") {
            let found = map(&format!("[try ({filter}) catch {{error: .}}]"), input);
            results.push((filter, found, Ok(format!("[{}]", expected.replace("(nothing)", "")))));
        } else {
            filter = line;
        }
    }
    assert!(!results.is_empty());
    results.retain(|(_, found, expected)| found != expected);
    assert!(results.is_empty(), "{results:#?}");
}

#[test]
fn results_are_those_of_jq() {
    check(include_str!("jq.txt"));
}

#[test]
fn extensions_and_differences_are_as_documented() {
    check(include_str!("extensions.txt"));
}

#[test]
fn first_result_decides_whether_an_event_passes() {
    let passes = |filter| Program::compile(filter).expect(filter).passes(b"{}", &Metadata::default());
    for filter in ["0", "\"\"", "[]", "true, false", "1, error"] {
        assert_eq!(passes(filter), Ok(true), "{filter}");
    }
    for filter in ["false", ".missing", "empty", "false, true"] {
        assert_eq!(passes(filter), Ok(false), "{filter}");
    }
    assert_eq!(passes("error").expect_err("it fails").to_string(), "{} (not a string)");
}

#[test]
fn map_has_at_most_one_result() {
    let mut output = "stale".to_owned();
    assert_eq!(
        Program::compile("empty").expect("valid").map(b"1", &Metadata::default(), &mut output),
        Ok(false)
    );
    assert!(map("repeat(1)", "1").expect_err("several").contains("several results"));
    assert_eq!(map("1, error(\"late\")", "1"), Err("late".to_owned()));
}

#[test]
fn variables_describe_the_event() {
    let mut metadata = Metadata::default();
    (metadata.sequence, metadata.time, metadata.key, metadata.id) =
        (41, 1_700_000_000.5, Some("k"), Some("i"));
    let program = Program::compile("[$sequence, $time, $key, $kind, $id, (1 as $id | $id)]").expect("valid");
    let mut output = String::new();
    program.map(b"{}", &metadata, &mut output).expect("a result");
    assert_eq!(output, r#"[41,1700000000.5,"k",null,"i",1]"#);
    assert!(program.uses_metadata() && !Program::compile(". as $id | $id").expect("valid").uses_metadata());
}

#[test]
fn errors_have_a_place_and_a_hint() {
    assert_eq!(
        errors("selct(amount > 0)"),
        [
            "0: there is no filter `selct`; write `select`",
            "6: there is no filter `amount`; for a field of the event, write `.amount`"
        ]
    );
    for (filter, expected) in [
        (".a > ", "5: expected term, found the end"),
        ("(.a", "3: expected closing parenthesis, found the end"),
        (".a == 'x'", "6: expected term, found `'x'`; put strings in straight double quotes"),
        (".a && .b", "3: expected an operator or the end, found `&& .b`; write `and`"),
        ("test(\"\\d\")", "6: expected an escape such as `\\n`, found `\\d\")`; a backslash"),
        ("sub(\"a\", \"b\")", "0: there is no filter `sub`; `sub` takes a different number of arguments"),
        ("if . then 1", "11: expected `end`"),
        ("$nobody", "0: there is no variable `$nobody`; bind it with `as $nobody`, or choose from $sequence"),
        ("break $out", "6: there is no label `$out`"),
        ("@yaml", "0: there is no filter `@yaml`"),
        ("import \"a\" as a; .", "0: a filter can't load modules"),
        ("builtins", "0: there is no filter `builtins`; it describes the jq program"),
    ] {
        assert!(errors(filter)[0].starts_with(expected), "{filter}: {:?}", errors(filter));
    }
}

#[test]
fn what_depends_on_more_than_the_event_is_refused() {
    for filter in ["now", "env.HOME", "$ENV.HOME", "halt", "debug(1)", "input", "stderr", "localtime"] {
        assert!(errors(filter)[0].contains("sees only the event"), "{filter}");
    }
}

#[test]
fn longest_filters_leave_room_on_the_stack() {
    for wrong in
        ["(".repeat(16_000), "-".repeat(16_000), ".".repeat(17_000), format!(". as {}", "[".repeat(16_000))]
    {
        assert!(Program::compile(&wrong).is_err());
    }
    assert_eq!(map(&format!("{}1", "1+".repeat(8_000)), "0").as_deref(), Ok("8001"));
    assert_eq!(map(&format!("{}.", ".|".repeat(8_000)), "0").as_deref(), Ok("0"));
    let nested = "[".repeat(8_000) + &"]".repeat(8_000);
    assert_eq!(map(&nested, "0"), Ok(nested));
    let pattern = format!("\"{}a{}\"", "(".repeat(1_000), ")".repeat(1_000));
    assert_eq!(map("test(.)", pattern).as_deref(), Ok("true"));
}

#[test]
fn data_that_is_not_json_or_too_deep_is_an_error_on_both_paths() {
    let nested =
        |depth: usize| format!("{{\"a\": 1, \"b\": {}{}}}", "[".repeat(depth - 1), "]".repeat(depth - 1));
    for filter in [".a", "walk(.) | .a"] {
        assert_eq!(map(filter, nested(512)).as_deref(), Ok("1"));
        for depth in [513, 100_000] {
            assert_eq!(
                map(filter, nested(depth)),
                Err("the JSON is nested more than 512 levels deep".to_owned())
            );
        }
        for data in ["", "text", "{\"a\": 1} x", "{\"a\": 1, \"b\": [}", "{\"a\": 1}{}"] {
            assert!(map(filter, data).expect_err(data).starts_with("the data is not JSON: "), "{data}");
        }
        assert_eq!(
            map(filter, b"\xEF\xBB\xBF{\"a\": \"caf\xE9 au lait\"}").as_deref(),
            Ok("\"caf\u{fffd} au lait\"")
        );
    }
}

/// A pattern that generates a fragment of a filter.
const WORD: &str =
    r#"\.[ab]?|[0-9]|[|,:;()\[\]{}?"\\#ü -]|def f: |\$x| as | if | then | end | and |\\\(|==|//|@json"#;

proptest! {
    #[test]
    fn any_text_runs_or_has_errors_in_it(words in prop::collection::vec(WORD, 0..10)) {
        let text = words.concat();
        match Program::compile(&text) {
            Ok(program) => drop(program.passes(b"{\"a\": [1]}", &Metadata::default())),
            Err(errors) => {
                prop_assert!(!errors.is_empty() && errors.iter().all(|it| text.is_char_boundary(it.offset)));
            }
        }
    }
}

#[test]
fn mutated_filters_and_events_give_the_same_result_on_every_path() {
    let event =
        r#"{"a": 1.50, "b": [1, {"a": "x\u00e9\n"}, null], "\u0061": -2e3, "c": {"b": true}, "d": ""}"#;
    let fast = [".a > 1 and .b[1].a != .d", "{a, x: .b[]?}", "[.a // .c.b, \"\\(.d)\"]", "try .b.a catch ."];
    let mut seeds = fast.map(|filter| format!("{filter}\n{event}")).to_vec();
    testkit::fuzz(&seeds, 3_000, check::check);
    let mut input = "null";
    for line in include_str!("jq.txt").lines().filter(|line| !line.starts_with(['#', ' '])) {
        match line.strip_prefix("< ") {
            Some(data) => input = data,
            None => seeds.push(format!("[{line}]\n{input}")),
        }
    }
    testkit::fuzz(&seeds, 1_000, check::check);
}
