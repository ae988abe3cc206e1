//! Keeps the cluster's list of pipelines and this server's replicas alike.
//!
//! | module | purpose |
//! |---|---|
//! | `step` | decides what to do when the list and this server differ about a name |
//! | `reconcile` | reads the list, and takes those steps; start reading here |
//! | `rounds` | repeats that, and reports what fails |
//! | `requests` | creates, changes and deletes pipelines |
//! | `wanted` | declares the pipelines of the configuration |
//! | `convert` | makes a local or a restored pipeline a replicated one |
//! | `namesakes` | whether this server may create a pipeline that the list lacks |
//! | `consent` | whether enough servers can run a changed definition |
//! | `announce` | makes the other servers act on a change before it is answered |
//! | `confirm` | keeps a new leader from acting on an outdated definition |

mod announce;
mod confirm;
mod consent;
mod convert;
mod namesakes;
mod reconcile;
mod requests;
mod rounds;
mod step;
mod wanted;
