//! Finds the parts of one JSON value that a shape or a type doesn't read.
//!
//! Values are parsed one level at a time, so that numbers keep their text, and fields their order.

use std::borrow::Cow;
use std::collections::HashSet;

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::shape::{Kind, Member, Mismatch, Shape, Within};

/// A value that only a type which takes any JSON reads.
const JUNK: &str = r#"{"\u0000":[[{}]],"":0.5}"#;

#[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

type Object<'a> = IndexMap<Name<'a>, &'a RawValue>;

fn parse<'a, T: Deserialize<'a>>(value: &'a RawValue) -> Option<T> {
    serde_json::from_str(value.get()).ok()
}

fn write(value: &impl Serialize) -> Box<RawValue> {
    to_raw_value(value).expect("its parts are JSON")
}

/// Returns the path of a field that is in `sent`, and that the type doesn't read, such as `.Add.twice`.
///
/// `kept` is the JSON that the type writes after it has read `sent`, and `reads` tries the type on other JSON.
/// `may_lose` gets a field's name and value, and returns true if it doesn't count.
pub fn ignored_field(
    sent: &[u8],
    kept: &[u8],
    reads: &dyn Fn(&[u8]) -> bool,
    may_lose: &dyn Fn(&str, &str) -> bool,
) -> Option<String> {
    if sent == kept || has_all_paths(kept, sent) {
        return None;
    }
    let mut search = Search { whole: sent, reads, may_lose, read_fields: HashSet::new() };
    search.find(serde_json::from_slice(sent).ok()?, serde_json::from_slice(kept).ok()?, 0)
}

/// Quickly rules out the usual differences: spaces, the order of fields, and fields that got their defaults.
fn has_all_paths(kept: &[u8], sent: &[u8]) -> bool {
    let mut paths = [0; 32];
    let mut count = 0;
    let add = |path| paths.get_mut(count).map(|slot| (*slot, count) = (path, count + 1)).is_some();
    all_paths(kept, add) && all_paths(sent, |path| paths[..count].contains(&path))
}

/// Whether `holds` for the hash of each field's path in valid JSON. It is false for deep JSON.
fn all_paths(json: &[u8], mut holds: impl FnMut(u64) -> bool) -> bool {
    let mix = |hash: u64, more: u64| (hash.rotate_left(29) ^ more).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mut outer = [0; 16];
    let (mut depth, mut path, mut text) = (0_usize, 1, 0_u64);
    let mut bytes = json.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {
                text = 1;
                while let Some(byte) = bytes.next().filter(|byte| *byte != b'"') {
                    let byte = if byte == b'\\' { !bytes.next().unwrap_or(byte) } else { byte };
                    text = text.wrapping_mul(257).wrapping_add(byte.into());
                }
            }
            b':' => {
                path = mix(outer[depth], text);
                if !holds(path) {
                    return false;
                }
            }
            // In a list, this gives each item a path of its own.
            b',' => path = mix(path, 1),
            b'{' | b'[' if depth + 1 == outer.len() => return false,
            b'{' | b'[' => {
                depth += 1;
                outer[depth] = path;
            }
            b'}' | b']' => (path, depth) = (outer[depth], depth.saturating_sub(1)),
            _ => {}
        }
    }
    true
}

struct Search<'a> {
    whole: &'a [u8],
    reads: &'a dyn Fn(&[u8]) -> bool,
    may_lose: &'a dyn Fn(&str, &str) -> bool,
    /// The depths and names of the fields that have been tried, each of which costs a whole parse.
    read_fields: HashSet<(usize, Cow<'a, str>)>,
}

