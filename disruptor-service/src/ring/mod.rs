//! What surrounds the ring of one run: how entries enter it, and what its stages share with other threads.
//!
//! | module | contents |
//! |---|---|
//! | `plan` | what a run starts with |
//! | `sequencer` | converts entries to slots |
//! | `ports` | the data that the stages share with the service's own threads |
//! | `link` | copies that data between processes, with the feature `processes` |
//! | `queries` | how queries reach the states |
//! | `side_run` | lets a recovery end although an effect is stuck |
//! | `placement` | the cores and the wait strategy |

#[cfg(all(feature = "processes", target_os = "linux"))]
pub(crate) mod link;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod ports;
pub(crate) mod queries;
pub(crate) mod sequencer;
pub(crate) mod side_run;
