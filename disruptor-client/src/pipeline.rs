//! Managing one pipeline.

use std::time::Duration;

use disruptor_api::{PipelineDetails, PipelineStatus, Ticket, Topology};
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::definition::Definition;
use crate::error::{Error, Result};
use crate::http::Call;
use crate::instance::LastInstance;

/// A handle to a pipeline on a server. Each method sends a request, unless it returns a builder.
#[derive(Clone, Debug)]
pub struct Pipeline {
    pub(crate) client: Client,
    pub(crate) name: String,
    forces: bool,
    pub(crate) instance: LastInstance,
}

impl Client {
    /// Returns a handle to the pipeline with this name, without checking that it exists.
    #[must_use]
    pub fn pipeline(&self, name: impl Into<String>) -> Pipeline {
        Pipeline { client: self.clone(), name: name.into(), forces: false, instance: LastInstance::default() }
    }
}

impl Pipeline {
    /// Returns the pipeline's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the definition, the status and the range of sequences.
    pub fn get(&self) -> Result<PipelineDetails> {
        self.ask("GET /api/v1/disruptor/{pipeline}")
    }

    /// Returns the definition, so that you can edit it and pass it to [`change`](Self::change). Keys that
    /// this client doesn't know are preserved. Secrets are masked as `***`, and the server rejects that
    /// value. You must therefore redefine any stage that has secrets.
    pub fn definition(&self) -> Result<Definition> {
        Ok(self.definition_and_revision()?.0)
    }

    /// Starts the pipeline's stages.
    pub fn start(&self) -> Result<PipelineStatus> {
        self.client.http.json(&self.call("POST /api/v1/disruptor/{pipeline}/start").idempotent())
    }

    /// Stops the pipeline's stages. Clients can still publish and read.
    pub fn stop(&self) -> Result<PipelineStatus> {
        self.client.http.json(&self.call("POST /api/v1/disruptor/{pipeline}/stop").idempotent())
    }

    /// Returns a handle whose changes of the definition may drop a backlog, or repeat events. The server
    /// otherwise refuses those with [`Code::ForceNeeded`](disruptor_api::Code::ForceNeeded).
    #[must_use]
    pub fn force(&self) -> Self {
        Self { forces: true, ..self.clone() }
    }

    fn change_call<'a>(&self, revision: Option<&str>, text: &'a [u8]) -> Call<'a> {
        self.call("PUT /api/v1/disruptor/{pipeline}")
            .query("revision", revision)
            .flag("force", self.forces)
            .body("text/plain", text)
    }

    /// Changes the definition. The events are kept, and stages that keep their name resume at their
    /// positions.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the definition is invalid, listing all its errors, or if a stage is too
    /// busy to be replaced.
    pub fn change(&self, definition: &Definition) -> Result<PipelineDetails> {
        self.change_to(serde_json::to_vec(definition).map_err(Error::data)?)
    }

    /// Reads the definition, and [changes](Self::change) it to what `edit` returns. Secrets that stay masked
    /// keep their values.
    ///
    /// # Errors
    /// Like [`change`](Self::change). The status is 412 if someone else has changed the definition meanwhile.
    pub fn edit(&self, edit: impl FnOnce(Definition) -> Definition) -> Result<PipelineDetails> {
        let (current, mut revision) = self.definition_and_revision()?;
        let edited = edit(current);
        let body = serde_json::to_vec(&edited).map_err(Error::data)?;
        let http = &self.client.http;
        let mut is_retry = false;
        let attempt = || {
            // A failed attempt may have stored the edit, which has changed the revision. The server would
            // then refuse the old revision, as if someone else had made that change.
            if is_retry {
                let (stored, stored_revision) = self.definition_and_revision()?;
                if stored == edited {
                    revision = stored_revision;
                }
            }
            is_retry = true;
            http.fetch_once(&self.change_call(Some(&revision), &body))
        };
        http.parse(http.repeat_if(attempt, |_| true)?.as_bytes())
    }

    /// Reads the definition and its revision.
    fn definition_and_revision(&self) -> Result<(Definition, String)> {
        let PipelineDetails { definition, revision, .. } = self.get()?;
        let definition =
            serde_json::from_value(definition).map_err(|error| self.client.http.wrong(error.to_string()))?;
        Ok((definition, revision))
    }

    /// Like [`change`](Self::change), but takes a definition in TOML, YAML or JSON.
    pub fn change_to(&self, text: impl AsRef<[u8]>) -> Result<PipelineDetails> {
        self.client.http.json(&self.change_call(None, text.as_ref()))
    }

    /// Deletes the pipeline with all its events.
    pub fn delete(&self) -> Result {
        self.client.http.delete(&self.call("DELETE /api/v1/disruptor/{pipeline}"))
    }

    /// Returns the stages and their order, both as data and as drawings.
    pub fn topology(&self) -> Result<Topology> {
        self.ask("GET /api/v1/disruptor/{pipeline}/topology")
    }

    /// Creates a ticket with which a browser can read this pipeline's events. The ticket and its connections
    /// last for `ttl`, which is rounded up to whole seconds and can be at most one day.
    pub fn ticket(&self, ttl: Duration) -> Result<Ticket> {
        self.create_ticket(ttl, None)
    }

    /// `purpose` is a query parameter with its value.
    pub(crate) fn create_ticket(
        &self,
        ttl: Duration,
        purpose: Option<(&'static str, &str)>,
    ) -> Result<Ticket> {
        let call = self.call("POST /api/v1/disruptor/{pipeline}/tickets").idempotent();
        let call = purpose.into_iter().fold(call, |call, (name, value)| call.query(name, Some(value)));
        self.client.http.json(&call.query("ttl", Some(ttl.as_secs_f64().ceil())))
    }

    pub(crate) fn ask<T: DeserializeOwned>(&self, route: &'static str) -> Result<T> {
        self.client.http.json(&self.call(route))
    }

    /// Creates a request for a route whose only placeholder is the pipeline.
    pub(crate) fn call<'a>(&self, route: &'static str) -> Call<'a> {
        Call::new(route, &[&self.name])
    }
}
