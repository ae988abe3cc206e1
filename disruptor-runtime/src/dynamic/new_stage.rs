//! What the checks and the registry know about a stage that is being added, without its handler or its event
//! type.

use super::stage::{Role, Stage};

/// The description of a new stage.
pub(super) struct NewStage {
    pub(super) name: String,
    pub(super) writes: bool,
    pub(super) poller: bool,
    pub(super) workers: usize,
    /// True if workers share events by key, in which case they must not write.
    pub(super) by_key: bool,
    pub(super) after: Vec<String>,
}

/// Returns what the registry needs to know about a new stage.
pub(super) fn new_stage<E: 'static>(stage: &Stage<E>, after: &[String]) -> NewStage {
    NewStage {
        name: stage.name.clone(),
        writes: stage.writes,
        poller: matches!(stage.role, Role::Poller(_)),
        workers: stage.workers(),
        by_key: matches!(stage.role, Role::Pool(_, super::pool::Share::Key(_))),
        after: after.to_vec(),
    }
}
