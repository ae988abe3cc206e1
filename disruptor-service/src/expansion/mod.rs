//! What the expansion of a service calls. `docs/internals/expansion.md` describes that code.

mod events;
mod keys;
mod placement;
mod steps;

// The expansion takes these items from here, because the user's scope may have other items with their names.
pub use std::option::Option::Some;
pub use std::result::Result::Ok;

pub use disruptor_pipeline::HandlerResult;

pub use crate::collector::Collector;
#[cfg(all(feature = "processes", target_os = "linux"))]
pub use crate::processes::{NotShareable, Starter};
pub use crate::slot::{Header, Slot};
pub use crate::stages::{Effect, Plain, Returns, Stateful};
pub use crate::wiring::{Inline, Launched, Recipe, Wiring};
pub use crate::{Builder, Context, Declaration, Failure, Keeps, StageInfo, StageKind};
pub use events::{NotClone, Stale, default_event, kind_of, read_together, reset_all};
pub use keys::{ShardKey, in_turn, key_function, worker_of};
pub use placement::{InitialState, Places, collector, effect, plain, state};
pub use steps::{
    Run, Shard, ShardConfig, Step, clearing, committing_stage, default_wait, one, shard, stage, step, wired,
    workers,
};

/// Keeps the first of two groups of items. `disruptor-pipeline` has a macro that keeps the second group.
#[doc(hidden)]
#[macro_export]
macro_rules! __disruptor_with_services {
    ({ $($with:tt)* } else { $($without:tt)* }) => { $($with)* };
}
