//! Pipelines: a durable stream, and the stages that read it.
//!
//! | module | purpose |
//! |---|---|
//! | `definition` | the limits of a pipeline's own settings |
//! | `flow` | the order of the stages, read from the arrow language and checked |
//! | `kinds` | what definitions can use |
//! | `running`, `runner` | starts and stops the stages, and gives a stage a thread while it has work |
//! | `worker` | the task of a stage: batches, retries, positions |
//! | `examples` | tries the examples of a definition |
//! | `stored` | the definition in the pipeline's directory |
//! | `removal` | removes the files of a deleted pipeline |
//! | `topology` | the order as data and as drawings |
//! | `released` | the functions that take or return frozen views |

mod change;
mod definition;
mod examples;
mod flow;
pub(crate) mod groups;
mod kinds;
mod released;
mod removal;
mod runner;
mod running;
mod stored;
mod topology;
mod worker;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use disruptor_api::{self as api, build};
pub use disruptor_api::{Consistency, Example, Producers, Secret, Topology, TopologyStage};
use disruptor_engine::config::Keep;
pub use disruptor_engine::config::Problem;
use disruptor_engine::supervise::Status;
pub use disruptor_engine::{BoxError, Event, Start};
use disruptor_engine::{CommitError, Error, Options, Outcome, Receipt, Sequence, Stream, system};

pub(crate) use definition::problems as own_problems;
pub(crate) use examples::run_examples;
pub use examples::{Difference, ExampleResult};
pub(crate) use flow::as_local;
use flow::{Flow, JOURNAL};
pub use kinds::StageKinds;
pub use released::try_examples;
pub(crate) use removal::{remove_directory, remove_leftovers};
use running::Stages;
pub(crate) use stored::{check_definition_exists, defined_micros, read_definition, write_definition};

pub use crate::inlet::Turn;
use crate::inlet::{Inlet, Turns};
use crate::inputs::Inputs;
pub use crate::released::{
    Defaults, Definition, ExecStage, FileInput, FileStage, Form, HttpStage, InputDefinition, InputState,
    InputStatus, NatsStage, PipelineState, PipelineStatus, RouteStage, StageDefinition, StageStatus,
    StdinInput, TcpInput,
};
use crate::services::{self, Link, ServiceHost};
use crate::stages::crashes::PipelineCrashes;
pub use crate::stages::reader::Reader;
use crate::stages::view::{Passage, PureStage, View};
use crate::stages::{self, Membership};
pub use crate::stages::{Allowed, Stage, Verdict, replayed};
pub(crate) use crate::stages::{Delivery, Relay, check_together, targets};
use crate::util::lock;

/// The file in a pipeline's directory that has its definition.
const DEFINITION: &str = "pipeline.json";

/// The help of a problem that is caused by damage in the pipeline's stream.
pub(crate) const DAMAGE_HELP: &str = "check the disk";

/// The directory of a pipeline's stream.
pub(crate) const STREAM: &str = "stream";

/// The name of the note that records whether an operator has stopped the stages, and the note's value when
/// they are stopped.
pub(crate) const STAGES_NOTE: &str = "stages";
pub(crate) const STOPPED: &[u8] = b"stopped";

/// A durable stream with its stages. Each stage runs on its own thread, unless the pipeline is idle.
#[derive(Debug)]
pub struct Pipeline {
    directory: PathBuf,
    definition: api::Definition,
    /// The cached view that [`definition`](Self::definition) returns.
    released: OnceLock<Definition>,
    stream: Stream,
    /// The number of events when the pipeline was opened.
    begin: Sequence,
    plan: Plan,
    stages: Stages,
    crashes: PipelineCrashes,
    inputs: Inputs,
    turns: Turns,
    /// Held while the stages are started or stopped and their note is updated, so that the note matches the
    /// stages' state.
    switch: Mutex<()>,
    /// Present if one of this program's services owns the pipeline.
    link: Option<Link>,
    /// Lets other pipelines publish to this one.
    _membership: Membership,
}

/// The validated stages of a definition.
#[derive(Clone, Debug)]
struct Plan {
    flow: Flow,
    /// All filters and maps.
    pure: BTreeMap<String, PureStage>,
}

