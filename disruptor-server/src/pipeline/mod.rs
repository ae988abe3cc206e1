//! Pipelines: a durable stream, and the stages that read it.
//!
//! | module | purpose |
//! |---|---|
//! | `definition` | the limits of a pipeline's own settings |
//! | `flow` | the order of the stages, read from the arrow language and checked |
//! | `plan` | validates a definition, and derives the options of its stream |
//! | `change` | the backlogs of stages when a definition changes |
//! | `losses` | what a change of the definition would drop or repeat |
//! | `resend` | which stages get a resent dead letter |
//! | `witness` | notices that a pipeline's directory is missing |
//! | `control` | starts and stops the pipeline, and remembers an operator's choice |
//! | `kinds` | what definitions can use |
//! | `running`, `runner` | starts and stops the stages, and gives a stage a thread while it has work |
//! | `worker` | the task of a stage: batches, retries, positions |
//! | `examples` | tries the examples of a definition |
//! | `stored` | the definition in the pipeline's directory |
//! | `restore_mark` | the file that holds back a pipeline whose restore hasn't finished |
//! | `removal` | removes the files of a deleted pipeline |
//! | `problems` | the errors of files and streams, as problems |
//! | `groups` | the status of consumer groups |
//! | `topology` | the order as data and as drawings |

mod change;
mod control;
mod definition;
mod examples;
mod flow;
pub(crate) mod groups;
mod kinds;
mod losses;
mod plan;
mod problems;
mod removal;
mod resend;
pub(crate) mod restore_mark;
mod runner;
mod running;
mod stored;
mod topology;
pub(crate) mod witness;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_api::{self as api, Definition, Problem, Topology};
use disruptor_engine::replica::Mirror;
use disruptor_engine::supervise::Status;
pub use disruptor_engine::{BoxError, Event, Start};
use disruptor_engine::{CommitError, Error, Options, Outcome, Receipt, Sequence, Stream};

pub(crate) use change::replace_definition;
pub(crate) use control::{STAGES_NOTE, STOPPED};
pub(crate) use definition::problems as own_problems;
pub(crate) use examples::run_examples;
pub use examples::{Difference, ExampleResult};
use flow::JOURNAL;
pub(crate) use flow::as_local;
pub use kinds::StageKinds;
pub(crate) use losses::shorter_retention;
use plan::Plan;
pub(crate) use problems::file_failed;
pub(crate) use removal::{is_deleted, remove_directory, remove_leftovers};
pub(crate) use resend::Obstacle;
use running::Stages;
pub(crate) use stored::{
    check_definition_not_lost, defined_micros, read_configured, read_definition, write_configured,
    write_definition,
};
use stored::{check_stream_not_lost, read_usable_definition};

pub use crate::inlet::Turn;
use crate::inlet::{Inlet, Turns};
use crate::inputs::Inputs;
use crate::services::{self, Link, ServiceHost};
use crate::stages::Membership;
use crate::stages::crashes::PipelineCrashes;
use crate::stages::lease::{Lease, lease_for_effects};
pub use crate::stages::reader::Reader;
use crate::stages::view::{Passage, View};
pub use crate::stages::{Allowed, Stage, Verdict, replayed};
pub(crate) use crate::stages::{Delivery, Relay, check_together, targets};
use crate::status::{Facts, Origin};

/// The file in a pipeline's directory that has its definition.
pub(crate) const DEFINITION: &str = "pipeline.json";

/// The directory of a pipeline's stream.
pub(crate) const STREAM: &str = "stream";

/// A durable stream with its stages. Each stage runs on its own thread, unless the pipeline is idle.
#[derive(Debug)]
pub struct Pipeline {
    directory: PathBuf,
    definition: Definition,
    stream: Stream,
    /// The number of events when the pipeline was opened.
    committed_at_opening: Sequence,
    /// The oldest retained event when the pipeline was opened, or 0 if it couldn't be read.
    pub(crate) first_at_opening: Sequence,
    plan: Plan,
    stages: Stages,
    /// The stages that the previous definition had, if opening this pipeline has replaced that definition.
    removed_stages: BTreeSet<String>,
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

impl Pipeline {
    /// Creates a pipeline in this directory, or opens the existing one with a new definition. Its stages
    /// start, unless they were stopped through the API of a server.
    ///
    /// # Errors
    /// Returns every [`Problem`] in the definition, or the problem that prevents the stream from
    /// opening.
    pub fn new(directory: &Path, definition: Definition, kinds: &StageKinds) -> Result<Self, Vec<Problem>> {
        Self::open_with(directory, definition, read_usable_definition(directory)?, kinds)
    }

