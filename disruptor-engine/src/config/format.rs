//! Detects the format of a document, and parses each format into the same tree.

use std::fmt;
use std::ops::Range;

use jsonc_parser::ast;
use jsonc_parser::common::Ranged;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Location, Spanned};
use toml::de::{DeTable, DeValue};

use super::Problem;
use super::node::{Entry, Node, Value};
use super::text::{byte_offset, line_and_column, look_alike_hint};

/// The format of a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// TOML 1.1.
    Toml,
    /// YAML 1.2.
    Yaml,
    /// JSON. Comments and trailing commas are allowed.
    Json,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Toml => "TOML",
            Self::Yaml => "YAML",
            Self::Json => "JSON",
        })
    }
}

impl Format {
    /// Returns the format that a file's extension names.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        let (_, extension) = name.rsplit_once('.')?;
        match extension.to_ascii_lowercase().as_str() {
            "toml" => Some(Self::Toml),
            "yaml" | "yml" => Some(Self::Yaml),
            "json" | "jsonc" | "json5" => Some(Self::Json),
            _ => None,
        }
    }

    /// Guesses the format from the first line that is neither blank nor a comment.
    #[must_use]
    pub fn of_text(text: &str) -> Self {
        let has_content = |line: &&str| !line.is_empty() && !line.starts_with('#') && !line.starts_with("//");
        let Some(line) = text.lines().map(str::trim).find(has_content) else { return Self::Yaml };
        if line.starts_with('{') || line.starts_with("/*") {
            return Self::Json;
        }
        if line.starts_with('[') {
            // A line that begins with `[` is either a JSON array or a TOML table header.
            return if is_toml_header(line) { Self::Toml } else { Self::Json };
        }
        match line.split_once('=') {
            Some((key, _)) if is_toml_key(key) => Self::Toml,
            _ => Self::Yaml,
        }
    }

    pub(super) fn parse(self, text: &str) -> Result<Node, Vec<Problem>> {
        match self {
            Self::Toml => parse_toml(text),
            Self::Yaml => parse_yaml(text),
            Self::Json => parse_json(text),
        }
    }
}

/// Whether a line that begins with `[` looks like the header of a TOML table, such as `[ring] # a comment`.
fn is_toml_header(line: &str) -> bool {
    let without_comment = line.split('#').next().unwrap_or_default().trim_end();
    without_comment.ends_with(']') && is_toml_key(without_comment)
}

/// Whether the text looks like a TOML key, which may be dotted or quoted. Brackets around it are ignored.
fn is_toml_key(text: &str) -> bool {
    let key = text.trim_matches(['[', ']', ' ']);
    !key.is_empty() && key.chars().all(|letter| letter.is_alphanumeric() || "_-.\"' ".contains(letter))
}

/// Returns a syntax error at this byte offset. If a character there only looks like a valid one, as a curly
/// quote does, the error gets a hint about it.
fn syntax_problem(text: &str, at: usize, message: impl fmt::Display) -> Problem {
    let (line, column) = line_and_column(text, at);
    let help = look_alike_hint(text, at).map(str::to_owned);
    disruptor_api::build!(Problem {
        line: Some(line),
        column: Some(column),
        help,
        ..Problem::new(message.to_string())
    })
}

fn repeated_key_problem(text: &str, key: &str, range: &Range<usize>) -> Problem {
    syntax_problem(text, range.start, format_args!("the key `{key}` is here twice"))
        .help("remove one of them")
}

fn parse_toml(text: &str) -> Result<Node, Vec<Problem>> {
    let (table, errors) = DeTable::parse_recoverable(text);
    if !errors.is_empty() {
        let problem = |error: &toml::de::Error| {
            let at = error.span().map_or(0, |span| span.start);
            syntax_problem(text, at, error.message().lines().collect::<Vec<_>>().join(", "))
        };
        return Err(errors.iter().map(problem).collect());
    }
    let range = table.span();
    Ok(Node { range, value: toml_table(table.into_inner()) })
}

