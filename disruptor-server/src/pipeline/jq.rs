//! jq filters for `filter` and `map`. They are pure: the same event always gives the same result. So later
//! stages and readers can apply them again, and nothing has to be stored.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use disruptor_api::Problem;
use disruptor_engine::Event;
use disruptor_engine::config::closest;
use jaq_core::load::parse::Def;
use jaq_core::load::{Arena, Error as LoadError, File, Loader, span};
use jaq_core::native::{Fun, bome, run, v};
use jaq_core::{Compiler, Ctx, Vars, data};
use jaq_json::{Val, read, write};

use super::recursion;

type Data = data::JustLut<Val>;

/// How deeply the JSON of an event may be nested.
const DEEPEST: usize = 512;

/// What a filter can ask about the event besides its data.
const VARIABLES: [&str; 5] = ["$sequence", "$time", "$key", "$kind", "$id"];

/// Parts of jq that aren't pure. One of them would end the server.
const IMPURE: &[&str] = &[
    "now",
    "localtime",
    "strflocaltime",
    "env",
    "input",
    "inputs",
    "input_filename",
    "debug",
    "debug_empty",
    "stderr",
    "stderr_empty",
    "halt",
    "halt_error",
];

/// The most steps that a filter may take for an event, so that one that never ends is an error. Only
/// repetitions count: the number is the same each time.
const MOST_STEPS: u64 = if cfg!(test) { 300_000 } else { 10_000_000 };

/// All parts of jq that repeat something, with a step each time. `range` comes first: jq has no definition of
/// it.
const REPETITIONS: &str = "
def range($from; $to; $by): _range($from; $to; $by) | _step as $_ | .;
def repeat(f): def rec: if _step then f, rec else empty end; rec;
def recurse(f): def rec: if _step then ., (f | rec) else empty end; rec;
def while(cond; update):
  def rec: if _step then (if cond then ., (update | rec) else empty end) else empty end; rec;
def until(cond; update):
  def rec: if _step then (if cond then . else update | rec end) else empty end; rec;
";

thread_local! {
    /// The number of steps that the present filter can still take.
    static STEPS: Cell<u64> = const { Cell::new(0) };
}

/// A compiled jq filter.
pub(crate) struct Program {
    filter: jaq_core::Filter<Data>,
    /// Whether it asks for more than the event's data.
    has_variables: bool,
    /// Whether it needs a [large stack](with_room).
    is_deep: bool,
}

/// The longest filter, in bytes. Each can open another level.
const LONGEST: usize = 16 << 10;

/// Room for as many levels as the longest filter can have. The system provides only what is used.
const LARGE_STACK: usize = 512 << 20;

/// The number of levels that fit on every stack.
const FEW_LEVELS: usize = 40;

/// Calls a function on a stack that no filter overflows.
pub(crate) fn with_room<T>(run: impl FnOnce() -> T) -> T {
    stacker::grow(LARGE_STACK, run)
}

impl std::fmt::Debug for Program {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Program")
    }
}

fn functions() -> impl Iterator<Item = Fun<Data>> {
    let all = jaq_core::funs().chain(jaq_std::funs()).chain(jaq_json::funs());
    // The library's own parser has no limit for nested values.
    let from_json = run(("fromjson", v(0), |cv: jaq_core::Cv<'_, Data>| {
        let text = match &cv.1 {
            Val::TStr(text) => parse(text).map_err(jaq_core::Error::str),
            other => Err(jaq_core::Error::str(format_args!("cannot parse {other} as JSON"))),
        };
        bome(text)
    }));
    let step = run(("_step", v(0), |_: jaq_core::Cv<'_, Data>| {
        let left = STEPS.get().checked_sub(1);
        STEPS.set(left.unwrap_or(0));
        let too_many = || jaq_core::Error::str(format_args!("the filter has taken {MOST_STEPS} steps"));
        bome(left.map(|_| Val::Bool(true)).ok_or_else(too_many))
    }));
    // `REPETITIONS` has another `range`, which uses this one.
    let rename = |(name, arguments, run)| (if name == "range" { "_range" } else { name }, arguments, run);
    let all = all.filter(|(name, _, _)| *name != "fromjson" && !IMPURE.contains(name)).map(rename);
    all.chain([from_json, step])
}

