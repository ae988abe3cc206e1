//! Runs a file's pipelines without a server: for one-off processing, and for examples.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use disruptor_api::{Definition, InputDefinition, InputState, Retention, StdinInput};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::config::Config;
use crate::pipeline::{ExampleResult, Pipeline, StageKinds, run_examples};
use crate::{Error, Result};

/// The default retention size. Events that stages still need are kept regardless.
const DEFAULT_KEEP_BYTES: u64 = 1 << 30;

/// Pipelines that run in this process, without a server.
///
/// The file is either a server configuration or the definition of one pipeline. If none of its pipelines has
/// an input, the first pipeline reads standard input. Inputs stop at the end of their files.
#[derive(Debug)]
pub struct Local {
    /// The first pipeline of the file comes first.
    pipelines: Vec<Pipeline>,
    is_interrupted: Arc<AtomicBool>,
    /// The number of events at the last check, if all pipelines were idle at that check.
    events_when_quiet: Option<u64>,
}

impl Local {
    /// Starts the pipelines of a file. Their events are stored in `data`. From now on, SIGINT and SIGTERM
    /// only set [`is_interrupted`](Self::is_interrupted), and a second signal ends the process at once.
    ///
    /// # Errors
    /// Returns an [`Error`] if the file is invalid, or if a pipeline can't start.
    pub fn start(file: &Path, data: &Path) -> Result<Self> {
        let mut kinds = StageKinds::default().for_run_command();
        let mut definitions = Config::open_any(file, &mut kinds)?.pipelines;
        if definitions.iter().all(|definition| definition.inputs.is_empty())
            && let Some(first) = definitions.first_mut()
        {
            let input = InputDefinition::Stdin(StdinInput::default());
            first.inputs.insert("stdin".to_owned(), input);
        }
        let first_name = definitions.first().map(|definition| definition.name.clone());
        let is_interrupted = watch_signals().map_err(Error::Start)?;
        let mut pipelines = start_pipelines(definitions, data, &kinds)?;
        // `start_pipelines` has reordered the pipelines. Move the file's first pipeline back to the front.
        pipelines.sort_by_key(|pipeline| Some(&pipeline.spec().name) != first_name.as_ref());
        Ok(Self { pipelines, is_interrupted, events_when_quiet: None })
    }

    /// Returns the pipelines. The first element is the first pipeline in the file.
    #[must_use]
    pub fn pipelines(&self) -> &[Pipeline] {
        &self.pipelines
    }

    /// Whether SIGINT or SIGTERM was received.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.is_interrupted.load(Ordering::Relaxed)
    }

    /// Whether all inputs have ended, and all events have passed through all stages. Call this repeatedly.
    pub fn has_ended(&mut self) -> bool {
        let mut is_quiet = true;
        let mut events = 0;
        for pipeline in &self.pipelines {
            let status = pipeline.report();
            let is_final = |state| matches!(state, InputState::Ended | InputState::Failed);
            let have_inputs_ended = status.inputs.iter().all(|input| is_final(input.state));
            let have_stages_caught_up = status.stages.iter().all(|stage| stage.lag == 0);
            is_quiet &= have_inputs_ended && have_stages_caught_up;
            events += status.events;
        }
        // Require two consecutive quiet checks with the same number of events. During a single check, one
        // pipeline may publish to another pipeline that was already found quiet.
        let was_quiet = self.events_when_quiet == Some(events);
        self.events_when_quiet = is_quiet.then_some(events);
        is_quiet && was_quiet
    }
}

/// Starts the pipelines, and returns them in the order of starting. A pipeline starts only after the
/// pipelines to which it publishes.
fn start_pipelines(mut waiting: Vec<Definition>, data: &Path, kinds: &StageKinds) -> Result<Vec<Pipeline>> {
    let mut pipelines = Vec::new();
    while !waiting.is_empty() {
        let have_targets_started = |definition: &Definition| !publishes_to_any(definition, &waiting);
        // Validation has ruled out cycles, so the search always succeeds.
        let next = waiting.iter().position(have_targets_started).unwrap_or(0);
        let mut definition = waiting.remove(next);
        definition.retention.get_or_insert(Retention::Size(DEFAULT_KEEP_BYTES));
        let directory = data.join(&definition.name);
        pipelines.push(Pipeline::new(&directory, definition, kinds)?);
    }
    Ok(pipelines)
}

fn publishes_to_any(definition: &Definition, others: &[Definition]) -> bool {
    let targets = crate::stages::targets(definition);
    others.iter().any(|other| targets.contains_key(&other.name))
}

/// Returns a flag that the first SIGINT or SIGTERM sets. A second signal ends the process.
fn watch_signals() -> std::io::Result<Arc<AtomicBool>> {
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_interrupted);
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    crate::init::leave_signals_to_caller();
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        for _ in &mut signals {
            // Relaxed: the flag guards no other data.
            if flag.swap(true, Ordering::Relaxed) {
                // Shells use this status for a process that Ctrl-C has ended.
                std::process::exit(130);
            }
        }
    })?;
    Ok(is_interrupted)
}

/// Runs the examples of all pipelines in a file, which is a server configuration or the definition of one
/// pipeline. Returns the results for each pipeline. `directory` must be empty.
///
/// # Errors
/// Returns an [`Error`] if the file is invalid, or if an example can't run.
pub fn try_file(file: &Path, directory: &Path) -> Result<Vec<(String, Vec<ExampleResult>)>> {
    let mut kinds = StageKinds::default().dry_run();
    let config = Config::open_any(file, &mut kinds)?;
    let mut results = Vec::new();
    for definition in &config.pipelines {
        let tried = run_examples(definition, &kinds, &directory.join(&definition.name))?;
        results.push((definition.name.clone(), tried));
    }
    Ok(results)
}
