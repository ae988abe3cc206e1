//! Deserializes any `T: Deserialize` from the tree, and records the location of each error.
//!
//! The *tree* is a parsed TOML, YAML or JSON document, made of `Node`s. An error's *pointer* is the JSON
//! pointer of its value, such as `/stages/0/name`.
//!
//! To find further errors, `all_faults` replaces each invalid value with `Value::Removed`, and deserializes
//! again. Lists and tables skip such values.

use std::fmt;
use std::ops::Range;

use disruptor_api::{Code, Problem, build};
use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, Expected, IntoDeserializer,
    MapAccess, SeqAccess, Unexpected, VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

use super::node::{Entry, Node, Value, segment};
use super::{closest, list};

/// Reading stops after this many errors.
const MAX_FAULTS: usize = 100;

#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) text: &'a str,
    /// YAML has unquoted strings, which may look like numbers.
    pub(super) is_yaml: bool,
}

/// Deserializes a value, or returns every error.
pub(super) fn read<T: DeserializeOwned>(root: &Node, source: Source<'_>) -> Result<T, Vec<Fault>> {
    T::deserialize(Reader { node: root, source }).map_err(|first| all_faults::<T>(first, root, source))
}

/// Returns a document's first error together with the later ones. Serde stops at an error, so each round
/// removes the invalid value from a copy of the document, and deserializes that copy again.
fn all_faults<T: DeserializeOwned>(first: Fault, root: &Node, source: Source<'_>) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut pruned = root.clone();
    let mut next = Some(first);
    while let Some(fault) = next {
        let pointer = fault.0.pointer.clone();
        // An earlier round may have removed a required key from a table. Serde then reports the key as
        // missing, although the user's file has it. Skip such an error.
        let follows_from_removal = pruned.find_closest(&pointer).node.has_removed_child();
        if !follows_from_removal {
            faults.push(fault);
        }
        if faults.len() == MAX_FAULTS {
            break;
        }
        let could_remove = pruned.mark_removed(&pointer);
        if !could_remove {
            // Another round would find the same error.
            break;
        }
        next = T::deserialize(Reader { node: &pruned, source }).err();
    }
    faults
}

/// A deserialization error. It is boxed, because every step of deserializing returns it.
#[derive(Debug)]
pub(super) struct Fault(Box<Details>);

#[derive(Debug)]
struct Details {
    code: Code,
    text: String,
    help: Option<String>,
    pointer: String,
    /// The byte range of the error, if it differs from that of the value at `pointer`.
    range: Option<Range<usize>>,
    unknown_key: Option<(String, &'static [&'static str])>,
}

impl Fault {
    fn new(text: String, help: Option<String>) -> Self {
        let code = Code::InvalidValue;
        Self(Box::new(Details { code, text, help, pointer: String::new(), range: None, unknown_key: None }))
    }

    /// Prefixes the pointer with the key or index of the value that contains the error.
    fn within(mut self, key: &str) -> Self {
        self.0.pointer.insert_str(0, &segment(key));
        self
    }

    /// Locates the error at this entry's key instead of its value.
    fn in_key(mut self, entry: &Entry) -> Self {
        self.0.range = Some(entry.key_range.clone());
        self.within(&entry.key)
    }

    /// Returns the byte range of the error, if it differs from that of the value at the pointer.
    pub(super) fn take_range(&mut self) -> Option<Range<usize>> {
        self.0.range.take()
    }

    /// Converts this error to a `Problem`. An unknown key gets a hint: why the key is unsupported, or which
    /// key to write instead. `unsupported` pairs each deliberately unsupported key with the reason.
    pub(super) fn into_problem(self, unsupported: &[(&str, &str)]) -> Problem {
        let Details { code, text, help, pointer, unknown_key, .. } = *self.0;
        let help = match &unknown_key {
            None => help,
            Some((key, known)) => why_unsupported(key, known, unsupported).or_else(|| suggest(key, known)),
        };
        build!(Problem { code, text, help, pointer: Some(pointer) })
    }
}

/// If `key` resembles a deliberately unsupported key, returns the reason. `unsupported` holds pairs of a key
/// and its reason.
fn why_unsupported(key: &str, known: &[&str], unsupported: &[(&str, &str)]) -> Option<String> {
    // For a likely misspelling of a `known` key, it helps more if the caller suggests that key.
    let may_be_misspelt_known_key = closest(key, known.iter().copied()).is_some();
    if may_be_misspelt_known_key {
        return None;
    }
    let resembles = |other: &str| closest(key, [other]).is_some();
    let (_, reason) = unsupported.iter().find(|(name, _)| resembles(name))?;
    Some((*reason).to_owned())
}

