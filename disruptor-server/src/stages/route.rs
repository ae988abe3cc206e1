//! Publishes events to other pipelines of the server.

use std::collections::BTreeMap;
use std::sync::Arc;

use disruptor_api::{RouteStage, Secret};
use disruptor_engine::{Event, Sequence, Stream};

use super::deliveries::Deliveries;
use super::handler::{Failure, Handler, Recipe, Taken};
use super::view::{Passage, PureStage, View};
use super::{Check, Context, Kind, MAX_BATCH_BYTES, pointer};
use crate::auth::digest;

/// The maximum number of events in a batch.
const MAX_BATCH_EVENTS: usize = 1_024;

/// Chooses the pipeline for each event.
#[derive(Clone, Debug)]
struct Router {
    /// The filters `when` and `by`, in that order. The result of `by` is looked up in `cases`. If the
    /// definition omits a filter, its view is empty.
    views: [View; 2],
    cases: BTreeMap<String, String>,
    otherwise: Option<String>,
}

impl<'a> Kind<'a> for &'a RouteStage {
    fn name(&self) -> &'static str {
        "route"
    }

    fn check(&self, check: &mut Check<'_>) {
        for (pointer, text, is_map) in [("/when", &self.when, false), ("/by", &self.by, true)] {
            if let Some(text) = text {
                check.filter(pointer, text, is_map);
            }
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
        let view = |text: &Option<String>, is_map| {
            let compiled = PureStage::compile(context.name, text.as_ref()?, is_map);
            Some(View::new(vec![compiled.expect("the filter was checked")]))
        };
        let views = [view(&self.when, false), view(&self.by, true)].map(Option::unwrap_or_default);
        let router = Router { views, cases: self.cases.clone(), otherwise: self.to.clone() };
        let (neighbours, source) = (Arc::clone(&context.environment.neighbours), context.source());
        // The stage's name may be too long for a note.
        let (stream, note) =
            (context.stream.clone(), format!("route-{}", &digest(context.name.as_bytes())[..32]));
        Recipe::new(move || {
            let ahead = Ahead::load(stream.clone(), note.clone())?;
            let mut deliveries = Deliveries::new(Arc::clone(&neighbours), source.clone());
            deliveries.resume(&ahead.delivered);
            Ok(Route { router: router.clone(), deliveries, ahead, taken: -1, finished: -1 })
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

/// Returns whether a filter of a router has passed the event.
fn passes(key: &str, view: &mut View, event: &Event<'_>) -> Result<bool, Unrouted> {
    match view.pass(event) {
        Passage::Passed => Ok(true),
        Passage::Stopped(_) => Ok(false),
        Passage::Failed(_, reason) | Passage::TooLarge(_, reason) => {
            Err(Unrouted::Failed(format!("`{key}`: {reason}")))
        }
        Passage::Interrupted => Err(Unrouted::Interrupted),
    }
}

impl Router {
    fn choose(&mut self, event: &Event<'_>) -> Result<&str, Unrouted> {
        let [when, by] = &mut self.views;
        if !passes("when", when, event)? {
            return Err(Unrouted::Unmatched);
        }
        let mut found = None;
        if !by.is_empty() && passes("by", by, event)? {
            let value = by.see(*event);
            // A string is looked up without its quotes.
            found = match serde_json::from_slice::<String>(value.payload()) {
                Ok(text) => self.cases.get(&text),
                Err(_) => str::from_utf8(value.payload()).ok().and_then(|text| self.cases.get(text)),
            };
            by.free_large_result();
        }
        found.or(self.otherwise.as_ref()).map(String::as_str).ok_or(Unrouted::Unmatched)
    }
}

/// What some targets have got of a batch that another target holds up. That can take so long that they forget
/// the ids, so a note of the stage's stream has it until the stored position has passed these events.
struct Ahead {
    stream: Stream,
    note: String,
    /// The last event of each target, which is also the note's JSON.
    delivered: BTreeMap<String, Sequence>,
}

impl Ahead {
    fn load(stream: Stream, note: String) -> Result<Self, Failure> {
        let failed =
            |error: &dyn std::fmt::Display| Failure::Wait(format!("cannot read what was routed: {error}"));
        let delivered = match stream.note(&note).map_err(|error| failed(&error))? {
            Some(text) => serde_json::from_slice(&text).map_err(|error| failed(&error))?,
            None => BTreeMap::new(),
        };
        Ok(Self { stream, note, delivered })
    }

    /// After a failure, the next call tries again.
    fn save(&mut self, delivered: BTreeMap<String, Sequence>) {
        let text = serde_json::to_vec(&delivered).expect("it has only texts as keys");
        if delivered != self.delivered && self.stream.save_note(&self.note, &text).is_ok() {
            self.delivered = delivered;
        }
    }
}

struct Route {
    router: Router,
    deliveries: Deliveries,
    ahead: Ahead,
    /// The last event of the open batch, and of the last one that has finished.
    taken: Sequence,
    finished: Sequence,
}

impl Handler for Route {
    fn batch(&self) -> usize {
        MAX_BATCH_EVENTS
    }

    fn is_full(&self) -> bool {
        self.deliveries.size() >= MAX_BATCH_BYTES
    }

    fn begin(&mut self) {
        self.deliveries.clear();
    }

    fn views(&mut self) -> &mut [View] {
        &mut self.router.views
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        match self.router.choose(event) {
            Ok(target) if self.deliveries.has_delivered(target, event.sequence) => {}
            Ok(target) => self.deliveries.add(target, event, None),
            Err(Unrouted::Unmatched) => {}
            Err(Unrouted::Interrupted) => return Ok(Taken::Deferred),
            Err(Unrouted::Failed(reason)) => return Err(Failure::Event(reason)),
        }
        self.taken = event.sequence;
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        let sent = self.deliveries.send();
        match sent {
            Ok(()) => self.finished = self.taken,
            Err(_) => {
                let mut delivered = self.deliveries.delivered();
                delivered.retain(|_, sequence| *sequence > self.finished);
                if !delivered.is_empty() {
                    self.ahead.save(delivered);
                }
            }
        }
        sent
    }

    fn must_store(&self) -> bool {
        self.deliveries.must_store()
    }

    fn stored(&mut self) {
        self.deliveries.stored();
        if self.ahead.delivered.values().max().is_some_and(|last| *last <= self.finished) {
            self.ahead.save(BTreeMap::new());
        }
    }
}
