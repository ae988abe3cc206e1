//! Tests the resource limits of filters, and how a filter is stopped.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use disruptor_filter::{Allowance, Error, ErrorKind, Metadata, Program};

thread_local! {
    /// The bytes that this thread has allocated and not freed, and the peak of that number.
    static ALLOCATED: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

struct Counting;

fn count(bytes: isize) {
    let (now, peak) = ALLOCATED.get();
    ALLOCATED.set((now + bytes, peak.max(now + bytes)));
}

// SAFETY: every call is passed on unchanged to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller gives the same guarantees.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: the caller gives the same guarantees.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.cast_signed() - layout.size().cast_signed());
        // SAFETY: the caller gives the same guarantees.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn map(program: &Program, data: &str, allowance: &mut Allowance) -> Result<String, Error> {
    let mut output = String::new();
    program.map_within(data.as_bytes(), &Metadata::default(), &mut output, allowance).map(|_| output)
}

/// `shared` is small in memory, but contains 2^60 numbers. `text` has 50 kB.
const HELPERS: &str = r#"def shared: reduce range(60) as $_ (1; [., .]); def text: "a'" * 25000;"#;

#[test]
fn no_filter_allocates_much_more_than_its_grant() {
    const GRANT: usize = 256 << 10;
    for filter in [
        "\"0\" * 2000000000",
        "reduce range(99) as $_ (\"ab\"; . + .)",
        "reduce range(99) as $_ ([1]; . + .)",
        "reduce range(1e6) as $_ (1; [.])",
        "reduce range(1e6) as $_ (1; {a: .})",
        "reduce range(1e6) as $n ({}; .[\"\\($n)\"] = 1)",
        "[range(1e6)]",
        "[range(1e6) | []]",
        "[range(1e6) | {}]",
        "[range(1e6) | [range(1000)] | . - .[:1] | .[1:] = []]",
        "null | .[999999] = 1",
        "null | setpath([range(5000) | 999]; 1)",
        "[limit(1; 0 | recurse(range(1e6)))], [limit(2; 0 | recurse(range(1e6)))]",
        "[] | .[range(1e6)] = 1",
        "[range(40) | [0, 1]] | [combinations]",
        "shared",
        "shared | tojson",
        "shared | @base64",
        "shared | flatten",
        "shared | [tostream]",
        "shared | [paths]",
        "shared | walk(.)",
        "reduce range(60) as $_ ({}; {a: ., b: .}) | . * .",
        "text | explode",
        "text | tobytes",
        "text | . / \"\"",
        "text | indices(\"a\")",
        "text | [match(\"\"; \"g\")]",
        "text | gsub(\"a\"; text)",
        "text | [scan(\"(?=(.*))\" * 50 + \".\")]",
        "text | test(\"[\\\\w]\" * 9999)",
        "text | test(\"(.)*$\")",
        "text | until(false; @sh)",
        "text | until(false; @uri)",
        "text | until(false; @html)",
        "text | until(false; @json)",
        "text as $t | [range(999) | $t] | join(\",\")",
        "text as $t | [range(999) | $t] | add",
        "text as $t | [range(999) | $t] | @csv",
        "text as $t | [range(999) | $t[1:]]",
        "\"[\" + \"{\\\"a\\\":1},\" * 9999 + \"1]\" | fromjson",
        "0 | strftime(\"%999Y\" * 9999)",
        "def f: 1 + f; f",
        "def f: {a: f, b: 1, c: 1, d: 1, e: 1, f: 1, g: 1, h: 1, i: 1, j: 1, k: 1, l: 1}; f",
        "def f: [range(999), f]; f",
    ] {
        let program = Program::compile(&format!("{HELPERS} try ({filter}) catch 0")).expect(filter);
        let mut allowance = Allowance::new(1);
        allowance.granted_bytes = GRANT;
        ALLOCATED.set((0, 0));
        let kind = map(&program, "0", &mut allowance).map(|it| it.len()).map_err(|error| error.kind());
        assert_eq!(kind, Err(ErrorKind::NeedsMemory), "{filter}");
        // Allow more than the grant, because a growing buffer has spare capacity. The OS doesn't back that
        // capacity with physical memory.
        let peak = ALLOCATED.get().1.cast_unsigned();
        assert!(peak <= GRANT * 5 / 2, "{filter}: {peak} bytes");
    }
}

