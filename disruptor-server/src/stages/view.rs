//! Applies the filters and maps of a pipeline to an event.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use disruptor_api::Problem;
use disruptor_cluster::unblock;
use disruptor_engine::memory::{Account, Reservation, Use};
use disruptor_engine::{Consumer, Event};
use disruptor_filter::{Allowance, CompileError, ErrorKind, Metadata, Program, StopCheck};

use super::verdicts::{PassedAll, Verdicts};

/// The memory that a filter may use without a reservation. Ordinary events need much less, so they never take
/// the budget's lock.
const UNRESERVED_BYTES: usize = 256 << 10;

/// If a filter needs more memory, its grant is multiplied by this factor, and the filter runs again.
const GRANT_FACTOR: usize = 8;

/// For events up to this size, a filter can always get its full memory limit, no matter how small the
/// server's budget is.
const USUAL_EVENT_BYTES: usize = 1 << 20;

/// How often a thread that waits for memory checks whether it must stop.
pub(crate) const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A filter or a map.
#[derive(Clone, Debug)]
pub(crate) struct PureStage {
    name: String,
    program: Arc<Program>,
    pub(crate) is_map: bool,
    verdicts: Option<Arc<Verdicts>>,
}

impl PureStage {
    pub(super) fn compile(name: &str, text: &str, is_map: bool) -> Result<Self, Vec<Problem>> {
        let problem = |CompileError { message, help, offset, .. }| {
            let problem = Problem::new(message).offset(offset);
            match help {
                Some(help) => problem.help(help),
                None => problem,
            }
        };
        let program =
            Program::compile(text).map_err(|errors| Vec::from_iter(errors.into_iter().map(problem)))?;
        Ok(Self { name: name.to_owned(), program: Arc::new(program), is_map, verdicts: None })
    }

    /// Returns a copy whose clones tell each other which events have passed it. They must all get the events
    /// of one open stream.
    pub(crate) fn sharing_verdicts(&self) -> Self {
        Self { verdicts: (!self.is_map).then(Arc::default), ..self.clone() }
    }

    #[inline]
    fn passes(
        &self,
        event: &Event<'_>,
        data: &[u8],
        allowance: &mut Allowance,
    ) -> Result<bool, disruptor_filter::Error> {
        if let Some(passes) = self.verdicts.as_ref().and_then(|verdicts| verdicts.get(event.sequence)) {
            return Ok(passes);
        }
        let passes = self.program.passes_within(data, &self.metadata(event), allowance)?;
        self.verdicts.iter().for_each(|verdicts| verdicts.record(event.sequence, passes));
        Ok(passes)
    }

    /// Returns the event's metadata for this stage's program. If the program uses no metadata, the result is
    /// left empty.
    fn metadata<'e>(&self, event: &'e Event<'_>) -> Metadata<'e> {
        let mut metadata = Metadata::default();
        if self.program.uses_metadata() {
            metadata.sequence = event.sequence;
            metadata.time = event.time().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            metadata.key = event.key();
            metadata.kind = event.kind();
            metadata.id = event.id();
        }
        metadata
    }
}

/// What happened to an event in the stages of a [`View`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Passage {
    /// The event passed all stages.
    Passed,
    /// The stage with this index filtered the event out.
    Dropped(usize),
    /// The stage with this index failed on the event.
    Failed(usize, String),
    /// The stage with this index needs more memory than this server's budget allows. Unlike the other
    /// results, this result may differ on another server.
    TooLarge(usize, String),
    /// The view's stop check ended the evaluation, so the event is undecided.
    Interrupted,
}

impl Passage {
    /// Returns what an error of the stage with this index means for the event.
    fn of_error(index: usize, error: &disruptor_filter::Error) -> Self {
        match error.kind() {
            ErrorKind::Stopped => Self::Interrupted,
            // `try_pass` reruns the stage with more and more memory. Users see this text only if even the
            // largest amount was too little.
            ErrorKind::NeedsMemory => {
                let help = "the most that this server allows a filter; raise `server.memory`";
                Self::TooLarge(index, format!("{error}, {help}"))
            }
            _ => Self::Failed(index, error.to_string()),
        }
    }
}

