//! Calls that concern the whole server.

use std::sync::Arc;

use disruptor_api::{AgentStatus, PipelineDetails, PipelineStatus, Problem, Validity, Version};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::connection::Connections;
use crate::definition::Definition;
use crate::error::{Error, Result};
use crate::http::{Call, Http};

/// A client of one server. Clones share its connections.
///
/// Each call returns an [`Error`] if the server is unreachable or rejects the request.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) http: Arc<Http>,
    pub(crate) connections: Arc<Connections>,
}

impl Client {
    /// Returns the server's URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.http.settings.url
    }

    /// Returns the status of each pipeline.
    pub fn pipelines(&self) -> Result<Vec<PipelineStatus>> {
        self.ask("GET /api/v1/disruptor")
    }

    /// Creates a pipeline. If it exists with the same definition, this changes nothing.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the definition is invalid, listing all its errors, or if the pipeline
    /// exists with a different definition.
    pub fn create(&self, definition: &Definition) -> Result<PipelineDetails> {
        self.create_from(serde_json::to_vec(definition).map_err(Error::data)?)
    }

    /// Like [`create`](Self::create), but takes a definition in YAML or JSON.
    pub fn create_from(&self, text: impl AsRef<[u8]>) -> Result<PipelineDetails> {
        self.http
            .json(&Call::new("POST /api/v1/disruptor", &[]).body("text/plain", text.as_ref()).idempotent())
    }

    /// Returns the errors of a definition in YAML or JSON, without creating a pipeline.
    pub fn validate(&self, text: impl AsRef<[u8]>) -> Result<Vec<Problem>> {
        let call = Call::new("POST /api/v1/validate", &[]).body("text/plain", text.as_ref()).idempotent();
        self.http.json::<Validity>(&call).map(|validity| validity.problems)
    }

    /// Returns the server's version. If the server uses tokens, this call requires one, so it also serves to
    /// check the token.
    pub fn version(&self) -> Result<Version> {
        self.ask("GET /api/v1/version")
    }

    /// Returns the status of each agent, if the server is embedded in a program with agents.
    pub fn agents(&self) -> Result<Vec<AgentStatus>> {
        self.ask("GET /api/v1/agents")
    }

    /// Restarts an agent with all its workers, once it has handled the messages that it has already received.
    pub fn restart_agent(&self, name: &str) -> Result {
        self.http.fetch(&Call::new("POST /api/v1/agents/{agent}/restart", &[name])).map(drop)
    }

    pub(crate) fn ask<T: DeserializeOwned>(&self, route: &'static str) -> Result<T> {
        self.http.json(&Call::new(route, &[]))
    }

    /// Reads JSON from any path, such as a route that is newer than this client.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.http.json(&Call::raw("GET", path.to_owned()))
    }

    /// Posts JSON to any path. The request isn't retried if it may have had an effect.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        let body = crate::json::to_vec(body)?;
        self.http.json(&Call::raw("POST", path.to_owned()).body("application/json", &body))
    }
}