impl Plan {
    fn new(definition: &api::Definition, kinds: &StageKinds) -> Result<Self, Vec<api::Problem>> {
        let mut problems = definition::problems(definition);
        problems.extend(kinds.services.problems(definition, &stages::targets(definition)));
        for (name, input) in &definition.inputs {
            let place = format!("/inputs/{name}");
            problems.extend(
                crate::inputs::check(input, name, &kinds.sources)
                    .into_iter()
                    .map(|problem| problem.within(&place)),
            );
        }
        let (wrong, pure) = stages::check(definition, &kinds.stages);
        problems.extend(wrong);
        match Flow::read(definition, &kinds.stages.custom, &pure) {
            Ok(flow) => {
                problems.extend(example_problems(definition, &flow));
                if problems.is_empty() { Ok(Self { flow, pure }) } else { Err(problems) }
            }
            Err(wrong) => {
                problems.extend(wrong);
                Err(problems)
            }
        }
    }

    /// `has_this_size` is true if the pipeline already exists with the queue size in this definition.
    fn stream_options(
        &self,
        definition: &api::Definition,
        kinds: &StageKinds,
        has_this_size: bool,
    ) -> Result<Options, Vec<api::Problem>> {
        let mut options = stream_options(definition, &self.flow);
        if let Some(host) =
            kinds.services.owner_of(&definition.name).filter(|_| !services::is_log(definition))
        {
            options = host.outputs_options(options);
        }
        // A service's streams never go idle, because the service keeps its publishers and its threads anyway.
        let policy = kinds.idle.clone().filter(|_| definition.service.is_none());
        let (options, name) = (policy.into_iter().fold(options, Options::idle), definition.name.as_str());
        crate::memory::attach(options, kinds.memory().account(name), has_this_size.then_some(name))
            .map_err(|problem| vec![problem])
    }

    /// Returns the filters and maps upstream of a stage. With `with_itself`, the stage is included if it is a
    /// filter or a map.
    fn view(&self, stage: &str, with_itself: bool) -> View {
        let names = self.flow.before(stage).chain(with_itself.then_some(stage));
        View::new(names.filter_map(|name| self.pure.get(name).cloned()).collect())
    }
}

impl Pipeline {
    /// Creates a pipeline in this directory, or opens the existing one with a new definition. Its stages
    /// start, unless they were stopped through the API of a server.
    ///
    /// # Errors
    /// Returns every [`api::Problem`] in the definition, or the problem that prevents the stream from
    /// opening.
    pub fn new(
        directory: &Path,
        definition: api::Definition,
        kinds: &StageKinds,
    ) -> Result<Self, Vec<api::Problem>> {
        Self::open_with(directory, definition, read_definition(directory).ok(), kinds)
    }

    /// Like [`new`](Self::new), for a caller that has already read the `stored` definition.
    pub(crate) fn open_with(
        directory: &Path,
        definition: api::Definition,
        stored: Option<api::Definition>,
        kinds: &StageKinds,
    ) -> Result<Self, Vec<api::Problem>> {
        let plan = Plan::new(&definition, kinds)?;
        let has_this_size = stored.as_ref().is_some_and(|stored| stored.size == definition.size);
        let options = plan.stream_options(&definition, kinds, has_this_size)?;
        let stream = options.open(directory.join(STREAM)).map_err(|error| match error.damage() {
            Some(damage) => vec![api::Problem::new(damage.message).help(DAMAGE_HELP)],
            None => failed(&error),
        })?;
        let rolled_back = stream.rolled_back();
        if !rolled_back.is_empty() {
            let (name, end, names) = (&definition.name, stream.committed(), rolled_back.join(", "));
            crate::util::log(format_args!(
                "pipeline `{name}`: its journal ends before event {end}, so these consumers were rolled \
                 back: {names}"
            ));
        }
        let pipeline = Self::assemble(directory, (definition, plan), stored, kinds, stream)?;
        pipeline.resume();
        Ok(pipeline)
    }

    /// Creates a pipeline for a stream that is open already. Its stages don't start.
    pub(crate) fn with_stream(
        directory: &Path,
        definition: api::Definition,
        kinds: &StageKinds,
        stream: Stream,
    ) -> Result<Self, Vec<api::Problem>> {
        let plan = Plan::new(&definition, kinds)?;
        Self::assemble(directory, (definition, plan), read_definition(directory).ok(), kinds, stream)
    }

