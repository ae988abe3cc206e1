//! Monitoring: metrics, alerts, health and history.

pub(crate) mod alerts;
mod engines;
pub(crate) mod history;
mod outages;
mod watch;

pub(crate) use engines::Engines;
pub(crate) use outages::{CLUSTER, Outages};
pub(crate) use watch::{Observer, Watch};
