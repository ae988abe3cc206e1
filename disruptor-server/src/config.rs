//! The file that configures a server.
//!
//! The file may also use the keys of BadBatch, another server, from which users can migrate.

mod badbatch;
mod effective;
mod unworkable;

use std::collections::BTreeSet;
use std::path::Path;

use disruptor_api::{Defaults, Definition, Problem, build};
use disruptor_engine::config::Document;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Error;
use crate::pipeline::{Allowed, Pipeline, StageKinds, check_together};
use crate::settings::Settings;
use crate::util::log;
pub use badbatch::translate_badbatch;
pub use effective::{ConfigSetting, config_settings};

/// The configuration of `disruptor serve --config FILE`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "Config")]
struct ConfigFile {
    /// The settings of the server.
    server: Settings,
    /// What stages and inputs may use.
    allow: Allowed,
    /// Defaults for all pipelines in the file.
    defaults: Defaults,
    /// The pipelines. The server creates any that don't exist yet.
    pipelines: Vec<Definition>,
}

/// A validated configuration, with the defaults applied to its pipelines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Config {
    pub(crate) server: Settings,
    /// The defaults for pipelines that clients create.
    pub(crate) defaults: Defaults,
    pub(crate) pipelines: Vec<Definition>,
    /// The pipelines that have a definition. The others are only named, or belong to a service.
    pub(crate) defined: BTreeSet<String>,
}

/// Returns the JSON Schema of a server's configuration. `schemas/server.schema.json` is a copy of it.
#[must_use]
pub fn config_schema() -> String {
    let schema = schemars::schema_for!(ConfigFile);
    serde_json::to_string_pretty(&schema).expect("it has only texts as keys") + "\n"
}

impl Config {
    /// Reads and validates a file, and applies its table `allow` to `kinds`.
    pub(crate) fn open(path: &Path, kinds: &mut StageKinds) -> Result<Self, Error> {
        Self::read(Document::open(path)?, kinds)
    }

    /// Reads and validates a file that is either a server's configuration, as for `open`, or the definition
    /// of a single pipeline. Fails if the file has no pipeline.
    pub(crate) fn open_any(path: &Path, kinds: &mut StageKinds) -> Result<Self, Error> {
        let document = Document::open(path)?;
        let has = |key: &str| document.value().get(key).is_some();
        let has_server_tables = ["server", "allow", "defaults"].into_iter().any(has);
        // A file without `pipelines` is a configuration too if it has a server's tables, unless it has a
        // top-level `name`. Only a pipeline's definition has that key.
        let is_configuration = has("pipelines") || (has_server_tables && !has("name"));
        if is_configuration {
            let config = Self::read(document.clone(), kinds)?;
            if config.pipelines.is_empty() {
                let help = "add `name = \"orders\"` and its stages, or a list `pipelines`";
                return Err(document
                    .locate_all(vec![Problem::new("the file has no pipeline").help(help)])
                    .into());
            }
            return Ok(config);
        }
        let definition: Definition = document.get()?;
        Pipeline::validate(&definition, kinds).map_err(|problems| document.locate_all(problems))?;
        Ok(Self { pipelines: vec![definition], ..Self::default() })
    }

    /// Reads a configuration from `document`, validates it, and applies its table `allow` to `kinds`. The
    /// error lists all problems, each with its line in the file.
    fn read(mut document: Document, kinds: &mut StageKinds) -> Result<Self, Error> {
        // Look for BadBatch's keys in `defaults` before `translate_badbatch` replaces them.
        let has_badbatch_defaults = badbatch::has_defaults(&document);
        for warning in translate_badbatch(&mut document)? {
            log(format_args!("warning: {warning}"));
        }
        let file: ConfigFile = document.get()?;
        let pipelines = file.pipelines.into_iter().map(|it| it.with_defaults(&file.defaults)).collect();
        let mut config = Self { server: file.server, pipelines, ..Self::default() };
        if has_badbatch_defaults {
            // `file.defaults` applies only to the file's pipelines. BadBatch also applies its defaults to the
            // pipelines that clients create.
            let Defaults { size, producers, wait_strategy, .. } = file.defaults;
            config.defaults = build!(Defaults { size, producers, wait_strategy });
        }
        let problems = config.permit_and_check(&file.allow, kinds);
        if problems.is_empty() { Ok(config) } else { Err(document.locate_all(problems).into()) }
    }

