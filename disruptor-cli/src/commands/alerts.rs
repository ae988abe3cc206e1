//! `disruptor alerts`

use clap::Args;

use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;
use crate::output::show;

/// List the active alerts, the most severe first, with what to do about each
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor alerts
  disruptor alerts orders -o json

The exit code is 0 even if there are alerts. For monitoring, use `disruptor check`.")]
pub(crate) struct Alerts {
    /// Show only this pipeline's alerts, and server-wide ones
    pipeline: Option<String>,
}

impl Alerts {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let client = client::connect(shared)?;
        let mut alerts = client.alerts()?;
        if let Some(name) = &self.pipeline {
            alerts.retain(|alert| alert.pipeline.as_ref().is_none_or(|it| it == name));
            if alerts.iter().all(|alert| alert.pipeline.is_none()) {
                // Check that the pipeline exists. Otherwise a misspelt name would show no alerts, and look
                // like a healthy pipeline.
                client.pipeline(name).health()?;
            }
        }
        if alerts.is_empty() {
            anstream::eprintln!("no alerts");
        }
        show(shared.output, alerts, &["level", "kind", "pipeline", "stage", "since", "text", "help"])
    }
}
