//! Tests which types survive a round trip through postcard, and the error messages for those that don't.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;

use serde::{Deserialize, Serialize, Serializer, ser};
use serde_json::json;

use super::*;

fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, String> {
    let mut bytes = Buffer::new();
    with_postcard(value, &mut Encoder(&mut bytes)).map_err(|error| error.to_string())?;
    Ok(bytes.to_vec())
}

/// The error message for a value that is rejected when it is encoded.
fn refusal<T: Serialize + DeserializeOwned + Debug>(value: &T) -> String {
    encode(value).expect_err(&format!("{value:?} could not be decoded"))
}

fn survives<T: Serialize + DeserializeOwned + Debug>(value: &T) {
    check_postcard(value).unwrap_or_else(|error| panic!("{value:?}: {error}"));
    let expected = ::postcard::to_vec(value).expect("postcard takes it");
    assert_eq!(encode(value), Ok(expected), "{value:?}");
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Skips {
    id: u64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    note: Option<String>,
    #[serde(skip)]
    _cache: u64,
    amount: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Nothing,
    Buy { id: u64 },
    Skips(Skips),
    Map(BTreeMap<String, u64>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
struct TaggedStruct {
    id: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind", content = "of")]
enum Adjacent {
    Nothing,
    Number(u64),
    Pair(u64, u64),
    Named { id: u64 },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
    Text(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct Flattens {
    id: u64,
    #[serde(flatten)]
    skips: Skips,
}

#[derive(Debug, Serialize, Deserialize)]
enum Event {
    Nothing,
    Number(Box<i128>),
    Pair(f64, char),
    Named { text: String, bytes: Vec<u8>, map: BTreeMap<u8, Option<()>> },
    Wrapped(Untold),
}

#[derive(Debug, Serialize, Deserialize)]
struct Untold(std::net::IpAddr);

#[derive(Debug, Serialize, Deserialize)]
enum SkipsVariant {
    #[serde(skip)]
    _Gone,
    First,
    Second,
}

#[derive(Debug, Serialize, Deserialize)]
struct WrittenLess {
    id: u64,
    #[serde(skip_serializing, default)]
    _secret: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct SkipsInTuple(
    #[serde(skip_serializing_if = "Option::is_none", default)] Option<u64>,
    #[serde(default)] u64,
);

/// Reports a length that is one more than its number of elements.
#[derive(Debug, Deserialize)]
struct Miscounts;

impl Serialize for Miscounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use ser::SerializeSeq;
        let mut elements = serializer.serialize_seq(Some(2))?;
        elements.serialize_element(&7)?;
        elements.end()
    }
}

#[test]
fn values_that_postcard_carries_are_written_as_postcard_writes_them() {
    survives(&(7_u64, "a".to_owned(), vec![1_u8, 2], true, -5_i16, 1.5_f32));
    survives(&Event::Nothing);
    survives(&Event::Number(Box::new(-7)));
    survives(&Event::Pair(0.5, 'é'));
    let map = BTreeMap::from([(1, None), (2, Some(()))]);
    survives(&Event::Named { text: "a".to_owned(), bytes: vec![0; 300], map });
    survives(&Event::Wrapped(Untold([127, 0, 0, 1].into())));
    survives(&Skips { note: Some("always there".to_owned()), ..Skips::default() });
}

#[test]
fn a_field_that_is_left_out_is_refused() {
    let said = refusal(&vec![Skips::default()]);
    assert!(
        said.contains("`Skips` leaves out its field `note`") && said.contains("skip_serializing_if"),
        "{said}"
    );
}

#[test]
fn a_tag_is_refused() {
    let skips = Skips { note: Some("there".to_owned()), ..Skips::default() };
    let map = BTreeMap::from([("a".to_owned(), 7)]);
    for value in [Tagged::Nothing, Tagged::Buy { id: 7 }, Tagged::Skips(skips), Tagged::Map(map)] {
        let said = refusal(&Some(value));
        assert!(said.contains("remove serde's `tag`"), "{said}");
    }
    for value in [Adjacent::Nothing, Adjacent::Number(7), Adjacent::Pair(7, 8), Adjacent::Named { id: 7 }] {
        let said = refusal(&value);
        assert!(said.contains("remove serde's `tag`"), "{said}");
    }
    assert!(refusal(&TaggedStruct { id: 7 }).contains("remove serde's `tag`"));
}

#[test]
fn values_of_any_kind_are_refused() {
    for value in [json!({"a": 1}), json!(7), json!(null)] {
        let said = refusal(&(1, value));
        assert!(said.contains("stores no types") && said.contains("as text"), "{said}");
    }
}

#[test]
fn lengths_that_are_unknown_or_wrong_are_refused() {
    let said = refusal(&Flattens { id: 7, skips: Skips::default() });
    assert!(said.contains("`#[serde(flatten)]`"), "{said}");
    assert!(refusal(&Miscounts).contains("a different length than it announced"));
}

/// These types can't be decoded, but their `Serialize` output doesn't reveal that.
#[test]
fn a_check_finds_what_writing_cannot_see() {
    for value in [Untagged::Number(7), Untagged::Text("a".to_owned())] {
        let said = check_postcard(&value).expect_err("postcard stores no types").to_string();
        assert!(said.contains("Untagged` wouldn't read back") && said.contains("`untagged`"), "{said}");
    }
    // The variants after a skipped variant are numbered differently when they are decoded.
    for value in [SkipsVariant::First, SkipsVariant::Second] {
        assert!(check_postcard(&value).is_err(), "{value:?}");
    }
    assert!(check_postcard(&WrittenLess { id: 7, _secret: 8 }).is_err());
    assert!(check_postcard(&SkipsInTuple(None, 1)).is_err());
    survives(&SkipsInTuple(Some(7), 1));
    // This would be read as `Some(3)`, 50 and `[9]`, which have the same bytes.
    assert!(refusal(&(SkipsInTuple(None, 1), vec![50_u8, 1, 9])).contains("a different value"));
}

#[test]
fn the_order_of_a_hash_map_is_no_difference() {
    check_postcard(&HashMap::<u8, u8>::from_iter((0..50).zip(100..))).expect("it reads back");
}

#[test]
fn bytes_behind_a_value_are_refused() {
    let mut number = 0_u64;
    from_postcard(&mut number, &[7]).expect("a number");
    assert_eq!(number, 7);
    let said = from_postcard(&mut number, &[8, 0]).expect_err("a byte too many").to_string();
    assert_eq!((said.as_str(), number), ("1 bytes after the value", 7));
}

#[test]
fn a_value_that_cannot_be_decoded_is_refused_when_it_is_written() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u64),
    }
    let mut bytes = Buffer::new();
    let mut into = Encoder(&mut bytes);
    with_postcard(&7_u64, &mut into).expect("it can be decoded");
    with_postcard(&(1_u8, "two".to_owned()), &mut into).expect("it can be decoded");
    with_unchecked_postcard(&Untagged::Number(7), &mut into).expect("nothing shows that it can't be decoded");
    let refused = with_postcard(&Untagged::Number(7), &mut into).expect_err("it can't be decoded");
    assert!(refused.to_string().contains("postcard stores no types"), "{refused}");
}
