//! Lists the settings that are in effect under a configuration, each with its place in the file.

use std::path::Path;

use disruptor_api::Problem;
use disruptor_engine::config::Document;
use serde_json::{Value, json};

use super::Config;
use super::badbatch::translate_badbatch;
use crate::Error;
use crate::pipeline::StageKinds;

/// An effective setting, with its origin.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ConfigSetting {
    /// Its name, such as `server.limits.connections` or `pipelines.orders.size`.
    pub name: String,
    /// Its value. Secrets are `***`.
    pub value: Value,
    /// Its location, as `FILE:LINE`, or `None` if the value is the default.
    pub place: Option<String>,
}

/// Which keys of a table are listed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listed {
    OnlyWritten,
    WithDefaults,
}

/// Returns every effective setting of a configuration, with its location in the file.
///
/// # Errors
/// Returns [`Error::Config`] with every error in the file.
pub fn config_settings(path: impl AsRef<Path>) -> Result<Vec<ConfigSetting>, Error> {
    let path = path.as_ref();
    // The file is read twice. `config` has the effective values, and `document` shows which keys the file
    // sets, and on which lines.
    let config = Config::open(path, &mut StageKinds::default())?;
    let mut document = Document::open(path)?;
    // The file may use the key names of BadBatch, another server. Rename them, so that they match `config`.
    translate_badbatch(&mut document)?;
    let written = document.value();
    let server = shown_server(&config);
    let defaults = shown_defaults(written);
    let mut list = SettingList { document: &document, settings: Vec::new() };
    list.add_all("server", "/server", &server, Listed::WithDefaults);
    list.add_all("allow", "/allow", &written["allow"], Listed::OnlyWritten);
    list.add_all("defaults", "/defaults", &defaults, Listed::WithDefaults);
    for (index, pipeline) in config.pipelines.iter().enumerate() {
        let name = format!("pipelines.{}", pipeline.name);
        list.add_all(&name, &format!("/pipelines/{index}"), &json!(pipeline), Listed::OnlyWritten);
    }
    Ok(list.settings)
}

/// Collects the settings of a configuration file.
struct SettingList<'a> {
    document: &'a Document,
    settings: Vec<ConfigSetting>,
}

impl SettingList<'_> {
    /// Adds the settings within `value` to the list. A table with keys is searched recursively, and any other
    /// value is one setting. `name` is the dotted name of `value`, and `pointer` is its JSON pointer in the
    /// file. `listed` says whether to include settings that the file doesn't set.
    fn add_all(&mut self, name: &str, pointer: &str, value: &Value, listed: Listed) {
        match value {
            Value::Object(table) if !table.is_empty() => {
                for (key, inner) in table {
                    // A JSON pointer writes `~` as `~0`, and `/` as `~1`.
                    let escaped = key.replace('~', "~0").replace('/', "~1");
                    self.add_all(&format!("{name}.{key}"), &format!("{pointer}/{escaped}"), inner, listed);
                }
            }
            _ => {
                let is_written = self.document.value().pointer(pointer).is_some();
                let has_listed_default = listed == Listed::WithDefaults && !value.is_null();
                if is_written || has_listed_default {
                    let located = is_written.then(|| self.document.locate(Problem::default().at(pointer)));
                    let place = located.and_then(|it| Some(format!("{}:{}", it.file?, it.line?)));
                    let mut value = value.clone();
                    disruptor_api::mask_urls(&mut value);
                    self.settings.push(ConfigSetting { name: name.to_owned(), value, place });
                }
            }
        }
    }
}

/// Returns the `server` table with its defaults, and without its secrets.
fn shown_server(config: &Config) -> Value {
    let mut server = json!(config.server);
    if server["bind"].is_null() {
        server["bind"] = crate::settings::ADDRESS.into();
    }
    server["memory"] = json!(crate::memory::limit(config.server.memory));
    server["idle_timeout"] = json!(disruptor_api::TimeSpan(config.server.idle_timeout()));
    for token in server["tokens"].as_array_mut().into_iter().flatten() {
        token["sha256"] = "***".into();
    }
    server
}

/// Returns the `defaults` table, with the built-in value of each key that the file doesn't set.
fn shown_defaults(written: &Value) -> Value {
    let mut defaults = json!({
        "size": 8192, "producers": "multi", "wait_strategy": "blocking", "retention": "all",
        "max_event": "1 MiB",
    });
    for (key, value) in written["defaults"].as_object().into_iter().flatten() {
        defaults[key] = value.clone();
    }
    defaults
}
