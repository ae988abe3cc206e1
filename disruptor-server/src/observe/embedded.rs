//! The engines and `disruptor!` pipelines of the program that embeds the server.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use disruptor_api::{SourceKind, StageCounts, StageStatus, build};
use disruptor_engine::config::{ConfigError, Problem};
use disruptor_engine::health::Reading;
use disruptor_engine::supervise::Counts;
use disruptor_engine::{AgentState, AgentStatus, Control, ControlError, Engine, MessageType};
use disruptor_runtime::{Monitor, StageSnapshot, StateSnapshot};

use super::source::{Sample, Source, StageSample};
use crate::status::{Facts, Origin};

/// The default name of the first unnamed engine. Later unnamed engines get the suffixes `-2`, `-3` and so on.
const ENGINE_NAME: &str = "agents";

/// Appended to the name of an embedded source while a served pipeline has the same name. Neither name can
/// contain a dot.
const CLASH_SUFFIX: &str = ".embedded";

/// An engine with its message type erased.
trait Agents: Source {
    fn list(&self) -> Vec<AgentStatus>;
    fn restart(&self, agent: &str) -> Result<(), ControlError>;
}

/// The sources that the embedding program runs itself, in the order in which they were added: its engines,
/// and the monitors of its declared pipelines.
#[derive(Clone, Default)]
pub(crate) struct Embedded {
    engines: Vec<(String, Arc<dyn Agents>)>,
    monitors: Vec<(String, Arc<Monitor>)>,
}

impl Embedded {
    pub(crate) fn add_engine<M: MessageType>(&mut self, name: Option<String>, engine: Arc<Engine<M>>) {
        let name = name.unwrap_or_else(|| self.unused_engine_name());
        self.engines.push((name, engine));
    }

    /// Returns the first of `agents`, `agents-2`, `agents-3` and so on that no embedded source has.
    fn unused_engine_name(&self) -> String {
        let mut name = ENGINE_NAME.to_owned();
        let mut number = 1;
        while self.names().any(|taken| *taken == name) {
            number += 1;
            name = format!("{ENGINE_NAME}-{number}");
        }
        name
    }

    pub(crate) fn add_monitor(&mut self, name: String, monitor: Monitor) {
        self.monitors.push((name, Arc::new(monitor)));
    }

    pub(crate) fn remove_monitor(&mut self, name: &str) {
        self.monitors.retain(|(known, _)| known != name);
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.engines.iter().map(|(name, _)| name).chain(self.monitors.iter().map(|(name, _)| name))
    }

    /// Checks that the names are valid and differ from each other.
    pub(crate) fn check_names(&self) -> Result<(), ConfigError> {
        let mut problems = Vec::new();
        for (index, name) in self.names().enumerate() {
            if name.len() > 100 || !crate::services::is_plain_name(name) {
                let text = format!("`{}` can't be the name of a monitor or an engine", name.escape_debug());
                problems.push(Problem::new(text).help("use 1 to 100 ASCII letters, digits, `-` and `_`"));
            } else if self.names().take(index).any(|earlier| earlier == name) {
                let text = format!("two monitors or engines are called `{name}`");
                problems.push(Problem::new(text).help("give one of them another name"));
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(ConfigError { problems }) }
    }

    /// Returns the engines and monitors with their names. `is_served` says whether one of the server's own
    /// pipelines has a given name.
    pub(super) fn sources(&self, is_served: impl Fn(&str) -> bool) -> Vec<(String, Arc<dyn Source>)> {
        let engines = self.engines.iter().map(|(_, engine)| Arc::clone(engine) as Arc<dyn Source>);
        let monitors = self.monitors.iter().map(|(_, monitor)| Arc::clone(monitor) as Arc<dyn Source>);
        // Clients and other servers can create a pipeline with the same name at any time. So a clash adds a
        // suffix instead of causing an error.
        let unique = |name: &String| format!("{name}{}", if is_served(name) { CLASH_SUFFIX } else { "" });
        // `names` has the same order: first the engines, then the monitors.
        self.names().map(unique).zip(engines.chain(monitors)).collect()
    }

    pub(crate) fn agents(&self) -> Vec<AgentStatus> {
        self.engines.iter().flat_map(|(_, engine)| engine.list()).collect()
    }

    /// Restarts the named agent in the first engine that has such an agent.
    pub(crate) fn restart(&self, agent: &str) -> Result<(), ControlError> {
        let mut known_agents = Vec::new();
        for (_, engine) in &self.engines {
            match engine.restart(agent) {
                Err(ControlError::Unknown { known, .. }) => known_agents.extend(known),
                result => return result,
            }
        }
        Err(ControlError::Unknown { agent: agent.to_owned(), known: known_agents })
    }
}

impl fmt::Debug for Embedded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl<M: MessageType> Agents for Engine<M> {
    fn list(&self) -> Vec<AgentStatus> {
        self.agents()
    }

