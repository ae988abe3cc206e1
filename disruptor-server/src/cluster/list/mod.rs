//! Keeps the cluster's list of pipelines and this server's replicas alike.

pub(super) mod announce;
pub(super) mod bootstrap;
mod reconcile;
pub(super) mod requests;
mod step;
