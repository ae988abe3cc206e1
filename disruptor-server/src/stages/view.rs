//! Applies the filters and maps of a pipeline to an event.

use std::mem;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use disruptor_api::Problem;
use disruptor_engine::{ConsumeError, Consumer, Event, Sequence};
use disruptor_filter::{CompileError, Metadata, Program};

/// A filter or a map.
#[derive(Clone, Debug)]
pub(crate) struct PureStage {
    name: String,
    program: Arc<Program>,
    pub(crate) is_map: bool,
}

impl PureStage {
    pub(super) fn compile(name: &str, text: &str, is_map: bool) -> Result<Self, Vec<Problem>> {
        let problem = |CompileError { message, help, offset, .. }| {
            help.into_iter().fold(Problem::new(message).offset(offset), Problem::help)
        };
        let program =
            Program::compile(text).map_err(|errors| Vec::from_iter(errors.into_iter().map(problem)))?;
        Ok(Self { name: name.to_owned(), program: Arc::new(program), is_map })
    }

    fn metadata<'e>(&self, event: &'e Event<'_>) -> Metadata<'e> {
        let mut metadata = Metadata::default();
        if self.program.uses_metadata() {
            metadata.sequence = event.sequence;
            metadata.time = event.time().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            (metadata.key, metadata.kind, metadata.id) = (event.key(), event.kind(), event.id());
        }
        metadata
    }
}

/// What happened to an event on its way through the stages of a [`View`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Passage {
    /// The event passed all stages.
    Passed,
    /// The stage with this index filtered the event out.
    Stopped(usize),
    /// The stage with this index failed on the event.
    Failed(usize, String),
}

/// Filters and maps in their order.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    stages: Vec<PureStage>,
    has_maps: bool,
    /// The data of the last event, if a map has changed it.
    data: String,
    /// The output buffer for a map whose input is `data`.
    spare: String,
}

impl View {
    pub(crate) fn new(stages: Vec<PureStage>) -> Self {
        Self { has_maps: stages.iter().any(|stage| stage.is_map), stages, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    /// Returns the name of the stage with this index.
    pub(crate) fn name(&self, index: usize) -> &str {
        &self.stages[index].name
    }

    /// Runs an event through all stages. [`see`](Self::see) then returns the event as downstream stages see
    /// it.
    pub(crate) fn pass(&mut self, event: &Event<'_>) -> Passage {
        // Each stage reads the JSON that the last map wrote, exactly as the stage's own thread did.
        let mut is_mapped = false;
        for (index, stage) in self.stages.iter().enumerate() {
            let data = if is_mapped { self.data.as_bytes() } else { event.payload() };
            let (program, metadata) = (&stage.program, &stage.metadata(event));
            let passes = if stage.is_map {
                program.map(data, metadata, &mut self.spare)
            } else {
                program.passes(data, metadata)
            };
            match passes {
                Ok(true) if stage.is_map => {
                    mem::swap(&mut self.data, &mut self.spare);
                    is_mapped = true;
                }
                Ok(true) => {}
                Ok(false) => return Passage::Stopped(index),
                Err(error) => return Passage::Failed(index, error.to_string()),
            }
        }
        Passage::Passed
    }

    /// Returns the event that has just passed, with its data replaced by the output of the maps.
    pub(crate) fn see<'a>(&'a self, event: Event<'a>) -> Event<'a> {
        if self.has_maps { event.with_payload(self.data.as_bytes()) } else { event }
    }
}

/// Reads a pipeline's events as they appear downstream of a stage.
#[derive(Debug)]
pub struct Reader {
    consumer: Consumer,
    view: View,
    hides_service_entries: bool,
}

impl Reader {
    pub(crate) fn new(consumer: Consumer, view: View) -> Self {
        Self { consumer, view, hides_service_entries: false }
    }

    /// Chooses whether to omit the entries that a service writes to its own log, such as timer ticks.
    pub(crate) fn without_service_entries(self, hides_service_entries: bool) -> Self {
        Self { hides_service_entries, ..self }
    }

    /// Whether [`try_next`](Self::try_next) applies filters or maps, which may take a while.
    #[must_use]
    pub fn has_filters(&self) -> bool {
        !self.view.is_empty()
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.consumer.next_sequence()
    }

    /// Returns the size of the reader's buffers.
    pub(crate) fn held_bytes(&self) -> usize {
        self.consumer.held_bytes() + self.view.data.capacity() + self.view.spare.capacity()
    }

    /// Frees the reader's buffers. With `repeats`, the reader then receives its last event again.
    pub(crate) fn release_memory(&mut self, repeats: bool) {
        (self.view.data, self.view.spare) = Default::default();
        if repeats { self.consumer.release_and_repeat() } else { self.consumer.release_memory() }
    }

    /// As [`Consumer::wait_async`].
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub async fn wait_async(&mut self) -> Result<bool, ConsumeError> {
        self.consumer.wait_async().await
    }

    /// Returns the next event that has passed the stage, if one is available.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub fn try_next(&mut self) -> Result<Option<Event<'_>>, ConsumeError> {
        if self.view.is_empty() && !self.hides_service_entries {
            return self.consumer.try_next();
        }
        loop {
            let Some(event) = self.consumer.try_next()? else { return Ok(None) };
            if self.hides_service_entries && disruptor_service::is_internal(&event) {
                continue;
            }
            if self.view.pass(&event) == Passage::Passed {
                break;
            }
        }
        Ok(Some(self.view.see(self.consumer.current()?)))
    }
}
