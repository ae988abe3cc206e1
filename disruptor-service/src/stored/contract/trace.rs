//! Asks a type's `Deserialize` what it expects at one place.
//!
//! A *part* of a type is a field, a variant, or the content of a collection or an option. A *path* leads to a
//! part by indices: `[0, 2]` is the third field of the first field.
//!
//! `Probe` is a deserializer without input. It follows a path into the type, and then fails with a `Node`, an
//! error that describes the part that it has reached. So it seldom has to make up a value, which the type
//! might reject. It does so only off the path, as for the earlier elements of a tuple.

use std::any::type_name;
use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use crate::base::sync::catch;

/// The kind of a part that can't be reached.
const UNKNOWN: &str = "unknown";

/// Ends the making of a value whose first variant contains itself.
const MAX_DEPTH: usize = 64;

/// The steps of a path that lead into a map's key and into its value.
const KEY_PART: usize = 0;
const VALUE_PART: usize = 1;

#[derive(Debug)]
pub(super) struct Node {
    /// How the part is encoded, such as `u32`, `enum` or `sequence`.
    pub(super) kind: String,
    /// The names of its own parts, such as fields or variants.
    pub(super) names: Vec<String>,
}

impl Node {
    pub(super) fn unknown() -> Self {
        Self { kind: UNKNOWN.to_owned(), names: Vec::new() }
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind)
    }
}

impl std::error::Error for Node {}

impl de::Error for Node {
    fn custom<T: fmt::Display>(_: T) -> Self {
        // The type has raised an error of its own, so the probe hasn't reached the part.
        Self::unknown()
    }
}

/// Describes the part of `T` to which `path` leads. Each step of the path is the index of a field, a variant
/// or an element.
pub(super) fn node<T: DeserializeOwned>(path: &[usize]) -> Node {
    let probe = Probe { path: Some(path), outer: Vec::new() };
    // The probe returns the description as the deserialization's error.
    match catch(|| T::deserialize(probe).err()) {
        Ok(Some(description)) => description,
        // The deserialization has succeeded or panicked.
        Ok(None) | Err(_) => Node::unknown(),
    }
}

#[derive(Clone)]
struct Probe<'a> {
    /// The rest of the path. `None` means that this value is off the path: the probe then makes up a minimal
    /// value, as a tuple needs one for each element before the wanted one.
    path: Option<&'a [usize]>,
    /// The type names of the values around this one, outermost first. An unnamed type has an empty name.
    outer: Vec<&'static str>,
}

/// The parts of a container, as they are handed to a visitor.
struct Parts<'a> {
    /// The index of the part into which the path leads, or `None` if the container is off the path.
    target: Option<usize>,
    /// The probe for the `target` part.
    inner: Probe<'a>,
    names: Vec<String>,
    /// The index of the next element or key for which the visitor will ask.
    next: usize,
}

impl<'a> Probe<'a> {
    /// Takes one step along the path, into a value whose fields or variants have these `names`.
    ///
    /// If the path ends here, this stops the deserialization with an error that describes the value.
    /// `container` is the value's type name, if the value is a struct or an enum.
    fn enter(
        mut self,
        kind: &str,
        names: Vec<String>,
        container: Option<&'static str>,
    ) -> Result<Parts<'a>, Node> {
        if self.outer.len() >= MAX_DEPTH {
            return Err(Node::unknown());
        }
        let (target, rest_of_path) = match self.path {
            Some([]) => return Err(self.describe(kind, names, container)),
            Some([target, rest @ ..]) => (Some(*target), Some(rest)),
            // This value is off the path, and is made only so that the visitor can continue.
            None => (None, None),
        };
        // An unnamed type is pushed too, as an empty name, so that `outer` has one item for each level.
        self.outer.push(container.unwrap_or_default());
        Ok(Parts { target, inner: Self { path: rest_of_path, outer: self.outer }, names, next: 0 })
    }

    /// Describes the value at which the path ends. A type that contains itself is described by a reference to
    /// its outer occurrence.
    fn describe(&self, kind: &str, names: Vec<String>, container: Option<&'static str>) -> Node {
        let levels_between = self.outer.iter().rev().position(|outer| Some(*outer) == container);
        match levels_between {
            Some(between) => Node { kind: format!("the type {} levels up", between + 1), names: vec![] },
            None => Node { kind: kind.to_owned(), names },
        }
    }

    /// Visits a tuple, whose fields are named by their indices. A visitor takes them only in order, so it
    /// gets made-up values for the fields before the one into which the path leads.
    fn tuple<'de, V: Visitor<'de>>(
        self,
        length: usize,
        name: Option<&'static str>,
        visitor: V,
    ) -> Result<V::Value, Node> {
        let positions = (0..length).map(|at| at.to_string()).collect();
        visitor.visit_seq(self.enter("fields", positions, name)?)
    }

    /// Visits a struct. If the path leads into a field, the visitor gets a map with only that field, and no
    /// value is made up. If the struct is off the path, the visitor gets made-up values for all fields.
    fn fields<'de, V: Visitor<'de>>(
        self,
        fields: &[&str],
        name: Option<&'static str>,
        visitor: V,
    ) -> Result<V::Value, Node> {
        let parts = self.enter("fields", texts(fields), name)?;
        if parts.target.is_some() { visitor.visit_map(parts) } else { visitor.visit_seq(parts) }
    }
}