fn toml_table(table: DeTable<'_>) -> Value {
    let entry = |(key, value): (toml::Spanned<toml::de::DeString<'_>>, toml::Spanned<DeValue<'_>>)| Entry {
        key_range: key.span(),
        key: key.into_inner().into_owned(),
        value: toml_node(value),
    };
    Value::Table(table.into_iter().map(entry).collect())
}

fn toml_node(node: toml::Spanned<DeValue<'_>>) -> Node {
    let range = node.span();
    let value = match node.into_inner() {
        DeValue::String(text) => Value::Text(text.into_owned()),
        DeValue::Integer(number) => match i128::from_str_radix(number.as_str(), number.radix()) {
            Ok(number) => Value::Integer(number),
            // An integer that doesn't fit into an `i128` is kept as text.
            Err(_) => Value::Text(number.to_string()),
        },
        DeValue::Float(number) => Value::Float(number.as_str().parse().unwrap_or(f64::NAN)),
        DeValue::Boolean(it) => Value::Bool(it),
        DeValue::Datetime(time) => Value::Text(time.to_string()),
        DeValue::Array(items) => Value::List(items.into_iter().map(toml_node).collect()),
        DeValue::Table(table) => toml_table(table),
    };
    Node { range, value }
}

fn parse_json(text: &str) -> Result<Node, Vec<Problem>> {
    let options = jsonc_parser::ParseOptions {
        allow_loose_object_property_names: false,
        allow_missing_commas: false,
        ..Default::default()
    };
    let parsed = jsonc_parser::parse_to_ast(text, &Default::default(), &options)
        .map_err(|error| vec![syntax_problem(text, error.range().start, error.kind())])?;
    // A file that is empty or has only comments has no value. Treat it as an empty table.
    let Some(value) = parsed.value else {
        return Ok(Node { range: 0..0, value: Value::Table(Vec::new()) });
    };
    let mut problems = Vec::new();
    let node = json_node(text, value, &mut problems);
    if problems.is_empty() { Ok(node) } else { Err(problems) }
}

/// Converts a JSON value to a node. The parser accepts a repeated key, so this adds each one to `problems`.
fn json_node(text: &str, node: ast::Value<'_>, problems: &mut Vec<Problem>) -> Node {
    let range = node.range().start..node.range().end;
    let value = match node {
        ast::Value::StringLit(it) => Value::Text(it.value.into_owned()),
        ast::Value::NumberLit(it) => json_number(it.value),
        ast::Value::BooleanLit(it) => Value::Bool(it.value),
        ast::Value::NullKeyword(_) => Value::Null,
        ast::Value::Array(list) => {
            Value::List(list.elements.into_iter().map(|item| json_node(text, item, problems)).collect())
        }
        ast::Value::Object(object) => {
            let mut entries: Vec<Entry> = Vec::new();
            for property in object.properties {
                let key_range = property.name.range().start..property.name.range().end;
                let key = property.name.into_string();
                if entries.iter().any(|entry| entry.key == key) {
                    problems.push(repeated_key_problem(text, &key, &key_range));
                }
                let value = json_node(text, property.value, problems);
                entries.push(Entry { key, key_range, value });
            }
            Value::Table(entries)
        }
    };
    Node { range, value }
}

/// Parses a JSON number, which may also be hexadecimal or begin with `+`. It is an integer if possible.
fn json_number(text: &str) -> Value {
    let digits = text.trim_start_matches('+');
    let hex_digits = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X"));
    let integer = match hex_digits {
        Some(hex_digits) => i128::from_str_radix(hex_digits, 16),
        None => digits.parse::<i128>(),
    };
    match integer {
        Ok(integer) => Value::Integer(integer),
        Err(_) => Value::Float(digits.parse().unwrap_or(f64::NAN)),
    }
}

fn parse_yaml(text: &str) -> Result<Node, Vec<Problem>> {
    // Limit the nesting depth, because deeper nesting could overflow the stack.
    let options = serde_saphyr::options! { budget: serde_saphyr::budget! { max_depth: 32 } };
    let parsed: Spanned<Yaml> = serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| vec![yaml_problem(text, &error)])?;
    let mut node = yaml_node(text, parsed);
    if matches!(node.value, Value::Null) {
        // A file that has only comments parses as null. Treat it as an empty table.
        node.value = Value::Table(Vec::new());
    }
    Ok(node)
}

