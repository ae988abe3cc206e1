//! The configuration of an engine: what a program leaves to those who operate it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ByteSize, ConfigError, CoreList, Cores, Document, Keep, Problem, TimeSpan, closest, list};
use crate::{WaitStrategy, WhenFull};

/// Keys of other engines that this one hasn't, with the reasons.
const ABSENT: &[(&str, &str)] = &[
    ("processors", "write `agents`"),
    ("buffer_pools", "there is none to size: the ring is filled once, and its slots are used again"),
    ("buffer_pool", "there is none to size: the ring is filled once, and its slots are used again"),
    ("pool_size", "there is no pool: the ring is filled once, and its slots are used again"),
    ("prefetch_distance", "the ring is read in order, and processors prefetch that themselves"),
    ("prefetch", "the ring is read in order, and processors prefetch that themselves"),
    ("time_slice", "each agent has a thread, and the system's scheduler shares the cores; set `cores`"),
    ("time_slices", "each agent has a thread, and the system's scheduler shares the cores; set `cores`"),
    ("quantum", "each agent has a thread, and the system's scheduler shares the cores; set `cores`"),
    ("batch_size", "an agent takes all messages that are there, so there is nothing to tune"),
];

/// The configuration of an [`Engine`](crate::Engine), for
/// [`EngineBuilder::config`](crate::EngineBuilder::config). What it says wins over what the program says;
/// what it leaves out stays as the program has it.
///
/// `schemas/engine.example.toml` shows every key with its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EngineConfig {
    /// The number of slots in the ring, a power of two. When that many messages wait for the slowest agent,
    /// or for the disk, publishers wait.
    #[schemars(range(min = 1))]
    pub ring: Option<usize>,
    /// How agents and publishers wait.
    pub wait_strategy: Option<WaitStrategy>,
    /// The cores for the agents that have none of their own: `auto`, or a list, from which each agent gets
    /// one.
    pub cores: Option<Cores>,
    /// The real-time priority of the agents that have none of their own.
    #[schemars(range(min = 1, max = 99))]
    pub priority: Option<u8>,
    /// Whether to request huge pages for the ring of an engine in memory.
    pub huge_pages: Option<bool>,
    /// The stream of a durable engine.
    pub stream: StreamConfig,
    /// When an agent is reported to the program's alert hook.
    pub alerts: AlertConfig,
    /// What all agents have in common, unless their own table says otherwise.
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
    /// The largest size of a message with its envelope.
    pub max_event: Option<ByteSize>,
    /// How much memory keeps recent messages for the agents.
    pub window: Option<ByteSize>,
    /// The number of recent messages whose ids are known, so that they are published only once.
    pub id_window: Option<u32>,
    /// The largest size of a file: a multiple of 4 KiB, up to 1 GiB.
    pub segment_size: Option<ByteSize>,
    /// Which messages are kept. Those that an agent still needs are also kept.
    pub retention: Option<Keep>,
    /// How much is kept at most for slow agents. Without this, there is no limit.
    pub keep_at_most: Option<ByteSize>,
    /// How often positions are stored. After a crash, agents get the messages since then again.
    pub position_interval: Option<TimeSpan>,
}

/// When an agent is reported. The first three look at the present, the others at the last minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AlertConfig {
    /// It has been handling one message for this time.
    pub busy_for: Option<TimeSpan>,
    /// It is this many messages behind.
    pub lag: Option<u64>,
    /// One of a hundred messages takes longer to reach it. Without this, latencies have no limit.
    pub latency: Option<TimeSpan>,
    /// It was created anew this often.
    #[schemars(range(min = 1))]
    pub restarts: Option<usize>,
    /// It failed this often.
    #[schemars(range(min = 1))]
    pub errors: Option<usize>,
}

/// How an agent runs, and what happens when it fails.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AgentConfig {
    /// The core of the agent, or one for each of its workers.
    pub cores: Option<CoreList>,
    /// The real-time priority of its threads.
    #[schemars(range(min = 1, max = 99))]
    pub priority: Option<u8>,
    /// How often a message may fail before it becomes a dead letter.
    #[schemars(range(min = 1))]
    pub attempts: Option<u32>,
    /// The pause before the agent is created anew. It doubles with each failure in a row.
    pub shortest_pause: Option<TimeSpan>,
    /// The longest such pause.
    pub longest_pause: Option<TimeSpan>,
    /// After how many messages the agent's state is saved.
    #[schemars(range(min = 1))]
    pub messages_per_snapshot: Option<u64>,
    /// How many messages the agent can have published while the ring is full.
    pub outbox: Option<usize>,
    /// What happens to further messages.
    pub when_full: Option<WhenFull>,
}

