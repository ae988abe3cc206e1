//! Publishes events to other pipelines of the server.

use std::collections::BTreeMap;
use std::sync::Arc;

use disruptor_api::{RouteStage, Secret};
use disruptor_engine::{Event, Sequence};

use super::ahead::Ahead;
use super::deliveries::Deliveries;
use super::handler::{Failure, Handler, NO_EVENT, Recipe, Taken};
use super::view::{Passage, PureStage, View};
use super::{Check, Context, Kind, MAX_BATCH_BYTES, pointer};

/// The maximum number of events in a batch.
const MAX_BATCH_EVENTS: usize = 1_024;

/// The values of the parameter `is_map`. `when` is a filter, which only passes or stops an event. `by` is a
/// map, which computes a value.
const AS_FILTER: bool = false;
const AS_MAP: bool = true;

/// Chooses the pipeline for each event.
#[derive(Clone, Debug)]
struct Router {
    /// The filters `when` and `by`, in that order. `when` selects the events to route, and the result of `by`
    /// is looked up in `cases`. If the definition omits a filter, its view is empty.
    views: [View; 2],
    cases: BTreeMap<String, String>,
    otherwise: Option<String>,
}

impl<'a> Kind<'a> for &'a RouteStage {
    fn name(&self) -> &'static str {
        "route"
    }

    fn selectors(&self) -> Option<[&'a Option<String>; 2]> {
        Some([&self.when, &self.by])
    }

    fn check(&self, check: &mut Check<'_>) {
        if let Some(when) = &self.when {
            check.compile_jq("/when", when, AS_FILTER);
        }
        if let Some(by) = &self.by {
            check.compile_jq("/by", by, AS_MAP);
        }
        if self.by.is_some() && self.cases.is_empty() {
            let help = "add the pipeline for each value, as in `cases: {eu: orders-eu}`";
            check.error("/by", "`by` needs `cases`", help);
        } else if self.by.is_none() && !self.cases.is_empty() {
            check.error("/cases", "`cases` needs `by`", "add the field to route by, as in `by: .region`");
        } else if self.cases.is_empty() && self.to.is_none() {
            check.error("", "the target is missing", "add a pipeline of this server, as in `to: large`");
        }
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let when = compile_view(context.name, self.when.as_deref(), AS_FILTER);
        let by = compile_view(context.name, self.by.as_deref(), AS_MAP);
        let router = Router { views: [when, by], cases: self.cases.clone(), otherwise: self.to.clone() };
        let neighbours = Arc::clone(&context.environment.neighbours);
        let source = context.source();
        let stream = context.stream.clone();
        let name = context.name.to_owned();
        Recipe::new(move || {
            let saved_deliveries = Ahead::load(stream.clone(), &name)?;
            let deliveries = Deliveries::new(Arc::clone(&neighbours), source.clone());
            Ok(Route {
                router: router.clone(),
                deliveries,
                saved_deliveries,
                last_taken: NO_EVENT,
                last_finished: NO_EVENT,
            })
        })
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        Vec::new()
    }

    fn uses_host(&self) -> bool {
        false
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        let cases = self.cases.iter().map(|(value, to)| (pointer("cases", value), to.as_str()));
        self.to.iter().map(|to| ("/to".to_owned(), to.as_str())).chain(cases).collect()
    }
}

/// Why a router has chosen no pipeline.
enum Unrouted {
    Unmatched,
    Interrupted,
    Failed(String),
}

/// Runs a filter or map of a router, and returns whether the event has passed. `key` names it in an error.
fn run_jq(key: &str, view: &mut View, event: &Event<'_>) -> Result<bool, Unrouted> {
    match view.pass(event) {
        Passage::Passed => Ok(true),
        Passage::Dropped(_) => Ok(false),
        Passage::Failed(_, reason) | Passage::TooLarge(_, reason) => {
            Err(Unrouted::Failed(format!("`{key}`: {reason}")))
        }
        Passage::Interrupted => Err(Unrouted::Interrupted),
    }
}

/// Compiles a filter of the stage with this name. Returns an empty view if the definition omits the filter.
fn compile_view(name: &str, filter: Option<&str>, is_map: bool) -> View {
    let Some(filter) = filter else { return View::default() };
    View::new(vec![PureStage::compile(name, filter, is_map).expect("the filter was checked")]).strict()
}

impl Router {
    /// Returns the pipeline to which an event is routed, or `Unmatched` if there is none.
    fn choose(&mut self, event: &Event<'_>) -> Result<&str, Unrouted> {
        let [when, by] = &mut self.views;
        if !run_jq("when", when, event)? {
            return Err(Unrouted::Unmatched);
        }
        if !by.is_empty() && run_jq("by", by, event)? {
            let case = find_case(&self.cases, by.mapped(*event).payload());
            by.free_large_result();
            if let Some(target) = case {
                return Ok(target);
            }
        }
        self.otherwise.as_deref().ok_or(Unrouted::Unmatched)
    }
}

/// Returns the pipeline for the JSON value that `by` has computed. A string is looked up without its quotes.
fn find_case<'a>(cases: &'a BTreeMap<String, String>, value: &[u8]) -> Option<&'a str> {
    let target = match serde_json::from_slice::<String>(value) {
        Ok(text) => cases.get(&text),
        Err(_) => cases.get(str::from_utf8(value).ok()?),
    };
    target.map(String::as_str)
}

struct Route {
    router: Router,
    deliveries: Deliveries,
    /// A durable list of the events that some targets have already got from a batch that has failed.
    saved_deliveries: Ahead,
    /// The last event of the open batch.
    last_taken: Sequence,
    /// The last event of the last batch that all targets have got.
    last_finished: Sequence,
}

impl Handler for Route {
    fn batch(&self) -> usize {
        MAX_BATCH_EVENTS
    }

    fn is_full(&self) -> bool {
        self.deliveries.pending_bytes() >= MAX_BATCH_BYTES
    }

    fn begin(&mut self) {
        self.deliveries.clear();
    }

    fn own_filters(&mut self) -> &mut [View] {
        &mut self.router.views
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        match self.router.choose(event) {
            Ok(target) => {
                // If one target fails, the whole batch is retried, so this target may already have the event.
                // `deliveries` is only in memory, whereas `saved_deliveries` survives a restart.
                let is_delivered = self.deliveries.has_delivered(target, event.sequence)
                    || self.saved_deliveries.has(target, || self.deliveries.id_of(event));
                if !is_delivered {
                    self.deliveries.add(target, event, event.payload());
                }
            }
            // The event goes to no other pipeline, but the downstream stages still get it.
            Err(Unrouted::Unmatched) => {}
            Err(Unrouted::Interrupted) => return Ok(Taken::Deferred),
            Err(Unrouted::Failed(reason)) => return Err(Failure::Event(reason)),
        }
        self.last_taken = event.sequence;
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        let sent = self.deliveries.send();
        match sent {
            Ok(()) => self.last_finished = self.last_taken,
            // One target has failed, but others may have got their events. Save those deliveries, so that
            // they aren't repeated after a restart.
            Err(_) => self.saved_deliveries.add(self.deliveries.partial_deliveries(), self.last_taken),
        }
        sent
    }

    fn must_store(&self) -> bool {
        self.deliveries.must_store()
    }

    fn stored(&mut self) {
        self.deliveries.note_position_stored();
        // A restart won't repeat the finished batches now that the position is stored.
        self.saved_deliveries.forget_up_to(self.last_finished);
    }
}