/// Sets its flag when it is dropped, to stop an evaluation on another thread.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        // Relaxed: the flag guards no other data.
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Filters and maps in their order, such as those upstream of a stage or a reader.
#[derive(Debug)]
pub(crate) struct View {
    stages: Vec<PureStage>,
    has_maps: bool,
    passed_all: PassedAll,
    /// The data of the last event, if a map has changed it.
    mapped_data: String,
    /// The output buffer for a map whose input is `mapped_data`.
    output_buffer: String,
    allowance: Allowance,
    /// The size of the event as it was published, if the view gets the output of upstream maps.
    published_bytes: Option<usize>,
    /// Held only while a filter runs. A view never waits while it holds memory, so views can't deadlock.
    memory: Reservation,
    /// The grant that the current event is waiting for.
    awaited_grant: Option<usize>,
}

/// A clone has the same stages, but no account and no stop check.
impl Clone for View {
    fn clone(&self) -> Self {
        let clone = Self::new(self.stages.clone());
        if self.allowance.is_strict { clone.strict() } else { clone }
    }
}

impl Default for View {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl View {
    pub(crate) fn new(stages: Vec<PureStage>) -> Self {
        Self {
            has_maps: stages.iter().any(|stage| stage.is_map),
            stages,
            passed_all: PassedAll::default(),
            mapped_data: String::new(),
            output_buffer: String::new(),
            allowance: Allowance::new(0),
            published_bytes: None,
            memory: Account::default().empty(Use::Filters),
            awaited_grant: None,
        }
    }

    /// Makes the view fail on an event for which it compares a string with a number. Only the view that
    /// decides an event does that. Those that repeat a decision must keep the results of stored events.
    pub(crate) fn strict(mut self) -> Self {
        self.allowance.is_strict = true;
        self
    }

    /// Returns a view of those of the named stages that are among `filters_and_maps`.
    pub(crate) fn of<'a>(
        filters_and_maps: &BTreeMap<String, PureStage>,
        names: impl Iterator<Item = &'a str>,
    ) -> Self {
        Self::new(names.filter_map(|name| filters_and_maps.get(name).cloned()).collect())
    }

    /// Counts the memory of the filters against an account.
    pub(crate) fn charge_to(&mut self, account: &Account) {
        self.memory = account.empty(Use::Filters);
    }

    /// Once `check` returns true, the view aborts any long evaluation and stops waiting for memory.
    pub(crate) fn stop_when(&mut self, check: StopCheck) {
        self.allowance.stop = Some(check);
    }

    /// Tells the view the size that its next event had when it was published, before upstream maps changed
    /// it. A filter's limits follow from that size, so that they are the same wherever the filter runs.
    pub(crate) fn set_published_bytes(&mut self, bytes: usize) {
        self.published_bytes = Some(bytes);
    }