/// The text from which a configuration was read, for the places of mistakes that are found later.
#[derive(Clone, Debug, Default)]
struct Source(Option<Arc<Document>>);

/// Two configurations are equal if they say the same.
impl PartialEq for Source {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Source {}

impl EngineConfig {
    /// Reads a file in TOML, YAML or JSON.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with every mistake, its place and its remedy.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Self::read(Document::open(path)?)
    }

    /// Reads a text. The extension of `name` decides the format; without one, the text does.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn parse(name: &str, text: &[u8]) -> Result<Self, ConfigError> {
        Self::read(Document::parse(name, text)?)
    }

    fn read(document: Document) -> Result<Self, ConfigError> {
        let document = document.absent(ABSENT);
        let mut config: Self = document.get()?;
        config.source = Source(Some(Arc::new(document)));
        config.check()?;
        Ok(config)
    }

    /// Returns the JSON Schema of configurations. `schemas/engine.schema.json` has it, too.
    #[must_use]
    pub fn schema() -> String {
        let schema = schemars::schema_for!(Self);
        serde_json::to_string_pretty(&schema).expect("it has only texts as keys") + "\n"
    }

    /// Adds the places of problems, if there are any.
    fn located(&self, problems: Vec<Problem>) -> Result<(), ConfigError> {
        match (&self.source.0, problems) {
            (_, problems) if problems.is_empty() => Ok(()),
            (Some(document), problems) => Err(document.locate_all(problems)),
            (None, problems) => Err(ConfigError { problems }),
        }
    }

    /// Finds values that are impossible on every machine.
    fn check(&self) -> Result<(), ConfigError> {
        let mut problems = Vec::new();
        let mut check = |is_wrong: bool, place: &str, text: String, help: &str| {
            if is_wrong {
                problems.push(Problem::new(text).at(place).help(help));
            }
        };
        if let Some(ring) = self.ring {
            let help =
                format!("choose a power of two, such as {}", ring.clamp(1, 1 << 40).next_power_of_two());
            check(!ring.is_power_of_two(), "/ring", format!("a ring can't have {ring} slots"), &help);
        }
        let priorities = self.agents.iter().map(|(name, agent)| (format!("/agents/{name}"), agent));
        let agents: Vec<_> =
            [("/defaults".to_owned(), &self.defaults)].into_iter().chain(priorities).collect();
        let own = agents.iter().map(|(place, agent)| (place.as_str(), agent.priority));
        for (place, priority) in [("", self.priority)].into_iter().chain(own) {
            let text = format!("there is no real-time priority {}", priority.unwrap_or_default());
            let is_wrong = priority.is_some_and(|priority| !(1..=99).contains(&priority));
            check(is_wrong, &format!("{place}/priority"), text, "choose 1 to 99");
        }
        for (place, agent) in &agents {
            let attempts = "a message needs at least one attempt".to_owned();
            check(agent.attempts == Some(0), &format!("{place}/attempts"), attempts, "choose 1 or more");
            if let (Some(shortest), Some(longest)) = (agent.shortest_pause, agent.longest_pause) {
                let text = format!("the longest pause, {longest}, is shorter than the shortest, {shortest}");
                check(longest < shortest, &format!("{place}/longest_pause"), text, "exchange them");
            }
        }
        if let Some(ByteSize(size)) = self.stream.segment_size {
            let text = format!("a file can't have {}", ByteSize(size));
            let is_wrong = size == 0 || size % 4096 != 0 || size > 1 << 30;
            check(is_wrong, "/stream/segment_size", text, "choose a multiple of 4 KiB, up to 1 GiB");
        }
        self.located(problems)
    }

    /// Finds agents that the program doesn't have.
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
        self.located(unknown.map(problem).collect())
    }

    /// Returns an error about a value that this machine doesn't allow.
    pub(crate) fn refuse(&self, place: &str, text: String) -> ConfigError {
        self.located(vec![Problem::new(text).at(place)]).expect_err("there is a problem")
    }
}