    /// Opens the pipeline that [`new`](Self::new) created in this directory.
    ///
    /// # Errors
    /// Fails for the same reasons as [`new`](Self::new), or if the directory contains no pipeline.
    pub fn open(directory: &Path, kinds: &StageKinds) -> Result<Self, Vec<Problem>> {
        Self::new(directory, read_definition(directory)?, kinds)
    }

    /// Creates or opens the pipeline in `directory` with `definition`, and starts it as [`new`](Self::new)
    /// does. `stored` is the definition that the caller has read from the directory, if there is one.
    pub(crate) fn open_with(
        directory: &Path,
        definition: Definition,
        stored: Option<Definition>,
        kinds: &StageKinds,
    ) -> Result<Self, Vec<Problem>> {
        let plan = Plan::build(&definition, kinds, stored.as_ref())?;
        let is_restoring = restore_mark::exists(directory).map_err(|problem| vec![problem])?;
        let options = plan.stream_options(&definition, kinds, stored.as_ref())?;
        // A service writes missing outputs again.
        if stored.is_some() && !kinds.services.is_outputs(&definition) {
            check_stream_not_lost(directory)?;
        }
        let stream =
            options.open(directory.join(STREAM)).map_err(|error| vec![problems::unopened(&error)])?;
        // A consumer's position can lie beyond the last event, for example after the journal was truncated.
        // `open` has rolled those consumers back.
        let rolled_back = stream.rolled_back();
        if !rolled_back.is_empty() {
            let name = &definition.name;
            let end = stream.committed();
            let names = rolled_back.join(", ");
            crate::util::log(format_args!(
                "pipeline `{name}`: its journal ends before event {end}, so these consumers were rolled \
                 back: {names}"
            ));
        }
        let pipeline = Self::assemble(directory, definition, plan, stored, kinds, stream)?;
        if is_restoring {
            Mirror::new(&pipeline.stream).refuse_events(Some("it is still being restored".to_owned()));
        } else {
            pipeline.resume();
        }
        Ok(pipeline)
    }

    /// Creates a pipeline for a stream that is open already. Its stages don't start.
    pub(crate) fn with_stream(
        directory: &Path,
        definition: Definition,
        kinds: &StageKinds,
        stream: Stream,
    ) -> Result<Self, Vec<Problem>> {
        let plan = Plan::build(&definition, kinds, Some(&definition))?;
        Self::assemble(directory, definition, plan, read_definition(directory).ok(), kinds, stream)
    }

    /// Stores the definition, and builds the pipeline around an open stream without starting it. `before` is
    /// the definition that is currently stored in the directory.
    fn assemble(
        directory: &Path,
        definition: Definition,
        plan: Plan,
        before: Option<Definition>,
        kinds: &StageKinds,
        stream: Stream,
    ) -> Result<Self, Vec<Problem>> {
        // This value is only used in reports. So open the pipeline even if its oldest segment is unreadable.
        let first_at_opening = stream.first_sequence().unwrap_or(0);
        replace_definition(directory, before.as_ref(), &definition).map_err(|error| {
            let context = format!("cannot write {}", directory.join(DEFINITION).display());
            vec![problems::file_failed(&context, &error)]
        })?;
        disruptor_engine::files::make_private(directory);
        // Crashes of the process under an earlier definition don't count for a new one.
        let crashes = kinds.stages.crashes.of(&definition.name);
        if before.as_ref() != Some(&definition) {
            crashes.forget();
        }
        let stages = Stages::new(directory, &definition, &plan, kinds, &stream);
        let turns = match definition.producers.unwrap_or_default() {
            api::Producers::Multi => Turns::default(),
            api::Producers::Single => Turns::single(),
        };
        let committed_at_opening = stream.committed();
        // Register a publishing handle with `neighbours`, so that the stages of other pipelines can publish
        // here. `add` fails if pipelines would publish to each other in a cycle.
        let inlet = Inlet::new(stream.publisher(), turns.clone());
        let membership =
            kinds.stages.neighbours.add(&definition, inlet.clone()).map_err(|problem| vec![problem])?;
        // This deletes the positions of the removed stages. It must come after every step that can fail,
        // because a failure restores the old definition, which needs those positions.
        let removed_stages =
            change::clean_up_removed_stages(directory, &stream, before, &definition, &plan.flow);
        // A dry run needs no inputs, because examples supply their own events.
        let inputs = if kinds.stages.is_dry_run { BTreeMap::new() } else { definition.inputs.clone() };
        let lease = Lease::new(&kinds.stages.neighbours, &definition);
        let inputs =
            Inputs::new(directory, inputs, definition.is_replicated(), kinds.sources.clone(), inlet, lease);
        // If a service owns this pipeline, `service.link` below gives that service the stream, and the hooks
        // that record the service's crashes.
        // A copy of the pipeline under another name must not get the service.
        let is_original = directory.file_name().is_some_and(|name| *name == *definition.name);
        let service =
            definition.service.as_ref().filter(|_| is_original).and_then(|it| kinds.services.get(it));
        let renew_lease = lease_for_effects(&kinds.stages.neighbours, &definition);
        let link = service.map(|it| it.link(&definition, stream.clone(), crashes.isolation(), renew_lease));
        Ok(Self {
            link,
            inputs,
            directory: directory.to_owned(),
            definition,
            stream,
            committed_at_opening,
            first_at_opening,
            plan,
            stages,
            removed_stages,
            crashes,
            turns,
            switch: Mutex::default(),
            _membership: membership,
        })
    }

