//! The plan of a pipeline. `disruptor-frontend` makes it, and `disruptor-expand` generates code from it.

use proc_macro2::{Ident, Span, TokenStream};

use crate::{Body, Expr, Report};

/// A declaration after reading and checking.
pub struct Declaration {
    /// The tree of the declaration.
    pub body: Body,
    /// The plan. If there are errors, a fallback with the same stages.
    pub plan: ExpansionPlan,
    /// All errors.
    pub report: Report,
}

/// The part of the topology that the expansion needs. The checks use `disruptor_topology::Plan` instead.
pub struct ExpansionPlan {
    /// False if the declaration has errors, so that this plan is only a fallback.
    pub is_valid: bool,
    /// All stages, in the order in which the chains first name them. Other fields refer to them by index.
    pub stages: Vec<PlannedStage>,
    /// The last stages: the producer waits for them before it reuses a slot.
    pub gates: Vec<usize>,
    /// The first stages: they wait for the producer.
    pub first: Vec<usize>,
}

/// A stage and its position in the topology.
pub struct PlannedStage {
    /// The stage's name.
    pub name: Ident,
    /// The stages that this one waits for.
    pub upstreams: Vec<usize>,
    /// The stages that wait for this one.
    pub followers: Vec<usize>,
    /// The stage that runs before this one on the same thread, if they are fused.
    pub previous_on_thread: Option<usize>,
    /// The stage that runs after this one on the same thread, if they are fused.
    pub next_on_thread: Option<usize>,
    /// The number of workers, if the stage is a shard.
    pub workers: Option<Workers>,
    /// What happens when the stage's poller is dropped: a variant of the runtime's `OnDrop`. `None` if no
    /// poller drives the stage.
    pub polled: Option<&'static str>,
    /// True if the expansion must require the event to be `Sync`, because this stage reads the whole event
    /// while another stage may also read it. The flag is set only for the first such stage, because one check
    /// is enough.
    pub event_shared: bool,
    /// The fields that must be `Sync`, because another stage may read them at the same time. Each field is
    /// listed at the first such stage only.
    pub shared_fields: Vec<String>,
    /// For a stage without a list: the error if its function takes `&mut`, because it doesn't run alone. Only
    /// rustc knows the function's signature.
    pub race: Option<Race>,
}

/// The error about two accesses that may happen at the same time.
pub struct Race {
    /// What is wrong.
    pub text: String,
    /// How to mend it.
    pub help: String,
}

/// The number of workers of a shard.
#[derive(Clone)]
pub struct Workers {
    /// The number, as it is written.
    pub count: TokenStream,
    /// Where the number is written.
    pub place: Span,
}

impl PlannedStage {
    /// Returns true if downstream stages continue without this stage when its poller is dropped (`poll:
    /// release`).
    #[must_use]
    pub fn releases_on_drop(&self) -> bool {
        self.polled == Some("Release")
    }
}

impl Workers {
    /// Returns the number if it is a literal.
    #[must_use]
    pub fn number(&self) -> Option<usize> {
        usize::try_from(Expr::new(self.count.clone())?.number()?).ok()
    }
}
