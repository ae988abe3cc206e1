//! Compares the fast path with the full evaluator, and tests the limits. The limits are lower in test builds.

use proptest::prelude::*;

use super::*;
use crate::builtins;

fn map(program: &Program, data: &[u8]) -> Result<String, String> {
    let mut output = String::new();
    let metadata = Metadata { sequence: 7, ..Metadata::default() };
    program.map(data, &metadata, &mut output).map(|_| output).map_err(|error| error.to_string())
}

fn run(filter: &str) -> Result<String, String> {
    map(&Program::compile(filter).expect(filter), b"0")
}

#[test]
fn every_builtin_compiles_and_is_defined_once() {
    let mut seen = std::collections::BTreeSet::new();
    for (name, arity) in builtins::signatures() {
        let call =
            if arity == 0 { name.to_owned() } else { format!("{name}({})", vec!["."; arity].join(";")) };
        assert!(Program::compile(&call).is_ok(), "{call}");
        assert!(seen.insert(call), "{name}/{arity}");
    }
}

#[test]
fn filters_that_need_only_some_fields_take_the_fast_path() {
    let fields = |filter| Program::compile(filter).expect(filter).fields.map(|keys| keys.join(" "));
    assert_eq!(fields(".b == \"x\" and .a != null or .b").as_deref(), Some("a b"));
    assert_eq!(fields(".price * .quantity > 3").as_deref(), Some("price quantity"));
    assert_eq!(fields("{id, name: (.user.name | ascii_downcase)}").as_deref(), Some("id user"));
    for filter in [".", ".a = 1", "del(.a)", "has(\"a\")", ".[.a]", "if .a then 1 end", "{a,b,c,d,e,f,g,h,i}"]
    {
        assert_eq!(fields(filter), None, "{filter}");
    }
}

/// A pattern that generates JSON values, and some strings that are almost valid JSON.
const VALUE: &str = concat!(
    r"null|true|false|-?[0-9]{1,2}(\.[0-9]{1,2})?(e-?[0-9])?|9{20}|nan|tru|",
    r#"\[1,?\]|\[\[\],"x"\]|\{("[ab]":[0-9],?){0,2}\}|"#,
    r#""(x|é|\\n|\\ud83d|\\ude00|\\u00e9|\\"|long enough|\\q){0,3}""#,
);

fn event() -> impl Strategy<Value = Vec<u8>> {
    let members = prop::collection::vec((r"[abcd]|\\u0061", VALUE), 0..5);
    let damage = prop::option::weighted(0.2, any::<(prop::sample::Index, u8)>());
    (members, damage).prop_map(|(members, damage)| {
        let members: Vec<_> = members.iter().map(|(key, value)| format!("\"{key}\": {value}")).collect();
        let mut data = format!("{{{}}}", members.join(", ")).into_bytes();
        if let Some((at, byte)) = damage {
            *at.get_mut(&mut data) = byte;
        }
        data
    })
}

fn filter() -> impl Strategy<Value = String> {
    let leaf = r#"\.[abc]|\.[abc]|\.[abc](\.a|\[0\]|\[\])\??|null|true|-?[0-9](\.0)?|9{20}|"x?"|\$sequence"#;
    leaf.prop_recursive(3, 12, 2, |inner| {
        let form = prop::sample::select(vec![
            "(A == B)",
            "(A < B)",
            "(A >= B)",
            "(A and B)",
            "(A or B)",
            "(A + B)",
            "(A // B)",
            "(A, B)",
            "(A | B)",
            "(A)[B]",
            "{a, x: A, (B): 1}",
            "\"\\(A)\\(B)\"",
            "(try A catch [., B])",
            "if A then B else .c end",
            "(A as [$x] ?// $x | [$x, B])",
            "reduce A as $x (B; [., $x])",
        ]);
        (form, inner.clone(), inner).prop_map(|(form, a, b)| form.replace('A', &a).replace('B', &b))
    })
}

/// Makes `1` and `1e0` equal.
fn with_doubles(value: serde_json::Value) -> serde_json::Value {
    match value {
        serde_json::Value::Number(number) => number.as_f64().into(),
        serde_json::Value::Object(members) => {
            members.into_iter().map(|(key, it)| (key, with_doubles(it))).collect()
        }
        other => other,
    }
}

proptest! {
    #[test]
    fn fast_path_agrees_with_the_full_evaluator(
        filter in filter(),
        events in prop::collection::vec(event(), 4),
    ) {
        let fast = Program::compile(&format!("[{filter}]")).expect("valid");
        prop_assert!(fast.fields.is_some());
        let full = Program::compile(&format!(". | [{filter}]")).expect("valid");
        prop_assert!(full.fields.is_none());
        for data in events {
            prop_assert_eq!(map(&fast, &data), map(&full, &data), "{}", String::from_utf8_lossy(&data));
        }
    }

    #[test]
    fn reader_agrees_with_serde_json_and_with_the_diagnosis(data in event()) {
        let text = decode(&data);
        let ours = json::read(&text).map(|value| json::to_json(&value));
        let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).ok();
        if let Some(theirs) = parse(&text) {
            let ours = ours.as_deref().and_then(parse).expect("JSON");
            prop_assert_eq!(with_doubles(ours), with_doubles(theirs));
        }
        if !text.contains("\\ud83d") {
            prop_assert_eq!(ours.is_some(), json::diagnose(&text).is_none());
        }
    }
}

