//! Inputs: sources that pipelines read by themselves. Each kind of input implements [`Kind`] in its own
//! module.
//!
//! | module | purpose |
//! |---|---|
//! | `tcp`, `stdin`, `file` | the kinds |
//! | `sources` | what the operator allows |
//! | `reading` | decodes a text, and publishes its events |
//! | `feed` | publishes with backpressure, and reports the input's status |
//! | `memory` | counts an input's buffers against the budget |

mod feed;
mod file;
mod memory;
mod reading;
mod sources;
mod stdin;
mod tcp;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Code, InputDefinition, InputStatus, Problem};
use disruptor_engine::Stream;
use feed::{Feed, Progress};
pub(crate) use file::{POSITIONS_NOTE_PREFIX, copy_positions_to_notes, export_positions, import_positions};
pub(crate) use sources::Sources;

use crate::inlet::Inlet;
use crate::stages::lease::Lease;
use crate::util::lock;

/// How long a stopping pipeline waits for an input to store its position.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a new leader's input asks again whether its definition is current.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

/// A kind of input, implemented by its definition.
trait Kind {
    /// Returns every error in the definition, and everything in it that the operator doesn't allow. Pointers
    /// are relative to the definition.
    fn check(&self, sources: &Sources) -> Vec<Problem>;

    /// Returns the function that runs on the input's thread until the feed tells it to stop.
    fn build(&self, context: &Context<'_>, feed: Feed) -> Box<dyn FnOnce() + Send>;

    /// Whether the input writes to the pipeline's directory, so that stopping must wait for it.
    fn stores_position(&self) -> bool;
}

/// Returns the kind of an input. This is the only match on [`InputDefinition`].
fn kind(input: &InputDefinition) -> &dyn Kind {
    // `InputDefinition` is non-exhaustive, so the match needs a `_` arm. The lint fails if that arm covers an
    // existing variant.
    #[deny(clippy::wildcard_enum_match_arm)]
    match input {
        InputDefinition::Tcp(input) => input,
        InputDefinition::File(input) => input,
        InputDefinition::Stdin(input) => input,
        _ => unreachable!("the server has every kind of input that its API has"),
    }
}

/// Where an input runs.
struct Context<'a> {
    /// The input's name.
    name: &'a str,
    /// The pipeline's directory.
    directory: &'a Path,
    stream: &'a Stream,
    is_replicated: bool,
    sources: &'a Sources,
}

/// Whether an input may have this name, which is also part of a file name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    name.len() <= 100 && crate::services::is_plain_name(name)
}

/// Returns the errors in an input's definition, with pointers relative to it.
pub(crate) fn check(input: &InputDefinition, name: &str, sources: &Sources) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !is_valid_name(name) {
        let text = format!("`{}` can't be an input's name", name.escape_debug());
        problems.push(Problem::new(text).at("").help("use 1 to 100 ASCII letters, digits, `-` and `_`"));
    }
    for problem in kind(input).check(sources) {
        problems.push(problem.within(&format!("/{}", input.kind())));
    }
    problems
}

/// Runs an input on the current thread, and then marks it as finished. A panic is recorded as the input's
/// failure. Otherwise the status would still show the input as running.
fn run_to_end(run: impl FnOnce(), progress: &Progress) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        progress.show_failed(format!("panic: {}", text.unwrap_or("no message")));
    }
    progress.finish();
}

/// Waits until the cluster confirms that the pipeline still has this input. Returns false if the input is
/// stopped before that.
fn await_confirmation(mut lease: Lease, progress: &Progress) -> bool {
    while let Err(reason) = lease.check_definition() {
        progress.show_waiting(reason);
        if progress.sleep(CONFIRMATION_INTERVAL) {
            return false;
        }
    }
    progress.show_new_start();
    true
}

/// All inputs of a pipeline. Each input has its own thread.
#[derive(Debug)]
pub(crate) struct Inputs {
    directory: PathBuf,
    definitions: BTreeMap<String, InputDefinition>,
    is_replicated: bool,
    inlet: Inlet,
    lease: Lease,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    sources: Sources,
    /// The inputs that were started, including those that have finished. Empty before `start`.
    started: BTreeMap<String, Arc<Progress>>,
}

/// Returns why the operator doesn't allow an input, if that is so.
fn refusal(input: &InputDefinition, sources: &Sources) -> Option<String> {
    let problem = kind(input).check(sources).into_iter().find(|it| it.code == Code::NotAllowed)?;
    Some(format!("{}: {}", problem.text, problem.help.unwrap_or_default()))
}