/// Returns the definitions of jq's own filters, with those of [`REPETITIONS`] in their places.
fn definitions() -> impl Iterator<Item = Def<&'static str>> {
    let counted = jaq_core::load::parse(REPETITIONS, |parser| parser.defs()).expect("they are right");
    let range = counted.first().cloned();
    let count = move |definition: Def<&'static str>| {
        let is_same = |it: &&Def<_>| (it.name, it.args.len()) == (definition.name, definition.args.len());
        counted.iter().find(is_same).cloned().unwrap_or(definition)
    };
    let all = jaq_core::defs().chain(jaq_std::defs()).chain(jaq_json::defs());
    range.into_iter().chain(all.map(count)).filter(|definition| !IMPURE.contains(&definition.name))
}

impl Program {
    /// Compiles a filter, or returns its mistakes with their places in the text.
    pub(crate) fn compile(text: &str) -> Result<Self, Vec<Problem>> {
        if text.len() > LONGEST {
            let message = format!("the filter has more than {} KiB", LONGEST >> 10);
            return Err(vec![Problem::new(message).help("divide it among several stages")]);
        }
        with_room(|| Self::compile_here(text))
    }

    fn compile_here(text: &str) -> Result<Self, Vec<Problem>> {
        let arena = Arena::default();
        let modules =
            Loader::new(definitions()).load(&arena, File { code: text, path: () }).map_err(|errors| {
                let mut problems = Vec::new();
                for (_, error) in errors {
                    match error {
                        LoadError::Io(errors) => {
                            problems.extend(errors.iter().map(|(part, _)| {
                                at(text, part, "a filter can't load modules")
                                    .help("write the definitions here")
                            }));
                        }
                        LoadError::Lex(errors) => problems.extend(
                            errors.iter().map(|(expected, part)| syntax(text, part, expected.as_str())),
                        ),
                        LoadError::Parse(errors) => problems.extend(
                            errors.iter().map(|(expected, part)| syntax(text, part, expected.as_str())),
                        ),
                    }
                }
                problems
            })?;
        let has_variables = text.contains('$');
        let variables = if has_variables { &VARIABLES[..] } else { &[] };
        let compiler = Compiler::default().with_funs(functions()).with_global_vars(variables.iter().copied());
        let filter = compiler.compile(modules).map_err(|errors| {
            let names: BTreeSet<_> =
                definitions().map(|it| it.name).chain(functions().map(|it| it.0)).collect();
            let errors = errors.into_iter().flat_map(|(_, errors)| errors);
            errors.map(|(part, kind)| unknown(text, part, kind.as_str(), &names)).collect::<Vec<_>>()
        })?;
        let term = jaq_core::load::parse(text, |parser| parser.term()).unwrap_or_default();
        if let Some(call) = recursion::find(&term) {
            let help = "use `recurse`, `while`, `until` or `reduce`";
            return Err(vec![at(text, call, format!("`{call}` calls itself")).help(help)]);
        }
        let is_deep = recursion::levels(&term) > FEW_LEVELS;
        Ok(Self { filter, has_variables, is_deep })
    }

    /// Whether it must run [with room](with_room).
    pub(crate) fn is_deep(&self) -> bool {
        self.is_deep
    }

    /// Returns all results for an event, whose data is `input`.
    pub(crate) fn run<'a>(
        &'a self,
        event: &Event<'_>,
        input: Val,
    ) -> impl Iterator<Item = Result<Val, String>> + 'a {
        self.run_with(self.has_variables.then(|| variables(event)), input)
    }

    /// Does the same with values for [`VARIABLES`], if the filter has any.
    pub(crate) fn run_with(
        &self,
        variables: Option<[Val; VARIABLES.len()]>,
        input: Val,
    ) -> impl Iterator<Item = Result<Val, String>> {
        STEPS.set(MOST_STEPS);
        let context = Ctx::<Data>::new(&self.filter.lut, Vars::new(variables.into_iter().flatten()));
        self.filter.id.run((context, input)).map(|result| {
            result.map_err(|error| match error.get_err() {
                Ok(error) => error.to_string(),
                Err(_) => "the filter stops without a result".to_owned(),
            })
        })
    }
}

