//! What pipelines read by themselves: lines from TCP connections, files, and the standard input.
//!
//! | module | purpose |
//! |---|---|
//! | `definition`, `sources` | what a definition says about inputs, and what they may use |
//! | `parser`, `table` | find the events in texts as people save them |
//! | `feed`, `reading` | publish them, and tell how far an input is |
//! | `tcp`, `stdin`, `file` | the inputs |
//! | `known` | recognizes files when they are renamed, packed and cut |
//! | `positions` | stores how far files are read |
//! | `unpack` | gzip and zstd |

mod definition;
mod feed;
mod file;
mod known;
mod parser;
mod positions;
mod reading;
mod sources;
mod stdin;
mod table;
mod tcp;
mod unpack;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::Stream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use definition::{FileInput, Form, InputDefinition, StdinInput, TcpInput};
use feed::{Feed, Progress};
use positions::Positions;
pub(crate) use sources::Sources;

use crate::inlet::Inlet;

/// How long a file that is being read may hold up the end of its pipeline.
const GRACE: Duration = Duration::from_secs(1);

/// The state of an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InputStatus {
    /// The input's name.
    pub name: String,
    /// The kind of the input, such as `tcp`.
    pub kind: String,
    /// Whether it takes events.
    pub state: InputState,
    /// The number of events that it has published since the pipeline started.
    pub events: u64,
    /// The address on which it listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// What went wrong last, with its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

/// Whether an input takes events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum InputState {
    /// It takes events as they come.
    #[default]
    Running,
    /// It waits for a remedy: `last_error` says which.
    Waiting,
    /// It has read everything.
    Ended,
    /// It has stopped at a mistake.
    Failed,
}

/// All inputs of a pipeline. Each has a thread.
#[derive(Debug)]
pub(crate) struct Inputs {
    /// The pipeline's directory, in which they store how far they are.
    directory: PathBuf,
    definitions: BTreeMap<String, InputDefinition>,
    is_replicated: bool,
    sources: Sources,
    inlet: Inlet,
    running: OnceLock<BTreeMap<String, (&'static str, Arc<Progress>)>>,
}

impl Inputs {
    pub(crate) fn new(
        directory: &Path,
        definitions: BTreeMap<String, InputDefinition>,
        is_replicated: bool,
        sources: Sources,
        inlet: Inlet,
    ) -> Self {
        Self {
            directory: directory.to_owned(),
            definitions,
            is_replicated,
            sources,
            inlet,
            running: OnceLock::new(),
        }
    }

    /// Starts the inputs, unless they were started before.
    pub(crate) fn start(&self, stream: &Stream) {
        self.running.get_or_init(|| {
            let start = |(name, definition): (&String, _)| self.start_one(name, definition, stream);
            self.definitions.iter().map(start).collect()
        });
    }

    fn start_one(
        &self,
        name: &str,
        definition: &InputDefinition,
        stream: &Stream,
    ) -> (String, (&'static str, Arc<Progress>)) {
        let progress = Arc::new(Progress::default());
        let feed = Feed::new(self.inlet.clone(), stream.ring_size(), Arc::clone(&progress));
        let run: Box<dyn FnOnce() + Send> = match definition.clone() {
            InputDefinition::Tcp(input) => {
                let address = self.sources.address(&input);
                Box::new(move || tcp::run(&input, address, &feed))
            }
            InputDefinition::Stdin(input) => Box::new(move || stdin::run(input, feed)),
            InputDefinition::File(input) => {
                let positions = Positions::new(&self.directory, name, self.is_replicated.then_some(stream));
                let files = file::Files::new(name, input, positions, stream, feed, self.sources.clone());
                Box::new(move || files.run())
            }
        };
        let (thread, ended) = (thread::Builder::new().name(name.to_owned()), Arc::clone(&progress));
        let started = thread.spawn(move || {
            run();
            ended.finish();
        });
        if let Err(error) = started {
            progress.fail(format!("cannot start a thread: {error}"));
            progress.finish();
        }
        (name.to_owned(), (definition.kind(), progress))
    }

    fn running(&self) -> impl Iterator<Item = (&String, &(&'static str, Arc<Progress>))> {
        self.running.get().into_iter().flatten()
    }

    /// Ends all inputs. Afterwards, none writes to the pipeline's directory.
    pub(crate) fn stop(&self) {
        self.running().for_each(|(_, (_, progress))| progress.stop());
        let deadline = Instant::now() + GRACE;
        // Somebody may never type the next line.
        let is_busy =
            |(_, (kind, progress)): (_, &(&str, Arc<Progress>))| *kind == "file" && !progress.has_finished();
        while self.running().any(is_busy) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }

    pub(crate) fn status(&self) -> Vec<InputStatus> {
        let status =
            |(name, (kind, progress)): (&String, &(&'static str, Arc<Progress>))| progress.status(name, kind);
        self.running().map(status).collect()
    }
}

impl Drop for Inputs {
    fn drop(&mut self) {
        self.stop();
    }
}
