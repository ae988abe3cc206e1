//! Custom stages, which a program adds to its server in Rust.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use disruptor_api::Secret;
use disruptor_engine::{BoxError, Event};

use super::handler::{Failure, Handler, Recipe, Taken};
use super::{Check, Context, Kind};

/// A custom stage. The server creates the stage on a dedicated thread at startup, and again after a panic.
///
/// A closure is a stage, too: `|event: &Event<'_>| Ok(Verdict::Pass)`. One that changes what it has captured
/// must be [`replayed`], because a restart would lose that state.
///
/// A stateful stage implements [`save`](Self::save) and [`load`](Self::load). After an error, a panic, a
/// restart or a failover, the server recreates the stage, loads its last snapshot, and replays the events
/// that followed the snapshot. The stage must therefore be deterministic, and its side effects may be
/// repeated.
///
/// ```
/// use disruptor_server::pipeline::{BoxError, Event, Stage, Verdict};
///
/// /// Rejects every order after the first 1,000.
/// #[derive(Default)]
/// struct Limit(u64);
///
/// impl Stage for Limit {
///     fn handle(&mut self, _: &Event<'_>) -> Result<Verdict, BoxError> {
///         self.0 += 1;
///         Ok(if self.0 <= 1_000 { Verdict::Pass } else { Verdict::Reject("over the limit".to_owned()) })
///     }
///
///     fn save(&self) -> Option<Vec<u8>> {
///         Some(self.0.to_le_bytes().to_vec())
///     }
///
///     fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
///         self.0 = u64::from_le_bytes(snapshot.try_into()?);
///         Ok(())
///     }
/// }
/// ```
pub trait Stage: Send {
    /// Handles an event. The event's data is the output of the upstream maps.
    ///
    /// # Errors
    /// After an error, the event is retried. After five attempts, it becomes a
    /// [dead letter](disruptor_engine::Stream::dead_letters).
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError>;

    /// Returns a snapshot of the state after all events so far, or `None` if the stage takes no snapshots.
    /// There is no default, because each restart would silently reset a stage that forgot this method.
    fn save(&self) -> Option<Vec<u8>>;

    /// Restores a snapshot that [`save`](Self::save) returned. The snapshot may come from an earlier build.
    ///
    /// # Errors
    /// An error halts the stage. The stage's status then explains how to recover.
    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let _ = snapshot;
        Err(std::io::Error::new(
            std::io::ErrorKind::Unsupported,
            "the stage has a snapshot, so it must implement `load`",
        )
        .into())
    }

    /// Whether the stage has state. If the stage takes no snapshots, all events are replayed at every start
    /// to rebuild the state.
    fn has_state(&self) -> bool {
        self.save().is_some()
    }
}

/// Rebuilds a closure's state by replaying all events whenever the stage is created. The replay takes longer
/// as the pipeline grows, and the stage halts once retention has removed an event.
pub fn replayed(closure: impl FnMut(&Event<'_>) -> Result<Verdict, BoxError> + Send) -> impl Stage {
    struct Replayed<F>(F);

    impl<F: FnMut(&Event<'_>) -> Result<Verdict, BoxError> + Send> Stage for Replayed<F> {
        fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError> {
            self.0(event)
        }

        fn save(&self) -> Option<Vec<u8>> {
            None
        }

        // This is what causes the replay: `has_state` is true, but `save` returns no snapshot.
        fn has_state(&self) -> bool {
            true
        }
    }

    Replayed(closure)
}

impl<F: Fn(&Event<'_>) -> Result<Verdict, BoxError> + Send> Stage for F {
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError> {
        self(event)
    }

    fn save(&self) -> Option<Vec<u8>> {
        None
    }
}

/// What a stage decides about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The event is passed to downstream stages.
    Pass,
    /// The event is withheld from downstream stages, for this reason.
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

/// The definition of a custom stage: the name of its kind in the [`Registry`].
pub(super) struct Custom<'a>(pub(super) &'a str);

impl<'a> Kind<'a> for Custom<'a> {
    fn name(&self) -> &'static str {
        "custom"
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
        // The indexing can't panic, because `check` has found the kind in this map.
        let make = Arc::clone(&context.environment.custom.0[self.0]);
        Recipe::new(move || Ok(Own(make())))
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

/// Returns a stage that passes every event. In a dry run, it replaces the stages that have side effects.
pub(super) fn pass_all() -> Recipe {
    Recipe::new(|| Ok(Own(Box::new(|_: &Event<'_>| Ok(Verdict::Pass)))))
}

/// Adapts a user's `Stage` to `Handler`, the trait through which the server runs every kind of stage.
struct Own(Box<dyn Stage>);

impl Handler for Own {
    fn copies_events(&self) -> bool {
        false
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        match self.0.handle(event) {
            Ok(Verdict::Pass) => Ok(Taken::Passed),
            Ok(Verdict::Reject(reason)) => Ok(Taken::Rejected(reason)),
            Err(error) => Err(Failure::Attempt(error.to_string())),
        }
    }

    fn has_state(&self) -> bool {
        self.0.has_state()
    }

    fn save(&self) -> Option<Vec<u8>> {
        self.0.save()
    }

    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.load(snapshot)
    }
}
