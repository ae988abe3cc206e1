//! Collects the errors in the definition of a stage, and has the checks that several kinds share.

use std::sync::Arc;
use std::time::Duration;

use disruptor_api::{Code, Problem, Secret};

use super::targets::Origin;
use super::view::PureStage;
use super::{Environment, Permissions};

/// The state for validating one stage. JSON pointers are relative to the stage's definition.
pub(crate) struct Check<'a> {
    pub(super) environment: &'a Environment,
    /// The stage's name.
    pub(super) name: &'a str,
    pub(super) problems: Vec<Problem>,
    /// Set if the stage is a filter or a map. Downstream stages and readers evaluate it again.
    pub(super) compiled: Option<PureStage>,
}

impl<'a> Check<'a> {
    pub(super) fn new(environment: &'a Environment, name: &'a str) -> Self {
        Self { environment, name, problems: Vec::new(), compiled: None }
    }

    pub(super) fn error(&mut self, pointer: &str, text: impl Into<String>, help: impl Into<String>) {
        self.problems.push(Problem::new(text).at(pointer).help(help));
    }

    /// Reports something that the operator doesn't allow.
    pub(super) fn forbid(&mut self, pointer: &str, text: String, help: impl Into<String>) {
        self.problems.push(Problem::new(text).at(pointer).help(help).code(Code::NotAllowed));
    }

    /// Returns what the operator allows, or `None` in a dry run. Everything is allowed there, because the
    /// stages that need permissions don't run.
    pub(super) fn permissions(&self) -> Option<Arc<Permissions>> {
        if self.environment.is_dry_run { None } else { Some(self.environment.permissions.get()) }
    }

    /// Rejects each secret whose value is the placeholder `***`, which servers show instead of secrets. That
    /// happens when a definition is read from a server and sent back unchanged. Each secret comes with its
    /// JSON pointer.
    pub(super) fn reject_masked_secrets(&mut self, secrets: &[(String, &Secret)]) {
        for (pointer, _) in secrets.iter().filter(|(_, secret)| secret.reveal() == Secret::HIDDEN) {
            let problem = Problem::new("this secret is missing").at(pointer).code(Code::MissingSecret);
            self.problems.push(problem.help("provide the real value: servers show `***` in its place"));
        }
    }

    pub(super) fn batch(&mut self, batch: u32) {
        if !(1..=10_000).contains(&batch) {
            self.error("/batch", format!("`batch` is out of range: {batch}"), "choose 1 to 10000");
        }
    }

    pub(super) fn attempts(&mut self, attempts: u32) {
        if attempts == 0 {
            self.error("/attempts", "an event needs at least one attempt", "choose 1 or more");
        }
    }

    pub(super) fn timeout(&mut self, timeout: Duration) {
        if timeout < Duration::from_millis(1) {
            self.error("/timeout", "`timeout` is too short", "choose 1 ms or more");
        }
    }

    /// Rejects a `url` whose host the operator doesn't allow.
    pub(super) fn reject_forbidden_host(&mut self, origin: &Origin) {
        if let Some(permissions) = self.permissions()
            && let Err(text) = permissions.targets.check(origin)
        {
            let help = format!(
                "the operator can allow it: add `{origin}` to `allow.targets` in the server's configuration"
            );
            self.forbid("/url", text, help);
        }
    }

    /// Compiles the jq program `text`, as a map if `is_map` is set, and otherwise as a filter. If it is
    /// invalid, this reports its errors at `pointer`, and returns `None`.
    pub(super) fn compile_jq(&mut self, pointer: &str, text: &str, is_map: bool) -> Option<PureStage> {
        let locate = |problem: Problem| problem.at(pointer).code(Code::InvalidFilter);
        let compiled = PureStage::compile(self.name, text, is_map);
        compiled.map_err(|problems| self.problems.extend(problems.into_iter().map(locate))).ok()
    }
}