impl<'a> Search<'a> {
    fn find(&mut self, sent: &'a RawValue, kept: &RawValue, depth: usize) -> Option<String> {
        if !sent.get().contains('{') || sent.get() == kept.get() {
            return None;
        }
        if sent.get().starts_with('[') {
            let items = parse::<Vec<_>>(sent)?.into_iter().zip(parse::<Vec<_>>(kept)?);
            return items
                .into_iter()
                .find_map(|(sent, kept)| Some(format!("[]{}", self.find(sent, kept, depth + 1)?)));
        }
        let (sent, kept) = (parse::<Object<'_>>(sent)?, parse::<Object<'_>>(kept)?);
        // The type writes an alias under another name, where nothing else that was sent is.
        let mut renamed = kept.iter().filter(|(name, _)| !sent.contains_key(*name)).map(|(_, value)| *value);
        sent.iter().find_map(|(name, &value)| {
            let rest = match kept.get(name) {
                Some(kept) => self.find(value, kept, depth + 1)?,
                None if self.is_ignored(name.0.clone(), value, depth) => String::new(),
                None => self.find(value, renamed.find(|it| it.get().contains('{'))?, depth + 1)?,
            };
            Some(format!(".{}{rest}", name.0))
        })
    }

    /// The type also leaves out an alias, and a field with `skip_serializing_if`. But there it refuses junk.
    fn is_ignored(&mut self, name: Cow<'a, str>, value: &RawValue, depth: usize) -> bool {
        if (self.may_lose)(&name, value.get()) || !self.read_fields.insert((depth, name)) {
            return false;
        }
        let start = value.get().as_ptr().addr() - self.whole.as_ptr().addr();
        let after = &self.whole[start + value.get().len()..];
        (self.reads)(&[&self.whole[..start], JUNK.as_bytes(), after].concat())
    }
}

impl Shape {
    /// Returns a value without the fields that this shape lacks. The value is of the shape `writer`.
    ///
    /// # Errors
    /// Fails at any other part that this shape doesn't read.
    pub fn trim(&self, json: &[u8], writer: &Self) -> Result<Vec<u8>, Mismatch> {
        let value = serde_json::from_slice(json).map_err(Mismatch::new)?;
        Ok(Trim { reader: self, writer }.value(Within::root(self), value)?.get().into())
    }
}

struct Trim<'a> {
    reader: &'a Shape,
    writer: &'a Shape,
}