/// Converts an error of the YAML parser to a syntax error, with a hint if its line is indented with a tab.
fn yaml_problem(text: &str, error: &serde_saphyr::Error) -> Problem {
    let error = error.without_snippet();
    let location = error.location().unwrap_or(Location::UNKNOWN);
    let at = byte_offset(text, location.line() as usize, location.column() as usize);
    let message = error.to_string();
    // Strip the location from the message, because the problem already carries it.
    let message = message.split(" at line ").next().unwrap_or_default();
    let mut problem = syntax_problem(text, at, message);
    if is_indented_with_tab(text, location) {
        problem.help = Some("indent with spaces: YAML allows no tabs there".to_owned());
    }
    problem
}

/// Whether the line of this location has a tab in its indentation.
fn is_indented_with_tab(text: &str, location: Location) -> bool {
    let line_index = location.line().saturating_sub(1) as usize;
    let line = text.lines().nth(line_index).unwrap_or_default();
    line.trim_start_matches(' ').starts_with('\t')
}

/// Returns the byte range of a location, whose column and length count characters.
fn yaml_range(text: &str, location: Location) -> Range<usize> {
    let start = byte_offset(text, location.line() as usize, location.column() as usize);
    let characters = location.span().len() as usize;
    match text[start..].char_indices().nth(characters) {
        Some((length_bytes, _)) => start..start + length_bytes,
        None => start..text.len(),
    }
}

fn yaml_node(text: &str, node: Spanned<Yaml>) -> Node {
    // `referenced` is where the value is used. For an alias such as `*a`, that is the alias, not its anchor.
    let range = yaml_range(text, node.referenced);
    let value = match node.value {
        Yaml::Plain(value) => value,
        Yaml::List(items) => Value::List(items.into_iter().map(|item| yaml_node(text, item)).collect()),
        Yaml::Table(entries) => {
            let entry = |(key, value): (Spanned<String>, _)| Entry {
                key_range: yaml_range(text, key.referenced),
                key: key.value,
                value: yaml_node(text, value),
            };
            Value::Table(entries.into_iter().map(entry).collect())
        }
    };
    Node { range, value }
}

/// A YAML value whose elements have their locations.
enum Yaml {
    Plain(Value),
    List(Vec<Spanned<Yaml>>),
    Table(Vec<(Spanned<String>, Spanned<Yaml>)>),
}

impl<'de> Deserialize<'de> for Yaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

struct YamlVisitor;

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = Yaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Null))
    }

    fn visit_none<E>(self) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Null))
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Yaml, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Bool(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Integer(value.into())))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Integer(value.into())))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Integer(value)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Float(value)))
    }

    fn visit_str<E>(self, value: &str) -> Result<Yaml, E> {
        Ok(Yaml::Plain(Value::Text(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Yaml, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Yaml::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Yaml, A::Error> {
        let mut table = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            table.push(entry);
        }
        Ok(Yaml::Table(table))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_clear_from_the_name_or_the_text() {
        assert_eq!(Format::of_name("a.b/engine.YML"), Some(Format::Yaml));
        assert_eq!(Format::of_name("engine.conf"), None);
        for (text, format) in [
            ("# a comment\n[ring]\nsize = 8", Format::Toml),
            ("[[pipelines]] # first\n", Format::Toml),
            ("name = 'a: b'", Format::Toml),
            ("\n{\"name\": \"a\"}", Format::Json),
            ("[{\"name\": \"a\"}]", Format::Json),
            ("[1, 2]", Format::Json),
            ("// a comment\n{}", Format::Json),
            ("name: 'a = b'", Format::Yaml),
            ("- a\n- b", Format::Yaml),
            ("---\nname: a", Format::Yaml),
            ("", Format::Yaml),
        ] {
            assert_eq!(Format::of_text(text), format, "{text}");
        }
    }
}
