//! Builds the status of every kind of pipeline, so that all derive their state in the same way.

use disruptor_api::{
    GroupStatus, InputStatus, PipelineState, PipelineStatus, SourceKind, StageStatus, build,
};

/// What a pipeline must say about itself. It has no `Default`, so that no source can forget a field.
pub(crate) struct Facts {
    pub(crate) name: String,
    pub(crate) events: u64,
    pub(crate) problem: Option<String>,
    pub(crate) is_stopped: bool,
    pub(crate) origin: Origin,
}

pub(crate) enum Origin {
    Served {
        stages: Vec<StageStatus>,
        inputs: Vec<InputStatus>,
        groups: Vec<GroupStatus>,
        outputs_of: Option<String>,
    },
    /// The source adds its stages as it samples them.
    Embedded(SourceKind),
    Closed,
}

impl Facts {
    /// A service adds `service` later, and the overview adds `disk_bytes` and `scrub`.
    pub(crate) fn into_status(self) -> PipelineStatus {
        let Self { name, events, problem, is_stopped, origin } = self;
        let state = match problem {
            Some(_) => PipelineState::Unavailable,
            None if is_stopped => PipelineState::Stopped,
            None => PipelineState::Running,
        };
        let status = build!(PipelineStatus { name, state, events, problem });
        match origin {
            Origin::Served { stages, inputs, groups, outputs_of } => {
                build!(PipelineStatus { stages, inputs, groups, outputs_of, ..status })
            }
            Origin::Embedded(source) => build!(PipelineStatus { source, ..status }),
            Origin::Closed => status,
        }
    }
}

/// Returns a placeholder for a pipeline that isn't open. It has no problem unless an outage adds one, because
/// a replica also closes during a normal change of leader.
pub(crate) fn closed_status(name: String) -> PipelineStatus {
    Facts { name, events: 0, problem: None, is_stopped: false, origin: Origin::Closed }.into_status()
}

pub(crate) fn mark_unavailable(status: &mut PipelineStatus, reason: String) {
    status.state = PipelineState::Unavailable;
    status.problem = Some(reason);
}
