//! The overview that `check`, `top` and `monitor` request. These commands have no alert rules of their own.
//! They send the thresholds from their flags to the server, which evaluates its rules with them.

use clap::Args;
use disruptor_client::api::{AlertOverrides, Overview, build};
use disruptor_client::{Client, Error};

/// Alert thresholds that override the server's for this command.
#[derive(Debug, Default, Args)]
pub(crate) struct Limits {
    /// Warn if a stage lags by more than this many events [default: the server's rule]
    #[arg(long, global = true, value_name = "EVENTS")]
    backlog: Option<u64>,
    /// Warn if a stage's latency exceeds this many seconds
    #[arg(long, global = true, value_name = "SECONDS")]
    latency: Option<f64>,
    /// Report a stage as critical after this many seconds on one event [default: the server's, 60]
    #[arg(long, global = true, value_name = "SECONDS")]
    stuck: Option<f64>,
}

impl Limits {
    /// Returns all pipelines and alerts.
    pub(crate) fn ask(&self, client: &Client) -> Result<Overview, Error> {
        let Self { backlog, latency, stuck } = *self;
        client.overview(&build!(AlertOverrides { backlog, latency, stuck }))
    }
}
