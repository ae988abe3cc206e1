//! Finds a type's shape, by asking what it wants at each place.
//!
//! Some questions need a valid value of an earlier part, so each shape comes with an example, if one is
//! found. Others need the examples of later parts, so the type is explored again until nothing changes.

mod enums;
mod place;
mod structs;

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::place::{Place, Reader, Step};
use crate::probe::{Probe, Reaction, Request, Sample, Wanted, record};
use crate::shape::{Format, Kind, Member, Shape};

/// Parts beyond these limits are hidden. Only types that contain each other in many ways reach them.
const MAX_PARTS: usize = 20_000;
const MAX_DEPTH: usize = 48;

/// The first pass finds the examples of recursive types, the second those of their users, and the third the
/// defaults there.
const MAX_PASSES: usize = 3;

/// One of these suits most types that check their text.
const TEXTS: [&str; 12] = [
    "1",
    "A",
    "USD",
    "user:a",
    "00000000-0000-0000-0000-000000000000",
    "2000-01-01T00:00:00Z",
    "2000-01-01T00:00:00",
    "2000-01-01",
    "127.0.0.1",
    "127.0.0.1:1",
    "a@a.aa",
    "a://a@a.a",
];

/// A shape, and a sample that the type accepts there.
type Found = (Shape, Option<Sample>);

impl Shape {
    /// Returns the shape of a type.
    #[must_use]
    pub fn of<'de, T: Serialize + Deserialize<'de>>(format: Format) -> Self {
        explore(&|sample| record(|| serde_json::to_value(T::deserialize(Probe(sample, format)).ok()?).ok()))
    }

    /// Like [`of`](Self::of), without what only a written value shows: defaults, sets, and optional fields
    /// inside `flatten`.
    #[must_use]
    pub fn read_by<'de, T: Deserialize<'de>>(format: Format) -> Self {
        explore(&|sample| record(|| T::deserialize(Probe(sample, format)).ok().and(None)))
    }
}

fn explore(read: &Reader<'_>) -> Shape {
    let mut explorer = Explorer::default();
    let mut shape = Shape::Hidden;
    for _ in 0..MAX_PASSES {
        explorer.parts = 0;
        let earlier = std::mem::replace(&mut shape, explorer.explore(Place::root(read)).0);
        if earlier == shape {
            break;
        }
    }
    shape
}

#[derive(Default)]
struct Explorer {
    parts: usize,
    /// By the key of each place.
    examples: HashMap<String, Sample>,
    /// The names of buffered fields, by the key of each field's place.
    names: HashMap<String, String>,
}

impl Explorer {
    fn explore(&mut self, place: Place<'_>) -> Found {
        self.parts += 1;
        if self.parts > MAX_PARTS || place.depth() > MAX_DEPTH {
            return (Shape::Hidden, None);
        }
        let reactions = place.reactions(Sample::Hole);
        let (shape, example) = match (&reactions[..], enums::untagged(&reactions)) {
            (_, Some((variants, name))) => {
                self.unless_recursive(&place, name, |this, place| this.untagged_enum(place, variants))
            }
            ([Reaction::Wants(wanted), ..], _) => self.explore_wanted(&place, wanted),
            // This is the tag of a flattened enum. An example would make one variant's fields look required.
            ([Reaction::UnknownVariant(names), ..], _) => {
                let variants =
                    names.iter().map(|name| Member::new(name, Shape::Scalar(Kind::Unit))).collect();
                (Shape::Enum { variants, tags: Vec::new() }, None)
            }
            // Such a type takes bytes, and has failed to parse the hole.
            _ => (Shape::Hidden, example_of(&place)),
        };
        // A buffer hides an option, and passes the hole on to its content.
        let is_buffered =
            !matches!(&reactions[..], [Reaction::Wants(it), ..] if it.request != Request::Buffered);
        let takes_null = matches!(shape, Shape::Scalar(Kind::Unit) | Shape::Any | Shape::Untagged(_));
        if is_buffered && !takes_null && place.accepts(Sample::Null) {
            return (Shape::Option(Box::new(shape)), Some(Sample::Null));
        }
        (shape, example)
    }