    /// Applies the allowlist `allow` to `kinds`, and returns all problems of the configuration. Each problem
    /// is located by a JSON pointer into the file, such as `/server/memory`.
    fn permit_and_check(&self, allow: &Allowed, kinds: &mut StageKinds) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |found: Vec<Problem>, place: &str| {
            problems.extend(found.into_iter().map(|problem| problem.within(place)));
        };
        add(Vec::from_iter(crate::memory::check(self.server.memory)), "/server/memory");
        add(crate::auth::check_scopes(&self.server.tokens), "/server/tokens");
        add(crate::tickets::check_secret(self.server.ticket_secret.as_ref()), "/server/ticket_secret");
        if self.pipelines.is_empty() {
            // Pipelines that clients create get `self.defaults`. Checking the file's pipelines normally
            // reveals invalid defaults, but this file has no pipeline. So check a dummy one.
            let dummy = Definition::new("new").with_defaults(&self.defaults);
            add(crate::pipeline::own_problems(&dummy), "/defaults");
        }
        // This must come before the pipelines are checked, because they are checked against the allowlist.
        add(kinds.allow(allow).err().unwrap_or_default(), "/allow");
        problems.extend(check_pipelines(&self.pipelines, kinds));
        problems
    }
}

/// Returns the problems of a configuration's pipelines: invalid definitions, duplicate names, and pipelines
/// that would publish to each other in a cycle.
fn check_pipelines(pipelines: &[Definition], kinds: &StageKinds) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add =
        |index: usize, problem: Problem| problems.push(problem.within(&format!("/pipelines/{index}")));
    for (index, definition) in pipelines.iter().enumerate() {
        for problem in Pipeline::validate(definition, kinds).err().unwrap_or_default() {
            add(index, problem);
        }
        if pipelines[..index].iter().any(|earlier| earlier.name == definition.name) {
            let text = format!("there are two pipelines called `{}`", definition.name);
            add(index, Problem::new(text).at("/name").help("give one of them another name"));
        }
    }
    for (index, problem) in check_together(pipelines) {
        add(index, problem);
    }
    problems
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn open(text: &str) -> Result<Config, String> {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("server.yaml");
        std::fs::write(&path, text).expect("written");
        let place = format!("{}:", path.display());
        Config::open(&path, &mut StageKinds::default()).map_err(|error| error.to_string().replace(&place, ""))
    }

    #[test]
    fn config_schema_in_the_repository_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/schemas/server.schema.json");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, config_schema()).expect("written");
        }
        let help = "run `UPDATE=1 cargo test -p disruptor-server --lib schema`, and look at the changes";
        assert!(std::fs::read_to_string(path).is_ok_and(|schema| schema == config_schema()), "{help}");
    }

    #[test]
    fn defaults_apply_to_all_pipelines() {
        let text = "defaults: {size: 64}\npipelines:\n- name: a\n- {name: b, size: 8}\n";
        let sizes = open(text).expect("valid").pipelines.into_iter().map(|pipeline| pipeline.size);
        assert_eq!(sizes.collect::<Vec<_>>(), [Some(64), Some(8)]);
    }

    #[test]
    fn badbatch_keys_set_their_equivalents_and_the_others_get_a_warning() {
        let text = "server:
  bind_addr: 127.0.0.1:9000
  cluster_mode: true
  cluster_bind_addr: 127.0.0.1:7000
  seed_nodes: []
cluster:
  node_id: a
  bind_addr: 127.0.0.1:7000
  advertise_addr: null
  seed_nodes: ['127.0.0.1:7001']
  gossip_interval_ms: 250
  probe_interval_secs: 2
  encryption_key: sixteen-bytes-or-more
  enable_compression: true
defaults: {buffer_size: 64, producer_type: Single, wait_strategy: busy-spin, batch_size: 5}
pipelines: [{name: a}]
";
        let own = "server:\n  bind: 127.0.0.1:9000\n  cluster: {node: a, bind: '127.0.0.1:7000', \
                   seeds: ['127.0.0.1:7001'], gossip_interval: 250 ms, probe_interval: 2 s, \
                   secrets: [sixteen-bytes-or-more]}\n\
                   pipelines: [{name: a, size: 64, producers: single, wait_strategy: busy_spin}]\n";
        let read = |text: &str| {
            let config = open(text).expect("valid");
            disruptor_api::with_secrets(&(&config.server, &config.server.cluster, config.pipelines))
                .expect("JSON")
        };
        assert_eq!(read(text), read(own));
        let warnings = |text: &str| {
            let mut document = Document::parse("a.yaml", text.as_bytes()).expect("YAML");
            translate_badbatch(&mut document)
                .expect("valid")
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        let found = warnings(text);
        assert!(found.len() == 2 && found[0].starts_with("a.yaml:14:"), "{found:?}");
        assert!(found[1].contains("`defaults.batch_size` has no effect"), "{found:?}");
        assert_eq!(warnings(own), [] as [String; 0]);
        assert!(warnings("server: {bind: 'a:1', bind_addr: 'b:1'}")[0].contains("`server.bind` is set"));

        let alone = text.replace("cluster_mode: true", "cluster_mode: false");
        assert!(open(&alone).expect("valid").server.cluster.is_none());
        let short =
            open("server: {host: '::1', port: 9000, enable_cors: true}\ncluster: null").expect("valid");
        assert_eq!(short.server.bind.as_deref(), Some("[::1]:9000"));
        for (right, wrong, place) in
            [("250", "soon", "11:"), ("Single", "few", "15:"), ("node_id", "id", "7:")]
        {
            let error = open(&text.replace(right, wrong)).expect_err(wrong);
            assert!(error.contains(place), "{error}");
        }
    }

    #[test]
    fn pipelines_that_publish_in_a_circle_are_refused() {
        let route = |from, to| format!("- name: {from}\n  stages: {{copy: {{route: {{to: {to}}}}}}}\n");
        let text = format!("pipelines:\n{}{}- name: c\n", route("a", "b"), route("b", "a"));
        let error = open(&text).expect_err("a circle");
        assert!(error.contains("3:31: the pipelines would form a cycle: `a` -> `b` -> `a`"), "{error}");
        open(&format!("pipelines:\n{}{}- name: c\n", route("a", "b"), route("b", "c"))).expect("no circle");
    }

    #[test]
    fn settings_have_their_places_and_no_secrets() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("server.yaml");
        let text = format!(
            "server:\n  limits: {{connections: 5}}\n  tokens:\n  - {{name: ci, role: read, sha256: {}}}\n\
             pipelines:\n- name: orders\n  size: 64\n",
            "a".repeat(64)
        );
        std::fs::write(&path, text).expect("written");
        let all = config_settings(&path).expect("valid");
        let found = |name: &str| {
            let setting = all.iter().find(|setting| setting.name == name).expect(name);
            (
                setting.value.clone(),
                setting.place.as_ref().and_then(|place| place.rsplit(':').next()?.parse().ok()),
            )
        };
        assert_eq!(found("server.limits.connections"), (json!(5), Some(2)));
        assert_eq!(found("server.bind"), (json!("127.0.0.1:8080"), None::<u32>));
        assert_eq!(found("pipelines.orders.size"), (json!(64), Some(7)));
        assert_eq!(found("defaults.size"), (json!(8192), None));
        assert!(!format!("{all:?}").contains("aaaa"), "{all:?}");
    }

    #[test]
    fn all_keys_of_the_cluster_are_shown_without_secrets_and_checked() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("server.yaml");
        let text = "server:\n  cluster:\n    secrets: ['sixteen bytes or more']\n    redirect: true\n";
        std::fs::write(&path, text).expect("written");
        let all = config_settings(&path).expect("valid");
        let value = |name: &str| all.iter().find(|it| it.name == name).map(|it| it.value.clone());
        assert_eq!(value("server.cluster.redirect"), Some(json!(true)));
        assert_eq!(value("server.cluster.secrets"), Some(json!(["***"])));
        assert!(!format!("{:?}", open(text)).contains("sixteen"));
        let error = open(&text.replace("redirect", "redirekt")).expect_err("misspelt");
        assert!(error.contains("4:5") && error.contains("`redirect`"), "{error}");
    }

    #[test]
    fn mistakes_behind_the_syntax_have_their_lines() {
        let text = "allow:\n  targets: ['a b']\npipelines:\n- name: a\n- name: a\n  flow: < chek >\n";
        let error = open(text).expect_err("three mistakes");
        let places: Vec<_> = error.lines().filter(|line| !line.starts_with("help: ")).collect();
        assert_eq!(places.len(), 3, "{error}");
        let expected = ["2:13: `a b` is not", "6:11: there is no stage", "5:9: there are two pipelines"];
        assert!(places.iter().zip(expected).all(|(place, start)| place.contains(start)), "{error}");
    }
}