/// Returns the values of [`VARIABLES`].
fn variables(event: &Event<'_>) -> [Val; VARIABLES.len()] {
    let text = |text: Option<&str>| text.map_or(Val::Null, |text| Val::from(text.to_owned()));
    let time = event.time().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    [
        Val::from(event.sequence as isize),
        Val::from(time),
        text(event.key()),
        text(event.kind()),
        text(event.id()),
    ]
}

/// Parses the data of an event.
pub(crate) fn parse(data: &[u8]) -> Result<Val, String> {
    // Each level has at least one byte.
    if data.len() > DEEPEST && depth(data) > DEEPEST {
        return Err(format!("the JSON is nested more than {DEEPEST} levels deep"));
    }
    read::parse_single(data).map_err(|error| format!("the data is not JSON: {error}"))
}

/// Writes a value as JSON on one line.
pub(crate) fn write(value: &Val, into: &mut Vec<u8>) {
    into.clear();
    write::write(into, &write::Pp::default(), 0, value).expect("a buffer takes everything");
}

/// Whether JSON is nested so deeply that filters must run [with room](with_room): some recur through all
/// levels.
pub(crate) fn is_deep(data: &[u8]) -> bool {
    // Most events have few brackets, and counting them is quick.
    let brackets = data.iter().filter(|byte| matches!(byte, b'[' | b'{')).count();
    brackets > FEW_LEVELS && depth(data) > FEW_LEVELS
}

