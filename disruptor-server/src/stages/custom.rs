//! Custom stages, which a program adds to its server in Rust.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use disruptor_api::Secret;
use disruptor_engine::{BoxError, Event};

use super::handler::{Failure, Handler, Recipe, Taken};
use super::{Check, Context, Kind};

/// A stage of the user's own. The server creates it on a thread of its own, and again after a panic.
///
/// A closure is a stage, too: `|event: &Event<'_>| Ok(Verdict::Pass)`.
pub trait Stage: Send {
    /// Handles an event. It has the data that the maps before this stage have given it.
    ///
    /// # Errors
    /// After an error, the event comes again, up to five times. Then it becomes a
    /// [dead letter](disruptor_engine::Stream::dead_letters).
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError>;
}

impl<F: FnMut(&Event<'_>) -> Result<Verdict, BoxError> + Send> Stage for F {
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError> {
        self(event)
    }
}

/// What a stage decides about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Later stages get the event.
    Pass,
    /// Later stages don't get it, for this reason.
    Reject(String),
}

/// The kinds of custom stages, by name.
#[derive(Clone, Default)]
pub(crate) struct Registry(BTreeMap<String, Arc<dyn Fn() -> Box<dyn Stage> + Send + Sync>>);

impl Registry {
    pub(crate) fn add<S: Stage + 'static>(
        &mut self,
        name: String,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) {
        self.0.insert(name, Arc::new(move || Box::new(make())));
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

/// The definition of a custom stage: its name in the [`Registry`].
pub(super) struct Custom<'a>(pub(super) &'a str);

impl<'a> Kind<'a> for Custom<'a> {
    fn name(&self) -> &'static str {
        "own"
    }

    fn check(&self, check: &mut Check<'_>) {
        let registry = &check.environment.custom;
        if registry.has(self.0) {
            return;
        }
        let known: Vec<_> = registry.names().collect();
        let help = if known.is_empty() {
            "this server has no custom stages; add them with `Server::builder().stage(…)`".to_owned()
        } else {
            format!("choose from `{}`", known.join("`, `"))
        };
        check.error("", format!("this server has no kind of stage called `{}`", self.0), help);
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let make = Arc::clone(&context.environment.custom.0[self.0]);
        Recipe::new(move || Ok(Own(make())))
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        Vec::new()
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }

    fn runs_in_dry_run(&self) -> bool {
        true
    }
}

/// Returns a stage that passes every event.
pub(super) fn pass_all() -> Recipe {
    Recipe::new(|| Ok(Own(Box::new(|_: &Event<'_>| Ok(Verdict::Pass)))))
}

struct Own(Box<dyn Stage>);

impl Handler for Own {
    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        match self.0.handle(event) {
            Ok(Verdict::Pass) => Ok(Taken::Passed),
            Ok(Verdict::Reject(reason)) => Ok(Taken::Rejected(reason)),
            Err(error) => Err(Failure::Attempt(error.to_string())),
        }
    }
}