/// Returns a hint for an unknown key or variant: the closest known name, or else all of them.
fn suggest(written: &str, known: &[&str]) -> Option<String> {
    match closest(written, known.iter().copied()) {
        Some(closest) => Some(format!("write `{closest}`")),
        None if known.is_empty() => None,
        None => Some(format!("choose from {}", list(known.iter().copied()))),
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}

impl std::error::Error for Fault {}

impl Error for Fault {
    /// A message can have a second line that begins with `help: `.
    fn custom<T: fmt::Display>(message: T) -> Self {
        let message = message.to_string();
        match message.split_once("\nhelp: ") {
            Some((text, help)) => Self::new(text.to_owned(), Some(help.to_owned())),
            None => Self::new(message, None),
        }
    }

    /// Reports a value of the wrong type. If only quotes or brackets are wrong or missing, the hint says so.
    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let expected = in_config_terms(&expected.to_string());
        let help = match found {
            Unexpected::Str(text) if expected.contains("number") && text.parse::<f64>().is_ok() => {
                Some("remove the quotes".to_owned())
            }
            Unexpected::Str(text) if expected == "a list" => Some(format!("put it in brackets: [{text:?}]")),
            Unexpected::Signed(_) | Unexpected::Unsigned(_) | Unexpected::Float(_) | Unexpected::Bool(_)
                if expected == "a string" =>
            {
                Some(format!("write \"{}\"", ShownValue(found)))
            }
            _ => None,
        };
        Self::new(format!("expected {expected}, found {}", ShownValue(found)), help)
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let expected = in_config_terms(&expected.to_string());
        Self::new(format!("expected {expected}, found {}", ShownValue(found)), None)
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> Self {
        Self::new(format!("`{variant}` is not a valid choice"), suggest(variant, expected))
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        let mut fault = Self::new(format!("there is no key `{field}`"), None);
        fault.0.code = Code::UnknownKey;
        // Leave the hint to `into_problem`, which also knows which keys are deliberately unsupported.
        fault.0.unknown_key = Some((field.to_owned(), expected));
        fault
    }

    fn missing_field(field: &'static str) -> Self {
        let mut fault = Self::new(format!("the key `{field}` is missing"), None);
        fault.0.code = Code::MissingKey;
        fault
    }
}

/// Translates the Rust type that serde expects into the terms of a configuration file.
fn in_config_terms(expected: &str) -> String {
    let whole = |max: u128| format!("a whole number from 0 to {max}");
    match expected {
        "u8" => whole(u8::MAX.into()),
        "u16" => whole(u16::MAX.into()),
        "u32" => whole(u32::MAX.into()),
        "u64" | "usize" => "a whole number, 0 or more".to_owned(),
        "i8" | "i16" | "i32" | "i64" | "isize" | "i128" | "u128" => "a whole number".to_owned(),
        "f32" | "f64" => "a number".to_owned(),
        "string" => "a string".to_owned(),
        "a boolean" => "true or false".to_owned(),
        "a sequence" => "a list".to_owned(),
        "a map" => "a table of keys".to_owned(),
        _ if expected.starts_with("struct ") => "a table of keys".to_owned(),
        _ if expected.starts_with("enum ") => "a name, or a table with one key".to_owned(),
        _ => expected.to_owned(),
    }
}

struct ShownValue<'a>(Unexpected<'a>);

impl fmt::Display for ShownValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Unexpected::Str(text) => write!(f, "{text:?}"),
            Unexpected::Signed(number) => write!(f, "{number}"),
            Unexpected::Unsigned(number) => write!(f, "{number}"),
            Unexpected::Float(number) => write!(f, "{number}"),
            Unexpected::Bool(it) => write!(f, "{it}"),
            Unexpected::Map => f.write_str("a table of keys"),
            Unexpected::Seq => f.write_str("a list"),
            Unexpected::Unit | Unexpected::Option => f.write_str("nothing"),
            other => write!(f, "{other}"),
        }
    }
}

#[derive(Clone, Copy)]
struct Reader<'a> {
    node: &'a Node,
    source: Source<'a>,
}

impl<'a> Reader<'a> {
    fn at(self, node: &'a Node) -> Self {
        Self { node, ..self }
    }

    /// Visits a string. In YAML, an unquoted number or boolean also counts as one.
    fn visit_text<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match &self.node.value {
            Value::Integer(_) | Value::Float(_) | Value::Bool(_) if self.source.is_yaml => {
                // Take the text as it is written, so that `1.10` doesn't become "1.1".
                visitor.visit_str(&self.source.text[self.node.range.clone()])
            }
            _ => self.deserialize_any(visitor),
        }
    }
}

