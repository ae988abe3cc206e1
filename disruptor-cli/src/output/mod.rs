//! Output as tables, JSON or YAML, and confirmation prompts.

mod yaml;

use std::io::{self, BufRead, IsTerminal, Write};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::failure::{CommandError, Result};

/// How to print results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns
    #[default]
    Table,
    /// JSON with the same fields, for scripts
    Json,
    /// YAML with the same fields
    Yaml,
}

impl Format {
    /// Whether the output is machine-readable.
    pub(crate) fn is_data(self) -> bool {
        self != Self::Table
    }
}

/// Writes a value as a line of JSON or a YAML document.
pub(crate) fn write_data(out: &mut impl Write, format: Format, value: &impl Serialize) -> Result {
    let failed =
        |error: &dyn std::fmt::Display| CommandError::failed(format!("cannot write the result: {error}"));
    let json = to_raw_value(value).map_err(|error| failed(&error))?;
    if format == Format::Yaml {
        out.write_all(yaml::from_json(&json).map_err(|error| failed(&error))?.as_bytes())?;
    } else {
        writeln!(out, "{json}")?;
    }
    Ok(())
}

/// Writes one item of an open-ended stream, as a line of JSON or an element of a YAML list.
pub(crate) fn write_item(out: &mut impl Write, format: Format, value: &impl Serialize) -> Result {
    if format == Format::Yaml { write_data(out, format, &[value]) } else { write_data(out, format, value) }
}

/// Turns lines of JSON into a YAML list.
pub(crate) struct YamlList<W: Write> {
    out: W,
    line: Vec<u8>,
}

impl<W: Write> YamlList<W> {
    pub(crate) fn new(out: W) -> Self {
        Self { out, line: vec![] }
    }
}

impl<W: Write> Write for YamlList<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if self.line.ends_with(b"\n") {
                // A line that isn't JSON is a message for the user, and becomes a YAML comment.
                match serde_json::from_slice::<&RawValue>(&self.line) {
                    Ok(value) => {
                        let text = yaml::from_json(&to_raw_value(&[value])?).map_err(io::Error::other)?;
                        self.out.write_all(text.as_bytes())?;
                    }
                    Err(_) => self.out.write_all(&[b"# ", &self.line[..]].concat())?,
                }
                self.line.clear();
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Prints an object, or an array of objects, with these fields as columns.
pub(crate) fn show(format: Format, value: impl Serialize, fields: &[&str]) -> Result {
    let value = &serde_json::json!(value);
    let mut out = io::stdout().lock();
    if format.is_data() {
        return write_data(&mut out, format, value);
    }
    let rows = match value {
        Value::Array(rows) => &rows[..],
        one => std::slice::from_ref(one),
    };
    if rows.is_empty() {
        return Ok(());
    }
    // Columns that are empty in every row are omitted.
    let is_empty = |value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(all) => all.is_empty(),
        _ => false,
    };
    let is_used = |field: &&str| rows.iter().any(|row| !is_empty(&row[*field]));
    let fields: Vec<&str> = fields.iter().copied().filter(is_used).collect();
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(fields.iter().map(|field| heading(field)));
    for row in rows {
        table.add_row(fields.iter().map(|field| cell(&row[*field])));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    for line in table.lines() {
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Returns the heading of a field's column: `EVENTS/S` for `events_per_second`.
pub(crate) fn heading(field: &str) -> String {
    field.replace("_per_second", "/s").replace('_', " ").to_uppercase()
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => plain(text),
        Value::Array(all) => all.iter().map(cell).collect::<Vec<_>>().join(", "),
        Value::Object(one) => one.get("name").map_or_else(|| value.to_string(), cell),
        other => other.to_string(),
    }
}

/// Replaces control characters, so that the text of an event can't inject terminal escape sequences.
pub(crate) fn plain(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    let mut shown = String::new();
    for character in text.chars() {
        if character.is_control() { shown.extend(character.escape_default()) } else { shown.push(character) }
    }
    shown
}

/// Returns a number with its noun: `1 event`, `5 events`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Abbreviates a rate or another large number: `12.3 k`.
pub(crate) fn short(number: f64) -> String {
    match number {
        ..999.95 => format!("{number:.0}"),
        ..999_950.0 => format!("{:.1} k", number / 1e3),
        ..999_950_000.0 => format!("{:.1} M", number / 1e6),
        _ => format!("{:.1} G", number / 1e9),
    }
}

/// Abbreviates a duration: `340 µs`.
pub(crate) fn duration(seconds: f64) -> String {
    match seconds {
        ..0.000_999_5 => format!("{:.0} µs", seconds * 1e6),
        ..0.999_5 => format!("{:.0} ms", seconds * 1e3),
        ..99.95 => format!("{seconds:.1} s"),
        ..5_970.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.0} h", seconds / 3600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// Asks for confirmation before a destructive action.
pub(crate) fn confirm(question: &str, yes: bool) -> Result {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(CommandError::usage(format!(
            "confirmation is needed, but there is no terminal: {question}"
        ))
        .help("add `--yes` to confirm"));
    }
    anstream::eprint!("{question} [y/N] ");
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    Err(CommandError::failed("nothing was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_has_the_same_fields_as_json() {
        let mut out = vec![];
        let row = serde_json::json!({"name": "orders", "events": 5, "text": "a: b # c", "none": null});
        write_item(&mut out, Format::Yaml, &row).expect("written");
        let mut list = YamlList::new(&mut out);
        list.write_all(format!("{row}\nkept: a\n").as_bytes()).expect("written");
        let text = String::from_utf8(out).expect("UTF-8");
        let read = disruptor_engine::config::Document::parse("a.yaml", text.as_bytes()).expect("YAML");
        assert_eq!(read.get::<Value>().expect("a list"), serde_json::json!([row, row]), "{text}");
    }

    #[test]
    fn numbers_and_times_are_short() {
        assert_eq!(
            [0.4, 999.0, 999.96, 12_345.0, 2.5e6].map(short),
            ["0", "999", "1.0 k", "12.3 k", "2.5 M"]
        );
        let times = [0.000_34, 0.999_6, 4.3, 120.0, 7200.0, 864_000.0];
        assert_eq!(times.map(duration), ["340 µs", "1.0 s", "4.3 s", "2 min", "2 h", "10 days"]);
    }

    #[test]
    fn control_characters_are_shown_and_not_sent_to_the_terminal() {
        assert_eq!(plain("a\u{1b}[31mb\u{9b}c\n"), "a\\u{1b}[31mb\\u{9b}c\\n");
        assert_eq!(plain("Zürich"), "Zürich");
    }
}
