//! The configuration of an engine: the settings that operators can change without changing the program.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ByteSize, ConfigError, CoreList, Cores, Document, Keep, Problem, TimeSpan, closest, list};
use crate::{WaitStrategy, WhenFull};

/// Keys that other engines have and this one doesn't, with the reasons.
const UNSUPPORTED_KEYS: &[(&str, &str)] = &[
    ("processors", "write `agents`"),
    ("buffer_pools", "there is no pool: the ring's slots are allocated once, and reused"),
    ("buffer_pool", "there is no pool: the ring's slots are allocated once, and reused"),
    ("pool_size", "there is no pool: the ring's slots are allocated once, and reused"),
    ("prefetch_distance", "the ring is read in order, so the CPU prefetches it automatically"),
    ("prefetch", "the ring is read in order, so the CPU prefetches it automatically"),
    ("time_slice", "the OS schedules each agent's thread; to pin the threads, set `cores`"),
    ("time_slices", "the OS schedules each agent's thread; to pin the threads, set `cores`"),
    ("quantum", "the OS schedules each agent's thread; to pin the threads, set `cores`"),
    ("batch_size", "an agent takes all available messages, so there is nothing to tune"),
];

/// The configuration of an [`Engine`](crate::Engine), for
/// [`EngineBuilder::config`](crate::EngineBuilder::config). Its settings override those in the program's
/// code; omitted settings keep the program's values.
///
/// `schemas/engine.example.toml` shows every key with its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EngineConfig {
    /// The number of slots in the ring, a power of two. Publishers block once that many messages are waiting
    /// for the slowest agent or for the disk. The default is 8192.
    #[schemars(range(min = 1))]
    pub ring: Option<usize>,
    /// How agents and publishers wait. The default is `phased_backoff`, or `blocking` for a durable engine.
    pub wait_strategy: Option<WaitStrategy>,
    /// The cores for agents that don't set `cores` themselves: `auto`, or a list from which each agent gets
    /// one core. The default is no pinning.
    pub cores: Option<Cores>,
    /// The real-time priority for agents that don't set `priority` themselves, from 1 to 99. The default is
    /// none.
    #[schemars(range(min = 1, max = 99))]
    pub priority: Option<u8>,
    /// Whether to request huge pages for the ring of an in-memory engine. The default is false.
    pub huge_pages: Option<bool>,
    /// The stream of a durable engine.
    pub stream: StreamConfig,
    /// The thresholds at which an agent is reported to the program's alert hook.
    pub alerts: AlertConfig,
    /// Defaults for all agents. Each agent's table can override them.
    pub defaults: AgentConfig,
    /// The agents by name.
    pub agents: BTreeMap<String, AgentConfig>,
    #[serde(skip)]
    source: Source,
}

/// The stream of a durable engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct StreamConfig {
    /// The maximum size of a message, including its envelope. The default is 1 MiB.
    pub max_event: Option<ByteSize>,
    /// The size of the in-memory cache of recent messages, from which agents read. The default is 16 MiB.
    pub window: Option<ByteSize>,
    /// How long a message id is at least remembered for deduplication. The default is 1 hour.
    pub id_time: Option<TimeSpan>,
    /// The number of recent messages whose ids stay in memory, even after `id_time`. The default is 100000.
    pub id_window: Option<u32>,
    /// The maximum size of a segment file: a multiple of 4 KiB, up to 1 GiB. The default is 256 MiB.
    pub segment_size: Option<ByteSize>,
    /// Which messages are kept: `all`, a time such as `7 days`, or a size such as `10 GiB`. Messages that an
    /// agent still needs are kept, too. The default is `all`.
    pub retention: Option<Keep>,
    /// The maximum amount of data kept for slow agents. The default is unlimited.
    pub keep_at_most: Option<ByteSize>,
    /// How often the agents' positions are stored. After a crash, messages since the last stored position are
    /// redelivered. The default is 1 s.
    pub position_interval: Option<TimeSpan>,
}

/// The thresholds at which an agent is reported to the program's alert hook. `restarts` and `errors` are
/// counted over the last minute; the other thresholds apply to current values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AlertConfig {
    /// The time spent on a single message. The default is 10 s.
    pub busy_for: Option<TimeSpan>,
    /// The lag, in messages. If it isn't set, the alert depends on how long the agent needs to catch up.
    pub lag: Option<u64>,
    /// The p99 latency from publishing a message until the agent handles it. The default is unlimited.
    pub latency: Option<TimeSpan>,
    /// The number of restarts within a minute. The default is 3.
    #[schemars(range(min = 1))]
    pub restarts: Option<usize>,
    /// The number of errors within a minute. The default is 60.
    #[schemars(range(min = 1))]
    pub errors: Option<usize>,
}

/// How an agent runs, and what happens when it fails.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AgentConfig {
    /// The agent's core, or one core for each of its workers. The default is taken from the top-level
    /// `cores`.
    pub cores: Option<CoreList>,
    /// The real-time priority of the agent's threads. The default is the top-level `priority`.
    #[schemars(range(min = 1, max = 99))]
    pub priority: Option<u8>,
    /// The number of attempts before a message becomes a dead letter. The default is 5.
    #[schemars(range(min = 1))]
    pub attempts: Option<u32>,
    /// The initial delay before a failed agent is restarted. It doubles with each consecutive failure. The
    /// default is 10 ms.
    pub min_backoff: Option<TimeSpan>,
    /// The maximum delay before a failed agent is restarted. The default is 5 s.
    pub max_backoff: Option<TimeSpan>,
    /// The number of messages between a durable agent's snapshots. The default is 10000.
    #[schemars(range(min = 1))]
    pub messages_per_snapshot: Option<u64>,
    /// The number of published messages that the agent can buffer while the ring is full. The default is
    /// 1024.
    pub outbox: Option<usize>,
    /// What happens when the agent publishes to a full outbox. The default is `fail`.
    pub when_full: Option<WhenFull>,
}

