//! Changes of types, judged by the contract at a real start, and by decoding the old data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::num::NonZeroU32;
use std::path::Path;

use disruptor_journal::EncodeBuffer;
use disruptor_service::{
    Caller, Encode, FromBytes, StoredSchema, disruptor, state_as_binary, stored_as_binary, stored_as_json,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use testkit::{read_file, write_file};

use crate::support::temporary;

disruptor! {
    struct Jar;
    input: coin: u32;
    reply: total: u64;
    add(&coin) -> total { state: Total } = |total, coin| { total.0 += u64::from(*coin); total.0 };
    < journal -> add >
}

#[derive(Clone, Serialize, Deserialize)]
struct Total(u64);
state_as_binary!(Total);

fn jar() -> JarBuilder {
    Jar { add: Total(0) }.service()
}

/// Starts a build, and makes a call, so that the log isn't empty.
fn run(build: JarBuilder, directory: &Path) -> Result<u64, String> {
    Ok(build.start(directory).map_err(|error| error.to_string())?.call(&1).expect("a reply").value)
}

/// `meant` is the value that the new type should find in the old data, if it has one. `refused` is the path that
/// the refusal must name. Returns whether the change was accepted, and whether it really works.
#[track_caller]
fn judge<Old: StoredSchema + Encode, New: StoredSchema + FromBytes + PartialEq + Debug>(
    (old, meant): (Old, Option<New>),
    refused: &str,
) -> (bool, bool) {
    let directory = temporary();
    run(jar().output_schema::<Old>(), directory.path()).expect("the first build starts");
    let verdict = run(jar().output_schema::<New>(), directory.path());
    let read = New::decode_new(EncodeBuffer::new().encode(&old).expect("encoded")).ok();
    let works = read.is_some() && read == meant;
    assert!(works || verdict.is_err(), "a change that breaks was accepted: {read:?}");
    match &verdict {
        Ok(total) => assert_eq!((*total, refused), (2, "")),
        Err(error) => assert!(error.contains(&format!("`{refused}` ")), "{error}"),
    }
    (verdict.is_ok(), works)
}

/// Each change has the old type `T` with a value, the new type `T` with the value that is meant, and a path.
macro_rules! changes {
    ($codec:ident: $({ $($old:item)+ } $value:expr => { $($new:item)+ } $meant:expr, $refused:literal;)+) => {
        [$({
            let old = { $(#[derive(Serialize, Deserialize, JsonSchema)] $old)+ $codec!(T); $value };
            let new: Option<_> = {
                $(#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)] $new)+
                $codec!(T);
                let meant: Option<T> = $meant;
                meant
            };
            judge((old, new), $refused)
        }),+]
    };
}

/// Returns the numbers of accepted changes, of refused ones that break, and of refused ones that work.
fn count(verdicts: &[(bool, bool)]) -> [usize; 3] {
    [(true, true), (false, false), (false, true)]
        .map(|kind| verdicts.iter().filter(|it| **it == kind).count())
}

#[test]
fn no_change_that_breaks_json_is_accepted() {
    let verdicts = changes! { stored_as_json:
        { struct T { a: u32 } } T { a: 1 } => { struct T { a: u32, #[serde(default)] b: u8, c: Option<u8> } }
            Some(T { a: 1, b: 0, c: None }), "";
        { struct T { a: u32, b: u8 } } T { a: 1, b: 2 } => { struct T { a: u32 } } Some(T { a: 1 }), "";
        { struct T { a: u32, b: u8 } } T { a: 1, b: 2 } => { struct T { b: i16, a: Option<u64> } }
            Some(T { a: Some(1), b: 2 }), "";
        { enum T { A, B(u8) } } T::B(1) => { enum T { C { c: u8 }, B(u8), D, A } } Some(T::B(1)), "";
        { #[serde(tag = "t")] enum T { A, B { b: u8 } } } T::A
            => { #[serde(tag = "t")] enum T { C, B { b: u64 }, A { a: Option<u8> } } } Some(T::A { a: None }), "";
        { struct T { next: Option<Box<T>>, by: BTreeMap<u8, u8> } } T { next: None, by: [(1, 2)].into() }
            => { struct T { next: Option<Box<T>>, by: BTreeMap<i64, u16> } } Some(T { next: None, by: [(1, 2)].into() }), "";
        { struct T { a: u32 } } T { a: 1 } => { struct T { a: u32, b: u8 } } None, "output.b";
        { struct T { a: u32, b: u8 } } T { a: 1, b: 2 } => { #[serde(deny_unknown_fields)] struct T { a: u32 } }
            Some(T { a: 1 }), "output.b";
        { struct T { a: Option<u8> } } T { a: Some(1) } => { struct T { b: Option<u8> } } Some(T { b: Some(1) }), "output.a";
        { struct T { a: u64 } } T { a: 1 << 40 } => { struct T { a: u32 } } None, "output.a";
        { struct T { a: i32 } } T { a: -1 } => { struct T { a: u64 } } None, "output.a";
        { struct T { a: u32 } } T { a: 0 } => { struct T { a: NonZeroU32 } } None, "output.a";
        { struct T { a: u64 } } T { a: u64::MAX - 1 } => { struct T { a: f64 } } None, "output.a";
        { struct T { a: f64 } } T { a: 0.5 } => { struct T { a: i64 } } None, "output.a";
        { struct T { a: Option<u8> } } T { a: None } => { struct T { a: u8 } } None, "output.a";
        { struct T { a: String } } T { a: "ab".into() } => { struct T { a: char } } None, "output.a";
        { struct T { a: String } } T { a: "x".into() } => { struct T { a: E } enum E { Y } } None, "output.a";
        { enum T { A, B } } T::B => { enum T { A } } None, "output.B";
        { enum T { A(u8) } } T::A(1) => { #[serde(tag = "t", content = "c")] enum T { A(u8) } } Some(T::A(1)), "output";
        { #[serde(tag = "t")] enum T { A { a: u64 } } } T::A { a: 1 } => { #[serde(tag = "t")] enum T { A { a: u128 } } }
            Some(T::A { a: 1 }), "output.A.a";
        { #[serde(untagged)] enum T { A(u8), B(u64) } } T::B(300) => { #[serde(untagged)] enum T { A(u16), B(u64) } }
            Some(T::B(300)), "output.0";
        { enum T { Bid(Vec<B>) } struct B { sum: u64 } } T::Bid(vec![B { sum: 1 }])
            => { enum T { Bid(Vec<B>) } struct B { sum: String } } None, "output.Bid[].sum";
        { struct T(Vec<u8>); } T(vec![1, 1]) => { struct T(BTreeSet<u8>); } None, "output";
        { struct T(u8, u8); } T(1, 2) => { struct T(u8, u8, u8); } None, "output";
        { struct T(BTreeMap<String, u8>); } T([("a".into(), 1)].into()) => { struct T(BTreeMap<u8, u8>); } None, "output.key";
        { struct T { #[serde(flatten)] e: E } #[serde(tag = "t")] enum E { A, B } } T { e: E::B }
            => { struct T { #[serde(flatten)] e: E } #[serde(tag = "t")] enum E { A } } None, "output.t.B";
        { #[serde(untagged)] enum T { A(u32), B(String) } } T::A(7)
            => { #[serde(untagged)] enum T { A(u32), B(String), C(f64) } } Some(T::A(7)), "";
        { #[serde(untagged)] enum T { A(u32), B(String) } } T::A(7)
            => { #[serde(untagged)] enum T { C(f64), A(u32), B(String) } } Some(T::A(7)), "output.0";
        { #[serde(untagged)] enum T { A(E), B(String) } enum E { Red } } T::A(E::Red)
            => { #[serde(untagged)] enum T { B(String), A(E) } enum E { Red } } Some(T::A(E::Red)), "output.0";
        { #[serde(untagged)] enum T { A { i: I }, B { i: [u64; 1] } } struct I([u8; 1]); } T::B { i: [999] }
            => { #[serde(untagged)] enum T { A { i: I }, B { i: [u64; 1] } } struct I([u64; 1]); } Some(T::B { i: [999] }), "output.0.i.0";
        { struct T { m: BTreeMap<u8, u8> } } T { m: [(1, 2)].into() }
            => { #[serde(untagged)] enum T { A { m: BTreeMap<u8, u8> }, B(u8) } } Some(T::A { m: [(1, 2)].into() }), "output";
        { struct T { a: u8 } } T { a: 1 } => { struct T { #[serde(alias = "a")] b: u8 } } Some(T { b: 1 }), "";
    };
    assert_eq!(count(&verdicts), [8, 24, 0]);
}

#[test]
fn no_change_that_breaks_binary_data_is_accepted() {
    let verdicts = changes! { stored_as_binary:
        { enum T { A, B { a: u16 } } } T::B { a: 300 } => { enum T { A, B { a: u64 }, C } } Some(T::B { a: 300 }), "";
        { enum T { A, B } } T::B => { enum T { A, C } } None, "output.B";
        { enum T { #[serde(alias = "X")] A, B } } T::B => { enum T { A, C, B } } Some(T::B), "output.A";
        { struct T { a: u32 } } T { a: 0 } => { struct T { a: NonZeroU32 } } None, "output.a";
        { struct T(Vec<u8>); } T(vec![1, 1]) => { struct T(BTreeSet<u8>); } None, "output";
        { struct T { a: u8 } } T { a: 1 } => { struct T { b: u8 } } Some(T { b: 1 }), "output.a";
        { enum T { End, Pair(Box<T>, Box<T>) } } T::End => { enum T { End, Pair(Box<T>, Box<T>), More } } Some(T::End), "";
        { struct T { a: u8 } } T { a: 1 } => { struct T { a: u8, #[serde(default)] b: u8 } } Some(T { a: 1, b: 0 }), "output.b";
        { struct T { a: u8, b: u8 } } T { a: 1, b: 2 } => { struct T { a: u8 } } Some(T { a: 1 }), "output.b";
        { struct T { a: Option<u8>, b: Option<u8> } } T { a: None, b: Some(1) }
            => { struct T { b: Option<u8>, a: Option<u8> } } Some(T { a: None, b: Some(1) }), "output.a";
        { enum T { A, B } } T::B => { enum T { A, C, B } } Some(T::B), "output.B";
        { struct T { a: u8 } } T { a: 200 } => { struct T { a: u16 } } Some(T { a: 200 }), "output.a";
        { struct T { a: u32 } } T { a: 1 } => { struct T { a: i64 } } Some(T { a: 1 }), "output.a";
        { struct T { a: u32 } } T { a: 1 } => { struct T { a: Option<u32> } } Some(T { a: Some(1) }), "output.a";
        { struct T(BTreeMap<Caller, u64>); } T([(Caller::user("a"), 1 << 40)].into()) => { struct T(BTreeMap<Caller, u32>); }
            None, "output[]";
        { struct T(Caller, u64); } T(Caller::user("a"), 1 << 40) => { struct T(Caller, u32); } None, "output.1";
    };
    assert_eq!(count(&verdicts), [2, 13, 1]);
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct First {
    kept: u8,
    note: u8,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Second {
    /// Documentation isn't a change.
    kept: u8,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Third {
    kept: u8,
    note: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Fourth {
    kept: u8,
    note: Option<bool>,
}

stored_as_json!(First, Second, Third, Fourth);

#[test]
fn a_build_must_read_the_data_of_all_earlier_ones_unless_the_change_is_accepted() {
    let scratch = temporary();
    let run = |build| run(build, scratch.path());
    assert_eq!(run(jar().output_schema::<First>()), Ok(1));
    assert_eq!(run(jar().output_schema::<Second>()), Ok(2));
    assert_eq!(
        run(Jar { add: Total(0) }.service()),
        Ok(3),
        "a build without a contract keeps the stored one"
    );
    let refusal = run(jar().output_schema::<Third>()).expect_err("the log may have a number there");
    assert!(refusal.contains(r#"accept_type_change("output.note")"#), "{refusal}");
    assert!(jar().output_schema::<Third>().replay(&scratch).verify().is_err());
    assert!(
        run(jar().output_schema::<Result<Second, String>>())
            .expect_err("it has a prefix")
            .contains("`Result`")
    );
    assert_eq!(run(jar().output_schema::<Third>().accept_type_change("output.note")), Ok(4));
    assert_eq!(run(jar().output_schema::<Third>()), Ok(5));
    let forgotten = || jar().output_schema::<Fourth>().accept_type_change("output.note");
    assert!(run(forgotten()).expect_err("it is another change").contains(r#"("output.note#2")"#));
    assert_eq!(run(forgotten().accept_type_change("output.note#2")), Ok(6));
    assert_eq!(run(jar().output_schema::<Fourth>()), Ok(7));
}

#[test]
fn the_previous_build_returns_without_a_setting_after_a_new_variant() {
    #[derive(Serialize, Deserialize, JsonSchema)]
    enum Old {
        Paid,
    }

    #[derive(Serialize, Deserialize, JsonSchema)]
    #[schemars(rename = "Old")]
    enum New {
        Paid,
        Refunded,
    }

    disruptor_service::stored_as_json!(Old, New);
    let [scratch, other] = [(); 2].map(|()| temporary());
    assert_eq!(run(jar().output_schema::<Old>(), scratch.path()), Ok(1));
    assert_eq!(run(jar().output_schema::<New>(), scratch.path()), Ok(2));
    assert_eq!(run(jar().output_schema::<Old>(), scratch.path()), Ok(3));

    assert_eq!(run(jar().output_schema::<New>(), other.path()), Ok(1));
    assert!(run(jar().output_schema::<Old>(), other.path()).is_err(), "that isn't a rollback");
}

#[test]
fn the_test_against_a_file_names_the_field_however_the_file_was_saved() {
    let scratch = temporary();
    let file = scratch.path().join("contract.json");
    let check = |text: &[u8], build: fn() -> JarBuilder| {
        write_file(&file, text);
        std::panic::catch_unwind(|| build().assert_contract(&file))
            .map_err(|it| *it.downcast::<String>().unwrap())
    };
    let byte = |name| format!(r#"{{"names": ["{name}"], "shape": {{"scalar": "u8"}}, "is_required": true}}"#);
    let first = format!(
        r#"{{"shapes": {{"output": [{{"type": {{"json": {{"struct": {{"fields": [{}, {}]}}}}}}}}],
            "input": [{{"type": {{"plain": {{"scalar": "u32"}}}}}}],
            "reply": [{{"type": {{"plain": {{"scalar": "u64"}}}}}}],
            "state.add": [{{"type": {{"binary": {{"scalar": "u64"}}}}}}]}}}}"#,
        byte("kept"),
        byte("note")
    );
    let saved = format!("\u{feff}{}\r\n", first.replace('\n', "\r\n"));
    assert_eq!(check(saved.as_bytes(), || Jar { add: Total(0) }.service().output_schema::<First>()), Ok(()));
    let refusal = check(saved.as_bytes(), || jar().output_schema::<Third>()).expect_err("it breaks");
    assert!(
        refusal.contains("contract.json") && refusal.contains("`output.note` is stored as u8"),
        "{refusal}"
    );
    for damaged in [&b"\xff\xfe{\0}\0"[..], b"", b"<<<<<<< HEAD"] {
        assert!(check(damaged, jar).expect_err("it isn't JSON").contains("restore the file"));
        assert_eq!(read_file(&file), damaged);
    }
}
