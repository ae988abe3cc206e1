//! What the filters and maps of a pipeline make of an event.

use std::sync::Arc;

use disruptor_api::Problem;
use disruptor_engine::{ConsumeError, Consumer, Event, Sequence};
use jaq_json::Val;
use serde::de::IgnoredAny;

use crate::pipeline::jq::{Program, is_deep, parse, with_room, write};
use crate::pipeline::simple::Simple;

/// A filter or a map.
#[derive(Clone, Debug)]
pub(crate) struct PureStage {
    name: String,
    program: Arc<Program>,
    pub(crate) is_map: bool,
    /// A quicker form of a filter, if it has one.
    simple: Option<Arc<Simple>>,
}

impl PureStage {
    pub(super) fn compile(name: &str, text: &str, is_map: bool) -> Result<Self, Vec<Problem>> {
        let program = Arc::new(Program::compile(text)?);
        let simple = if is_map { None } else { Simple::read(text).map(Arc::new) };
        Ok(Self { name: name.to_owned(), program, is_map, simple })
    }

    /// Returns the data as later stages get it, or `None` if the event doesn't pass.
    fn apply(&self, event: &Event<'_>, data: Val) -> Result<Option<Val>, String> {
        // A map changes its input in place if nobody else has it.
        let kept = if self.is_map { Val::Null } else { data.clone() };
        let mut results = self.program.run(event, data);
        let Some(result) = results.next().transpose()? else { return Ok(None) };
        if !self.is_map {
            return Ok((!matches!(result, Val::Null | Val::Bool(false))).then_some(kept));
        }
        match results.next() {
            None => Ok(Some(result)),
            Some(_) => Err("the map has several results for one event; put them in brackets".to_owned()),
        }
    }
}

/// What happened to an event on its way through the stages of a [`View`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Passage {
    /// It has passed all of them.
    Passed,
    /// The stage with this index didn't let it pass.
    Stopped(usize),
    /// The stage with this index can't handle it.
    Failed(usize, String),
}

/// Filters and maps in their order.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    stages: Vec<PureStage>,
    has_maps: bool,
    /// The data of the last event, if a map has changed it.
    data: Vec<u8>,
}

impl View {
    pub(crate) fn new(stages: Vec<PureStage>) -> Self {
        Self { has_maps: stages.iter().any(|stage| stage.is_map), stages, data: Vec::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    /// Returns the name of the stage with this index.
    pub(crate) fn name(&self, index: usize) -> &str {
        &self.stages[index].name
    }

    /// Sends an event through all stages. [`see`](Self::see) then returns it as it is behind them.
    pub(crate) fn pass(&mut self, event: &Event<'_>) -> Passage {
        if self.stages.is_empty() {
            return Passage::Passed;
        }
        if let Some(passage) = self.pass_quickly(event.payload()) {
            return passage;
        }
        if self.stages.iter().any(|stage| stage.program.is_deep()) || is_deep(event.payload()) {
            with_room(|| self.pass_slowly(event))
        } else {
            self.pass_slowly(event)
        }
    }

    fn pass_slowly(&mut self, event: &Event<'_>) -> Passage {
        let mut data = match parse(event.payload()) {
            Ok(data) => data,
            Err(error) => return Passage::Failed(0, error),
        };
        for (index, stage) in self.stages.iter().enumerate() {
            match stage.apply(event, data) {
                Ok(Some(next)) => data = next,
                Ok(None) => return Passage::Stopped(index),
                Err(error) => return Passage::Failed(index, error),
            }
        }
        if self.has_maps {
            write(&data, &mut self.data);
        }
        Passage::Passed
    }

    /// Does the same if all stages are simple filters, and if these can decide.
    fn pass_quickly(&self, data: &[u8]) -> Option<Passage> {
        for (index, stage) in self.stages.iter().enumerate() {
            if !stage.simple.as_ref()?.passes(data)? {
                return Some(Passage::Stopped(index));
            }
        }
        Some(Passage::Passed)
    }

    /// Whether the data that a map has written is JSON. jq also knows values that JSON doesn't have.
    pub(crate) fn is_json(&self) -> bool {
        !self.has_maps || serde_json::from_slice::<IgnoredAny>(&self.data).is_ok()
    }

    /// Returns the event that has just passed, with the data that the maps have given it.
    pub(crate) fn see<'a>(&'a self, event: Event<'a>) -> Event<'a> {
        if self.has_maps { event.with_payload(&self.data) } else { event }
    }
}

/// Reads a pipeline's events as they are behind a stage.
#[derive(Debug)]
pub struct Reader {
    consumer: Consumer,
    view: View,
}

impl Reader {
    pub(crate) fn new(consumer: Consumer, view: View) -> Self {
        Self { consumer, view }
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

    /// As [`Consumer::wait_async`].
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub async fn wait_async(&mut self) -> Result<bool, ConsumeError> {
        self.consumer.wait_async().await
    }

    /// Returns the next event that has passed the stage, if it is there already.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub fn try_next(&mut self) -> Result<Option<Event<'_>>, ConsumeError> {
        if self.view.is_empty() {
            return self.consumer.try_next();
        }
        loop {
            let Some(event) = self.consumer.try_next()? else { return Ok(None) };
            if self.view.pass(&event) == Passage::Passed {
                break;
            }
        }
        Ok(Some(self.view.see(self.consumer.current()?)))
    }
}
