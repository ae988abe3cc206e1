//! What the expansion of a service calls. `docs/internals/expansion.md` describes that code.
//!
//! | module | contents |
//! |---|---|
//! | `steps`, `wrappers` | turn the handlers into stages |
//! | `events`, `values` | create, reset and decode the user's types |
//! | `keys` | assigns calls to the workers of a shard |
//! | `checks` | traits that only improve rustc's errors |

mod checks;
mod events;
mod keys;
mod steps;
mod values;
mod wrappers;

// The expansion takes these items from here, because the user's scope may have other items with their names.
pub use std::marker::PhantomData;
pub use std::option::Option::Some;
pub use std::result::Result::Ok;

pub use disruptor_pipeline::HandlerResult;

pub use crate::base::partition::key_hash;
pub use crate::base::slot::{Header, Slot};
pub use crate::channels::{sender, target};
pub use crate::handler::state::Kept;
pub use crate::stages::collector::Collector;
pub use crate::stages::places::Places;
pub use crate::stages::threads::{Layout, default_wait, launch};
pub use crate::stages::wiring::{Inline, Launched, Recipe, Wiring};
pub use crate::stages::{Effect, Plain, Returns, Stateful};
pub use crate::stored::contract::{CodecOf, Codecs, OwnCodec};
pub use crate::{Context, Declaration, Failure, FollowUp, Keeps, StageInfo, StageKind, Target};
pub use checks::{
    Checked, CopiedToCaller, DeclaredState, HasInitialValue, MovesToStage, Stored, may_handle_timers,
};
pub use events::{
    NotClone, Stale, default_event, filled, kind_in, kind_of, lend, lend_mut, not_returned, read_together,
    reset_all,
};
pub use keys::{ShardKey, in_turn, key_function, or_first_worker, worker_of};
pub use steps::{
    Run, Shard, ShardConfig, Step, clearing, committing_stage, cores, one, shard, stage, step, wired, workers,
};
pub use values::{ByDefault, ByFromBytes, Decoded, NotDecode, NotDefault, decode_input, decode_reply, probe};
pub use wrappers::{InitialState, collector, effect, plain, state};

/// Takes two groups of items, and expands to the first. The macro's counterpart in `disruptor-pipeline`
/// expands to the second.
#[doc(hidden)]
#[macro_export]
macro_rules! __disruptor_with_services {
    ({ $($with:tt)* } else { $($without:tt)* }) => { $($with)* };
}
