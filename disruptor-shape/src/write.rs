//! Writes a program's values as JSON, and refuses those that would be read as another value.

use std::fmt::{self, Display};
use std::io;

use serde::ser::{self, Serialize, Serializer};
use serde_json::ser::Formatter;

/// Appends a value as JSON.
///
/// # Errors
/// Names a part that JSON can't represent.
#[inline]
pub fn write_json(value: &(impl Serialize + ?Sized), into: &mut Vec<u8>) -> serde_json::Result<()> {
    let mut has_null = false;
    let mut serializer = serde_json::Serializer::with_formatter(into, NoteNull(&mut has_null));
    value.serialize(&mut serializer)?;
    // Whatever serde_json can't represent becomes `null`, so other values need no second look.
    if has_null {
        value.serialize(Check).map_err(<serde_json::Error as ser::Error>::custom)?;
    }
    Ok(())
}

struct NoteNull<'a>(&'a mut bool);

impl Formatter for NoteNull<'_> {
    #[inline]
    fn write_null<W: io::Write + ?Sized>(&mut self, into: &mut W) -> io::Result<()> {
        *self.0 = true;
        into.write_all(b"null")
    }
}

/// The path of a part that JSON would change, and the reason. Boxed, so that a `Result` fits into registers.
#[derive(Debug, thiserror::Error)]
#[error("`value{}` {}", .0.0, .0.1)]
struct Lost(Box<(String, String)>);

impl Lost {
    #[cold]
    fn inside(mut self, step: fmt::Arguments<'_>) -> Self {
        self.0.0.insert_str(0, &step.to_string());
        self
    }
}

impl ser::Error for Lost {
    #[cold]
    fn custom<T: Display>(reason: T) -> Self {
        Self(Box::new((String::new(), reason.to_string())))
    }
}

/// Whether the value is written as `null`.
type Checked = Result<bool, Lost>;

struct Check;

/// The parts of a value, which may be the content of a variant.
#[derive(Default)]
struct Parts {
    variant: Option<&'static str>,
    count: usize,
}

impl Parts {
    #[inline]
    fn check(&self, part: &(impl Serialize + ?Sized), step: impl FnOnce(Lost) -> Lost) -> Result<(), Lost> {
        part.serialize(Check).map(drop).map_err(|lost| match self.variant {
            Some(variant) => step(lost).inside(format_args!(".{variant}")),
            None => step(lost),
        })
    }

    #[inline]
    fn item(&mut self, item: &(impl Serialize + ?Sized)) -> Result<(), Lost> {
        self.count += 1;
        self.check(item, |lost| lost.inside(format_args!("[{}]", self.count - 1)))
    }

    #[inline]
    fn field(&self, name: &str, field: &(impl Serialize + ?Sized)) -> Result<(), Lost> {
        self.check(field, |lost| lost.inside(format_args!(".{name}")))
    }
}

macro_rules! methods {
    ($($method:ident($($name:tt: $type:ty),*))* -> $ok:ty = $result:expr) => {$(
        #[inline]
        fn $method(self, $($name: $type),*) -> Result<$ok, Lost> {
            Ok($result)
        }
    )*};
}

