//! What surrounds the ring of one run: how entries enter it, and what its stages share with other threads.
//!
//! | module | contents |
//! |---|---|
//! | `plan` | what a run starts with |
//! | `sequencer` | converts entries to slots |
//! | `large_slots` | frees and limits the buffers of large calls |
//! | `ports` | the data that the stages share with the service's own threads |
//! | `effect_port`, `parts` | among that data: an effect's position and follow-ups, and a snapshot's parts |
//! | `signals` | what all runs of a service share |
//! | `lease` | keeps a former leader's effects from running |
//! | `link` | copies the ports between processes, with the feature `processes` |
//! | `queries` | how queries reach the states |
//! | `side_run` | lets a recovery end although an effect is stuck |
//! | `placement` | the cores and the wait strategy |

pub(crate) mod effect_port;
pub(crate) mod large_slots;
pub(crate) mod lease;
#[cfg(all(feature = "processes", target_os = "linux"))]
pub(crate) mod link;
pub(crate) mod parts;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod ports;
pub(crate) mod queries;
pub(crate) mod sequencer;
pub(crate) mod side_run;
pub(crate) mod signals;
