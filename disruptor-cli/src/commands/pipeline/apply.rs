//! `disruptor pipeline apply` and `disruptor pipeline diff`: manage pipelines from a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process;

use clap::Args;
use disruptor_client::api::{Code, Defaults, Definition, with_secrets};
use disruptor_engine::config::Document;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::create::read_document;
use super::delete;
use crate::client::Client;
use crate::failure::{CommandError, Result};
use crate::output::{Format, confirm, show};

/// Create or update pipelines to match a file
///
/// Creates missing pipelines, and updates the definitions of existing ones. Their events are kept, and stages
/// with the same name resume at their positions. The file holds either one definition or a `pipelines` list,
/// as in the server's configuration.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor pipeline diff disruptor.toml           what would change
  disruptor pipeline apply disruptor.toml
  disruptor pipeline apply - < orders.yaml")]
pub(crate) struct Apply {
    /// The file, in TOML, YAML or JSON; `-` reads YAML or JSON from the standard input
    file: PathBuf,
    /// Also delete pipelines that aren't in the file, with their events
    #[arg(long)]
    prune: bool,
    /// Don't ask for confirmation, even if a change drops or repeats events
    #[arg(long, short)]
    yes: bool,
}

/// Show how the pipelines differ from a file
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  disruptor pipeline diff disruptor.toml

The exit code is 0 if nothing differs, and 1 otherwise.")]
pub(crate) struct Diff {
    /// The file, in TOML, YAML or JSON; `-` reads YAML or JSON from the standard input
    file: PathBuf,
}

/// The parts of a server's configuration file that this command needs. Other keys are ignored here.
#[derive(Deserialize)]
struct Config {
    #[serde(default)]
    defaults: Defaults,
    pipelines: Vec<Definition>,
}

/// Returns the definitions of a file, each with its JSON pointer.
fn read(file: &Path) -> Result<(Document, Vec<(Definition, String)>)> {
    let mut document = read_document(file)?;
    let wanted = if document.value().get("pipelines").is_some() {
        for warning in disruptor_server::translate_badbatch(&mut document)? {
            anstream::eprintln!("warning: {warning}");
        }
        let Config { defaults, pipelines } = document.get()?;
        let pointers = (0..).map(|index| format!("/pipelines/{index}"));
        pipelines.into_iter().map(|it| it.with_defaults(&defaults)).zip(pointers).collect()
    } else {
        vec![(document.get()?, String::new())]
    };
    Ok((document, wanted))
}

/// The stage names in a definition. Keys that a newer server adds are ignored.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StageNames {
    stages: BTreeMap<String, IgnoredAny>,
}

/// Flattens a definition into its settings, with keys such as `stages.check.filter`.
fn settings(definition: &Value) -> BTreeMap<String, Value> {
    fn add(value: &Value, name: &str, all: &mut BTreeMap<String, Value>) {
        match value {
            Value::Object(inside) if !inside.is_empty() => {
                let prefix = if name.is_empty() { String::new() } else { format!("{name}.") };
                inside.iter().for_each(|(key, value)| add(value, &format!("{prefix}{key}"), all));
            }
            _ => drop(all.insert(name.to_owned(), value.clone())),
        }
    }
    let mut all = BTreeMap::new();
    add(definition, "", &mut all);
    all
}

/// Returns a row for each setting that differs.
fn differences(server: &Value, file: &Definition) -> Vec<Value> {
    let pipeline = &file.name;
    // Normalizes the server's definition, so that omitted defaults don't show up as differences.
    let server = serde_json::from_value::<Definition>(server.clone()).map_or(server.clone(), |it| json!(it));
    let (server, file) = (settings(&server), settings(&json!(file)));
    let names: std::collections::BTreeSet<_> = server.keys().chain(file.keys()).collect();
    names
        .into_iter()
        .filter(|name| server.get(*name) != file.get(*name))
        // A pipeline keeps its consistency if the file has none.
        .filter(|name| *name != "consistency" || file.contains_key(*name))
        .map(|name| {
            json!({
                "pipeline": pipeline, "setting": name, "server": server.get(name), "file": file.get(name),
            })
        })
        .collect()
}

/// Returns the definition that a pipeline has on the server, if it exists.
fn present(client: &Client, name: &str) -> Result<Option<Value>, disruptor_client::Error> {
    match client.pipeline(name).get() {
        Ok(found) => Ok(Some(found.definition)),
        Err(error) if error.status() == Some(404) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Diff {
    pub(super) fn run(self, client: &Client, format: Format) -> Result {
        let (_, wanted) = read(&self.file)?;
        let (mut rows, mut has_unknowns) = (vec![], false);
        for (definition, _) in &wanted {
            let name = &definition.name;
            let Some(server) = present(client, name)? else {
                rows.push(json!({"pipeline": name, "setting": "", "server": "missing", "file": "new"}));
                continue;
            };
            if with_secrets(definition).is_ok_and(|revealed| revealed != json!(definition)) {
                anstream::eprintln!(
                    "the secrets of `{name}` can't be compared, because the server hides them"
                );
                has_unknowns = true;
            }
            rows.extend(differences(&server, definition));
        }
        let is_same = rows.is_empty();
        show(format, rows, &["pipeline", "setting", "server", "file"])?;
        if is_same {
            anstream::eprintln!(
                "the server matches the file{}",
                if has_unknowns { " in all else" } else { "" }
            );
            return Ok(());
        }
        process::exit(1);
    }
}

impl Apply {
    pub(super) fn run(self, client: &Client, format: Format) -> Result {
        let (document, wanted) = read(&self.file)?;
        let mut rows = vec![];
        for (definition, pointer) in &wanted {
            let name = &definition.name;
            let failed = |error| CommandError::from(error).in_document(&document, pointer);
            let request = definition.clone().into();
            let existing = match present(client, name) {
                // The pipeline may be closed because of its definition, which this file corrects. But the
                // stages that the file removes are unknown, so this needs `--yes`.
                Err(error) if self.yes && error.status() == Some(503) => Some(json!({})),
                other => other?,
            };
            let result = match existing {
                None => {
                    client.create(&request).map_err(failed)?;
                    "created"
                }
                Some(server) => {
                    let StageNames { stages } = StageNames::deserialize(&server).unwrap_or_default();
                    let lost: Vec<_> = stages
                        .keys()
                        .filter(|stage| !definition.stages.contains_key(*stage))
                        .map(|stage| format!("`{stage}`"))
                        .collect();
                    if !lost.is_empty() {
                        let question = format!(
                            "this removes {} from `{name}`. A removed stage loses its position. Continue?",
                            lost.join(" and ")
                        );
                        confirm(&question, self.yes)?;
                    }
                    // Update even if nothing seems to differ, because only the server can compare secrets.
                    let details = match client.pipeline(name).change(&request) {
                        Err(refused) if refused.code() == Some(Code::ForceNeeded) => {
                            confirm(&format!("in `{name}`, {}. Continue?", refused.text()), self.yes)?;
                            client.pipeline(name).force().change(&request)
                        }
                        result => result,
                    };
                    if details.map_err(failed)?.changed == Some(true) { "changed" } else { "unchanged" }
                }
            };
            rows.push(json!({"pipeline": name, "result": result}));
        }
        if self.prune {
            for status in client.pipelines()? {
                if !wanted.iter().any(|(definition, _)| definition.name == status.name) {
                    delete(client, &status.name, self.yes)?;
                    rows.push(json!({"pipeline": status.name, "result": "deleted"}));
                }
            }
        }
        show(format, rows, &["pipeline", "result"])
    }
}
