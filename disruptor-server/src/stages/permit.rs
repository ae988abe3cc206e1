//! Checks a running stage again when a reload has replaced the permissions.

use std::sync::{Arc, Mutex};

use disruptor_api::{Code, Problem, StageDefinition};

use super::{Check, Context, Environment, Permissions, kind};
use crate::util::lock;

/// Tells whether the operator still allows a stage.
#[derive(Debug)]
pub(crate) struct Permit {
    name: String,
    stage: StageDefinition,
    environment: Environment,
    /// The permissions that were checked last, and the result.
    checked: Mutex<(Arc<Permissions>, Option<Problem>)>,
}

impl Permit {
    /// Returns `None` if the stage needs no permission.
    pub(crate) fn of(context: &Context<'_>) -> Option<Arc<Self>> {
        let stage = context.definition.stages.get(context.name)?.clone();
        if kind(&stage).runs_in_dry_run() {
            return None;
        }
        let (name, environment) = (context.name.to_owned(), context.environment.clone());
        Some(Arc::new(Self { name, stage, environment, checked: Mutex::default() }))
    }

    pub(crate) fn objection(&self) -> Option<Problem> {
        let (current, mut checked) = (self.environment.permissions.get(), lock(&self.checked));
        if !Arc::ptr_eq(&checked.0, &current) {
            let mut check = Check::new(&self.environment, &self.name);
            kind(&self.stage).check(&mut check);
            *checked = (current, check.problems.into_iter().find(|it| it.code == Code::NotAllowed));
        }
        checked.1.clone()
    }
}