impl<'de> Deserializer<'de> for Reader<'_> {
    type Error = Fault;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match &self.node.value {
            Value::Null | Value::Removed => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Integer(value) => match (i64::try_from(*value), u64::try_from(*value)) {
                (Ok(value), _) => visitor.visit_i64(value),
                (_, Ok(value)) => visitor.visit_u64(value),
                _ => visitor.visit_i128(*value),
            },
            Value::Float(value) => visitor.visit_f64(*value),
            Value::Text(value) => visitor.visit_str(value),
            Value::List(items) => visitor.visit_seq(Items { rest: items.iter().enumerate(), reader: self }),
            Value::Table(entries) => {
                visitor.visit_map(Entries { rest: entries.iter(), current: None, reader: self })
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match self.node.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        self.visit_text(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        self.visit_text(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Fault> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match self.node.value {
            // In YAML, a key with nothing below it, such as `targets:`, is null. Treat it as an empty list.
            Value::Null => visitor.visit_seq(Items { rest: [].iter().enumerate(), reader: self }),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match self.node.value {
            // In YAML, a key with nothing below it is null. Treat it as an empty table.
            Value::Null => visitor.visit_map(Entries { rest: [].iter(), current: None, reader: self }),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault> {
        match &self.node.value {
            Value::Text(name) => visitor.visit_enum(Variant { name, content: None, reader: self }),
            Value::Table(entries) => {
                // The table must have exactly one key, the variant's name. `Removed` entries don't count:
                // their errors are already reported.
                let mut entries = entries.iter().filter(|entry| !entry.value.is_removed());
                let first_entry = entries.next();
                let has_several = entries.next().is_some();
                if !has_several && let Some(entry) = first_entry {
                    let variant = Variant { name: &entry.key, content: Some(entry), reader: self };
                    return visitor.visit_enum(variant);
                }
                let found = if has_several { "several keys" } else { "no key" };
                let text = format!("expected a table with one key, found {found}");
                Err(Fault::new(text, Some(format!("choose one of {}", list(variants.iter().copied())))))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct tuple
        tuple_struct identifier
    }
}

struct Items<'a> {
    rest: std::iter::Enumerate<std::slice::Iter<'a, Node>>,
    reader: Reader<'a>,
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Fault;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Fault> {
        let next = self.rest.find(|(_, item)| !item.is_removed());
        let Some((index, item)) = next else { return Ok(None) };
        let read = seed.deserialize(self.reader.at(item));
        read.map(Some).map_err(|fault| fault.within(&index.to_string()))
    }
}

struct Entries<'a> {
    rest: std::slice::Iter<'a, Entry>,
    current: Option<&'a Entry>,
    reader: Reader<'a>,
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Fault;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Fault> {
        // Skip `Removed` entries, whose errors are already reported. Keep the entry in `current` for
        // `next_value_seed`, which serde calls next.
        self.current = self.rest.find(|entry| !entry.value.is_removed());
        let Some(entry) = self.current else { return Ok(None) };
        let key: StrDeserializer<'_, Fault> = entry.key.as_str().into_deserializer();
        seed.deserialize(key).map(Some).map_err(|fault| fault.in_key(entry))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Fault> {
        let entry = self.current.take().expect("serde asks for the key first");
        seed.deserialize(self.reader.at(&entry.value)).map_err(|fault| fault.within(&entry.key))
    }
}

/// A variant of an enum: a name, or a table whose only key is the name.
struct Variant<'a> {
    name: &'a str,
    content: Option<&'a Entry>,
    reader: Reader<'a>,
}

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Fault;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Fault> {
        let name: StrDeserializer<'_, Fault> = self.name.into_deserializer();
        match seed.deserialize(name) {
            Ok(variant) => Ok((variant, self)),
            Err(fault) => Err(match self.content {
                Some(entry) => fault.in_key(entry),
                None => fault,
            }),
        }
    }
}

impl Variant<'_> {
    /// Reads the variant's value. A variant that is written as a bare name has none, which is an error.
    fn read_content<T>(&self, read: impl FnOnce(Reader<'_>) -> Result<T, Fault>) -> Result<T, Fault> {
        match self.content {
            Some(entry) => read(self.reader.at(&entry.value)).map_err(|fault| fault.within(&entry.key)),
            None => {
                let text = format!("`{}` needs a value", self.name);
                Err(Fault::new(text, Some(format!("write it as a table with the key `{}`", self.name))))
            }
        }
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Fault;

    fn unit_variant(self) -> Result<(), Fault> {
        match self.content {
            None => Ok(()),
            // Besides the bare `name`, accept `name:` without a value, and `name: {}`.
            Some(Entry { value: Node { value: Value::Null, .. }, .. }) => Ok(()),
            Some(Entry { value: Node { value: Value::Table(entries), .. }, .. }) if entries.is_empty() => {
                Ok(())
            }
            Some(entry) => {
                let fault = Fault::new(format!("`{}` takes no value", self.name), None);
                Err(fault.within(&entry.key))
            }
        }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Fault> {
        self.read_content(|reader| seed.deserialize(reader))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Fault> {
        self.read_content(|reader| reader.deserialize_seq(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault> {
        self.read_content(|reader| reader.deserialize_map(visitor))
    }
}