    /// `before` is the definition that is currently stored in the directory.
    fn assemble(
        directory: &Path,
        (definition, plan): (api::Definition, Plan),
        before: Option<api::Definition>,
        kinds: &StageKinds,
        stream: Stream,
    ) -> Result<Self, Vec<api::Problem>> {
        write_definition(directory, &definition).map_err(|error| {
            failed(&format_args!("cannot write {}: {error}", directory.join(DEFINITION).display()))
        })?;
        let crashes = kinds.stages.crashes.of(&definition.name);
        if before.as_ref() != Some(&definition) {
            crashes.forget();
        }
        let stages = Stages::new(directory, &definition, &plan, kinds, &stream);
        let turns = match definition.producers.unwrap_or_default() {
            Producers::Multi => Turns::default(),
            Producers::Single => Turns::single(),
        };
        let begin = stream.committed();
        let inlet = Inlet::new(stream.publisher(), turns.clone());
        let membership =
            kinds.stages.neighbours.add(&definition, inlet.clone()).map_err(|problem| vec![problem])?;
        // Remove the consumers of old stages only after everything else has succeeded. If the change fails,
        // the old definition is restored, and its stages still need their positions.
        if let Some(before) = before.filter(|before| *before != definition) {
            change::apply(&stream, &before, &definition, &plan.flow).map_err(|error| failed(&error))?;
        }
        // A dry run needs no inputs, because examples supply their own events.
        let inputs = if kinds.stages.is_dry_run { BTreeMap::new() } else { definition.inputs.clone() };
        // Attach the service only if the directory has the pipeline's name. A copy under another name, such
        // as a backup inside the data directory, must not become the service's log.
        let is_original = directory.file_name().is_some_and(|name| *name == *definition.name);
        let host = definition.service.as_ref().filter(|_| is_original).and_then(|it| kinds.services.get(it));
        Ok(Self {
            link: host.map(|host| host.link(&definition, stream.clone(), crashes.isolation())),
            inputs: Inputs::new(directory, inputs, definition.is_replicated(), kinds.sources.clone(), inlet),
            directory: directory.to_owned(),
            definition,
            released: OnceLock::new(),
            stream,
            begin,
            plan,
            stages,
            crashes,
            turns,
            switch: Mutex::default(),
            _membership: membership,
        })
    }

    /// Returns the stream options for a replica of a pipeline that the cluster has declared.
    pub(crate) fn stream_options(
        definition: &api::Definition,
        kinds: &StageKinds,
    ) -> Result<Options, Vec<api::Problem>> {
        Plan::new(definition, kinds)?.stream_options(definition, kinds, true)
    }

    /// Whether this directory contains a pipeline that [`new`](Self::new) created.
    #[must_use]
    pub fn exists(directory: &Path) -> bool {
        directory.join(DEFINITION).is_file()
    }

    /// Checks a definition without creating anything.
    ///
    /// # Errors
    /// Returns every [`api::Problem`] of the definition.
    pub fn validate(definition: &api::Definition, kinds: &StageKinds) -> Result<(), Vec<api::Problem>> {
        Plan::new(definition, kinds).map(drop)
    }

