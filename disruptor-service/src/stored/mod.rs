//! The stored formats, apart from [snapshots](crate::snapshot). `docs/reference/formats.md` specifies them.
//!
//! | module | contents |
//! |---|---|
//! | `codec` | inputs, replies, outputs and states, and the check that a value reads back the same |
//! | `contract` | the shapes of the types, and whether a build can read the stored ones |
//! | `entry`, `cursor`, `source` | the entries of the log, a place in it, and how to read it |
//! | `cause`, `position` | what names an output or a follow-up call, and a place in a channel |
//! | `outputs`, `limits` | the output stream, and the sizes that both streams allow |
//! | `hashes`, `answered` | how a replay notices a divergence |
//! | `manifest`, `builds`, `decisions`, `effect_names` | the log's notes: stages, builds, skips and effects |
//! | `replies`, `timers` | the replies that are kept for retries, and the pending timers |

pub(crate) mod answered;
pub(crate) mod builds;
pub(crate) mod cause;
pub(crate) mod codec;
pub(crate) mod contract;
pub(crate) mod cursor;
pub(crate) mod decisions;
pub(crate) mod effect_names;
pub(crate) mod entry;
pub(crate) mod hashes;
pub(crate) mod limits;
pub(crate) mod manifest;
pub(crate) mod outputs;
pub(crate) mod position;
pub(crate) mod replies;
pub(crate) mod source;
pub(crate) mod timers;
