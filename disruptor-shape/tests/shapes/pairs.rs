//! Draws pairs of types, and tries each accepted change on drawn values.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};

use disruptor_shape::{Format, Shape};
use fastrand::Rng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::values::{Meaning, Value, types};

fn five() -> u8 {
    5
}

fn is_zero(number: &u8) -> bool {
    *number == 0
}

types! {
    struct One { a: T }
    struct Two { a: T, b: u8 }
    struct Swapped { b: u8, a: T }
    struct Renamed { c: T }
    struct Aliased { #[serde(rename = "z", alias = "a")] a: T }
    #[serde(rename_all = "UPPERCASE")] struct Upper { a: T }
    struct Defaulted { a: T, #[serde(default)] b: u8 }
    struct DefaultsToFive { a: T, #[serde(default = "five")] b: u8 }
    struct SkipsZero { a: T, #[serde(default, skip_serializing_if = "is_zero")] b: u8 }
    struct Optional { a: T, b: Option<u8> }
    struct SkipsNone { a: T, #[serde(skip_serializing_if = "Option::is_none")] b: Option<u8> }
    struct OtherOptional { a: T, c: Option<u8> }
    #[serde(deny_unknown_fields)] struct Strict { a: T }
    struct Flat { #[serde(flatten)] inner: One<T>, d: u8 }
    struct FlatTwo { #[serde(flatten)] inner: Two<T>, d: u8 }
    struct FlatDefaulted { #[serde(flatten)] inner: Defaulted<T>, d: u8 }
    struct FlatOptional { #[serde(flatten)] inner: Optional<T>, d: u8 }
    struct FlatOther { #[serde(flatten)] inner: OtherOptional<T>, d: u8 }
    struct Tree { a: T, children: Vec<Leaf<T>> }
    struct Leaf { tree: Option<(u8, Vec<Tree<u8>>)>, a: T }

    enum Plain { A(it: T), B }
    enum Appended { A(it: T), B, C { a: u8 } }
    enum Inserted { A(it: T), C { a: u8 }, B }
    enum Reversed { B, A(it: T) }
    enum WithAlias { #[serde(alias = "X")] A(it: T), B }
    enum Filled { A(it: T), B(it: Option<u8>) }
    #[serde(tag = "t")] enum Tagged { A { a: T }, B }
    #[serde(tag = "t")] enum TaggedMore { C, A { a: T, #[serde(default)] b: u8 }, B { b: Option<u8> } }
    #[serde(tag = "t")] enum TaggedOther { A { a: T, #[serde(default)] c: u8 }, B }
    #[serde(tag = "t")] enum TaggedRequired { A { a: T, b: u8 }, B }
    #[serde(tag = "u")] enum OtherTag { A { a: T }, B }
    #[serde(tag = "t", content = "c")] enum Adjacent { A(it: T), B }
    #[serde(tag = "t", content = "c")] enum AdjacentMore { A(it: T), B, C { a: u8 } }
    #[serde(untagged)] enum Untagged { A(it: T), B(it: bool) }
    #[serde(untagged)] enum UntaggedMore { A(it: T), B(it: bool), C(it: f64) }
    #[serde(untagged)] enum UntaggedFirst { C(it: f64), A(it: T), B(it: bool) }
    #[serde(untagged)] enum Similar { A { a: u8, b: u8 }, B { a: T } }
    #[serde(untagged)] enum SimilarOptional { A { a: u8, b: Option<u8> }, B { a: T } }
}

type Written = (Vec<u8>, Meaning);

struct Type {
    name: &'static str,
    shape: Shape,
    write: fn(Format, &mut Rng) -> Option<Written>,
    read: fn(Format, &[u8]) -> Option<Meaning>,
    is_read_by: fn(&[u8], &Shape) -> bool,
}

fn read<T: DeserializeOwned>(format: Format, bytes: &[u8]) -> Option<T> {
    match format {
        Format::Json => serde_json::from_slice(bytes).ok(),
        Format::Binary => postcard::take_from_bytes(bytes).ok().filter(|it| it.1.is_empty()).map(|it| it.0),
    }
}

fn describe<T: Value + Serialize + DeserializeOwned>(format: Format) -> Type {
    Type {
        name: type_name::<T>(),
        shape: Shape::of::<T>(format),
        write: |format, random| {
            let value = T::draw(random);
            let bytes = match format {
                Format::Json => serde_json::to_vec(&value).ok()?,
                Format::Binary => postcard::to_vec(&value).ok()?,
            };
            // A service stores no value that doesn't read back.
            (read::<T>(format, &bytes)?.meaning() == value.meaning()).then(|| (bytes, value.meaning()))
        },
        read: |format, bytes| Some(read::<T>(format, bytes)?.meaning()),
        is_read_by: |bytes, shape| shape.check_binary(&read::<T>(Format::Binary, bytes).unwrap()).is_ok(),
    }
}

macro_rules! catalogue {
    ($format:ident: $($name:ident)*; $($alone:ty),*) => {
        vec![
            $(describe::<$name<u32>>($format), describe::<$name<u64>>($format), describe::<$name<String>>($format),)*
            $(describe::<One<$alone>>($format), describe::<Tagged<$alone>>($format),)*
        ]
    };
}

fn catalogue(format: Format) -> Vec<Type> {
    catalogue! { format:
        One Two Swapped Renamed Aliased Upper Defaulted DefaultsToFive SkipsZero Optional SkipsNone OtherOptional
        Strict Flat FlatTwo FlatDefaulted FlatOptional FlatOther Tree Plain Appended Inserted Reversed WithAlias
        Filled Tagged TaggedMore TaggedOther TaggedRequired OtherTag Adjacent AdjacentMore Untagged UntaggedMore
        UntaggedFirst Similar SimilarOptional;
        u8, u128, i64, f64, Option<u32>, Option<Option<u32>>, Vec<u32>, Vec<u64>, BTreeSet<u32>, (u32, u8),
        (u8, u32), BTreeMap<u32, u8>, BTreeMap<u64, u8>, BTreeMap<String, u8>, Plain<u32>, Appended<u64>, Filled<u32>,
        SkipsZero<u32>, DefaultsToFive<u32>, Untagged<u32>, UntaggedFirst<u32>
    }
}

/// Calls `check` with drawn pairs of different types, and a value of the first one.
fn for_drawn_pairs(format: Format, mut check: impl FnMut(&Type, &Type, &[u8], &Meaning)) {
    let (types, mut random) = (catalogue(format), Rng::with_seed(110));
    for _ in 0..150_000 {
        let [old, new] = [(); 2].map(|()| &types[random.usize(..types.len())]);
        if let Some((bytes, meaning)) = (old.write)(format, &mut random).filter(|_| old.name != new.name) {
            check(old, new, &bytes, &meaning);
        }
    }
}

#[test]
fn an_accepted_type_reads_every_old_value_as_the_same_value() {
    for (format, least) in [(Format::Json, 200), (Format::Binary, 50)] {
        let mut accepted = BTreeSet::new();
        for_drawn_pairs(format, |old, new, bytes, meaning| {
            if old.shape.breaks(&new.shape, format, true, "value").is_empty() {
                let read = (new.read)(format, bytes);
                let is_kept = read.as_ref().is_some_and(|read| meaning.is_kept_in(read));
                assert!(is_kept, "{format:?}: {} to {}: {meaning:?} became {read:?}", old.name, new.name);
                accepted.insert((old.name, new.name));
            }
        });
        assert!(accepted.len() > least, "{format:?}: only {} changes were accepted", accepted.len());
    }
}

/// A leader with the `new` type relies on this, while a voter has the `old` one.
#[test]
fn an_older_type_reads_what_is_let_through_for_it() {
    for format in [Format::Json, Format::Binary] {
        let mut verdicts = [0, 0];
        for_drawn_pairs(format, |new, old, bytes, meaning| {
            if !old.shape.breaks(&new.shape, format, true, "value").is_empty() {
                return;
            }
            let logged = match format {
                Format::Json => old.shape.trim(bytes, &new.shape).ok(),
                Format::Binary => (new.is_read_by)(bytes, &old.shape).then(|| bytes.to_vec()),
            };
            let logged = logged.filter(|logged| (new.read)(format, logged).as_ref() == Some(meaning));
            if let Some(logged) = &logged {
                let is_kept = (old.read)(format, logged).is_some_and(|read| read.is_kept_in(meaning));
                assert!(is_kept, "{format:?}: {} can't read {meaning:?} of {}", old.name, new.name);
            }
            verdicts[usize::from(logged.is_some())] += 1;
        });
        assert!(verdicts.iter().all(|count| *count > 50), "{format:?}: {verdicts:?}");
    }
}