/// The document from which a configuration was read. It is kept so that errors found later can be reported
/// with their line.
#[derive(Clone, Debug, Default)]
struct Source(Option<Arc<Document>>);

/// The source doesn't affect whether two configurations are equal.
impl PartialEq for Source {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Source {}

/// Returns a problem if the table with the JSON pointer `table` sets a priority that doesn't exist.
fn priority_problem(table: &str, priority: Option<u8>) -> Option<Problem> {
    let priority = priority.filter(|priority| !(1..=99).contains(priority))?;
    let problem = Problem::new(format!("there is no real-time priority {priority}"));
    Some(problem.at(format!("{table}/priority")).help("choose 1 to 99"))
}

impl EngineConfig {
    /// Reads a file in TOML, YAML or JSON.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with every error, its location and a hint.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Self::read(Document::open(path)?)
    }

    /// Parses a configuration. The extension of `name` determines the format, which is YAML without one.
    ///
    /// # Errors
    /// Fails in the same cases as [`open`](Self::open).
    pub fn parse(name: &str, text: &[u8]) -> Result<Self, ConfigError> {
        Self::read(Document::parse(name, text)?)
    }

    fn read(document: Document) -> Result<Self, ConfigError> {
        let document = document.absent(UNSUPPORTED_KEYS);
        let mut config: Self = document.get()?;
        config.source = Source(Some(Arc::new(document)));
        config.check()?;
        Ok(config)
    }

    /// Returns the JSON Schema of the configuration. `schemas/engine.schema.json` is a copy of it.
    #[must_use]
    pub fn schema() -> String {
        let schema = schemars::schema_for!(Self);
        serde_json::to_string_pretty(&schema).expect("it has only texts as keys") + "\n"
    }

    /// Returns an error that lists the problems with their locations, or `Ok` if there are no problems.
    fn fail_if_any(&self, problems: Vec<Problem>) -> Result<(), ConfigError> {
        if problems.is_empty() {
            return Ok(());
        }
        match &self.source.0 {
            Some(document) => Err(document.locate_all(problems)),
            None => Err(ConfigError { problems }),
        }
    }

    /// Checks for values that are invalid on any machine.
    fn check(&self) -> Result<(), ConfigError> {
        // The tables with settings for agents, each with its JSON pointer.
        let mut tables = vec![("/defaults".to_owned(), &self.defaults)];
        tables.extend(self.agents.iter().map(|(name, agent)| (format!("/agents/{name}"), agent)));
        let top_level = "";

        let mut problems = Vec::new();
        if let Some(ring) = self.ring
            && !ring.is_power_of_two()
        {
            // The upper bound keeps `next_power_of_two` from overflowing.
            let help =
                format!("choose a power of two, such as {}", ring.clamp(1, 1 << 40).next_power_of_two());
            problems.push(Problem::new(format!("a ring can't have {ring} slots")).at("/ring").help(help));
        }
        problems.extend(priority_problem(top_level, self.priority));
        for (table, agent) in &tables {
            problems.extend(priority_problem(table, agent.priority));
        }
        for (table, agent) in &tables {
            if agent.attempts == Some(0) {
                let problem = Problem::new("a message needs at least one attempt");
                problems.push(problem.at(format!("{table}/attempts")).help("choose 1 or more"));
            }
            if let Some((shortest, longest)) = agent.min_backoff.zip(agent.max_backoff)
                && shortest > longest
            {
                let text = format!("`max_backoff` ({longest}) is shorter than `min_backoff` ({shortest})");
                problems.push(Problem::new(text).at(format!("{table}/max_backoff")).help("swap them"));
            }
        }
        if let Some(size @ ByteSize(bytes)) = self.stream.segment_size
            && !((1..=1 << 30).contains(&bytes) && bytes.is_multiple_of(4 << 10))
        {
            let problem = Problem::new(format!("the segment size can't be {size}"));
            problems.push(problem.at("/stream/segment_size").help("choose a multiple of 4 KiB, up to 1 GiB"));
        }
        self.fail_if_any(problems)
    }

    /// Checks that the program has every agent that the configuration names.
    pub(crate) fn check_agents(&self, known: &[&str]) -> Result<(), ConfigError> {
        let unknown = self.agents.keys().filter(|name| !known.contains(&name.as_str()));
        let problem = |name: &String| {
            let help = match closest(name, known.iter().copied()) {
                Some(closest) => format!("write `{closest}`"),
                None if known.is_empty() => "remove it: the program has no agents".to_owned(),
                None => format!("the program's agents are {}", list(known.iter().copied())),
            };
            Problem::new(format!("the program has no agent `{name}`"))
                .at(format!("/agents/{name}"))
                .help(help)
        };
        self.fail_if_any(unknown.map(problem).collect())
    }

    /// Returns an error about a value that this machine doesn't allow.
    pub(crate) fn refuse(&self, pointer: &str, text: String) -> ConfigError {
        self.fail_if_any(vec![Problem::new(text).at(pointer)]).expect_err("there is a problem")
    }
}
