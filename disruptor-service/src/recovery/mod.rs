//! Decides whether a build may run on the stored data. [`survey`] reads that data, and [`judge`] returns a
//! [`Plan`](crate::ring::plan::Plan) or a refusal. A start, a standby, a replay and the simulator all use these two
//! functions, so they agree.

mod judge;
mod routes;
mod survey;
pub(crate) mod watch;

pub(crate) use judge::{judge, pending_effect};
pub(crate) use routes::{recent_inputs, sample};
pub(crate) use survey::{Survey, survey};
