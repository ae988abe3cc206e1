//! Stages: handlers, their options, and the loop that calls them for each event.
//!
//! Each file imports only from those before it in this table.
//!
//! | files | contents |
//! |---|---|
//! | `outcome`, `handler`, `all`, `elsewhere`, `answer`, `on_error` | handlers and error policies |
//! | `handler_slot`, `indirect`, `apply`, `hooks`, `effect` | how a stage holds and calls its handler |
//! | `shard_key`, `diagnostics`, `config` | a stage as declared, and its type checks |
//! | `per_event`, `per_batch`, `unlisted`, `state`, `placeholder`, `choose` | binding each kind of handler |
//! | `share`, `writers` | which worker of a shard gets an event |
//! | `at`, `stopped`, `recovery`, `batch` | one batch |
//! | `silence`, `waiting`, `adaptive_pause`, `tail`, `run` | the loop |
//! | `give_back`, `fused`, `guests` | returning handlers, and stages without a thread of their own |
//! | `places`, `launch`, `launchable`, `shard` | from declared stages to threads |

pub(crate) mod adaptive_pause;
mod all;
mod answer;
mod apply;
mod at;
mod batch;
mod choose;
mod config;
mod diagnostics;
mod effect;
mod elsewhere;
mod fused;
mod give_back;
pub(crate) mod guests;
mod handler;
mod handler_slot;
mod hooks;
mod indirect;
pub(crate) mod launch;
mod launchable;
mod on_error;
mod outcome;
mod per_batch;
mod per_event;
mod placeholder;
pub(crate) mod places;
mod recovery;
mod run;
mod shard;
mod shard_key;
mod share;
mod silence;
mod state;
mod stopped;
mod tail;
#[cfg(test)]
pub(crate) mod tests;
mod unlisted;
mod waiting;
mod writers;

pub use crate::failure::Fault;
pub use crate::type_tokens::{Events, Kind, Ring, event, kind, ring};
pub use all::All;
pub use answer::answer;
pub use apply::{Apply, Bound};
pub(crate) use apply::{Failed, inside};
pub(crate) use at::At;
pub(crate) use batch::Place;
pub use choose::{Stores, handler};
pub(crate) use config::Options;
pub use config::Stage;
pub use diagnostics::{
    Copied, EventKey, GivenHandlerMut, KeyFunction, Known, Listed, Movable, MovableFactory, ReadTogether,
    Returned, SeenByAll, initial, policy, shared, slots, wait,
};
pub use elsewhere::Elsewhere;
pub(crate) use fused::Fused;
pub(crate) use give_back::Slot;
pub use handler::{HandleMut, Handler, HandlerMut, HandlerResult};
pub use handler_slot::{HandlerSlot, Lazy, Ready, given, made};
pub use indirect::Indirect;
pub(crate) use indirect::pointed;
pub use launchable::StageConfig;
pub use on_error::{Decision, OnError, Retry, Skip, Stop, Withhold, on_error, retry};
pub(crate) use outcome::Verdict;
pub use outcome::{Filter, Outcome, Release};
pub use per_batch::slices;
pub(crate) use per_event::{ByMut, ByRef};
pub use per_event::{
    by_mut, by_mut_made, by_ref, by_ref_fn, by_ref_fn_made, by_ref_made, each, each_committing, project,
};
pub use placeholder::unknown;
pub(crate) use run::run;
pub use shard::shard;
pub use shard_key::Worker;
pub(crate) use shard_key::{hash, spread};
pub use share::{ByEvent, InTurn, Share, by_event, by_fields};
pub use state::{GivenState, for_each_worker, state};
pub(crate) use tail::Tail;
pub use unlisted::{Accesses, Reads, Unlisted, unlisted};
pub use writers::for_writers;