    /// Removes the consumers of removed stages that exist again. A leader may run a stage for a while after
    /// this replica has removed it. The stage's replicated position then recreates its consumer.
    pub(crate) fn remove_returned_stages(&self) -> Result<(), Error> {
        for consumer in
            self.stream.consumers().into_iter().filter(|it| self.removed_stages.contains(&it.name))
        {
            change::remove_stage(&self.stream, &self.definition.name, &consumer)?;
        }
        Ok(())
    }

    /// Returns the stream options for a replica of a pipeline that the cluster has declared.
    pub(crate) fn stream_options(
        definition: &Definition,
        kinds: &StageKinds,
    ) -> Result<Options, Vec<Problem>> {
        Plan::build(definition, kinds, Some(definition))?.stream_options(definition, kinds, Some(definition))
    }

    /// Whether this directory contains a pipeline that [`new`](Self::new) created.
    #[must_use]
    pub fn exists(directory: &Path) -> bool {
        directory.join(DEFINITION).is_file()
    }

    /// Checks a definition without creating anything.
    ///
    /// # Errors
    /// Returns every [`Problem`] of the definition.
    pub fn validate(definition: &Definition, kinds: &StageKinds) -> Result<(), Vec<Problem>> {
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
        self.committed_at_opening
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the definition.
    #[must_use]
    pub fn spec(&self) -> &Definition {
        &self.definition
    }

    /// Returns the service whose log this pipeline is, if this program runs that service.
    pub(crate) fn service(&self) -> Option<&Arc<ServiceHost>> {
        self.link.as_ref()?.service()
    }

    /// Returns the function that converts this pipeline's events to JSON. There is one only if the events are
    /// a service's outputs, and the service has declared a type for them that isn't stored as JSON.
    pub(crate) fn output_as_json(&self) -> Option<disruptor_service::__private::WriteJson> {
        self.link.as_ref()?.output_as_json()
    }

    /// Returns the names of all stages, with the journal.
    #[must_use]
    pub fn stage_names(&self) -> Vec<String> {
        [JOURNAL].into_iter().chain(self.plan.flow.names_without_journal()).map(str::to_owned).collect()
    }

    /// Reads all events, or only the events that the stage `after` has handled and passed on. With `after`,
    /// the data is transformed by the maps up to that stage.
    ///
    /// # Errors
    /// Returns [`Error::Unknown`] if there is no such stage.
    pub fn reader(&self, after: Option<&str>, start: Start) -> Result<Reader, Error> {
        let reader = match after {
            None | Some(JOURNAL) => Reader::new(self.stream.consumer(start), View::default(), None),
            Some(stage) => {
                let lineage = Some(self.plan.lineage(stage));
                Reader::new(self.stream.consumer_after(stage, start)?, self.plan.view_after(stage), lineage)
            }
        };
        // A service's log also has internal entries, such as timer ticks, which the reader must skip.
        Ok(reader.without_service_entries(services::is_log(&self.definition)))
    }

    /// Returns a `View` of the filters and maps up to and including `stage`. The view is empty if `stage` is
    /// `None`, the journal or an unknown name.
    pub(crate) fn view_after(&self, stage: Option<&str>) -> View {
        let is_known = |stage: &str| self.plan.flow.names_without_journal().any(|name| name == stage);
        match stage {
            Some(stage) if is_known(stage) => self.plan.view_after(stage),
            _ => View::default(),
        }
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
        let view = self.plan.view_after(stage);
        if outcome != Outcome::Handled || view.is_empty() {
            return Ok(outcome);
        }
        // An event that a filter has dropped shows as `Handled` too, because filters store no outcome. So run
        // the filters and maps up to `stage` (the `view`) again, to find out whether this event passed. If
        // the event can't be read, the stored outcome stands.
        let Some((view, passage)) = self.filter_again(view, receipt).await else { return Ok(outcome) };
        Ok(match passage {
            // The event has passed, or the filters couldn't finish on this server. The stored outcome stands.
            Passage::Passed | Passage::TooLarge(..) | Passage::Interrupted => outcome,
            // An upstream stage, the one at `index` in the view, has dropped the event or has failed on it.
            Passage::Dropped(index) | Passage::Failed(index, _) if view.name(index) != stage => {
                Outcome::Withheld { by: view.name(index).to_owned() }
            }
            // `stage` itself has dropped the event, or has failed on it.
            Passage::Dropped(_) => Outcome::Rejected(format!("`{stage}` doesn't let it pass")),
            Passage::Failed(_, reason) => Outcome::Rejected(reason),
        })
    }

    /// Reads the receipt's event, and runs it through the filters and maps of `view`. Returns the view and
    /// what happened to the event, or `None` if the event can't be read.
    async fn filter_again(&self, mut view: View, receipt: &Receipt) -> Option<(View, Passage)> {
        let mut consumer = self.stream.consumer(Start::At(receipt.sequence()));
        // Advance to the event, because `pass_async` works on the consumer's current event.
        let Ok(Some(_)) = consumer.try_next() else { return None };
        // The memory that the filters use counts against this pipeline's budget.
        view.charge_to(self.stream.memory());
        view.pass_async(consumer).await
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
        let problem = self.stream.unavailable();
        let facts = Facts {
            name: self.definition.name.clone(),
            is_stopped: problem.is_none() && self.is_stopped(),
            problem,
            events: self.stream.committed().unsigned_abs(),
            origin: Origin::Served {
                stages: self.stages.status(&self.stream),
                inputs: self.inputs.status(),
                groups: groups::statuses(&self.stream),
                // A service has two pipelines, its log and its outputs. Both name it in `definition.service`.
                outputs_of: self.definition.service.clone().filter(|_| !services::is_log(&self.definition)),
            },
        };
        let mut status = facts.into_status();
        // If this is a service's log, the service adds its stages, and may mark the pipeline as unavailable.
        if let Some(service) = self.service() {
            service.add_to_status(&mut status, &self.stream);
        }
        status
    }

    /// Returns a problem for each stage that the operator no longer allows.
    pub(crate) fn forbidden_stages(&self) -> impl Iterator<Item = Problem> {
        self.stages.forbidden()
    }

    /// Returns the supervisor's status of each stage, in the order of the [report](Self::report).
    pub(crate) fn supervisor_statuses(&self) -> Vec<Status> {
        self.stages.supervisor_statuses(&self.stream)
    }

    /// Returns the stages and their order.
    #[must_use]
    pub fn topology(&self) -> Topology {
        match self.service() {
            Some(service) => service.topology(),
            None => topology::topology(&self.definition, &self.plan.flow),
        }
    }

    /// Removes the pipeline with all its events. A stuck stage doesn't prevent that.
    ///
    /// # Errors
    /// Fails if the files can't be removed.
    pub fn remove(&self) -> Result<(), Problem> {
        self.close();
        remove_directory(&self.directory)
    }

    /// Stops the inputs and stages, and closes the stream, without waiting for a stage.
    pub(crate) fn close(&self) {
        self.inputs.stop();
        self.stages.stop(Duration::ZERO);
        self.stream.clone().close();
    }
}

/// Tells the stages to stop, but doesn't wait for them, because a stage may be stuck.
impl Drop for Pipeline {
    fn drop(&mut self) {
        self.stages.stop(Duration::ZERO);
    }
}
