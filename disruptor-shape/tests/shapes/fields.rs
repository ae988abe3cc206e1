//! Which fields of sent JSON a type ignores, and what its shape shows of them.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::SystemTime;

use disruptor_shape::{Format, Shape, ignored_field};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Command {
    Order {
        #[serde(alias = "lines", default)]
        items: Vec<Item>,
        #[serde(flatten)]
        common: Common,
    },
    Ping {
        from: IpAddr,
        to: IpAddr,
        #[serde(default = "now")]
        at: u64,
    },
}

#[derive(Serialize, Deserialize)]
struct Item {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    #[serde(default)]
    extra: BTreeMap<String, serde_json::Value>,
}

#[derive(Serialize, Deserialize)]
struct Common {
    #[serde(default)]
    urgent: bool,
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64
}

fn ignored(sent: &str) -> Option<String> {
    let kept = serde_json::to_vec(&serde_json::from_str::<Command>(sent).unwrap()).unwrap();
    ignored_field(sent.as_bytes(), &kept, &|json| serde_json::from_slice::<Command>(json).is_ok(), &|_, _| {
        false
    })
}

#[test]
fn only_a_field_that_the_type_does_not_read_counts_as_ignored() {
    for (sent, field) in [
        (r#"{ "urgent": true, "type": "Order" }"#, None),
        (r#"{"type":"Order","\u0075rgent":true}"#, None),
        (r#"{"type":"Order","lines":[{"note":null},{"extra":{"a:\"{":{"b":1}}}]}"#, None),
        (r#"{"type":"Order","urgnet":true}"#, Some(".urgnet")),
        (r#"{"type":"Order","note":null}"#, Some(".note")),
        (r#"{"type":"Order","items":[{"note":"a"},{"urgent":false}]}"#, Some(".items[].urgent")),
        (r#"{"type":"Order","lines":[{"size":1}]}"#, Some(".lines[].size")),
        (r#"{"type":"Ping","from":"::1","to":"::1","urgent":true}"#, Some(".urgent")),
    ] {
        assert_eq!(ignored(sent).as_deref(), field, "{sent}");
    }
}

#[test]
fn a_shape_shows_buffered_fields_and_does_not_depend_on_the_clock() {
    let shape = Shape::of::<Command>(Format::Json);
    let names: Vec<_> = shape.fields().map(|field| &*field.names[0]).collect();
    assert_eq!(names, ["note", "extra", "items", "urgent", "from", "to", "at"]);
    assert_eq!(shape, Shape::of::<Command>(Format::Json));
    assert_eq!(serde_json::from_value::<Shape>(serde_json::to_value(&shape).unwrap()).unwrap(), shape);
}

#[test]
fn a_shape_does_not_depend_on_a_random_default() {
    #[derive(Serialize, Deserialize)]
    #[serde(default)]
    struct Drawn {
        set: HashSet<char>,
        number: u16,
    }
    static COUNT: AtomicU16 = AtomicU16::new(0);
    impl Default for Drawn {
        fn default() -> Self {
            Self { set: ['a', 'b'].into(), number: COUNT.fetch_add(1, Ordering::Relaxed) }
        }
    }
    let shape = || Shape::of::<Drawn>(Format::Json);
    assert!((0..30).all(|_| shape() == shape()));
}

#[test]
fn a_renamed_field_is_written_under_the_name_that_the_reader_knows() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        qty: u8,
    }
    #[derive(Serialize, Deserialize)]
    struct New {
        #[serde(alias = "qty")]
        quantity: u8,
    }
    let trimmed = Shape::of::<Old>(Format::Json).trim(br#"{"quantity":3}"#, &Shape::of::<New>(Format::Json));
    assert_eq!(trimmed.unwrap(), br#"{"qty":3}"#);
}
