//! Which values the check accepts, and what it says about the others.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use disruptor_journal::{Decode, Encode, EncodeBuffer};
use serde::Deserialize;
use serde_json::{Value, json};

use super::*;
use crate::{Context, State};

/// Returns the checked bytes, which must be the unchecked bytes.
fn store<F: Format, T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, String> {
    let mut bytes = vec![7];
    let mut plain = vec![7];
    with_read_back(|| save::<F, T>(value, &mut bytes)).map_err(|error| error.to_string())?;
    save::<F, T>(value, &mut plain).expect("it has passed the check");
    assert_eq!(bytes, plain);
    Ok(bytes.split_off(1))
}

#[track_caller]
fn assert_refused<F: Format, T: Serialize + DeserializeOwned>(value: T, words: &str) {
    let reason = store::<F, T>(&value).expect_err("it doesn't read back");
    assert!(reason.contains(words), "{reason}");
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Order {
    limit: Option<f64>,
    note: Option<Option<u8>>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Basket { items: BTreeMap<u32, u32> },
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Small(u32),
    Large(u64),
}

#[derive(Serialize, Deserialize)]
struct Attributed {
    #[serde(skip)]
    _cache: u8,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
    #[serde(flatten)]
    rest: HashMap<String, Value>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Chain(Option<Box<Chain>>);

#[derive(Debug, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Branch { below: Box<Tree> },
}

fn tree(depth: usize) -> Tree {
    (0..depth).fold(Tree::Leaf, |below, _| Tree::Branch { below: Box::new(below) })
}

#[test]
fn values_that_read_back_are_accepted() {
    let (map, set): (HashMap<_, _>, HashSet<_>) = ((0..50).zip(50..100).collect(), (0..50).collect());
    let common =
        (u128::MAX, i128::MIN, -0.0, 0.1_f32, map, set, IpAddr::from([127, 0, 0, 1]), Some(Some('x')));
    store::<Json, _>(&common).expect("JSON");
    store::<Binary, _>(&common).expect("binary");
    let rest = ["a", "b", "c"].map(|key| (key.to_owned(), json!([1, -1, 1.0, null, {"x": 1e300}]))).into();
    let attributed = Attributed { _cache: 1, tags: Vec::new(), rest };
    store::<Json, _>(&Untagged::Large(u64::MAX)).expect("no other variant fits");
    store::<Json, _>(&attributed).expect("what is skipped isn't compared");
    store::<Json, _>(&(0..127).fold(json!(0), |inner, _| json!([inner]))).expect("the deepest JSON");
    store::<Binary, _>(&Order { limit: Some(-f64::NAN), note: Some(None) }).expect("it has tags and bits");
    store::<Binary, _>(&tree(127)).expect("the deepest tree");
}

#[test]
fn json_refuses_what_it_would_lose_and_names_the_field() {
    assert_refused::<Json, _>(vec![Order { limit: Some(f64::NAN), note: None }], "`[].limit` is NaN");
    assert_refused::<Json, _>(f32::INFINITY, "the value is NaN or infinite");
    assert_refused::<Json, _>(Order { limit: Some(1.0), note: Some(None) }, "`note` is a `Some`");
    assert_refused::<Json, _>(Some(()), "would read back as `None`");
    assert_refused::<Json, _>(
        Tagged::Basket { items: [(1, 2)].into() },
        "the keys of `items` aren't strings",
    );
    assert_refused::<Json, _>(Untagged::Large(1), "give an untagged enum a tag");
    assert_refused::<Json, _>(tree(64), "nested too deeply");
}

#[test]
fn the_binary_format_refuses_types_that_need_names() {
    assert_refused::<Binary, _>(Tagged::Basket { items: BTreeMap::new() }, "or use JSON");
    assert_refused::<Binary, _>(Untagged::Small(1), "or use JSON");
    assert_refused::<Binary, _>(json!(1), "or use JSON");
    assert_refused::<Binary, _>(Attributed { _cache: 0, tags: vec![1], rest: HashMap::new() }, "or use JSON");
    assert_eq!(store::<Binary, _>(&(300_u32, Some(true))), Ok(vec![0xAC, 2, 1, 1]));
    assert_eq!(Binary::read::<u8>(&[1, 2, 3]).expect_err("too long").to_string(), "2 bytes follow the value");
}

#[test]
fn no_depth_overflows_the_stack() {
    let chain = (0..200_000).fold(Chain(None), |inner, _| Chain(Some(Box::new(inner))));
    for reason in [store::<Json, _>(&chain), store::<Binary, _>(&chain), store::<Binary, _>(&tree(128))] {
        assert!(reason.expect_err("too deep").contains("nested too deeply"));
    }
    // Dropping the chain at once would recurse.
    let mut rest = chain;
    while let Some(inner) = rest.0 {
        rest = *inner;
    }
    let error = with_stack_limit(|| Binary::read::<Chain>(&vec![1; 1 << 20])).expect_err("too deep");
    assert!(error.to_string().contains("nested too deeply"), "{error}");
}

crate::stored_as_json!(Order);

#[test]
fn the_check_reaches_nested_values_and_ends_with_its_closure() {
    struct Wrapper(Order);

    impl Encode for Wrapper {
        fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
            into.put(b" ");
            self.0.encode(into)
        }
    }

    let mut buffer = EncodeBuffer::new();
    let mut read = Order::default();
    let order = || Order { limit: Some(2.5), note: None };
    read.decode(with_read_back(|| buffer.encode(&Wrapper(order()))).expect("it reads back"))
        .expect("decoded");
    assert_eq!(read, order());
    let lossy = Wrapper(Order { limit: Some(f64::NAN), note: None });
    with_read_back(|| (with_read_back(|| ()), buffer.encode(&lossy)).1).expect_err("it is still checked");
    catch_panic(|| with_read_back(|| panic!("in an encoder"))).expect_err("it panics");
    assert_eq!(buffer.encode(&lossy).expect("unchecked"), br#" {"limit":null,"note":null}"#);
}

#[test]
fn a_timer_reaches_only_the_states_own_method_with_the_right_signature() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Handles(u64);

    impl Handles {
        fn on_timer(&mut self, id: u64, _: &mut Context) {
            self.0 = id;
        }
    }

    #[derive(Clone, Serialize, Deserialize)]
    struct Unrelated(u64);

    impl Unrelated {
        fn on_timer(&mut self, id: u64) {
            self.0 = id;
        }
    }

    #[derive(Clone, Serialize, Deserialize)]
    struct Ignores(u64);

    /// A trait in scope must not make the macro's lookup ambiguous.
    trait Clock {
        fn on_timer(&self) -> u64;
    }

    impl Clock for Ignores {
        fn on_timer(&self) -> u64 {
            self.0
        }
    }

    crate::state_as_binary!(Handles);
    crate::state_as_json!(Unrelated, Ignores);

    let manifest = crate::stored::manifest::Manifest::unstarted(&[crate::StageInfo::new(
        "",
        crate::StageKind::State,
        1,
    )]);
    let mut context = Context::new(
        &manifest.stages[0],
        0,
        1,
        crate::stored::limits::Limits::NONE,
        crate::handler::context::InputEncoder { name: "", encode: |_, _| None },
        crate::base::identity::Identities::new(1).into(),
    );
    context.header.flags = crate::base::slot::Header::STRICT;
    let mut handles = Handles(0);
    let mut unrelated = Unrelated(0);
    let mut ignores = Ignores(0);
    State::on_timer(&mut handles, 7, &mut context);
    State::on_timer(&mut unrelated, 7, &mut context);
    State::on_timer(&mut ignores, 7, &mut context);
    assert_eq!((handles.0, unrelated.0, Clock::on_timer(&ignores)), (7, 0, 0));
}

#[test]
fn only_a_type_that_is_itself_binary_and_unchecked_is_stored_as_it_was_sent() {
    #[derive(Serialize, Deserialize)]
    struct Unchecked(u8);
    #[derive(Serialize, Deserialize)]
    struct Checked(u8);
    #[derive(Serialize, Deserialize)]
    struct Text(u8);
    struct Versioned(Unchecked);

    crate::stored_as_binary!(unchecked: Unchecked);
    crate::stored_as_binary!(Checked);
    crate::stored_as_json!(unchecked: Text);
    impl Encode for Versioned {
        fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
            into.put(&[1]);
            self.0.encode(into)
        }
    }

    assert!(Binary::is_stored_unchecked(&Unchecked(1)));
    assert!(!Binary::is_stored_unchecked(&Checked(1)));
    assert!(!Binary::is_stored_unchecked(&Text(1)));
    assert!(!Binary::is_stored_unchecked(&Versioned(Unchecked(1))));
}