    fn restart(&self, agent: &str) -> Result<(), ControlError> {
        // `Reload` recreates the agent, and keeps its state.
        self.control(agent, Control::Reload).map(drop)
    }
}

impl<M: MessageType> Source for Engine<M> {
    /// Returns the engine's current state, in the form of a pipeline that has one stage for each agent.
    fn sample(&self, name: &str) -> Sample {
        let agents = self.readings();
        let mut sample = Sample::default();
        let has_stopped_cleanly = |(agent, reading, _): &(AgentStatus, Reading, _)| {
            agent.state == AgentState::Stopped && !reading.is_halted
        };
        let is_stopped = !agents.is_empty() && agents.iter().all(has_stopped_cleanly);
        let problem = self.stream().and_then(|stream| stream.unavailable());
        let events = self.published().unsigned_abs();
        let origin = Origin::Embedded(SourceKind::Agents);
        sample.status = Facts { name: name.to_owned(), events, problem, is_stopped, origin }.into_status();
        sample.limits = self.alert_limits();
        // The metrics show the counts by outcome only for a durable engine.
        sample.has_counts = self.stream().is_some();
        for (agent, reading, after) in agents {
            let Counts { passed, filtered, rejected, dead, expired, uncounted, .. } = agent.counts;
            sample.status.stages.push(build!(StageStatus {
                counts: build!(StageCounts { passed, filtered, rejected, dead, expired, uncounted }),
                handled: agent.handled,
                failed: agent.dead,
                withheld: agent.withheld,
                last_error: agent.last_error.clone(),
                latency: agent.last_latency.map(|latency| latency.as_secs_f64()),
                ..stage_status(&agent.name, "agent", after, &reading)
            }));
            let supervisor_status = Some(agent);
            sample.stages.push(StageSample { reading, supervisor_status, ..StageSample::default() });
        }
        sample
    }

    fn directory(&self) -> Option<PathBuf> {
        self.stream().map(|stream| stream.directory().to_owned())
    }
}

impl Source for Monitor {
    /// Returns the current state of the monitored pipeline.
    fn sample(&self, name: &str) -> Sample {
        let snapshot = self.snapshot();
        let topology_rows = self.topology().stages;
        let problem = snapshot.failure.as_ref().map(ToString::to_string);
        let is_stopped = snapshot.state == StateSnapshot::Ended;
        let events = snapshot.published.unsigned_abs();
        let origin = Origin::Embedded(SourceKind::Monitor);
        let mut sample =
            Sample::new(Facts { name: name.to_owned(), events, problem, is_stopped, origin }.into_status());
        for stage in &snapshot.stages {
            // Find the stage's row by name rather than by index. The snapshot and the topology are read
            // separately, and a pipeline that was built at run time may have changed in between.
            let upstream_indexes =
                topology_rows.iter().filter(|row| row.name == stage.stage).flat_map(|row| row.after);
            let after: Vec<_> = upstream_indexes.map(|index| topology_rows[*index].name.to_owned()).collect();
            let reading = stage_reading(stage, &after, &snapshot.stages);
            let failure = snapshot.failure.as_ref().filter(|failure| failure.stage == stage.stage);
            sample.status.stages.push(build!(StageStatus {
                handled: stage.counters.events,
                failed: stage.counters.skipped,
                withheld: stage.counters.withheld,
                last_error: failure.map(|failure| failure.cause.clone()),
                ..stage_status(&stage.stage, "stage", after, &reading)
            }));
            sample.stages.push(StageSample { reading, ..StageSample::default() });
        }
        sample
    }

    fn directory(&self) -> Option<PathBuf> {
        None
    }
}

/// Returns the figures from which a stage's health is judged. `after` names the stages that `stage` waits
/// for, and `all` has every stage of the pipeline.
fn stage_reading(stage: &StageSnapshot, after: &[String], all: &[StageSnapshot]) -> Reading {
    let upstream = all.iter().filter(|other| after.contains(&other.stage));
    let upstream_backlog = upstream.map(|other| other.backlog).max().unwrap_or(0);
    Reading {
        position: stage.cursor.unsigned_abs(),
        lag: stage.backlog as u64,
        // The events that the stage could handle now: its backlog, without the events that the slowest
        // upstream stage hasn't handled yet.
        waiting: stage.backlog.saturating_sub(upstream_backlog) as u64,
        errors: stage.counters.faults,
        // Like a paused stage, a stage that has ended must not count as stuck.
        is_paused: stage.ended,
        ..Reading::default()
    }
}

fn stage_status(name: &str, kind: &str, after: Vec<String>, reading: &Reading) -> StageStatus {
    build!(StageStatus {
        name: name.to_owned(),
        kind: kind.to_owned(),
        after,
        position: reading.position,
        lag: reading.lag,
        waiting: reading.waiting,
        busy_for: reading.busy_for.map(|time| time.as_secs_f64()),
    })
}
