//! Health, metrics, alerts and history.

use disruptor_api::{Alert, AlertOverrides, Health, Overview, PipelineHistory, ServerHistory, Span};

use crate::client::Client;
use crate::error::Result;
use crate::http::Call;
use crate::pipeline::Pipeline;

impl Client {
    /// Reports whether all pipelines accept events. This needs no token.
    pub fn health(&self) -> Result<Health> {
        self.read_health(&Call::new("GET /health", &[]))
    }

    /// Checks only that the server responds, even if it accepts no events. This needs no token.
    pub fn ping(&self) -> Result {
        self.http.fetch(&Call::new("GET /health/live", &[])).map(drop)
    }

    /// Checks that the server can serve, even if some of its pipelines can't. This needs no token.
    pub fn ready(&self) -> Result {
        self.http.fetch(&Call::new("GET /health/ready", &[])).map(drop)
    }

    /// Returns the metrics of the server and all pipelines, in the text format of Prometheus.
    pub fn metrics(&self) -> Result<String> {
        self.http.fetch(&Call::new("GET /metrics", &[]))
    }

    /// Returns the active alerts, the most severe first.
    pub fn alerts(&self) -> Result<Vec<Alert>> {
        self.ask("GET /api/v1/alerts")
    }

    /// Returns all pipelines, including the pipelines of a program that embeds the server. Also returns the
    /// alerts, evaluated with these thresholds.
    pub fn overview(&self, overrides: &AlertOverrides) -> Result<Overview> {
        let call = Call::new("GET /api/v1/overview", &[])
            .query("stuck", overrides.stuck)
            .query("backlog", overrides.backlog.map(|events| events.min(i64::MAX as u64)))
            .query("latency", overrides.latency);
        self.http.json(&call)
    }

    /// Returns the metrics of all pipelines over the given span, downsampled to at most `points`
    /// points.
    pub fn history(&self, span: Span, points: Option<u64>) -> Result<ServerHistory> {
        self.http.json(&history(Call::new("GET /api/v1/history", &[]), span, points))
    }

    /// Reads a health response, which has status 503 if something is unhealthy.
    fn read_health(&self, call: &Call<'_>) -> Result<Health> {
        let attempt = || {
            let mut response = self.http.attempt_unchecked(call)?;
            let text = self.http.text(&mut response)?;
            serde_json::from_str(&text).map_err(|_| self.http.refusal(&response, &text))
        };
        self.http.repeat_if(attempt, |_| true)
    }
}

impl Pipeline {
    /// Reports whether the pipeline accepts events and its stages are running.
    pub fn health(&self) -> Result<Health> {
        self.client.read_health(&self.call("GET /api/v1/disruptor/{pipeline}/health"))
    }

    /// Returns the pipeline's metrics, in the Prometheus text format.
    pub fn metrics(&self) -> Result<String> {
        self.client.http.fetch(&self.call("GET /api/v1/disruptor/{pipeline}/metrics"))
    }

    /// Returns the metrics of each stage over the given span, downsampled to at most `points` points.
    pub fn history(&self, span: Span, points: Option<u64>) -> Result<PipelineHistory> {
        self.client.http.json(&history(self.call("GET /api/v1/disruptor/{pipeline}/history"), span, points))
    }
}

fn history(call: Call<'_>, span: Span, points: Option<u64>) -> Call<'_> {
    call.query("span", serde_json::json!(span).as_str()).query("points", points)
}