    /// Explores a place whose type has this name, which is empty if it isn't known.
    fn unless_recursive(
        &mut self,
        place: &Place<'_>,
        name: &str,
        explore: impl FnOnce(&mut Self, &Place<'_>) -> Found,
    ) -> Found {
        if let Some((levels, key)) = place.enclosing(name) {
            return (Shape::Recursion(levels), self.examples.get(key).cloned());
        }
        let found = explore(self, &place.named(name));
        if let Some(example) = &found.1 {
            self.examples.insert(place.key.clone(), example.clone());
        }
        found
    }

    fn explore_wanted(&mut self, place: &Place<'_>, Wanted { request, words, type_name }: &Wanted) -> Found {
        let says = |starts: &[&str]| starts.iter().any(|start| words.starts_with(start));
        // A struct variant's words name the variant, and a buffered struct has no other name.
        let name = if type_name.is_empty() && says(&["struct ", "internally", "adjacently"]) {
            words
        } else {
            *type_name
        };
        match request {
            Request::Scalar(kind) => scalar(place, *kind, words),
            Request::Option => {
                let wrap = |content, _| Sample::Some(Box::new(content));
                (Shape::Option(Box::new(self.explore(place.same_level(&wrap)).0)), Some(Sample::Null))
            }
            Request::Buffered if words == "string or map" => {
                let Some(variants) = enums::variants(place, Sample::text("\0")) else {
                    return (Shape::Hidden, None);
                };
                self.unless_recursive(place, &variants.join(" "), |this, place| {
                    this.plain_enum(place, variants)
                })
            }
            _ => self.unless_recursive(place, name, |this, place| match request {
                _ if says(&["internally tagged"]) => this.internally_tagged(place),
                _ if says(&["adjacently tagged"]) => this.adjacently_tagged(place),
                Request::Enum(variants) => this.plain_enum(place, variants),
                Request::Struct(fields) => this.named_struct(place, fields),
                Request::Tuple(length) => this.tuple(place, Some(*length)),
                _ if says(&["struct "]) => this.buffered_struct(place),
                _ if says(&["tuple ", "a tuple", "an array of length", "an empty array"]) => {
                    this.tuple(place, None)
                }
                _ if *request == Request::Sequence || words == "a sequence" => this.sequence(place),
                _ if *request == Request::Map || words == "a map" => this.map(place),
                _ if words == "any valid JSON value" => (Shape::Any, Some(Sample::Null)),
                _ => scalar(place, standard_kind(words).unwrap_or(Kind::Other), words),
            }),
        }
    }

    fn sequence(&mut self, place: &Place<'_>) -> Found {
        let (item, example) = self.explore(place.part(Step::Item(0), &|item, _| Sample::List(vec![item])));
        let twice = example.clone().and_then(|item| place.written(Sample::List(vec![item; 2])));
        let is_set = twice.as_ref().and_then(Value::as_array).is_some_and(|items| items.len() == 1);
        let shape = if is_set { Shape::Set(Box::new(item)) } else { Shape::List(Box::new(item)) };
        let examples = [Sample::List(Vec::new()), Sample::List(Vec::from_iter(example))];
        (shape, examples.into_iter().find(|it| place.accepts(it.clone())))
    }

    fn map(&mut self, place: &Place<'_>) -> Found {
        // The type wants a value once it has accepted the key.
        let (key, key_example) = self.explore(place.key(&|key, _| Sample::Map(vec![(key, Sample::Hole)])));
        let wrap = |value, _| match &key_example {
            Some(key) => Sample::Map(vec![(key.clone(), value)]),
            None => Sample::MapValue(Box::new(value)),
        };
        let (value, _) = self.explore(place.part(Step::MapValue, &wrap));
        (Shape::Map(Box::new(key), Box::new(value)), Some(Sample::Map(Vec::new())))
    }

    fn tuple(&mut self, place: &Place<'_>, length: Option<usize>) -> Found {
        let known = match self.examples.get(&place.key) {
            Some(Sample::List(items)) => items.clone(),
            _ => Vec::new(),
        };
        let mut shapes = Vec::new();
        let mut examples = Vec::new();
        while length != Some(shapes.len()) {
            let index = shapes.len();
            let wrap = |item, is_whole| {
                let later = known.iter().skip(index + 1).filter(|_| is_whole);
                Sample::List(examples.iter().chain([&item]).chain(later).cloned().collect())
            };
            let item = place.part(Step::Item(index), &wrap);
            if length.is_none() && item.accepts(Sample::Hole) {
                break;
            }
            let (shape, example) = self.explore(item);
            shapes.push(shape);
            let Some(example) = example else {
                // The items come only in order, so the later ones can't be reached.
                shapes.resize(length.unwrap_or(index + 2), Shape::Hidden);
                return (Shape::Tuple(shapes), None);
            };
            examples.push(example);
        }
        (Shape::Tuple(shapes), Some(Sample::List(examples)))
    }
}

fn scalar(place: &Place<'_>, kind: Kind, words: &str) -> Found {
    let is_plain = standard_kind(words).is_some();
    let shape = if is_plain { Shape::Scalar(kind) } else { Shape::Checked(kind, words.to_owned()) };
    (shape, example_of(place))
}

/// Returns the kind of a scalar from the words of serde's own visitor.
fn standard_kind(words: &str) -> Option<Kind> {
    match words {
        "usize" => Some(Kind::U64),
        "isize" => Some(Kind::I64),
        "a boolean" => Some(Kind::Bool),
        "a character" => Some(Kind::Char),
        "a string" | "a borrowed string" => Some(Kind::String),
        _ if words.starts_with("unit") => Some(Kind::Unit),
        _ => serde_json::from_value(words.into()).ok().filter(|it| !matches!(it, Kind::String | Kind::Bytes)),
    }
}

fn example_of(place: &Place<'_>) -> Option<Sample> {
    let others =
        [Sample::Null, Sample::Bool(true), Sample::Number(1), Sample::Number(0), Sample::Number(100)];
    let candidates = others.into_iter().chain(TEXTS.map(Sample::text)).chain([16, 32].map(Sample::Bytes));
    candidates.into_iter().find(|sample| place.accepts(sample.clone()))
}