impl Inputs {
    pub(crate) fn new(
        directory: &Path,
        definitions: BTreeMap<String, InputDefinition>,
        is_replicated: bool,
        sources: Sources,
        inlet: Inlet,
        lease: Lease,
    ) -> Self {
        let directory = directory.to_owned();
        let state = Mutex::new(State { sources, started: BTreeMap::new() });
        Self { directory, definitions, is_replicated, inlet, lease, state }
    }

    /// Starts the inputs, unless they were started before.
    pub(crate) fn start(&self, stream: &Stream) {
        let State { sources, started } = &mut *lock(&self.state);
        for name in self.definitions.keys() {
            started.entry(name.clone()).or_insert_with(|| self.start_one(name, sources, stream));
        }
    }

    /// Applies what the operator allows from now on. An input waits while it isn't allowed.
    pub(crate) fn allow(&self, new: &Sources, stream: &Stream) {
        let State { sources, started } = &mut *lock(&self.state);
        if sources == new {
            return;
        }
        let old = std::mem::replace(sources, new.clone());
        for (name, progress) in started.iter_mut().filter(|(_, progress)| !progress.is_stopped()) {
            let input = &self.definitions[name];
            // A file input also checks each file that it finds. A restart loses nothing there.
            if kind(input).stores_position() || refusal(input, &old) != refusal(input, new) {
                progress.stop();
                self.fence(name, progress, Instant::now() + STOP_TIMEOUT);
                *progress = self.start_one(name, new, stream);
            }
        }
    }

    /// Starts an input on a new thread. Returns its `Progress`, through which other threads read its status
    /// and stop it. If the thread can't start, the status shows that failure.
    fn start_one(&self, name: &str, sources: &Sources, stream: &Stream) -> Arc<Progress> {
        let Self { directory, is_replicated, .. } = self;
        let (input, progress) = (&self.definitions[name], Arc::new(Progress::default()));
        if let Some(reason) = refusal(input, sources) {
            progress.show_waiting(reason);
            progress.finish();
            return progress;
        }
        let feed = Feed::new(self.inlet.clone(), stream.ring_size(), Arc::clone(&progress));
        let context = Context { name, directory, stream, is_replicated: *is_replicated, sources };
        let run = kind(input).build(&context, feed);
        let thread_progress = Arc::clone(&progress);
        let account = stream.memory().clone();
        let lease = self.lease.clone();
        let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
            // Make this thread's buffers count against the pipeline's memory account. `enter` gets the
            // `Progress`, so that a wait for memory ends when the input is stopped.
            memory::enter(account, Arc::clone(&thread_progress));
            if await_confirmation(lease, &thread_progress) {
                run_to_end(run, &thread_progress);
            } else {
                thread_progress.finish();
            }
        });
        if let Err(error) = started {
            progress.show_failed(format!("cannot start a thread: {error}"));
            progress.finish();
        }
        progress
    }

    /// Tells all inputs to stop. No input writes to the pipeline's directory after this returns, even if its
    /// thread still runs.
    pub(crate) fn stop(&self) {
        let state = lock(&self.state);
        state.started.values().for_each(|progress| progress.stop());
        let started = state.started.clone();
        drop(state);
        let deadline = Instant::now() + STOP_TIMEOUT;
        started.iter().for_each(|(name, progress)| self.fence(name, progress, deadline));
    }

    /// Lets a stopped input store its position until the deadline, and then forbids further writes. This
    /// waits without a timeout for a write in progress.
    fn fence(&self, name: &str, progress: &Progress, deadline: Instant) {
        let stores_position = kind(&self.definitions[name]).stores_position();
        while stores_position && !progress.has_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        progress.fence();
    }

    pub(crate) fn status(&self) -> Vec<InputStatus> {
        let started = &lock(&self.state).started;
        started.iter().map(|(name, progress)| progress.status(name, self.definitions[name].kind())).collect()
    }
}

impl Drop for Inputs {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use disruptor_api::InputState;

    use super::*;

    #[test]
    fn an_input_that_panics_has_failed() {
        let progress = Progress::default();
        run_to_end(|| panic!("a bug"), &progress);
        let status = progress.status("log", "file");
        assert_eq!(status.state, InputState::Failed);
        assert_eq!(status.last_error.as_deref(), Some("panic: a bug"));
        assert!(progress.has_finished());
    }
}