impl Serializer for Check {
    type Ok = bool;
    type Error = Lost;
    type SerializeSeq = Parts;
    type SerializeMap = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    methods! {
        serialize_i8(_: i8) serialize_i16(_: i16) serialize_i32(_: i32) serialize_i64(_: i64)
        serialize_u8(_: u8) serialize_u16(_: u16) serialize_u32(_: u32) serialize_u64(_: u64)
        serialize_i128(_: i128) serialize_u128(_: u128) serialize_bool(_: bool) serialize_char(_: char)
        serialize_str(_: &str) serialize_bytes(_: &[u8])
        serialize_unit_variant(_: &'static str, _: u32, _: &'static str)
        -> bool = false
    }
    methods! { serialize_none() serialize_unit() serialize_unit_struct(_: &'static str) -> bool = true }
    methods! {
        serialize_seq(_: Option<usize>) serialize_map(_: Option<usize>) serialize_tuple(_: usize)
        serialize_tuple_struct(_: &'static str, _: usize) serialize_struct(_: &'static str, _: usize)
        -> Parts = Parts::default()
    }
    methods! {
        serialize_tuple_variant(_: &'static str, _: u32, name: &'static str, _: usize)
        serialize_struct_variant(_: &'static str, _: u32, name: &'static str, _: usize)
        -> Parts = Parts { variant: Some(name), count: 0 }
    }

    #[inline]
    fn serialize_f32(self, number: f32) -> Checked {
        self.serialize_f64(number.into())
    }

    #[inline]
    fn serialize_f64(self, number: f64) -> Checked {
        if number.is_finite() {
            return Ok(false);
        }
        Err(ser::Error::custom(format_args!(
            "is {number}, which JSON would turn into null: send a finite number, or an enum that names \
             this case"
        )))
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, content: &T) -> Checked {
        if !content.serialize(self)? {
            return Ok(false);
        }
        Err(ser::Error::custom(
            "is `Some` of a value that JSON writes as null, so it would be read as `None`: send `None`, or \
             an enum that names this case",
        ))
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, content: &T) -> Checked {
        content.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        content: &T,
    ) -> Checked {
        Parts::default().field(name, content).map(|()| false)
    }

    #[inline]
    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Checked {
        Ok(false)
    }
}

macro_rules! parts {
    ($($trait:ident $method:ident($($name:ident)?) $check:ident,)*) => {$(
        impl ser::$trait for Parts {
            type Ok = bool;
            type Error = Lost;

            #[inline]
            fn $method<T>(&mut self, $($name: &'static str,)? part: &T) -> Result<(), Lost>
            where
                T: Serialize + ?Sized,
            {
                self.$check($($name,)? part)
            }

            methods! { end() -> bool = false }
        }
    )*};
}

parts! {
    SerializeSeq serialize_element() item,
    SerializeTuple serialize_element() item,
    SerializeTupleStruct serialize_field() item,
    SerializeTupleVariant serialize_field() item,
    SerializeStruct serialize_field(name) field,
    SerializeStructVariant serialize_field(name) field,
}

impl ser::SerializeMap for Parts {
    type Ok = bool;
    type Error = Lost;

    /// Serde_json has refused the keys that it can't represent.
    fn serialize_key<T: Serialize + ?Sized>(&mut self, _: &T) -> Result<(), Lost> {
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Lost> {
        self.item(value)
    }

    #[inline]
    fn serialize_entry<K, V>(&mut self, key: &K, value: &V) -> Result<(), Lost>
    where
        K: Serialize + ?Sized,
        V: Serialize + ?Sized,
    {
        let key = || serde_json::to_string(key).unwrap_or_default();
        self.check(value, |lost| lost.inside(format_args!("[{}]", key())))
    }

    methods! { end() -> bool = false }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Serialize)]
    struct Wrapped<T>(T);

    #[derive(Serialize)]
    enum Order {
        Limit { prices: Vec<f32> },
        Pair(u8, f64),
        Note(Option<Wrapped<Option<u8>>>),
    }

    #[test]
    fn a_part_that_would_become_null_is_named() {
        fn refusal(value: impl Serialize) -> String {
            write_json(&value, &mut Vec::new()).expect_err("it would change").to_string()
        }
        for (said, start) in [
            (refusal(f64::NAN), "`value` is NaN"),
            (refusal(Order::Limit { prices: vec![1.0, f32::INFINITY] }), "`value.Limit.prices[1]` is inf"),
            (refusal([Order::Pair(1, f64::NEG_INFINITY)]), "`value[0].Pair[1]` is -inf"),
            (refusal(Order::Note(Some(Wrapped(None)))), "`value.Note` is `Some`"),
            (refusal(BTreeMap::from([("a", Some(()))])), "`value[\"a\"]` is `Some`"),
            (refusal(Some(Value::Null)), "`value` is `Some`"),
        ] {
            assert!(said.starts_with(start), "{said}");
        }
    }

    #[test]
    fn a_null_that_reads_back_is_sent() {
        let value =
            (Order::Note(None), (), Some(Some(1.5)), Some([None::<u8>]), json!({"a": null}), u128::MAX);
        let mut json = Vec::new();
        write_json(&value, &mut json).expect("nothing changes");
        assert_eq!(json, serde_json::to_vec(&value).expect("JSON"));
    }
}