    pub(crate) fn has_maps(&self) -> bool {
        self.has_maps
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    /// Returns the name of the stage with this index.
    pub(crate) fn name(&self, index: usize) -> &str {
        &self.stages[index].name
    }

    /// Runs an event through all stages, and blocks if they must wait for memory. Afterwards,
    /// [`mapped`](Self::mapped) returns the event as downstream stages see it.
    #[inline]
    pub(crate) fn pass(&mut self, event: &Event<'_>) -> Passage {
        let verdicts = self.stages.iter().map(|stage| stage.verdicts.as_deref());
        if self.stages.is_empty() || self.passed_all.has(event.sequence, verdicts) {
            return Passage::Passed;
        }
        loop {
            if let Some(passage) = self.try_pass(event) {
                return passage;
            }
            if !self.wait_for_grant() {
                return Passage::Interrupted;
            }
        }
    }

    /// Runs an event through all stages. If a filter runs out of its grant, the memory that it may use in one
    /// attempt, this reruns the event with a larger grant.
    ///
    /// Returns `None` if the server's budget has no room for a grant. The caller then calls
    /// [`wait_for_grant`](Self::wait_for_grant), and tries the same event again.
    pub(crate) fn try_pass(&mut self, event: &Event<'_>) -> Option<Passage> {
        self.allowance.event_bytes = self.published_bytes.unwrap_or(event.payload().len());
        // Begin with a multiple of the event's size, because a large event usually needs more memory. But if
        // the previous call returned `None`, go on with the grant that it was waiting for.
        let first_guess = event.payload().len() * GRANT_FACTOR;
        let mut wanted = self.awaited_grant.take().unwrap_or(first_guess);
        loop {
            let grant = self.try_grant(wanted)?;
            let passage = self.apply_with_grant(event, grant);
            let may_retry_with_more = matches!(passage, Passage::TooLarge(..)) && grant < self.max_grant();
            if !may_retry_with_more {
                return Some(passage);
            }
            wanted = self.allowance.granted_bytes * GRANT_FACTOR;
        }
    }

    /// Returns how many bytes a filter may use, which is `wanted` or less. A large amount is reserved from
    /// the server's memory budget. Returns `None` if the budget has no room.
    #[inline]
    fn try_grant(&mut self, wanted: usize) -> Option<usize> {
        if wanted <= UNRESERVED_BYTES {
            return Some(wanted);
        }
        let grant = wanted.min(self.max_grant());
        if !self.memory.try_resize(grant) {
            self.awaited_grant = Some(grant);
            return None;
        }
        Some(grant)
    }

    /// Runs an event through all stages once, and then gives the reserved memory back. A filter may use
    /// `grant` bytes, and always at least the `UNRESERVED_BYTES` that need no reservation.
    fn apply_with_grant(&mut self, event: &Event<'_>, grant: usize) -> Passage {
        self.allowance.granted_bytes = grant.max(UNRESERVED_BYTES);
        let passage = self.apply(event);
        // If the event hasn't passed, nobody will read the maps' output, so free any large buffers.
        if passage != Passage::Passed {
            self.free_large_result();
        }
        self.memory.resize(0);
        passage
    }

    /// Returns the most memory that a filter may get for the current event: the limit in `self.allowance`,
    /// which grows with the event's size, but normally at most half of the server's memory budget.
    fn max_grant(&self) -> usize {
        // `share(Use::Filters)` is a quarter of the budget.
        let half_of_budget = self.memory.account().share(Use::Filters).saturating_mul(2);
        let usual_limit = Allowance::new(USUAL_EVENT_BYTES).max_memory_bytes();
        // However small the budget is, an event of up to `USUAL_EVENT_BYTES` gets its full limit.
        let cap = half_of_budget.max(usual_limit);
        self.allowance.max_memory_bytes().min(cap)
    }

    /// Blocks until `awaited_grant` bytes, if that is set, are reserved from the server's memory budget.
    /// Returns false if the view is told to stop first.
    pub(crate) fn wait_for_grant(&mut self) -> bool {
        let wanted = self.awaited_grant.unwrap_or(0);
        while !self.memory.resize_within(wanted, STOP_CHECK_INTERVAL) {
            if self.allowance.stop.as_ref().is_some_and(|must_stop| must_stop()) {
                self.awaited_grant = None;
                return false;
            }
        }
        true
    }

    /// Like [`wait_for_grant`](Self::wait_for_grant), for an async task.
    pub(crate) async fn wait_for_grant_async(&mut self) {
        self.memory.resize_async(self.awaited_grant.unwrap_or(0)).await;
    }

    /// Runs the consumer's current event through all stages without blocking the task's thread for long.
    /// Dropping the future stops the evaluation. Returns `None` if the event can't be read.
    pub(crate) async fn pass_async(mut self, mut consumer: Consumer) -> Option<(Self, Passage)> {
        // Try the filters on this thread first, with a stop check that always says "stop". A filter calls
        // that check only after it has run for a while. So most filters finish, and a slow one ends early
        // with `Interrupted`.
        self.stop_when(Arc::new(|| true));
        let first_try = self.try_pass(&consumer.current().ok()?);
        // Replace that check with one that says "stop" once this future has ended or is dropped.
        let stop = StopOnDrop(Arc::default());
        let is_dropped = Arc::clone(&stop.0);
        // Relaxed: the flag guards no other data.
        self.stop_when(Arc::new(move || is_dropped.load(Ordering::Relaxed)));
        if let Some(passage) = first_try
            && passage != Passage::Interrupted
        {
            return Some((self, passage));
        }
        // The filters take long, or must wait for memory. Rerun them on a blocking thread.
        loop {
            // `awaited_grant` is `None` if the filters are slow but don't lack memory. Reserve some memory
            // anyway, so that the memory budget also limits the number of blocking threads.
            self.awaited_grant.get_or_insert(UNRESERVED_BYTES * GRANT_FACTOR);
            self.wait_for_grant_async().await;
            let (passage, returned_view, returned_consumer) = unblock(move || {
                let passage = self.try_pass(&consumer.current().expect("it was decoded before"));
                (passage, self, consumer)
            })
            .await;
            self = returned_view;
            consumer = returned_consumer;
            // `None` means that the filters must wait for more memory, which the next round reserves.
            if let Some(passage) = passage {
                return Some((self, passage));
            }
        }
    }

    /// Runs an event through all stages once, within the memory that is granted now.
    fn apply(&mut self, event: &Event<'_>) -> Passage {
        // A map writes its output as JSON text, which the next filter or map parses again. A running pipeline
        // also passes JSON text between its stages' threads, so this view gets the same results as they do.
        let mut is_mapped = false;
        for (index, stage) in self.stages.iter().enumerate() {
            let data = if is_mapped { self.mapped_data.as_bytes() } else { event.payload() };
            let passes = if stage.is_map {
                stage.program.map_within(
                    data,
                    &stage.metadata(event),
                    &mut self.output_buffer,
                    &mut self.allowance,
                )
            } else {
                stage.passes(event, data, &mut self.allowance)
            };
            match passes {
                Ok(true) if stage.is_map => {
                    mem::swap(&mut self.mapped_data, &mut self.output_buffer);
                    is_mapped = true;
                }
                Ok(true) => {}
                Ok(false) => return Passage::Dropped(index),
                Err(error) => return Passage::of_error(index, &error),
            }
        }
        Passage::Passed
    }

    /// Returns the event that has just passed, with its data replaced by the output of the maps.
    pub(crate) fn mapped<'a>(&'a self, event: Event<'a>) -> Event<'a> {
        if self.has_maps { event.with_json(&self.mapped_data) } else { event }
    }

    /// Returns the size of the buffers for the output of the maps.
    pub(crate) fn result_bytes(&self) -> usize {
        self.mapped_data.capacity() + self.output_buffer.capacity()
    }

    pub(crate) fn free_result(&mut self) {
        self.mapped_data = String::new();
        self.output_buffer = String::new();
    }

    /// Frees the output of the maps if it is large. Call this once the event has been used.
    #[inline]
    pub(crate) fn free_large_result(&mut self) {
        if self.result_bytes() > UNRESERVED_BYTES {
            self.free_result();
        }
    }
}

#[cfg(test)]
mod tests {
    use disruptor_engine::memory::Budget;
    use disruptor_engine::{Start, Stream};

