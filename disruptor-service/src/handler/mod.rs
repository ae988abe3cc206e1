//! What the user's handlers implement and use, and what watches them while they run.
//!
//! | module | contents |
//! |---|---|
//! | `state`, `on_timer` | the state of a stage, and how a macro finds its `on_timer` |
//! | `context` | time, ids, random numbers, timers and outputs for a stateful stage |
//! | `follow_up` | how an effect calls its own service |
//! | `isolation`, `abort` | handlers that crash the process |
//! | `stopwatch` | how long a handler takes |

pub(crate) mod abort;
pub(crate) mod context;
pub(crate) mod follow_up;
pub(crate) mod isolation;
pub(crate) mod on_timer;
pub(crate) mod state;
pub(crate) mod stopwatch;