impl Trim<'_> {
    fn value(&self, at: Within<'_>, value: &RawValue) -> Result<Box<RawValue>, Mismatch> {
        let wrong = || Mismatch::not(at.shape);
        let items = || parse::<Vec<&RawValue>>(value).ok_or_else(wrong);
        let object = || parse::<Object<'_>>(value).ok_or_else(wrong);
        Ok(match at.shape {
            Shape::Scalar(kind) | Shape::Checked(kind, _) if !is_of_kind(value.get(), *kind) => {
                return Err(wrong());
            }
            Shape::Option(content) if value.get() != "null" => self.value(at.part(content), value)?,
            Shape::List(item) | Shape::Set(item) => write(
                &items()?.iter().map(|it| self.value(at.part(item), it)).collect::<Result<Vec<_>, _>>()?,
            ),
            Shape::Tuple(parts) if !parts.contains(&Shape::Hidden) => {
                let items = Some(items()?).filter(|items| items.len() == parts.len()).ok_or_else(wrong)?;
                let trimmed = parts.iter().zip(items).map(|(part, item)| self.value(at.part(part), item));
                write(&trimmed.collect::<Result<Vec<_>, _>>()?)
            }
            Shape::Map(key, content) => {
                let trim = |(name, value): (Name<'_>, _)| {
                    // JSON writes a number as a string if it is a key.
                    let as_number = matches!(**key, Shape::Scalar(kind) if is_of_kind(&name.0, kind));
                    let key = if as_number { write(&name) } else { self.value(at.part(key), &write(&name))? };
                    Ok((parse::<String>(&key), self.value(at.part(content), value)?))
                };
                write(&object()?.into_iter().map(trim).collect::<Result<IndexMap<_, _>, Mismatch>>()?)
            }
            Shape::Struct { .. } => self.fields(at, object()?, None)?,
            Shape::Enum { variants, tags } => self.variant(at, variants, tags, value)?,
            Shape::Untagged(variants) => variants
                .iter()
                .find_map(|variant| self.value(at.part(variant), value).ok())
                .ok_or_else(wrong)?,
            _ => value.to_owned(),
        })
    }

    fn fields(
        &self,
        at: Within<'_>,
        object: Object<'_>,
        tag: Option<&str>,
    ) -> Result<Box<RawValue>, Mismatch> {
        let Shape::Struct { fields, is_partial, .. } = at.shape else { return Ok(write(&object)) };
        let is_given = |field: &Member| object.keys().any(|name| self.means(&name.0, field));
        if let Some(missing) = fields.iter().find(|field| field.is_required && !is_given(field)) {
            return Err(Mismatch::new("is required").inside(missing.name()));
        }
        let mut kept = IndexMap::new();
        for (Name(name), value) in &object {
            let has_field = |shape: &Shape| shape.fields().any(|field| field.is_named(name));
            let named = fields.iter().find(|field| field.is_named(name)).map(|field| (&**name, field));
            let renamed = || fields.iter().find(|field| self.means(name, field)).map(|it| (it.name(), it));
            if let Some((name, field)) = named.or_else(renamed) {
                kept.insert(name, self.value(at.part(&field.shape), value).map_err(|it| it.inside(name))?);
            } else if tag == Some(name) || *is_partial && (has_field(self.reader) || !has_field(self.writer))
            {
                // A hidden field is known to be new only if the writer alone shows it.
                kept.insert(name, (*value).to_owned());
            }
        }
        Ok(write(&kept))
    }

    /// Whether `name` is the reader's field, also if the writer has renamed it and kept an alias.
    fn means(&self, name: &str, field: &Member) -> bool {
        field.is_named(name) || self.writer.fields().any(|it| it.is_named(name) && it.is_named(field.name()))
    }

    fn variant(
        &self,
        at: Within<'_>,
        variants: &[Member],
        tags: &[String],
        value: &RawValue,
    ) -> Result<Box<RawValue>, Mismatch> {
        let content_of = |name: &str| match variants.iter().find(|variant| variant.is_named(name)) {
            Some(variant) => Ok(at.part(&variant.shape)),
            None => Err(Mismatch::unknown(name)),
        };
        if let Some(name) = parse::<String>(value).filter(|_| tags.is_empty()) {
            return content_of(&name).map(|_| value.to_owned());
        }
        let mut object = parse::<Object<'_>>(value).ok_or_else(|| Mismatch::not(at.shape))?;
        let name = match tags.first() {
            Some(tag) => object.get(&Name(tag.clone().into())).and_then(|name| parse::<String>(name)),
            None => object.keys().next().map(|name| name.0.to_string()),
        };
        let name = name.ok_or_else(|| Mismatch::not(at.shape))?;
        let content = content_of(&name)?;
        if let [tag] = tags {
            return self.fields(content, object, Some(tag)).map_err(|it| it.inside(&name));
        }
        let Some(slot) = object.get_mut(&Name(tags.last().unwrap_or(&name).clone().into())) else {
            return Ok(value.to_owned());
        };
        let trimmed = self.value(content, slot).map_err(|it| it.inside(&name))?;
        *slot = &trimmed;
        Ok(write(&object))
    }
}

fn is_of_kind(json: &str, kind: Kind) -> bool {
    match (kind, kind.range()) {
        (Kind::U128, _) => json.parse::<u128>().is_ok(),
        (Kind::I128, _) => json.parse::<i128>().is_ok(),
        (_, Some(range)) => json.parse().is_ok_and(|number| range.contains(&number)),
        (Kind::Unit, _) => json == "null",
        (Kind::Bool, _) => matches!(json, "true" | "false"),
        (Kind::F32 | Kind::F64, _) => json.parse::<f64>().is_ok(),
        (Kind::Char | Kind::String, _) => json.starts_with('"'),
        _ => true,
    }
}