fn texts(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

// Implements the methods for types without parts. Each line has the method, the kind to report if the path
// ends there, and the visitor's call with a made-up value, for when the value is off the path.
macro_rules! leaves {
    ($($method:ident $kind:literal $visit:ident($($value:expr)?),)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
            self.enter($kind, Vec::new(), None).and_then(|_| visitor.$visit($($value)?))
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Node;

    leaves! {
        deserialize_bool "bool" visit_bool(false),
        deserialize_u8 "u8" visit_u8(1),
        deserialize_u16 "u16" visit_u16(1),
        deserialize_u32 "u32" visit_u32(1),
        deserialize_u64 "u64" visit_u64(1),
        deserialize_u128 "u128" visit_u128(1),
        deserialize_i8 "i8" visit_i8(1),
        deserialize_i16 "i16" visit_i16(1),
        deserialize_i32 "i32" visit_i32(1),
        deserialize_i64 "i64" visit_i64(1),
        deserialize_i128 "i128" visit_i128(1),
        deserialize_f32 "f32" visit_f32(1.0),
        deserialize_f64 "f64" visit_f64(1.0),
        deserialize_char "char" visit_char('a'),
        deserialize_str "string" visit_str(""),
        deserialize_string "string" visit_str(""),
        deserialize_bytes "bytes" visit_bytes(&[]),
        deserialize_byte_buf "bytes" visit_bytes(&[]),
        deserialize_unit "unit" visit_unit(),
        deserialize_any "unknown" visit_unit(),
        deserialize_identifier "unknown" visit_unit(),
        deserialize_ignored_any "unknown" visit_unit(),
    }

    fn is_human_readable(&self) -> bool {
        // Answer as the binary codec does, because the description is of what that codec stores.
        false
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Node> {
        self.deserialize_unit(visitor)
    }

    /// Goes straight to the inner value. A newtype is no step of the path, because the codec stores only that
    /// value. For a recursive newtype such as `struct A(Option<Box<A>>)`, `MAX_DEPTH` ends the recursion.
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Node> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
        // An option has one part, which has no name.
        let parts = self.enter("option", texts(&[""]), None)?;
        let path_leads_inside = parts.target.is_some();
        if path_leads_inside { visitor.visit_some(parts.inner) } else { visitor.visit_none() }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
        let parts = self.enter("sequence", texts(&["[]"]), None)?;
        // The visitor gets one element if the path leads into the sequence. Otherwise, `next` starts past
        // that element, and the sequence looks empty.
        let path_leads_inside = parts.target.is_some();
        let next = if path_leads_inside { 0 } else { 1 };
        visitor.visit_seq(Parts { next, ..parts })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
        visitor.visit_map(Entries(self.enter("map", texts(&["key", "[]"]), None)?))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Node> {
        self.tuple(length, None, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Node> {
        self.tuple(length, Some(type_name::<V::Value>()), visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Node> {
        self.fields(fields, Some(type_name::<V::Value>()), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Node> {
        visitor.visit_enum(self.enter("enum", texts(variants), Some(type_name::<V::Value>()))?)
    }
}

impl Parts<'_> {
    /// Deserializes the name of the `target` field or variant. Without a target, it uses the first name.
    fn name<'de, S: DeserializeSeed<'de>>(&self, seed: S) -> Result<S::Value, Node> {
        let name = self.names.get(self.target.unwrap_or(0)).ok_or_else(Node::unknown)?;
        seed.deserialize(StrDeserializer::new(name))
    }

    /// Returns the probe for the part with this index. If the path leads into that part, the probe follows
    /// the rest of the path. Otherwise it only makes a minimal value, so that the visitor can continue.
    fn part(&self, index: usize) -> Probe<'_> {
        let path = if self.target == Some(index) { self.inner.path } else { None };
        Probe { path, outer: self.inner.outer.clone() }
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Node;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Node> {
        let index = self.next;
        self.next += 1;
        if index >= self.names.len() {
            return Ok(None);
        }
        seed.deserialize(self.part(index)).map(Some)
    }
}

/// Gives a struct only the field into which the path leads.
impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Node;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Node> {
        self.next += 1;
        if self.next == 1 { self.name(seed).map(Some) } else { Ok(None) }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Node> {
        seed.deserialize(self.inner.clone())
    }
}

/// A map with one entry if the path leads into it, and otherwise with none.
struct Entries<'a>(Parts<'a>);

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Node;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Node> {
        let index = self.0.next;
        self.0.next += 1;
        // The map has one entry if the path leads into it.
        let entries = usize::from(self.0.target.is_some());
        if index >= entries {
            return Ok(None);
        }
        seed.deserialize(self.0.part(KEY_PART)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Node> {
        seed.deserialize(self.0.part(VALUE_PART))
    }

    /// Probes the map's key or its value, whichever the path leads into.
    fn next_entry_seed<K: DeserializeSeed<'de>, S: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: S,
    ) -> Result<Option<(K::Value, S::Value)>, Node> {
        let Some(target) = self.0.target else { return Ok(None) };
        if target == KEY_PART {
            key.deserialize(self.0.part(KEY_PART))?;
        } else {
            // No key is made first, because the key's type might reject it.
            value.deserialize(self.0.part(VALUE_PART))?;
        }
        // A probe that reaches the end of the path fails with a description, which `?` has returned above.
        // Here the key or value was deserialized without an error, so there is no description.
        Err(Node::unknown())
    }
}

impl<'de, 'a> EnumAccess<'de> for Parts<'a> {
    type Error = Node;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Node> {
        // Choose the variant into which the path leads. Off the path, choose the first variant.
        Ok((self.name(seed)?, self.inner))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Node;

    fn unit_variant(self) -> Result<(), Node> {
        // If the path ends at this variant, `enter` returns its description as the error.
        self.enter("unit", Vec::new(), None).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Node> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Node> {
        self.tuple(length, None, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Node> {
        self.fields(fields, None, visitor)
    }
}