/// Returns how deeply JSON is nested.
fn depth(data: &[u8]) -> usize {
    let (mut depth, mut deepest, mut in_text, mut escaped) = (0_usize, 0, false, false);
    for byte in data {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_text => escaped = true,
            b'"' => in_text = !in_text,
            b'[' | b'{' if !in_text => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b']' | b'}' if !in_text => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

fn at(text: &str, part: &str, message: impl Into<String>) -> Problem {
    // The library returns parts of the text, but might return one of its own definitions.
    let whole = text.as_bytes().as_ptr_range();
    let is_inside = part.as_ptr() >= whole.start && part.as_ptr() <= whole.end;
    Problem::new(message).offset(if is_inside { span(text, part).start } else { 0 })
}

fn syntax(text: &str, part: &str, expected: &str) -> Problem {
    let found = match part.chars().next() {
        None => "the end".to_owned(),
        Some(_) => format!("`{}`", part.chars().take(20).collect::<String>()),
    };
    let expected = if expected.chars().all(|letter| letter.is_ascii_alphabetic() || letter == ' ') {
        expected.to_owned()
    } else {
        format!("`{expected}`")
    };
    at(text, part, format!("expected {expected}, found {found}"))
}

fn unknown(text: &str, part: &str, kind: &str, names: &BTreeSet<&str>) -> Problem {
    let problem = at(text, part, format!("there is no {kind} `{part}`"));
    if IMPURE.contains(&part) || part == "$ENV" {
        return problem.help("a filter sees only the event, so that it always gives the same result");
    }
    if part.starts_with('$') {
        return problem.help(format!("bind it with `as {part}`, or choose from {}", VARIABLES.join(", ")));
    }
    match closest(part, names.iter().copied().filter(|name| !IMPURE.contains(name) && *name != part)) {
        Some(closest) => problem.help(format!("write `{closest}`")),
        None if names.contains(part) => problem.help(format!("`{part}` takes another number of arguments")),
        None => problem.help(format!("for a field of the event, write `.{part}`")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mistakes(text: &str) -> Vec<(u32, String)> {
        let problems = Program::compile(text).expect_err(text);
        let line = |it: Problem| {
            (it.offset.expect("a place"), format!("{} / {}", it.text, it.help.unwrap_or_default()))
        };
        problems.into_iter().map(line).collect()
    }

    #[test]
    fn mistakes_have_a_place_and_a_remedy() {
        assert_eq!(
            mistakes(".a | selct(.b)"),
            [(5, "there is no filter `selct` / write `select`".to_owned())]
        );
        assert_eq!(
            mistakes("amount > 0")[0].1,
            "there is no filter `amount` / for a field of the event, write `.amount`"
        );
        assert_eq!(mistakes(".a > "), [(5, "expected term, found the end / ".to_owned())]);
        assert_eq!(mistakes("(.a")[0], (3, "expected closing parenthesis, found the end / ".to_owned()));
        assert!(mistakes("$nobody")[0].1.contains("$sequence"));
        assert_eq!(mistakes("def f: 1 + f; f")[0].0, 11);
    }

    #[test]
    fn long_filters_leave_room_on_the_stack() {
        let list: Vec<_> = (0..1_000).map(|n| format!("\"{n}\"")).collect();
        for wrong in ["(".repeat(9_000), "-".repeat(16_000), ".".repeat(LONGEST + 1)] {
            assert!(Program::compile(&wrong).is_err());
        }
        for text in [
            "[".repeat(8_000) + &"]".repeat(8_000),
            format!("{}1", "1+".repeat(8_000)),
            format!("[{}] | index(\"7\")", list.join(",")),
        ] {
            let program = Program::compile(&text).expect("valid");
            assert!(program.is_deep());
            let result = with_room(|| program.run_with(None, Val::Null).next().is_some_and(|it| it.is_ok()));
            assert!(result, "{}", &text[..20]);
        }
    }

    #[test]
    fn filter_that_never_ends_is_an_error() {
        let run = |text: &str| {
            let program = Program::compile(text).expect(text);
            let result = program.run_with(None, Val::from(0_isize)).next().expect("a result");
            result.map(|value| value.to_string())
        };
        for text in [
            "[range(1; 2; 0)] | length",
            "last(repeat(1))",
            "until(false; . + 1)",
            "last(recurse(. + 1))",
            "[while(true; .)] | length",
            "try last(repeat(1)) catch last(repeat(2))",
        ] {
            assert!(run(text).expect_err(text).contains("steps"), "{text}");
        }
        // Many steps need no room on the stack.
        assert_eq!(run("until(. > 200000; . + 1)").expect("few steps"), "200001");
        assert_eq!(run("[limit(200000; repeat(1))] | length").expect("few steps"), "200000");
        assert_eq!(run("[[1, [2]] | .. | numbers] | add").expect("few steps"), "3");
        assert_eq!(run("[[1, [2]] | (.. | numbers) |= . + 1, paths] | length").expect("few steps"), "4");
    }

    #[test]
    fn impure_parts_are_refused() {
        for text in [
            "now",
            "env.HOME",
            "$ENV.HOME",
            "halt",
            "halt_error",
            "debug",
            "input",
            ".a | stderr",
            "localtime",
        ] {
            assert!(mistakes(text)[0].1.contains("sees only the event"), "{text}");
        }
        assert!(mistakes("import \"a\" as a; .")[0].1.contains("can't load modules"));
    }

    #[test]
    fn deeply_nested_data_is_refused() {
        let nested = |depth: usize| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
        assert!(parse(nested(DEEPEST).as_bytes()).is_ok());
        assert!(parse(nested(DEEPEST + 1).as_bytes()).is_err());
        assert!(parse(nested(1_000_000).as_bytes()).is_err());
        let quoted = format!("\"{}\\\"\"", "[".repeat(2_000));
        assert!(parse(quoted.as_bytes()).is_ok(), "brackets in a text are no levels");
    }

    /// A piece of a filter.
    const WORD: &str = "\\.[ab]?|[0-9]|[|,:;()\\[\\]{}?]|def f: |\\$x\
                        |as|if|then|end|and|[ab]|\"|\\\\\\(|==|-|@json|ü| ";

    proptest! {
        #[test]
        fn any_text_compiles_or_has_mistakes_in_it(
            words in prop::collection::vec(
                WORD, 0..12),
        ) {
            let text = words.concat();
            if let Err(problems) = Program::compile(&text) {
                let is_inside = |it: &Problem| it.offset.is_some_and(|at| at as usize <= text.len());
                prop_assert!(!problems.is_empty(), "{}", text);
                prop_assert!(problems.iter().all(is_inside), "{}: {:?}", text, problems);
            }
        }
    }

    #[test]
    fn programs_can_be_shared_between_threads() {
        fn shared<T: Send + Sync>() {}
        shared::<Program>();
    }
}
