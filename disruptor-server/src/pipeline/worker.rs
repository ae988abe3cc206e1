//! Runs a stage as a task of the engine's supervisor. The task applies the upstream filters and maps, and
//! then calls the stage's handler.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disruptor_engine::supervise::{Backoff, Plan, Progress, Retry, Supervisor, Task};
use disruptor_engine::{BoxError, Consumer, Event, Outcome, Sequence};
use tracing::Span;

use crate::stages::handler::{Failure, Handler, Recipe, Taken};
use crate::stages::view::{Passage, View};

/// The delay before the first retry.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

const STARTED: &str = "the supervisor starts a task before it uses it";

pub(super) struct Worker {
    name: String,
    recipe: Recipe,
    handler: Option<Box<dyn Handler>>,
    /// The filters and maps upstream of this stage.
    view: View,
    progress: Arc<Progress>,
    /// When the first event of the batch was published, and how many events the batch has.
    batch: Option<(SystemTime, u64)>,
    /// The spans of the batch's events, if tracing is enabled.
    spans: Vec<Span>,
}

impl Worker {
    pub(super) fn supervised(
        name: &str,
        recipe: Recipe,
        view: View,
        consumer: Consumer,
        progress: &Arc<Progress>,
    ) -> Supervisor<Self> {
        let retry = Retry::new(recipe.attempts, Backoff::new(FIRST_BACKOFF, recipe.longest_pause));
        let worker = Self {
            name: name.to_owned(),
            recipe,
            handler: None,
            view,
            progress: Arc::clone(progress),
            batch: None,
            spans: Vec::new(),
        };
        Supervisor::new(worker, consumer, retry, Arc::clone(progress))
    }

    /// Returns the failure for an event that passed an upstream stage before that stage's definition changed.
    fn upstream_failure(&self, event: &Event<'_>, stage: usize, reason: &str, is_replay: bool) -> Failure {
        let stage = self.view.name(stage);
        if is_replay {
            return Failure::Halt(format!(
                "event {} can't be replayed, because the current definition of `{stage}` fails on it: \
                 {reason}; change that definition, or rename `{}` to start over with an empty state",
                event.sequence, self.name
            ));
        }
        Failure::Event(format!(
            "the current definition of the upstream stage `{stage}` fails on it: {reason}"
        ))
    }
}

impl Task for Worker {
    fn start(&mut self, _: Sequence) -> Result<bool, Failure> {
        // Drop the old handler first, because it may hold resources that the new handler needs.
        self.handler = None;
        Ok(self.handler.insert((self.recipe.make)()?).has_state())
    }

    fn needs_restart(&self) -> bool {
        self.handler.is_none()
    }

    fn save(&self) -> Option<Vec<u8>> {
        self.handler.as_ref()?.save()
    }

    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.handler.as_mut().expect(STARTED).load(snapshot)
    }

    fn begin(&mut self) -> Result<Plan, Failure> {
        self.batch = None;
        self.spans.clear();
        let handler = self.handler.as_mut().expect(STARTED);
        let max_events = handler.batch();
        handler.begin();
        Ok(Plan::Batch(max_events))
    }

    fn take(&mut self, event: Event<'_>, is_replay: bool) -> Result<Taken, Failure> {
        if !is_replay {
            self.batch.get_or_insert_with(|| (event.time(), 0)).1 += 1;
        }
        match self.view.pass(&event) {
            Passage::Passed => {}
            Passage::Stopped(_) => return Ok(Taken::Skipped),
            Passage::Failed(stage, reason) => {
                return Err(self.upstream_failure(&event, stage, &reason, is_replay));
            }
        }
        let span = tracing::info_span!(
            "handle",
            stage = self.name,
            sequence = event.sequence,
            correlation = event.correlation(),
        );
        let handler = self.handler.as_mut().expect(STARTED);
        let taken = span.in_scope(|| handler.take(&self.view.see(event)));
        if taken.is_err() && handler.has_state() {
            // Discard the handler, because its state may be partially updated.
            self.handler = None;
        } else if !span.is_disabled() {
            self.spans.push(span);
        }
        taken
    }

    fn is_full(&self) -> bool {
        self.handler.as_ref().is_some_and(|handler| handler.is_full())
    }

    fn finish(&mut self) -> Result<Vec<(Sequence, Outcome)>, Failure> {
        let handler = self.handler.as_mut().expect(STARTED);
        let finished = handler.finish();
        // A span's end time is the last time it was exited. Most of the work for an event happens in
        // `finish`, so enter and exit each span once more.
        self.spans.drain(..).for_each(|span| span.in_scope(|| ()));
        finished?;
        if let Some((published, events)) = self.batch {
            // The clock may have been set back.
            self.progress.measure(published.elapsed().unwrap_or_default(), events);
        }
        Ok(handler.refused())
    }

    fn must_store(&self) -> bool {
        self.handler.as_ref().is_some_and(|handler| handler.must_store())
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.handler.as_mut().map_or(Ok(()), |handler| handler.sync())
    }

    fn stored(&mut self, _: Sequence) {
        self.handler.iter_mut().for_each(|handler| handler.stored());
    }
}
