//! Applies a configuration to an engine.

use disruptor_runtime::ThreadPlace;

use super::builder::EngineBuilder;
use super::places::Cores;
use super::settings::Settings;
use super::{AlertLimits, MessageType};
use crate::config::{self, AgentConfig, AlertConfig, EngineConfig, StreamConfig};
use crate::{Error, Options};

impl<M: MessageType> EngineBuilder<M> {
    /// Applies a configuration. Its settings override those in the program, regardless of the order of the
    /// calls.
    ///
    /// [`start`](Self::start) then returns [`Error::Config`], with the location in the file, if the
    /// configuration names agents that the program doesn't have, or cores that the machine doesn't have.
    pub fn config(mut self, config: EngineConfig) -> Self {
        self.config = Some(config);
        self
    }

    /// Checks the configuration, if there is one, and lets its settings override the builder's.
    pub(super) fn apply_config(&mut self) -> Result<(), Error> {
        let Some(config) = self.config.take() else { return Ok(()) };
        let names: Vec<_> = self.agents.iter().map(|agent| agent.settings.name.as_str()).collect();
        config.check_agents(&names)?;
        check_cores(&config)?;

        self.ring = config.ring.or(self.ring);
        if let Some(wait) = config.wait_strategy {
            self.memory_ring_settings.push(Box::new(move |builder| wait.apply(builder)));
            self.stream_options = self.stream_options.clone().wait(wait);
        }
        if let Some(wanted) = config.huge_pages {
            self.memory_ring_settings.push(Box::new(move |builder| {
                builder.huge_pages(wanted);
            }));
        }
        match &config.cores {
            Some(config::Cores::Auto) => self.places.cores = Cores::Auto,
            Some(config::Cores::List(cores)) => self.places.cores = Cores::List(cores.0.clone()),
            None => {}
        }
        self.places.priority = config.priority.or(self.places.priority);
        self.stream_options = override_stream(self.stream_options.clone(), &config.stream);
        // The builder has alert limits only together with a hook, which `on_alert` sets. Without a hook, the
        // configuration's limits aren't applied.
        if let Some((limits, _)) = &mut self.alerts {
            *limits = override_limits(*limits, &config.alerts);
        }
        for options in &mut self.agents {
            let settings = &mut options.settings;
            apply_to_agent(settings, &config.defaults);
            if let Some(own) = config.agents.get(&settings.name) {
                apply_to_agent(settings, own);
            }
        }
        Ok(())
    }
}

/// Fails if the configuration names a core that the machine doesn't have.
fn check_cores(config: &EngineConfig) -> Result<(), Error> {
    if let Some(cores) = &config.defaults.cores {
        check_core_list(config, "/defaults/cores", &cores.0)?;
    }
    if let Some(config::Cores::List(cores)) = &config.cores {
        check_core_list(config, "/cores", &cores.0)?;
    }
    for (name, agent) in &config.agents {
        if let Some(cores) = &agent.cores {
            check_core_list(config, &format!("/agents/{name}/cores"), &cores.0)?;
        }
    }
    Ok(())
}

/// Fails if the machine lacks one of these cores. `pointer` says where the configuration lists them.
fn check_core_list(config: &EngineConfig, pointer: &str, cores: &[usize]) -> Result<(), Error> {
    for &core in cores {
        // `ThreadPlace::core` fails if the core doesn't exist. It is called only for that check, and pins no
        // thread.
        if let Err(error) = ThreadPlace::default().core(core) {
            return Err(config.refuse(pointer, error.to_string()).into());
        }
    }
    Ok(())
}

/// Overrides an agent's settings with those that `config` sets.
fn apply_to_agent<M>(settings: &mut Settings<M>, config: &AgentConfig) {
    if let Some(cores) = &config.cores {
        settings.cores.clone_from(&cores.0);
    }
    settings.priority = config.priority.or(settings.priority);
    settings.attempts = config.attempts.unwrap_or(settings.attempts);
    settings.shortest_pause = config.min_backoff.map_or(settings.shortest_pause, |pause| pause.0);
    settings.longest_pause = config.max_backoff.map_or(settings.longest_pause, |pause| pause.0);
    settings.messages_per_snapshot = config.messages_per_snapshot.unwrap_or(settings.messages_per_snapshot);
    settings.outbox_messages = config.outbox.unwrap_or(settings.outbox_messages);
    settings.when_full = config.when_full.unwrap_or(settings.when_full);
}

/// Returns the limits, overridden by those that the configuration sets.
fn override_limits(mut limits: AlertLimits, config: &AlertConfig) -> AlertLimits {
    if let Some(busy_for) = config.busy_for {
        limits = limits.busy_for(busy_for.0);
    }
    if let Some(lag) = config.lag {
        limits = limits.lag(lag);
    }
    if let Some(latency) = config.latency {
        limits = limits.latency(latency.0);
    }
    if let Some(restarts) = config.restarts {
        limits = limits.restarts(restarts);
    }
    if let Some(errors) = config.errors {
        limits = limits.errors(errors);
    }
    limits
}

