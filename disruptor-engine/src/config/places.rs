//! Finds where each value of a document is written.

use std::collections::HashMap;
use std::fmt::Display;
use std::ops::Range;

use jsonc_parser::ast;
use jsonc_parser::common::Ranged;
use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser};
use toml::de::DeValue;

use super::format::SyntaxError;

#[derive(Clone, Debug)]
pub(super) struct Place {
    /// A table or a list is shown at its key.
    pub(super) range: Range<usize>,
    /// The value as it is written, if it may stand for a string without having quotes.
    pub(super) literal: Option<String>,
}

/// By JSON pointer.
#[derive(Clone, Debug, Default)]
pub(super) struct Places {
    all: HashMap<String, Place>,
    /// TOML's dates, NaN and infinity, which JSON lacks.
    beyond_json: Vec<String>,
}

/// Extends a JSON pointer (RFC 6901).
pub(super) fn child(pointer: &str, key: impl Display) -> String {
    format!("{pointer}/{}", key.to_string().replace('~', "~0").replace('/', "~1"))
}

impl Places {
    pub(super) fn get(&self, pointer: &str) -> Option<&Place> {
        self.all.get(pointer)
    }

    /// Returns the place of a value, or of the nearest table above it that is written.
    pub(super) fn closest(&self, pointer: &str) -> Option<&Place> {
        self.get(pointer).or_else(|| self.closest(pointer.rsplit_once('/')?.0))
    }

    pub(super) fn copy(&mut self, from: &str, to: &str) {
        self.all.extend(self.closest(from).cloned().map(|place| (to.to_owned(), place)));
    }

    fn add(&mut self, pointer: &str, range: Range<usize>, literal: Option<String>) {
        self.all.insert(pointer.to_owned(), Place { range, literal });
    }

    pub(super) fn add_toml(&mut self, pointer: &str, key: usize, value: &toml::Spanned<DeValue<'_>>) {
        self.add(pointer, key..key, None);
        match value.get_ref() {
            DeValue::Table(table) => {
                table.iter().for_each(|(key, it)| self.add_toml(&child(pointer, key), key.span().start, it));
            }
            DeValue::Array(list) => {
                (0..).zip(list).for_each(|(at, it)| self.add_toml(&child(pointer, at), it.span().start, it));
            }
            other => {
                self.add(pointer, value.span(), None);
                if other.is_datetime() || other.as_float().is_some_and(|it| it.as_str().contains('n')) {
                    self.beyond_json.push(pointer.to_owned());
                }
            }
        }
    }

    /// Turns the values that JSON lacks into strings.
    pub(super) fn restore_literals(&self, text: &str, root: &mut Value) {
        for pointer in &self.beyond_json {
            *root.pointer_mut(pointer).expect("it was parsed") = text[self.all[pointer].range.clone()].into();
        }
    }

    /// Fails at a repeated key, which the parser accepts.
    pub(super) fn add_json(
        &mut self,
        pointer: &str,
        key: usize,
        value: &ast::Value<'_>,
    ) -> Result<(), SyntaxError> {
        if self.all.contains_key(pointer) {
            return Err((key, "this key is here twice".to_owned()));
        }
        self.add(pointer, key..key, None);
        match value {
            ast::Value::Object(table) => {
                let mut all = table.properties.iter();
                all.try_for_each(|it| self.add_json(&child(pointer, it.name.as_str()), it.start(), &it.value))
            }
            ast::Value::Array(list) => (0..)
                .zip(&list.elements)
                .try_for_each(|(at, it)| self.add_json(&child(pointer, at), it.start(), it)),
            _ => {
                self.add(pointer, value.start()..value.end(), None);
                Ok(())
            }
        }
    }

    /// `text` must be valid.
    pub(super) fn add_yaml(&mut self, text: &str) {
        let events = Parser::new_from_str(text).map_while(Result::ok);
        let mut events = events.map(|(event, span)| (event, span.byte_range().unwrap_or_default()));
        self.add_yaml_value("", None, &mut events);
    }

    /// Returns false at the end of a list.
    fn add_yaml_value<'a>(
        &mut self,
        pointer: &str,
        key: Option<usize>,
        events: &mut impl Iterator<Item = (Event<'a>, Range<usize>)>,
    ) -> bool {
        while let Some((event, range)) = events.next() {
            let start = key.unwrap_or(range.start);
            self.add(pointer, start..start, None);
            match event {
                Event::SequenceEnd { .. } => return false,
                Event::SequenceStart { .. } => {
                    _ = (0..).all(|at| self.add_yaml_value(&child(pointer, at), None, events))
                }
                Event::MappingStart { .. } => {
                    while let Some((Event::Scalar { value, .. }, key)) = events.next() {
                        self.add_yaml_value(&child(pointer, value), Some(key.start), events);
                    }
                }
                Event::Scalar { value, .. } => self.add(pointer, range, Some(value.into_owned())),
                Event::Alias { .. } => {}
                _ => continue,
            }
            return true;
        }
        false
    }
}