#[test]
fn filter_that_never_ends_is_an_error_that_try_cannot_catch() {
    for filter in [
        "[range(infinite)]",
        "[range(1; 2; 1e-300)]",
        "[repeat(empty)]",
        "until(false; .)",
        "[recurse(.)]",
        "[while(true; .)]",
        "try [repeat(1)] catch 0",
        "def f: if . < 40 then . + 1 | f, f else empty end; f",
    ] {
        assert_eq!(run(filter), Err("the filter took more than 100000 steps".to_owned()), "{filter}");
    }
    assert_eq!(run("first(repeat(1)), empty").as_deref(), Ok("1"));
}

#[test]
fn recursion_has_a_limit_and_loops_need_no_stack() {
    for filter in ["def f: f; f", "def f: 1 + f; try f catch 0", "def f(g): path(.[g] |= f(g)); null | f(0)"]
    {
        assert!(run(filter).expect_err(filter).contains("recursed"), "{filter}");
    }
    assert_eq!(run("def f: if . < 10000 then (. + 1 | f) + 1 else 0 end; f").as_deref(), Ok("10000"));
    let caught = "def f: if . < 4000 then first(try [. + 1 | f][], {a: (empty // 1)}) else 0 end; f";
    assert_eq!(run(caught).as_deref(), Ok("0"));
    let relayed = "def f: if . < 3000 then first(try ((. + 1 | f) // 1) | floor) else 0 end; f";
    assert_eq!(run(relayed).as_deref(), Ok("0"));
    assert_eq!(run("until(. > 60000; . + 1)").as_deref(), Ok("60001"));
}

#[test]
fn values_of_any_depth_leave_room_on_the_stack() {
    let filter = "def deep: reduce range(20000) as $_ (1; [.]); deep as $a | deep as $b \
        | [$a == $b, $a < $b, ($a | contains($b), flatten, (tojson | length))]";
    assert_eq!(run(filter).as_deref(), Ok("[true,false,true,[1],40001]"));
    let filter =
        "[range(20000) | \"a\"] as $path | null | setpath($path; 1) | . * . | delpaths([$path]) | length";
    assert_eq!(run(filter).as_deref(), Ok("1"));
}

/// If the accumulator were copied in each iteration, these filters would run for minutes.
#[test]
fn accumulators_change_in_place() {
    for (start, update) in [("{}", ".[\"\\($n)\"] = $n"), ("[]", ". + [$n]"), ("{}", ".all += [$n]")] {
        let filter = format!("reduce range(30000) as $n ({start}; {update}) | .all? // . | length");
        assert_eq!(run(&filter).as_deref(), Ok("30000"), "{filter}");
    }
}

#[test]
fn slow_builtins_reach_the_time_limit() {
    for filter in [
        "jn(2e9; 1)",
        "(\"a\" * 1e6) as $text | range(999) | $text | length",
        "(\"a\" * 1e6) as $key | {($key): 1} as $object | range(999) | $object[$key]",
        "(\"1\" * 1e5 | tonumber) as $number | range(999) | $number + 1",
        "\"a\" * 9000 + \" @\" | test(\"[a-z]+@\")",
        "range(9999) as $n | \"a\" | test(\"[\\($n)]\")",
    ] {
        let error = run(&format!("try ({filter} | empty) catch 0")).expect_err(filter);
        assert_eq!(error, "the filter exceeded its time limit of 3 million operations", "{filter}");
    }
}

/// Whether a filter needs at most this many operations.
fn finishes_within(program: &Program, data: &str, allowed: usize) -> bool {
    let mut allowance = Allowance::new(0);
    let spent = allowance.max_operations() - allowed;
    let run = || spend(spent - 1).map(|()| program.evaluate(data.as_bytes(), &Metadata::default(), |_| true));
    measure(&mut allowance, run).is_ok()
}

/// After a failed charge, functions return arbitrary values, which must not make their callers panic.
#[test]
fn a_filter_can_run_out_of_operations_at_any_point() {
    let mut data = "null";
    for line in include_str!("../../tests/filters/jq.txt").lines().filter(|it| !it.starts_with(['#', ' '])) {
        match line.strip_prefix("< ") {
            Some(input) => data = input,
            None if line.is_empty() => {}
            None => {
                let program = Program::compile(line).expect(line);
                let mut limits = std::iter::successors(Some(0), |limit| Some(limit + 1 + limit / 40));
                assert!(limits.find(|limit| finishes_within(&program, data, *limit)) > Some(0), "{line}");
            }
        }
    }
}

#[test]
fn a_cached_pattern_costs_as_much_as_a_new_one() {
    let program = Program::compile(r#"test("[a-c]"), test("[d-f]"), test("[a-c]")"#).expect("valid");
    let needed = (0..).step_by(50).find(|limit| finishes_within(&program, "\"x\"", *limit));
    let is_enough_when_new = |limit| {
        let run = || finishes_within(&program, "\"x\"", limit);
        std::thread::scope(|scope| scope.spawn(run).join().expect("no panic"))
    };
    let needed = needed.expect("a number");
    assert!(is_enough_when_new(needed) && !is_enough_when_new(needed - 50));
}