    use super::*;

    fn with_event(data: &str, test: impl FnOnce(&Event<'_>)) {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path()).expect("opened");
        stream.publisher().publish(data).expect("published").wait().expect("committed");
        test(&stream.consumer(Start::First).next().expect("readable").expect("an event"));
    }

    fn view(filter: &str, budget: &Budget) -> View {
        let mut view = View::new(vec![PureStage::compile("a", filter, true).expect("valid")]);
        view.charge_to(&budget.account("orders"));
        view
    }

    #[test]
    fn a_greedy_filter_waits_for_the_budget_while_a_modest_filter_runs() {
        with_event("1000000", |event| {
            let budget = Budget::new(64 << 20);
            let other = budget.account("other").charge(Use::Filters, 16 << 20);
            assert_eq!(view(". + 1", &budget).try_pass(event), Some(Passage::Passed));
            let mut greedy = view("\"0\" * . | utf8bytelength", &budget);
            assert_eq!(greedy.try_pass(event), None);
            greedy.stop_when(Arc::new(|| true));
            assert_eq!(greedy.pass(event), Passage::Interrupted);
            drop(other);
            let _ = budget.take_peak_bytes();
            assert_eq!(greedy.pass(event), Passage::Passed);
            assert_eq!(greedy.mapped(*event).payload(), b"1000000");
            assert_eq!((budget.take_peak_bytes(), budget.usage().total_bytes()), (2 << 20, 0));
        });
    }

    #[test]
    fn a_large_event_gets_no_more_than_the_server_can_grant() {
        with_event("200000000", |event| {
            let mut view = view("\"0\" * .", &Budget::new(64 << 20));
            view.set_published_bytes(50 << 20);
            let Passage::TooLarge(0, reason) = view.pass(event) else { panic!("another result") };
            assert!(reason.contains("more than 96 MiB") && reason.contains("`server.memory`"), "{reason}");
        });
    }
}