#[test]
fn limits_on_memory_and_on_the_result_grow_with_the_event() {
    let run = |filter, event_bytes| {
        let result = map(&Program::compile(filter).expect(filter), "0", &mut Allowance::new(event_bytes));
        result.map(|it| it.len()).map_err(|error| (error.kind(), error.to_string()))
    };
    let failed = |message: &str| Err((ErrorKind::Failed, message.to_owned()));
    assert_eq!(run("\"0\" * 7e7 | utf8bytelength", 1), failed("the filter needs more than 64 MiB of memory"));
    assert_eq!(run("\"0\" * 7e7 | utf8bytelength", 1 << 20), Ok(8));
    assert_eq!(run("\"1\" * 9e6", 1), failed("the map's result is larger than 8 MiB"));
    assert_eq!(run("error(\"x\" * 1e6)", 1), failed(&"x".repeat(10_000)));
}

#[test]
fn freed_values_no_longer_count() {
    let program = Program::compile("reduce range(2000) as $n (0; . + ([{a: (\"x\" * 999)}] | length))");
    let mut allowance = Allowance::new(1);
    allowance.granted_bytes = 4 << 10;
    assert_eq!(map(&program.expect("valid"), "0", &mut allowance).as_deref(), Ok("2000"));
}

#[test]
fn every_slow_filter_can_be_stopped() {
    for filter in [
        "last(range(1e6))",
        &format!("[{}empty]", "(1, 2) | ".repeat(60)),
        "shared == shared",
        "shared < shared",
        "shared | contains(shared)",
        "reduce range(60) as $_ ([]; [., .]) | flatten",
        "(\"a\" * 9000 | explode) - (\"b\" * 9000 | explode)",
        "\"a\" * 9000 | explode | indices(.[:4000])",
        "\"a\" * 90000 | indices(.[:40000])",
        "\"a\" * 60 | test(\"(a|aa)+\\\\d\")",
        "\"a\" * 90000 + \" @\" | test(\"[a-z]+@\")",
    ] {
        let program = Program::compile(&format!("{HELPERS} try ({filter}) catch 0")).expect(filter);
        // Stop only at the second check. The first check may happen before the slow operation has started,
        // while its operands are being built.
        let (mut allowance, checks) = (Allowance::new(1), AtomicUsize::new(0));
        allowance.stop = Some(Arc::new(move || checks.fetch_add(1, Ordering::Relaxed) >= 1));
        let kind = map(&program, "0", &mut allowance).map_err(|error| error.kind());
        assert_eq!(kind, Err(ErrorKind::Stopped), "{filter}");
        assert!(allowance.stop.is_some(), "the check is handed back");
    }
}

#[test]
fn long_texts_and_many_matches_stay_within_the_limits() {
    let filter = r#""disk 7 is full; " * 2000 + "ada@example.org"
        | [capture("(?<user>[a-z]+)@").user, ([scan("\\d+")] | length), test("full.*org$")]"#;
    assert_eq!(super::map(filter, "0").as_deref(), Ok(r#"["ada",2000,true]"#));
    let calls = super::map(r#"test("(a)" + "(?1)" * 33)"#, "\"a\"");
    assert_eq!(calls, Err("Regex failure: the pattern has more than 32 calls of groups".to_owned()));
    let long = super::map(r#"test("a" * 70000)"#, "\"a\"");
    assert_eq!(long, Err("Regex failure: the pattern has more than 64 KiB".to_owned()));
    assert!(super::map(r#"test("(" * 60000)"#, "\"a\"").expect_err("too deep").starts_with("Regex failure"));
}
