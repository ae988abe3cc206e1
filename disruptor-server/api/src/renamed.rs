//! Keys that have a new name.
//!
//! A renamed field or variant keeps its old name in Rust, and has `#[serde(alias = "NEW")]`. Both names are
//! accepted, but only the old name is serialized, because released servers and clients don't know the new
//! name. Schemas and hints show the new name.

use serde_json::{Map, Value};

/// For each renamed key: the type that contains it, its old name and its new name.
pub const KEYS: &[(&str, &str, &str)] = &[
    ("AgentConfig", "longest_pause", "max_backoff"),
    ("AgentConfig", "shortest_pause", "min_backoff"),
    ("Allowed", "authorities", "ca_files"),
    ("ClusterSettings", "suspicion", "suspicion_timeout"),
    ("Example", "refuses", "rejects"),
    ("FileInput", "form", "format"),
    ("FileInput", "skip_mistakes", "skip_errors"),
    ("HttpStage", "longest_pause", "max_backoff"),
    ("Limits", "pause", "read_timeout"),
    ("Limits", "request", "max_request"),
    ("Limits", "requests", "requests_per_second"),
    ("StageDefinition", "own", "custom"),
    ("StdinInput", "form", "format"),
    ("StdinInput", "skip_mistakes", "skip_errors"),
    ("TcpInput", "answers", "acks"),
    ("TcpInput", "form", "format"),
];

/// Returns the new name of a renamed key.
#[must_use]
pub fn new_name(old: &str) -> Option<&'static str> {
    KEYS.iter().find(|key| key.1 == old).map(|key| key.2)
}

/// Returns the old name of a renamed key.
#[must_use]
pub fn old_name(new: &str) -> Option<&'static str> {
    KEYS.iter().find(|key| key.2 == new).map(|key| key.1)
}

/// Adds the new names to a JSON Schema, and marks the old ones as deprecated.
pub fn add_to_schema(schema: &mut Map<String, Value>) {
    for &(owner, old, new) in KEYS {
        let Some(owner) = schema.get_mut("$defs").and_then(|all| all.get_mut(owner)) else { continue };
        let deprecate = |schema: &mut Value| {
            let original = schema.clone();
            schema["deprecated"] = true.into();
            schema["description"] = format!("The old name of `{new}`.").into();
            original
        };
        if let Some(Value::Array(variants)) = owner.get_mut("oneOf") {
            let found = variants.iter_mut().find(|variant| variant["properties"].get(old).is_some());
            let mut variant = deprecate(found.expect("the enum has this variant"));
            rename_keys(&mut variant["properties"]);
            variant["required"][0] = new.into();
            variants.push(variant);
        } else {
            let property = deprecate(owner["properties"].get_mut(old).expect("the struct has this field"));
            owner["properties"][new] = property;
        }
    }
    let tables = schema.get_mut("properties").and_then(Value::as_object_mut);
    tables.into_iter().flat_map(Map::values_mut).for_each(rename_in_defaults);
    schema.get_mut("$defs").into_iter().for_each(rename_in_defaults);
}

fn rename_in_defaults(schema: &mut Value) {
    for (key, value) in schema.as_object_mut().into_iter().flatten() {
        if key == "default" { rename_keys(value) } else { rename_in_defaults(value) }
    }
}

fn rename_keys(value: &mut Value) {
    let Value::Object(table) = value else { return };
    for (key, mut value) in std::mem::take(table) {
        rename_keys(&mut value);
        table.insert(new_name(&key).map_or(key, str::to_owned), value);
    }
}
