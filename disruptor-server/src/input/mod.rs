//! What pipelines read by themselves: lines from TCP connections, files, and the standard input.
//!
//! | module | purpose |
//! |---|---|
//! | `sources` | what inputs may use |
//! | `parser`, `table` | find the events in texts as people save them |
//! | `feed`, `reading` | publish them, and tell how far an input is |
//! | `tcp`, `stdin`, `file` | the inputs |
//! | `known` | recognizes files when they are renamed, packed and cut |
//! | `positions` | stores how far files are read |
//! | `unpack` | gzip and zstd |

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

use disruptor_api::{InputDefinition, InputStatus};
use disruptor_engine::Stream;

use feed::{Feed, Progress};
use positions::Positions;
pub(crate) use sources::{Sources, check};

use crate::inlet::Inlet;

/// How long a file that is being read may hold up the end of its pipeline.
const GRACE: Duration = Duration::from_secs(1);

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
        #[deny(clippy::wildcard_enum_match_arm)]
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
            _ => unreachable!("`check` refuses it"),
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
