//! Turns backup records into the directory of a local pipeline.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use disruptor_api::backup::{Bounds, Kind, Record};
use disruptor_api::{Definition, Problem};
use disruptor_engine::backup::{Part, Restore};
use disruptor_engine::replica::{Progress, SavedState};
use disruptor_engine::{Error, Sequence, system};

use crate::inputs;
use crate::pipeline::{self, STAGES_NOTE, STOPPED, STREAM};
use crate::pipelines::{RESTORED_NOTE, Refusal, UNFINISHED_RESTORES, restored_note};
use crate::util::run_blocking;

/// How a pipeline is restored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    /// Whether the stages stay stopped until an operator starts them.
    pub(crate) is_stopped: bool,
}

/// Writes a pipeline to a temporary directory inside the data directory. Dropping this value removes the
/// temporary directory, unless the directory has been renamed.
#[derive(Debug)]
pub(crate) struct Unpacker {
    name: String,
    directory: PathBuf,
    bounds: Option<Bounds>,
    definition: Option<Definition>,
    stream: Option<Restore>,
    /// The number of the next dead letter.
    dead_letters: Sequence,
    /// The note [`RESTORED_NOTE`] in the backup, if the pipeline had been restored before.
    origins: Vec<u8>,
}

fn invalid(reason: impl Display) -> Refusal {
    let help = "check the backup with `disruptor verify`";
    Refusal::Wrong(vec![Problem::new(format!("the backup is invalid: {reason}")).help(help)])
}

fn failed(error: impl Display) -> Refusal {
    Refusal::Failed(Problem::new(format!("cannot restore the pipeline: {}", system::explain(&error))))
}

/// Converts an error from writing the stream. An invalid name is the backup's fault, and any other error is a
/// failure of this server.
fn stream_failed(error: Error) -> Refusal {
    if matches!(error, Error::Name { .. }) { invalid(error) } else { failed(error) }
}

/// Appends a record's events to a stream that begins at `first`. The record must not leave a gap.
fn append_events(stream: &mut Restore, record: Record<'_>, first: Sequence) -> Result<(), Refusal> {
    let events = record.events().map_err(invalid)?;
    // A backup file may begin with events that retention had removed when the backup was taken.
    let skipped = stream.next_sequence() - record.sequence;
    let has_events = stream.next_sequence() > first;
    if skipped > 0 && has_events {
        return Err(invalid(format_args!("event {} occurs twice", record.sequence)));
    }
    stream.append(events.get(skipped as usize..).unwrap_or_default()).map_err(stream_failed)
}

impl Unpacker {
    /// Prepares to restore the pipeline with this name. No file is created for the first two records, the
    /// bounds and the definition, so the caller can check the definition first.
    pub(crate) fn new(data: &Path, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            directory: data.join(UNFINISHED_RESTORES).join(format!("{:016x}", fastrand::u64(..))),
            bounds: None,
            definition: None,
            stream: None,
            dead_letters: 0,
            origins: Vec::new(),
        }
    }

    /// Returns the definition, once the second record has been added.
    pub(crate) fn definition(&self) -> Option<&Definition> {
        self.definition.as_ref()
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Adds the next record. The first record must be the bounds, and the second the definition.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        let record = Record::decode(bytes).map_err(invalid)?;
        let Some(Bounds { first, next, .. }) = self.bounds else {
            self.bounds = Some(record.bounds().map_err(invalid)?);
            return Ok(());
        };
        let Some(definition) = &self.definition else { return self.set_definition(record) };
        let stream = match &mut self.stream {
            Some(stream) => stream,
            unopened => unopened.insert(Restore::new(&self.directory.join(STREAM), first).map_err(failed)?),
        };
        let Record { kind, name, sequence, data, .. } = record;
        let consumer = name.to_owned();
        let written = match kind {
            Kind::State | Kind::Position if sequence > next => {
                return Err(invalid(format_args!("`{}` is ahead of the events", name.escape_debug())));
            }
            Kind::State if name.strip_prefix("_note-") == Some(RESTORED_NOTE) => {
                self.origins = data.into();
                Ok(())
            }
            Kind::State => {
                stream.add(&Part::State(SavedState { consumer, next: sequence, bytes: data.into() }))
            }
            Kind::Position => stream.add(&Part::Progress(Progress {
                consumer,
                from: 0,
                position: sequence,
                outcomes: data.into(),
            })),
            Kind::Timer => stream.add(&Part::Timer(sequence, data.into())),
            Kind::Input if definition.inputs.contains_key(name) && inputs::is_valid_name(name) => {
                return inputs::import_positions(&self.directory, name, data).map_err(failed);
            }
            Kind::Events if sequence <= stream.next_sequence() => {
                return append_events(stream, record, first);
            }
            Kind::DeadLetters if sequence == self.dead_letters => {
                let letters = record.events().map_err(invalid)?;
                self.dead_letters += letters.len() as Sequence;
                stream.append_dead_letters(&letters)
            }
            _ => return Err(invalid(format_args!("a record of the kind {kind:?} is out of place"))),
        };
        written.map_err(stream_failed)
    }

    fn set_definition(&mut self, record: Record<'_>) -> Result<(), Refusal> {
        if record.kind != Kind::Definition {
            return Err(invalid("the definition is missing"));
        }
        let definition: Definition = serde_json::from_slice(record.data).map_err(invalid)?;
        if definition.name != self.name {
            return Err(invalid(format_args!(
                "it contains the pipeline `{}`",
                definition.name.escape_debug()
            )));
        }
        // This also rejects names that would escape the data directory.
        let problems = pipeline::own_problems(&definition);
        self.definition = Some(definition);
        if problems.is_empty() { Ok(()) } else { Err(Refusal::Wrong(problems)) }
    }

    /// Checks that the backup is complete, and writes the remaining files to the temporary directory. Returns
    /// the definition as the backup has it. The definition in the directory is changed to a local one, even
    /// if the pipeline was replicated.
    pub(crate) fn finish(&mut self, options: Options) -> Result<Definition, Refusal> {
        let (Some(bounds), Some(definition)) = (self.bounds.take(), self.definition.take()) else {
            return Err(invalid("the definition is missing"));
        };
        let create = || Restore::new(&self.directory.join(STREAM), bounds.first);
        let mut stream = self.stream.take().map_or_else(create, Ok).map_err(failed)?;
        if stream.next_sequence() != bounds.next || self.dead_letters != bounds.dead_letters {
            return Err(invalid(format_args!(
                "it should have events up to sequence {} and {} dead letters, but has {} and {}",
                bounds.next,
                bounds.dead_letters,
                stream.next_sequence(),
                self.dead_letters
            )));
        }
        let restored = restored_note(&bounds.instance, bounds.next, &self.origins);
        stream.save_note(RESTORED_NOTE, restored.as_bytes()).map_err(failed)?;
        // A service's log has no stages that an operator could start again.
        if options.is_stopped && !crate::services::is_log(&definition) {
            stream.save_note(STAGES_NOTE, STOPPED).map_err(failed)?;
        }
        stream.finish().map_err(failed)?;
        pipeline::write_definition(&self.directory, &pipeline::as_local(&definition)).map_err(failed)?;
        Ok(definition)
    }
}

impl Drop for Unpacker {
    fn drop(&mut self) {
        // Removing many segments takes a while, and must not block the other requests on the same thread.
        run_blocking(|| {
            drop(self.stream.take());
            // If this fails, the server removes the directory at its next start.
            let _ = fs::remove_dir_all(&self.directory);
        });
    }
}