    /// Returns the stream that clients publish to. To read events as they appear downstream of a stage, use
    /// [`reader`](Self::reader).
    #[must_use]
    pub fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Returns the sequence of the first event that was published after the pipeline was opened.
    #[must_use]
    pub fn begin(&self) -> Sequence {
        self.begin
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the definition.
    #[must_use]
    pub fn spec(&self) -> &api::Definition {
        &self.definition
    }

    /// Returns the service whose log this pipeline is, if this program runs that service.
    pub(crate) fn service(&self) -> Option<&Arc<ServiceHost>> {
        self.link.as_ref()?.service()
    }

    /// Returns how readers get the events as their contract says, if these are the outputs of a service.
    pub(crate) fn output_as_json(&self) -> Option<disruptor_service::__private::WriteJson> {
        self.link.as_ref()?.output_as_json()
    }

    /// Returns the names of all stages, with the journal.
    #[must_use]
    pub fn stage_names(&self) -> Vec<String> {
        [JOURNAL].into_iter().chain(self.plan.flow.names()).map(str::to_owned).collect()
    }

    /// Reads all events, or only the events that the stage `after` has handled and passed on. With `after`,
    /// the data is transformed by the maps up to that stage.
    ///
    /// # Errors
    /// Returns [`Error::Unknown`] if there is no such stage.
    pub fn reader(&self, after: Option<&str>, start: Start) -> Result<Reader, Error> {
        let reader = match after {
            None | Some(JOURNAL) => Reader::new(self.stream.consumer(start), View::default()),
            Some(stage) => {
                Reader::new(self.stream.consumer_after(stage, start)?, self.plan.view(stage, true))
            }
        };
        Ok(reader.without_service_entries(services::is_log(&self.definition)))
    }

    /// Returns the filters and maps up to and including a stage.
    pub(crate) fn view_after(&self, stage: Option<&str>) -> View {
        let stage = stage.filter(|stage| self.plan.flow.names().any(|name| name == *stage));
        stage.map_or_else(View::default, |stage| self.plan.view(stage, true))
    }

    /// Waits until a stage has handled an event, and returns the outcome. Apply your own timeout: a stage may
    /// be stopped or stuck.
    ///
    /// # Errors
    /// Returns a [`CommitError`] if the event won't be committed.
    pub async fn outcome(&self, receipt: &Receipt, stage: &str) -> Result<Outcome, CommitError> {
        if stage == JOURNAL {
            return receipt.clone().await.map(|_| Outcome::Handled);
        }
        let outcome = receipt.outcome_async(stage).await?;
        let mut view = self.plan.view(stage, true);
        if outcome != Outcome::Handled || view.is_empty() {
            return Ok(outcome);
        }
        // A filter stores no outcome when it drops an event, so run the filters again to find out whether
        // this event passed.
        let mut consumer = self.stream.consumer(Start::At(receipt.sequence()));
        let Ok(Some(_)) = consumer.try_next() else { return Ok(outcome) };
        view.charge_to(self.stream.memory());
        let Some((view, passage)) = view.pass_async(consumer).await else { return Ok(outcome) };
        Ok(match passage {
            Passage::Passed | Passage::TooLarge(..) | Passage::Interrupted => outcome,
            Passage::Stopped(index) | Passage::Failed(index, _) if view.name(index) != stage => {
                Outcome::Withheld { by: view.name(index).to_owned() }
            }
            Passage::Stopped(_) => Outcome::Rejected(format!("`{stage}` doesn't let it pass")),
            Passage::Failed(_, reason) => Outcome::Rejected(reason),
        })
    }

    /// Acquires the right to publish until the result is dropped. Returns `None` if the pipeline allows only
    /// one publisher at a time and another request is publishing.
    #[must_use]
    pub fn turn(&self) -> Option<Turn> {
        self.turns.take()
    }

    /// Returns the state of the pipeline and of each stage.
    #[must_use]
    pub fn report(&self) -> api::PipelineStatus {
        let unavailable = self.stream.unavailable();
        let state = match &unavailable {
            Some(_) => api::PipelineState::Unavailable,
            // If the stages don't run on this server, as on a standby, the stored note says whether an
            // operator has stopped them.
            None if self
                .stages
                .is_stopped()
                .filter(|_| self.runs_stages())
                .unwrap_or_else(|| self.is_stop_saved()) =>
            {
                api::PipelineState::Stopped
            }
            None => api::PipelineState::Running,
        };
        let mut status = build!(api::PipelineStatus {
            name: self.definition.name.clone(),
            state,
            events: self.stream.committed().unsigned_abs(),
            stages: self.stages.status(&self.stream),
            inputs: self.inputs.status(),
            groups: groups::statuses(&self.stream),
            problem: unavailable,
            outputs_of: self.definition.service.clone().filter(|_| !services::is_log(&self.definition)),
        });
        self.service().inspect(|service| service.complete(&mut status, &self.stream));
        status
    }

    /// Returns the supervisor's status of each stage, in the order of the [report](Self::report).
    pub(crate) fn supervised(&self) -> Vec<Status> {
        self.stages.supervised(&self.stream)
    }

    /// Returns the stages and their order.
    #[must_use]
    pub fn topology(&self) -> Topology {
        match self.service() {
            Some(service) => service.topology(),
            None => topology::topology(&self.definition, &self.plan.flow),
        }
    }

    /// Starts any stages that aren't running. [`new`](Self::new) already starts the stages.
    pub fn start(&self) {
        self.inputs.start(&self.stream);
        self.stages.start(&self.stream);
    }

    /// Stops all stages, and waits up to `limit` for them to finish. Clients can still publish and read.
    /// Returns the names of the stages that are still handling an event.
    pub fn stop(&self, limit: Duration) -> Vec<String> {
        self.stages.stop(limit)
    }

    /// Starts the inputs. Also starts the stages, unless an operator has stopped them.
    pub(crate) fn resume(&self) {
        let _switch = lock(&self.switch);
        self.link.iter().for_each(Link::lead);
        self.inputs.start(&self.stream);
        if !self.runs_stages() {
            return;
        }
        match self.read_stop_note() {
            Ok(true) => {}
            Ok(false) => self.stages.start(&self.stream),
            Err(error) => self.stages.fail_start(&self.stream, &system::explain(&error)),
        }
    }

    /// Starts the stages whose start has failed, as on a full disk. A stage that runs retries by itself.
    pub(crate) fn retry_failed_starts(&self) {
        if !self.stages.await_retry() {
            return;
        }
        // An operator's command may hold the lock for long, and the next round comes soon.
        let Ok(_switch) = self.switch.try_lock() else { return };
        match self.read_stop_note() {
            Ok(true) => drop(self.stages.stop(Duration::ZERO)),
            Ok(false) => self.stages.retry_starts(&self.stream),
            // The stages' status names this error already.
            Err(_) => {}
        }
    }

    /// Returns false for a service's outputs while another server leads the service.
    pub(crate) fn runs_stages(&self) -> bool {
        self.link.as_ref().is_none_or(Link::runs_stages)
    }

    /// Starts the stages on an operator's request. The choice persists across restarts and failovers.
    pub(crate) fn start_and_save(&self) -> Result<(), Error> {
        let _switch = lock(&self.switch);
        if self.is_stop_saved() {
            self.stream.save_note(STAGES_NOTE, b"running")?;
        }
        self.crashes.release();
        self.start();
        Ok(())
    }

    /// Stops the stages on an operator's request. The choice persists across restarts and failovers. The
    /// stages stop on this server even if the choice can't be saved, because the stages may be what is
    /// filling the disk.
    pub(crate) fn stop_and_save(&self, limit: Duration) -> Result<Vec<String>, Error> {
        let _switch = lock(&self.switch);
        let saved = self.stream.save_note(STAGES_NOTE, STOPPED);
        let busy = self.stop(limit);
        saved.map(|()| busy)
    }

    fn is_stop_saved(&self) -> bool {
        self.read_stop_note().unwrap_or(true)
    }

    /// Returns whether an operator has stopped the stages. A damaged note counts as a stop. This raises an alert,
    /// and starting the stages overwrites the note.
    fn read_stop_note(&self) -> Result<bool, Error> {
        match self.stream.note(STAGES_NOTE) {
            Ok(note) => Ok(note.as_deref() == Some(STOPPED)),
            Err(Error::Damaged { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Stops the inputs permanently, before the stream is closed or another server takes it over. A service
    /// that owns the pipeline also stops.
    pub(crate) fn stop_inputs(&self) {
        self.link.iter().for_each(Link::release);
        self.inputs.stop();
    }

    /// Removes the pipeline with all its events. A stuck stage doesn't prevent that.
    pub(crate) fn remove(&self) -> Result<(), api::Problem> {
        self.inputs.stop();
        self.stages.stop(Duration::ZERO);
        self.stream.clone().close();
        remove_directory(&self.directory)
    }
}

fn failed(error: &dyn std::fmt::Display) -> Vec<api::Problem> {
    vec![api::Problem::new(system::explain(error))]
}

/// Tells the stages to stop, but doesn't wait for them, because a stage may be stuck.
impl Drop for Pipeline {
    fn drop(&mut self) {
        self.stages.stop(Duration::ZERO);
    }
}

/// Finds stages in the examples that the pipeline doesn't have.
fn example_problems(definition: &api::Definition, flow: &Flow) -> Vec<api::Problem> {
    let mut problems = Vec::new();
    for (index, example) in definition.examples.iter().enumerate() {
        let passes = example.passes.keys().map(|stage| (stage, "passes"));
        for (stage, key) in passes.chain(example.refuses.keys().map(|stage| (stage, "refuses"))) {
            if stage == JOURNAL || flow.names().any(|name| name == stage) {
                continue;
            }
            let names: Vec<_> = flow.names().map(|name| format!("`{name}`")).collect();
            let problem = api::Problem::new(format!("there is no stage `{}`", stage.escape_debug()));
            let help = format!("the stages are {}", names.join(", "));
            problems.push(problem.at(format!("/examples/{index}/{key}/{stage}")).help(help));
        }
    }
    problems
}

fn stream_options(definition: &api::Definition, flow: &Flow) -> Options {
    let mut options = Options::new()
        .ring(definition.size.unwrap_or(definition::SIZE))
        .wait(definition.wait_strategy.unwrap_or_default().into());
    if let Some(keep) = definition.retention {
        options = options.keep(Keep::from(keep).0);
    }
    if let Some(size) = definition.max_event {
        options = options.max_event(size.0 as usize);
    }
    if let Some(order) = flow.consumers() {
        options = options.order(order);
    }
    options
}
