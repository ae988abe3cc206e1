//! Finds where each value of a document is written.

use std::collections::HashMap;
use std::ops::Range;

use jsonc_parser::ast;
use jsonc_parser::common::Ranged;
use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser};
use toml::de::DeValue;

/// A byte offset, and what is wrong there.
pub(super) type SyntaxError = (usize, String);

#[derive(Clone, Debug, Default)]
pub(super) struct Place {
    pub(super) key: usize,
    /// A table or a list is shown at its key.
    pub(super) range: Range<usize>,
    /// A YAML value as it is written.
    pub(super) literal: Option<String>,
    /// By key or index.
    pub(super) inside: HashMap<String, Place>,
}

/// Returns the keys and indexes of a JSON pointer (RFC 6901).
fn segments(pointer: &str) -> impl Iterator<Item = String> {
    pointer.split('/').skip(1).map(|segment| segment.replace("~1", "/").replace("~0", "~"))
}

impl Place {
    fn at(key: usize, range: Range<usize>) -> Self {
        Self { key, range, ..Self::default() }
    }

    /// Returns the place of a value, or of the nearest table above it that is written.
    pub(super) fn closest(&self, pointer: &str) -> &Self {
        let (Ok(place) | Err(place)) =
            segments(pointer).try_fold(self, |it, key| it.inside.get(&key).ok_or(it));
        place
    }

    pub(super) fn copy(&mut self, from: &str, to: &str) {
        let copy = self.closest(from).clone();
        *segments(to).fold(self, |it, key| it.inside.entry(key).or_default()) = copy;
    }

    /// Also turns the dates, NaN and infinity of `value`, which JSON lacks, into their text.
    pub(super) fn of_toml(
        text: &str,
        key: usize,
        written: &toml::Spanned<DeValue<'_>>,
        value: &mut Value,
    ) -> Self {
        let inside =
            match written.get_ref() {
                DeValue::Table(table) => HashMap::from_iter(table.iter().map(|(key, it)| {
                    (key.to_string(), Self::of_toml(text, key.span().start, it, &mut value[key.to_string()]))
                })),
                DeValue::Array(list) => HashMap::from_iter((0..).zip(list).map(|(at, it)| {
                    (at.to_string(), Self::of_toml(text, it.span().start, it, &mut value[at]))
                })),
                other => {
                    if other.is_datetime() || value.is_null() {
                        *value = text[written.span()].into();
                    }
                    return Self::at(key, written.span());
                }
            };
        Self { inside, ..Self::at(key, key..key) }
    }

    /// Fails at a repeated key, which the parser accepts.
    pub(super) fn of_json(key: usize, written: &ast::Value<'_>) -> Result<Self, SyntaxError> {
        let inside: Vec<_> = match written {
            ast::Value::Object(table) => table
                .properties
                .iter()
                .map(|it| (it.name.as_str().to_owned(), it.start(), &it.value))
                .collect(),
            ast::Value::Array(list) => {
                list.elements.iter().enumerate().map(|(at, it)| (at.to_string(), it.start(), it)).collect()
            }
            _ => return Ok(Self::at(key, written.start()..written.end())),
        };
        let mut place = Self::at(key, key..key);
        for (name, start, value) in inside {
            if place.inside.insert(name.clone(), Self::of_json(start, value)?).is_some() {
                return Err((start, format!("the key `{name}` is here twice")));
            }
        }
        Ok(place)
    }

    /// `text` must be valid.
    pub(super) fn of_yaml(text: &str) -> Self {
        let events = Parser::new_from_str(text).map_while(Result::ok);
        let mut events = events.map(|(event, span)| (event, span.byte_range().unwrap_or_default()));
        Self::of_next_yaml(None, &mut events).unwrap_or_default()
    }

    /// Returns `None` at the end of a list.
    fn of_next_yaml<'a>(
        key: Option<usize>,
        events: &mut impl Iterator<Item = (Event<'a>, Range<usize>)>,
    ) -> Option<Self> {
        let (event, range) = events.next()?;
        let start = key.unwrap_or(range.start);
        let mut place = Self::at(start, start..start);
        match event {
            Event::Scalar { value, .. } => {
                return Some(Self { literal: Some(value.into()), ..Self::at(start, range) });
            }
            Event::SequenceEnd { .. } => return None,
            Event::SequenceStart { .. } => {
                place
                    .inside
                    .extend((0..).map_while(|at| Some((at.to_string(), Self::of_next_yaml(None, events)?))));
            }
            Event::MappingStart { .. } => {
                while let Some((Event::Scalar { value, .. }, key)) = events.next() {
                    place.inside.insert(value.into(), Self::of_next_yaml(Some(key.start), events)?);
                }
            }
            Event::Alias { .. } => {}
            _ => return Self::of_next_yaml(key, events),
        }
        Some(place)
    }
}
