//! The `filter` and `map` stages. A stage's thread evaluates each event, updates the counters, and detects
//! the events that fail. Downstream stages look up its verdicts. They apply maps again, and readers apply
//! both.

use disruptor_api::Secret;
use disruptor_engine::Event;

use super::handler::{Failure, Handler, Recipe, Taken};
use super::view::{Passage, View};
use super::{Check, Context, Kind};

/// The maximum number of events in a batch. Downstream stages wait for the whole batch.
const MAX_BATCH_EVENTS: usize = 64;

/// The definition of a `filter` or a `map`.
pub(super) struct Filter<'a> {
    pub(super) text: &'a str,
    pub(super) is_map: bool,
}

impl<'a> Kind<'a> for Filter<'a> {
    fn name(&self) -> &'static str {
        if self.is_map { "map" } else { "filter" }
    }

    fn stuck_help(&self) -> Option<&'static str> {
        Some("The filter is very slow on this event: simplify the filter.")
    }

    fn check(&self, check: &mut Check<'_>) {
        // Errors are reported at a JSON pointer. The empty one stands for the stage's whole definition.
        check.compiled = check.compile_jq("", self.text, self.is_map);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        // A `View` runs a list of filters and maps. Here the list has only this stage.
        let view = match context.compiled {
            Some(compiled) => View::new(vec![compiled.clone()]).strict(),
            None => View::default(),
        };
        Recipe::new(move || Ok(Pure { view: view.clone() }))
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        Vec::new()
    }

    fn uses_host(&self) -> bool {
        false
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }

    fn runs_in_dry_run(&self) -> bool {
        true
    }
}

/// The handler of a filter or a map.
struct Pure {
    /// A view that contains only this stage.
    view: View,
}

impl Handler for Pure {
    fn batch(&self) -> usize {
        MAX_BATCH_EVENTS
    }

    fn own_filters(&mut self) -> &mut [View] {
        std::slice::from_mut(&mut self.view)
    }

    fn copies_events(&self) -> bool {
        false
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        // Run the jq program. A map's output isn't needed here, because downstream stages and readers compute
        // it again.
        let passage = self.view.pass(event);
        self.view.free_large_result();
        match passage {
            Passage::Passed => Ok(Taken::Passed),
            Passage::Dropped(_) => Ok(Taken::Filtered),
            // `Failure::Event` makes the event a dead letter at once.
            Passage::Failed(_, reason) | Passage::TooLarge(_, reason) => Err(Failure::Event(reason)),
            // The evaluation was told to stop before it had a result. The event is delivered again.
            Passage::Interrupted => Ok(Taken::Deferred),
        }
    }
}
