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

use crate::base::sync::catch_panic;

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
        // The type's own `Deserialize` has failed, for example by rejecting a made-up value. So the probe
        // hasn't reached the part that it was to describe.
        Self::unknown()
    }
}

/// Describes the part of `T` to which `path` leads. Each step of the path is the index of a field, a variant
/// or an element.
pub(super) fn node<T: DeserializeOwned>(path: &[usize]) -> Node {
    let probe = Probe { path: Some(path), enclosing_types: Vec::new() };
    // The probe returns the description as the deserialization's error.
    match catch_panic(|| T::deserialize(probe).err()) {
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
    enclosing_types: Vec<&'static str>,
}

/// The parts of a container, as they are handed to a visitor.
struct Parts<'a> {
    /// The index of the part into which the path leads, or `None` if the container is off the path.
    target: Option<usize>,
    /// The probe for the `target` part.
    inner: Probe<'a>,
    names: Vec<String>,
    /// The index of the next element or key for which the visitor will ask.
    next_index: usize,
}

impl<'a> Probe<'a> {
    /// Steps into a value, and returns its parts: the fields or variants with these `names`.
    ///
    /// `kind` is, for example, `enum` or `u32`. `own_type` is the type's name, for a struct or an enum.
    fn enter(
        mut self,
        kind: &str,
        names: Vec<String>,
        own_type: Option<&'static str>,
    ) -> Result<Parts<'a>, Node> {
        if self.enclosing_types.len() >= MAX_DEPTH {
            return Err(Node::unknown());
        }
        // `self.path` holds the indices that lead from here to the value that must be described.
        let (target, rest_of_path) = match self.path {
            // The path ends here. Return the description as an error, to stop the deserialization.
            Some([]) => return Err(self.describe(kind, names, own_type)),
            Some([target, rest @ ..]) => (Some(*target), Some(rest)),
            // This value is off the path. The visitor only needs a made-up value, so that it can continue.
            None => (None, None),
        };
        self.enclosing_types.push(own_type.unwrap_or_default());
        let inner = Self { path: rest_of_path, enclosing_types: self.enclosing_types };
        Ok(Parts { target, inner, names, next_index: 0 })
    }

    /// Describes the value at which the path ends, by its `kind` and the `names` of its fields or variants.
    fn describe(&self, kind: &str, names: Vec<String>, own_type: Option<&'static str>) -> Node {
        // If the value is nested in another value of the same type, the type is recursive. Then only say how
        // far up that other value is.
        if let Some(own_type) = own_type
            && let Some(levels_between) = self.enclosing_types.iter().rev().position(|it| *it == own_type)
        {
            let levels_up = levels_between + 1;
            return Node { kind: format!("the type {levels_up} levels up"), names: Vec::new() };
        }
        Node { kind: kind.to_owned(), names }
    }

    /// Visits a tuple, whose fields are named by their indices.
    fn visit_tuple<'de, V: Visitor<'de>>(
        self,
        length: usize,
        own_type: Option<&'static str>,
        visitor: V,
    ) -> Result<V::Value, Node> {
        let positions = (0..length).map(|at| at.to_string()).collect();
        // A visitor takes a tuple's fields only in order. So it gets a made-up value for each field before
        // the one into which `self.path` leads.
        visitor.visit_seq(self.enter("fields", positions, own_type)?)
    }

    /// Visits a struct. If `self.path` leads into a field, the visitor gets a map with only that field.
    /// Otherwise the visitor gets a sequence with a made-up value for each field.
    fn visit_struct<'de, V: Visitor<'de>>(
        self,
        fields: &[&str],
        own_type: Option<&'static str>,
        visitor: V,
    ) -> Result<V::Value, Node> {
        let parts = self.enter("fields", to_strings(fields), own_type)?;
        if parts.path_leads_inside() { visitor.visit_map(parts) } else { visitor.visit_seq(parts) }
    }
}

