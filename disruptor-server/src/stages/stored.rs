//! The format of a definition in `pipeline.json`, in backups and in the cluster's list of pipelines.
//!
//! It is the definition's JSON with its secrets, except that some keys have a stored name of their own, and
//! that `jetstream` is false if it is missing. The text must stay the same for the same definition, because
//! backups and replicas compare definitions by it.

use disruptor_api::{Definition, Problem, StageDefinition};
use disruptor_engine::config::{Document, Format};
use serde_json::Value;

use super::pointer;

/// For each key with a stored name: its collection, its table within an item, its name, and its stored name.
const STORED_NAMES: [(&str, &str, &str, &str); 9] = [
    ("stages", "", "custom", "own"),
    ("stages", "/http", "max_backoff", "longest_pause"),
    ("inputs", "/tcp", "acks", "answers"),
    ("inputs", "/tcp", "format", "form"),
    ("inputs", "/file", "format", "form"),
    ("inputs", "/file", "skip_errors", "skip_mistakes"),
    ("inputs", "/stdin", "format", "form"),
    ("inputs", "/stdin", "skip_errors", "skip_mistakes"),
    ("examples", "", "rejects", "refuses"),
];

/// Returns the JSON pointer of each table that may have such a key, with the key's name and stored name.
fn places(definition: &Value) -> Vec<(String, &'static str, &'static str)> {
    let mut places = Vec::new();
    for (collection, table, name, stored) in STORED_NAMES {
        let items: Vec<String> = match &definition[collection] {
            Value::Object(items) => items.keys().cloned().collect(),
            Value::Array(items) => (0..items.len()).map(|index| index.to_string()).collect(),
            _ => continue,
        };
        places.extend(items.iter().map(|item| (pointer(collection, item) + table, name, stored)));
    }
    places
}

/// Returns the text to store.
pub(crate) fn to_stored(definition: &Definition) -> serde_json::Result<String> {
    let mut json = disruptor_api::with_secrets(definition)?;
    for (table, name, stored) in places(&json) {
        if let Some(Value::Object(table)) = json.pointer_mut(&table) {
            // Rebuilding the table keeps the order of its keys, also with serde_json's `preserve_order`.
            let rename = |(key, value)| (if key == name { stored.to_owned() } else { key }, value);
            *table = std::mem::take(table).into_iter().map(rename).collect();
        }
    }
    for name in definition.stages.keys() {
        if let Some(Value::Object(nats)) = json.pointer_mut(&(pointer("stages", name) + "/nats")) {
            nats.retain(|key, value| key != "jetstream" || *value == true);
        }
    }
    serde_json::to_string_pretty(&json)
}

/// Reads a stored text. `file` appears in errors, and may be empty.
pub(crate) fn from_stored(file: &str, text: &[u8]) -> Result<Definition, Vec<Problem>> {
    let mut document = Document::parse_as(Format::Json, file, text)?;
    for (table, name, stored) in places(document.value()) {
        let stored = format!("{table}/{stored}");
        if let Some(value) = document.take(&stored) {
            document.put(&format!("{table}/{name}"), value, &stored);
        }
    }
    let mut definition: Definition = document.get()?;
    for (name, stage) in &mut definition.stages {
        if let StageDefinition::Nats(nats) = stage {
            nats.jetstream = document.value()["stages"][name]["nats"]["jetstream"] == true;
        }
    }
    Ok(definition)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_names_are_read_and_written_but_requests_cannot_use_them() {
        let stored = json!({
            "name": "orders",
            "stages": {"own": {"own": "risk"}, "hook": {"http": {"url": "http://a", "longest_pause": "2 s"}}},
            "inputs": {
                "form": {"tcp": {"bind": "127.0.0.1:0", "answers": true, "form": "text"}},
                "log": {"file": {"path": "/log", "form": "text", "skip_mistakes": true}},
                "pipe": {"stdin": {"form": "text", "skip_mistakes": true}},
            },
            "examples": [{"given": [{"refuses": 1, "rejects": 2}], "refuses": {"own": ["too high"]}}],
        });
        let definition = from_stored("", stored.to_string().as_bytes()).expect("valid");
        let written: Value = serde_json::from_str(&to_stored(&definition).expect("JSON")).expect("JSON");
        assert_eq!(written["examples"][0]["given"], stored["examples"][0]["given"]);
        let mut renamed = 0;
        for (table, name, stored_name) in places(&stored) {
            let at = |json: &Value, key| json.pointer(&format!("{table}/{key}")).cloned();
            assert_eq!(at(&json!(definition), name), at(&stored, stored_name), "{table}/{name}");
            assert_eq!(at(&written, stored_name), at(&stored, stored_name), "{table}/{name}");
            renamed += usize::from(at(&stored, stored_name).is_some());
        }
        assert_eq!(renamed, STORED_NAMES.len());
        assert!(serde_json::from_value::<Definition>(stored).is_err());
    }
}
