//! Dead letters: the events that stages failed to handle.

use std::collections::VecDeque;

use disruptor_api::{DeadLetter, Published};
use serde::Serialize;

use crate::error::Result;
use crate::http::Call;
use crate::pipeline::Pipeline;

impl Pipeline {
    /// Returns the pipeline's dead letters.
    pub fn dead_letters(&self) -> DeadLetters {
        DeadLetters {
            pipeline: self.clone(),
            from: 0,
            stage: None,
            with_done: false,
            ready: VecDeque::new(),
            has_ended: false,
        }
    }

    /// Makes a group deliver the event of one of its dead letters again. Nothing is published, so stages,
    /// readers and other groups don't see the event twice. This is idempotent.
    pub fn retry(&self, number: u64) -> Result<Published> {
        self.client.http.json(&self.letter("POST /api/v1/disruptor/{pipeline}/dead/{number}/retry", number))
    }

    /// Republishes a dead letter's event, for the stage or group that failed and those after it. The event is
    /// republished only once. For a group's dead letter, prefer [`retry`](Self::retry).
    pub fn resend(&self, number: u64) -> Result<Published> {
        self.client.http.json(&self.letter("POST /api/v1/disruptor/{pipeline}/dead/{number}", number))
    }

    /// Like [`resend`](Self::resend), but replaces the event's data.
    pub fn resend_with<T: Serialize + ?Sized>(&self, number: u64, data: &T) -> Result<Published> {
        let data = crate::json::to_vec(data)?;
        let call = self.letter("POST /api/v1/disruptor/{pipeline}/dead/{number}", number);
        self.client.http.json(&call.body("application/json", &data))
    }

    /// Marks a dead letter as done. It can still be resent.
    pub fn dismiss(&self, number: u64) -> Result {
        self.client
            .http
            .fetch(&self.letter("DELETE /api/v1/disruptor/{pipeline}/dead/{number}", number))
            .map(drop)
    }

    fn letter<'a>(&self, route: &'static str, number: u64) -> Call<'a> {
        Call::new(route, &[&self.name, &number.to_string()]).idempotent()
    }
}

/// A pipeline's open dead letters, ordered by number. A dead letter is open until it is resent or dismissed.
#[derive(Debug)]
pub struct DeadLetters {
    pipeline: Pipeline,
    from: u64,
    stage: Option<String>,
    with_done: bool,
    ready: VecDeque<DeadLetter>,
    has_ended: bool,
}

impl DeadLetters {
    /// Starts at this number.
    #[must_use]
    pub fn from(self, number: u64) -> Self {
        Self { from: number, ..self }
    }

    /// Returns only the dead letters of this stage.
    #[must_use]
    pub fn stage(self, stage: impl Into<String>) -> Self {
        Self { stage: Some(stage.into()), ..self }
    }

    /// Includes dead letters that were resent or dismissed.
    #[must_use]
    pub fn with_done(self) -> Self {
        Self { with_done: true, ..self }
    }

    fn fetch(&mut self) -> Result {
        let call = self
            .pipeline
            .call("GET /api/v1/disruptor/{pipeline}/dead")
            .query("from", Some(self.from))
            .query("stage", self.stage.as_ref())
            .flag("done", self.with_done);
        let http = &self.pipeline.client.http;
        let lines = http.fetch(&call)?;
        self.ready = lines.lines().map(|line| http.parse(line.as_bytes())).collect::<Result<_, _>>()?;
        match self.ready.back() {
            Some(last) => self.from = last.number + 1,
            None => self.has_ended = true,
        }
        Ok(())
    }
}

impl Iterator for DeadLetters {
    type Item = Result<DeadLetter>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ready.is_empty()
            && !self.has_ended
            && let Err(error) = self.fetch()
        {
            return Some(Err(error));
        }
        self.ready.pop_front().map(Ok)
    }
}
