//! What a rule returns.

use std::time::SystemTime;

use disruptor_api::{Alert, AlertKind, AlertLevel, build};

/// What tells an alert from all others, from one evaluation to the next.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Identity {
    kind: AlertKind,
    pipeline: Option<String>,
    stage: Option<String>,
    key: Option<String>,
}

/// A problem that a rule has found. It becomes an alert once it has a start time.
pub(super) struct Finding {
    pub(super) alert: Alert,
    /// When the condition began, if the rule knows. The default is when it was first seen.
    pub(super) since: Option<SystemTime>,
    /// Distinguishes different findings about the same subject.
    key: Option<String>,
}

impl Finding {
    pub(super) fn new(level: AlertLevel, kind: AlertKind, text: String, help: impl Into<String>) -> Self {
        Self { alert: build!(Alert { level, kind, text, help: help.into() }), since: None, key: None }
    }

    /// Names the pipeline that the finding is about.
    pub(super) fn of(mut self, pipeline: &str) -> Self {
        self.alert.pipeline = Some(pipeline.to_owned());
        self
    }

    pub(super) fn in_stage(mut self, stage: &str) -> Self {
        self.alert.stage = Some(stage.to_owned());
        self
    }

    pub(super) fn with_events(mut self, events: u64) -> Self {
        self.alert.events = Some(events);
        self
    }

    pub(super) fn with_since(self, since: Option<SystemTime>) -> Self {
        Self { since, ..self }
    }

    /// Sets a key that tells this finding from others with the same kind, pipeline and stage, so that each
    /// keeps its own start time.
    pub(super) fn with_key(self, key: &str) -> Self {
        Self { key: Some(key.to_owned()), ..self }
    }

    /// Returns what identifies this finding in the next evaluation of the rules. The text and the level are
    /// left out, so the alert stays the same one when they change.
    pub(super) fn identity(&self) -> Identity {
        Identity {
            kind: self.alert.kind,
            pipeline: self.alert.pipeline.clone(),
            stage: self.alert.stage.clone(),
            key: self.key.clone(),
        }
    }
}

pub(super) fn level(is_critical: bool) -> AlertLevel {
    if is_critical { AlertLevel::Critical } else { AlertLevel::Warning }
}

pub(super) fn capitalize(text: &str) -> String {
    let mut text = text.to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}