/// Returns the options, overridden by those that the configuration sets.
fn override_stream(options: Options, config: &StreamConfig) -> Options {
    let size = |size: Option<config::ByteSize>, old: usize| size.map_or(old, |size| size.0 as usize);
    let options = if let Some(time) = config.id_time { options.id_time(time.0) } else { options };
    Options {
        max_event: size(config.max_event, options.max_event),
        window: size(config.window, options.window),
        id_window: config.id_window.map_or(options.id_window, Into::into),
        segment_size: config.segment_size.map_or(options.segment_size, |size| size.0),
        retention: config.retention.map_or(options.retention, |keep| keep.0),
        keep_at_most: config.keep_at_most.map_or(options.keep_at_most, |size| size.0),
        position_interval: config.position_interval.map_or(options.position_interval, |interval| interval.0),
        ..options
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use serde_json::Value;

    use super::*;
    use crate::{AgentOptions, Context};

    fn read(name: &str) -> String {
        let path = format!("{}/{name}", env!("CARGO_MANIFEST_DIR"));
        fs::read_to_string(&path).expect(&path)
    }

    /// Returns the example configuration with all keys enabled.
    fn example() -> EngineConfig {
        let is_key = |line: &str| {
            line.strip_prefix("# ").is_some_and(|line| {
                line.starts_with('[') || line.contains(" = ") && !line.starts_with("Each")
            })
        };
        let text = read("schemas/engine.example.toml");
        let lines = text.lines().map(|line| if is_key(line) { &line[2..] } else { line });
        EngineConfig::parse("engine.toml", lines.collect::<Vec<_>>().join("\n").as_bytes()).expect("valid")
    }

    fn options() -> AgentOptions<u64> {
        AgentOptions::stateless("risk", |_: &u64, _: &mut Context<'_, u64>| Ok(()))
    }

    #[test]
    fn example_changes_nothing_until_its_keys_are_switched_on() {
        let config = EngineConfig::parse("engine.toml", read("schemas/engine.example.toml").as_bytes())
            .expect("valid");
        assert_eq!(config, EngineConfig::default());
    }

    #[test]
    fn example_shows_the_defaults() {
        let mut example = example();
        // The example shows values for these settings, but they have no default. Remove them before comparing
        // the example with the defaults.
        for none in [example.cores.take().is_some(), example.priority.take().is_some()] {
            assert!(none);
        }
        example.defaults.cores.take().expect("it is shown");
        example.defaults.priority.take().expect("it is shown");
        example.alerts.lag.take().expect("it is shown");
        example.alerts.latency.take().expect("it is shown");
        example.stream.keep_at_most.take().expect("it is shown");

        let mut shown = options().settings;
        apply_to_agent(&mut shown, &example.defaults);
        let options = options().settings;
        assert_eq!((shown.cores, shown.priority), (options.cores, options.priority));
        assert_eq!(shown.attempts, options.attempts);
        assert_eq!((shown.outbox_messages, shown.when_full), (options.outbox_messages, options.when_full));
        assert_eq!(shown.shortest_pause, options.shortest_pause);
        assert_eq!(shown.longest_pause, options.longest_pause);
        assert_eq!(shown.messages_per_snapshot, options.messages_per_snapshot);
        assert_eq!(override_limits(AlertLimits::default(), &example.alerts), AlertLimits::default());
        let fresh = Options::new();
        assert_eq!(example.ring, Some(fresh.ring));
        assert_eq!(format!("{:?}", override_stream(Options::new(), &example.stream)), format!("{fresh:?}"));
        assert_eq!(example.huge_pages, Some(false));
    }

    #[test]
    fn example_has_every_key_of_the_schema() {
        fn keys(schema: &Value, found: &mut BTreeSet<String>) {
            if let Some(properties) = schema["properties"].as_object() {
                found.extend(properties.keys().cloned());
            }
            for part in schema.as_object().into_iter().flat_map(|object| object.values()) {
                keys(part, found);
            }
        }
        let mut known = BTreeSet::new();
        keys(&serde_json::from_str(&EngineConfig::schema()).expect("JSON"), &mut known);
        assert!(known.len() > 20, "{known:?}");
        let example = read("schemas/engine.example.toml");
        let is_shown =
            |key: &&String| example.contains(&format!("# {key} = ")) || example.contains(&format!("[{key}"));
        let missing: Vec<_> = known.iter().filter(|key| !is_shown(key)).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn schema_in_the_repository_is_current() {
        let path = format!("{}/schemas/engine.schema.json", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&path, EngineConfig::schema()).expect("written");
        }
        let help =
            "run `UPDATE=1 cargo test -p disruptor-engine --features config schema`, and look at the changes";
        assert!(fs::read_to_string(&path).is_ok_and(|schema| schema == EngineConfig::schema()), "{help}");
    }
}
