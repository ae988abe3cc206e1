//! Restores a backup into a running server.

use std::time::Duration;

use disruptor_api::PipelineDetails;
use disruptor_api::backup::{MEDIA_TYPE, Record};

use super::{BackedUpPipeline, Backup};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::http::Call;

/// How long the server may take to open and replicate a pipeline after it has received the records.
const OPEN_TIMEOUT: Duration = Duration::from_secs(600);

/// A restore that hasn't been started. [`Client::restore`] creates it.
#[derive(Clone, Debug)]
#[must_use = "a restore does nothing before `run`"]
pub struct RestoreRequest<'a> {
    client: Client,
    backup: &'a Backup,
    pipelines: Vec<String>,
    is_local: bool,
    is_stopped: bool,
    skips_existing: bool,
}

impl Client {
    /// Prepares to restore a backup into the server. The token needs the role `admin`.
    pub fn restore<'a>(&self, backup: &'a Backup) -> RestoreRequest<'a> {
        RestoreRequest {
            client: self.clone(),
            backup,
            pipelines: Vec::new(),
            is_local: false,
            is_stopped: false,
            skips_existing: false,
        }
    }
}

impl RestoreRequest<'_> {
    /// Selects a pipeline. By default, all pipelines are restored.
    pub fn pipeline(mut self, name: impl Into<String>) -> Self {
        self.pipelines.push(name.into());
        self
    }

    /// Sets whether replicated pipelines are restored as local pipelines.
    pub fn local(self, is_local: bool) -> Self {
        Self { is_local, ..self }
    }

    /// Sets whether the stages of all pipelines stay stopped until you [start](crate::Pipeline::start) them.
    /// Those of a pipeline with an `http`, `nats` or `exec` stage always do.
    pub fn stopped(self, is_stopped: bool) -> Self {
        Self { is_stopped, ..self }
    }

    /// Sets whether pipelines that already exist are skipped. By default, an existing pipeline is an error.
    pub fn skip_existing(self, skips_existing: bool) -> Self {
        Self { skips_existing, ..self }
    }

    /// Restores the pipelines, and returns them. Nothing is restored unless all selected pipelines are
    /// intact, and the server accepts all their definitions.
    ///
    /// # Errors
    /// Returns [`Error::Backup`] if the backup is damaged, and [`Error::Refused`] if a pipeline exists or the
    /// server rejects its definition. Pipelines that were restored before an error remain.
    pub fn run(self) -> Result<Vec<PipelineDetails>> {
        let mut selected = Vec::new();
        for pipeline in self.backup.select(&self.pipelines)? {
            match self.check(pipeline) {
                Err(error) if self.skips_existing && error.status() == Some(409) => {}
                Err(error) => return Err(name_pipeline(error, pipeline)),
                Ok(()) => selected.push(pipeline),
            }
        }
        selected.iter().try_for_each(|pipeline| self.backup.verify(pipeline))?;
        let restore = |pipeline| self.restore(pipeline).map_err(|error| name_pipeline(error, pipeline));
        selected.into_iter().map(restore).collect()
    }

    fn call<'a>(&self, pipeline: &BackedUpPipeline, is_check: bool, body: &'a [u8]) -> Call<'a> {
        Call::new("PUT /api/v1/backup/{pipeline}", &[&pipeline.name])
            .flag("local", self.is_local)
            .flag("stopped", self.is_stopped)
            .flag("check", is_check)
            .body(MEDIA_TYPE, body)
    }

    /// Sends the bounds and the definition, so that the server can check them.
    fn check(&self, pipeline: &BackedUpPipeline) -> Result {
        let (mut records, mut head, mut record) = (self.backup.records(pipeline), Vec::new(), Vec::new());
        for _ in 0..2 {
            if Record::read(&mut records, &mut record).is_err() || Record::decode(&record).is_err() {
                // The verification names the damaged file.
                self.backup.verify(pipeline)?;
            }
            head.extend_from_slice(&record);
        }
        self.client.http.fetch(&self.call(pipeline, true, &head)).map(drop)
    }

    fn restore(&self, pipeline: &BackedUpPipeline) -> Result<PipelineDetails> {
        let (http, call) = (&self.client.http, self.call(pipeline, false, b"").extra_time(OPEN_TIMEOUT));
        let upload = || http.text(&mut http.upload(&call, &mut self.backup.records(pipeline))?);
        http.parse(http.repeat_if(upload, Error::is_without_effect)?.as_bytes())
    }
}

/// Adds the pipeline's name to the errors of its definition.
fn name_pipeline(mut error: Error, pipeline: &BackedUpPipeline) -> Error {
    if let Error::Refused(refusal) = &mut error
        && !refusal.problems.is_empty()
    {
        let problems = refusal.problems.iter_mut().map(|problem| &mut problem.text);
        for text in problems.chain([&mut refusal.detail]) {
            *text = format!("pipeline `{}`: {text}", pipeline.name.escape_debug());
        }
    }
    error
}
