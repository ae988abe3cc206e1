//! Turns backup records into the directory of a local pipeline.
//!
//! The first record has the bounds, and the second the pipeline's definition.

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
use crate::pipelines::{RESTORED_NOTE, Refusal, Result, UNPACKING_DIRECTORY, restored_note};
use crate::util::run_blocking;

/// How a pipeline is restored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    /// Whether the stages stay stopped until an operator starts them, even if none acts outside the server.
    pub(crate) is_stopped: bool,
}

impl Options {
    pub(super) fn stops(self, definition: &Definition) -> bool {
        // A service's log has no stages that an operator could start.
        let acts_outside = definition.stages.values().any(|stage| crate::stages::kind(stage).acts_outside());
        (self.is_stopped || acts_outside) && !crate::services::is_log(definition)
    }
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
    earlier_restores: Vec<u8>,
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

/// Appends a record's events to `stream`, whose events begin at `first`. Skips the events before `first`, and
/// fails if the record repeats an event. The caller has checked that the record leaves no gap.
fn append_events(stream: &mut Restore, record: Record<'_>, first: Sequence) -> Result {
    let events = record.events().map_err(invalid)?;
    let events_to_skip = stream.next_sequence() - record.sequence;
    // A backup file may begin before `first`, with events that the pipeline's retention has removed since. So
    // skipping is normal while `stream` is empty. After that, an event to skip is a duplicate.
    let has_events = stream.next_sequence() > first;
    if events_to_skip > 0 && has_events {
        return Err(invalid(format_args!("event {} occurs twice", record.sequence)));
    }
    let needed = events.get(events_to_skip as usize..).unwrap_or_default();
    stream.append(needed).map_err(stream_failed)
}

impl Unpacker {
    /// Prepares to restore the pipeline `name` in the data directory `data`.
    ///
    /// A backup's first two records are its bounds and its definition. Adding them creates no file, so the
    /// caller can check the definition before anything is written.
    pub(crate) fn new(data: &Path, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            directory: data.join(UNPACKING_DIRECTORY).join(format!("{:016x}", fastrand::u64(..))),
            bounds: None,
            definition: None,
            stream: None,
            dead_letters: 0,
            earlier_restores: Vec::new(),
        }
    }

    /// Returns the definition, once the second record has been added.
    pub(crate) fn definition(&self) -> Option<&Definition> {
        self.definition.as_ref()
    }

    /// Returns the sequence at which the backup's events end, once the first record has been added.
    pub(crate) fn backup_end(&self) -> Option<Sequence> {
        self.bounds.as_ref().map(|bounds| bounds.next)
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Adds the next record. The first record must be the bounds, and the second the definition.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> Result {
        let record = Record::decode(bytes).map_err(invalid)?;
        let Some(Bounds { first, next, .. }) = self.bounds else {
            self.bounds = Some(record.bounds().map_err(invalid)?);
            return Ok(());
        };
        if self.definition.is_none() {
            return self.set_definition(record);
        }
        let events = first..next;
        let stream = match &mut self.stream {
            Some(stream) => stream,
            unopened => {
                let created = Restore::new(&self.directory.join(STREAM), events.start).map_err(failed)?;
                unopened.insert(created)
            }
        };
        let Record { kind, name, sequence, data, .. } = record;
        match kind {
            Kind::State | Kind::Position if sequence > events.end => {
                Err(invalid(format_args!("`{}` is ahead of the events", name.escape_debug())))
            }
            // `finish` adds the current restore to this list, and then writes it.
            Kind::State if name.strip_prefix("_note-") == Some(RESTORED_NOTE) => {
                self.earlier_restores = data.into();
                Ok(())
            }
            Kind::State => {
                let state = SavedState { consumer: name.to_owned(), next: sequence, bytes: data.into() };
                stream.add(&Part::State(state)).map_err(stream_failed)
            }
            Kind::Position => {
                let progress = Progress {
                    consumer: name.to_owned(),
                    // A backup has the outcomes of all events.
                    from: 0,
                    position: sequence,
                    outcomes: data.into(),
                };
                stream.add(&Part::Progress(progress)).map_err(stream_failed)
            }
            Kind::Timer => stream.add(&Part::Timer(sequence, data.into())).map_err(stream_failed),
            Kind::Input
                if self.definition.as_ref().is_some_and(|it| it.inputs.contains_key(name))
                    && inputs::is_valid_name(name) =>
            {
                inputs::import_positions(&self.directory, name, data).map_err(failed)
            }
            // Events must leave no gap. If they begin too early, `append_events` skips or refuses them.
            Kind::Events if sequence <= stream.next_sequence() => append_events(stream, record, events.start),
            Kind::DeadLetters if sequence == self.dead_letters => {
                let letters = record.events().map_err(invalid)?;
                self.dead_letters += letters.len() as Sequence;
                stream.append_dead_letters(&letters).map_err(stream_failed)
            }
            _ => Err(invalid(format_args!("a record of the kind {kind:?} is out of place"))),
        }
    }

    /// Takes the pipeline's definition from the second record. Fails if it is invalid, or names another
    /// pipeline.
    fn set_definition(&mut self, record: Record<'_>) -> Result {
        if record.kind != Kind::Definition {
            return Err(invalid("the definition is missing"));
        }
        let definition = crate::stages::from_stored("", record.data).map_err(|all| invalid(&all[0].text))?;
        if definition.name != self.name {
            return Err(invalid(format_args!(
                "it contains the pipeline `{}`",
                definition.name.escape_debug()
            )));
        }
        // Check the pipeline's own settings, but not its stages. This also rejects a name that would escape
        // the data directory.
        let problems = pipeline::own_problems(&definition);
        self.definition = Some(definition);
        if problems.is_empty() { Ok(()) } else { Err(Refusal::Wrong(problems)) }
    }

    /// Checks that the backup is complete, and writes the remaining files to the temporary directory. Returns
    /// the pipeline's definition as the backup has it.
    pub(crate) fn finish(&mut self, options: Options) -> Result<Definition> {
        let (Some(bounds), Some(definition)) = (self.bounds.clone(), self.definition.take()) else {
            return Err(invalid("the definition is missing"));
        };
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            // No record has followed the definition, so the stream doesn't exist yet.
            None => Restore::new(&self.directory.join(STREAM), bounds.first).map_err(failed)?,
        };
        let is_complete = stream.next_sequence() == bounds.next && self.dead_letters == bounds.dead_letters;
        if !is_complete {
            return Err(invalid(format_args!(
                "it should have events up to sequence {} and {} dead letters, but has {} and {}",
                bounds.next,
                bounds.dead_letters,
                stream.next_sequence(),
                self.dead_letters
            )));
        }
        // A reader may have got events from the original pipeline that are newer than the backup. The server
        // must be able to tell that the restored pipeline lacks those events. So store the original's id and
        // the backup's end.
        let restored = restored_note(&bounds.instance, bounds.next, &self.earlier_restores);
        stream.save_note(RESTORED_NOTE, restored.as_bytes()).map_err(failed)?;
        if options.stops(&definition) {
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