fn to_strings(names: &[&str]) -> Vec<String> {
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

    /// Treats a newtype as its inner value, because the binary codec stores only that value.
    ///
    /// A recursive newtype such as `struct A(Option<Box<A>>)` can't loop forever: the `Option` calls `enter`,
    /// which fails at `MAX_DEPTH`.
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Node> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
        // An option has one part, its content, whose name is empty.
        let parts = self.enter("option", to_strings(&[""]), None)?;
        if parts.path_leads_inside() { visitor.visit_some(parts.inner) } else { visitor.visit_none() }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
        // A sequence has one part, named `[]`, which stands for all its elements.
        let mut parts = self.enter("sequence", to_strings(&["[]"]), None)?;
        if !parts.path_leads_inside() {
            // Skip that part, so that the visitor sees an empty sequence, and no element must be made up.
            parts.next_index = parts.names.len();
        }
        visitor.visit_seq(parts)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Node> {
        visitor.visit_map(Entries(self.enter("map", to_strings(&["key", "[]"]), None)?))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Node> {
        self.visit_tuple(length, None, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Node> {
        self.visit_tuple(length, Some(type_name::<V::Value>()), visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Node> {
        self.visit_struct(fields, Some(type_name::<V::Value>()), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Node> {
        visitor.visit_enum(self.enter("enum", to_strings(variants), Some(type_name::<V::Value>()))?)
    }
}

impl Parts<'_> {
    fn path_leads_inside(&self) -> bool {
        self.target.is_some()
    }

    /// Deserializes the name of the `target` field or variant. Without a target, it uses the first name.
    fn name<'de, S: DeserializeSeed<'de>>(&self, seed: S) -> Result<S::Value, Node> {
        let index = self.target.unwrap_or(0);
        let name = self.names.get(index).ok_or_else(Node::unknown)?;
        seed.deserialize(StrDeserializer::new(name))
    }

    /// Returns the deserializer for the field or element with this index. Only the one for `self.target` gets
    /// the remaining `path` to follow. Any other just makes up a value, so that the visitor can continue.
    fn probe_for(&self, index: usize) -> Probe<'_> {
        let path = if self.target == Some(index) { self.inner.path } else { None };
        Probe { path, enclosing_types: self.inner.enclosing_types.clone() }
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Node;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Node> {
        let index = self.next_index;
        self.next_index += 1;
        if index >= self.names.len() {
            return Ok(None);
        }
        seed.deserialize(self.probe_for(index)).map(Some)
    }
}

/// Gives a struct only the field into which the path leads.
impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Node;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Node> {
        // The visitor gets only one key: the name of the field with the index `self.target`.
        let is_first_key = self.next_index == 0;
        self.next_index += 1;
        if is_first_key { self.name(seed).map(Some) } else { Ok(None) }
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
        let Self(parts) = self;
        let is_first_key = parts.next_index == 0;
        parts.next_index += 1;
        // The map has one entry if the path leads into it, and is empty otherwise.
        if is_first_key && parts.path_leads_inside() {
            return seed.deserialize(parts.probe_for(KEY_PART)).map(Some);
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Node> {
        seed.deserialize(self.0.probe_for(VALUE_PART))
    }

    /// Describes the part of the map's key type or value type to which the path leads. The description is
    /// returned as an error, so this never returns an entry.
    fn next_entry_seed<K: DeserializeSeed<'de>, S: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: S,
    ) -> Result<Option<(K::Value, S::Value)>, Node> {
        // If the path doesn't lead into the map, the visitor sees an empty map.
        let Some(target) = self.0.target else { return Ok(None) };
        if target == KEY_PART {
            key.deserialize(self.0.probe_for(KEY_PART))?;
        } else {
            // Go straight to the value, because the key's type might reject a made-up key.
            value.deserialize(self.0.probe_for(VALUE_PART))?;
        }
        // The deserialization has succeeded, so the probe has given no description.
        Err(Node::unknown())
    }
}

impl<'de, 'a> EnumAccess<'de> for Parts<'a> {
    type Error = Node;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Node> {
        // Choose the variant with the index `self.target`, or the first variant if there is no target.
        let variant = self.name(seed)?;
        let content_deserializer = self.inner;
        Ok((variant, content_deserializer))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Node;

    fn unit_variant(self) -> Result<(), Node> {
        // A unit variant has nothing to visit. But it may be the value that this probe must describe, and
        // `enter` then returns the description as an error.
        self.enter("unit", Vec::new(), None).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Node> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Node> {
        self.visit_tuple(length, None, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Node> {
        self.visit_struct(fields, None, visitor)
    }
}
