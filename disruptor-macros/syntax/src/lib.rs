//! The tree of a `disruptor!` declaration, the plan for its expansion, and helpers for tokens.
//!
//! `disruptor-frontend` parses and checks declarations, and `disruptor-expand` generates code from them. Both
//! depend on this crate but not on each other, so cargo builds them in parallel. Both builds have to wait for
//! this crate, so it contains only the code that they share.
//!
//! | module | contents |
//! |---|---|
//! | `tree`, `expr` | a declaration, clause by clause |
//! | `plan` | the checked stages in the form in which `disruptor-expand` needs them |
//! | [`service`] | what a service declares in addition, and the plan of its ring |
//! | `tokens`, `number` | helpers for tokens |
//! | [`settings`] | the table of settings and options, the source for parsing, help texts and documentation |
//! | `report` | the list of errors |
//! | [`suggest`] | "did you mean" |

mod expr;
mod fragments;
mod number;
mod plan;
mod report;
pub mod service;
pub mod settings;
pub mod suggest;
mod tokens;
mod tree;

pub use expr::{Closure, Expr, is_type};
pub use fragments::{normalize_spacing, with_whole_fragments};
pub use number::integer;
pub use plan::{Declaration, ExpansionPlan, PlannedStage, Race, Workers};
pub use report::{Location, Report};
pub use tokens::{
    angle_step, bars, field_name, find, find_punct, is_colon, is_group, is_joint, is_punct, option_end,
    position, split_list, to_stream, without_whitespace,
};
pub use tree::{
    Arg, Body, EventSetting, KeyField, NamedPipeline, Options, Settings, ShardKey, StageClause, Subject,
    WrittenOption, is_mut_reference,
};

/// The size of the ring if the declaration has no `ring`.
pub const DEFAULT_RING_SIZE: u128 = 1024;
