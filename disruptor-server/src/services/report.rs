//! A service's status, stages and topology, as the API shows them.

use disruptor_api::{
    PipelineState, PipelineStatus, Recovery, ServiceChannel, ServiceEffect, ServiceFailure, ServicePhase,
    ServiceSnapshot, ServiceStatus, ServiceWarning, StageStatus, Topology, TopologyStage, build,
};
use disruptor_engine::Stream;
use disruptor_runtime::{Sequence, StageSnapshot};
use disruptor_service::{
    ChannelState, ChannelStatus, EffectStatus, Failure, FailureKind, Phase, StageInfo, StageKind, Status,
    Warning,
};
use disruptor_topology::Drawing;

use super::{ServiceHost, outputs_name};
use crate::util::{lock, log};

impl ServiceHost {
    pub(crate) fn status(&self) -> ServiceStatus {
        self.describe(&self.backend.status())
    }

    /// Returns why the service answers no requests on this server, or `None` if it works.
    pub(crate) fn outage(&self) -> Option<String> {
        self.outage_in(&self.status())
    }

    /// Like `outage`, for a status that the caller already has.
    fn outage_in(&self, status: &ServiceStatus) -> Option<String> {
        // A log is unconverted while it is still local, although the configuration says that it is
        // replicated. The service then refuses calls, but its status doesn't show that.
        let unconverted = "the service accepts no calls until its local log is replicated; see the alerts";
        match outage_shown_by(status) {
            None if self.replica.is_unconverted() => Some(unconverted.to_owned()),
            reason => reason,
        }
    }

    /// Whether the service has stopped only because a handover has closed its log, which soon opens again.
    pub(crate) fn is_in_handover(&self, status: &Status) -> bool {
        self.replica.is_clustered() && status.failure.as_ref().is_some_and(Failure::is_log_closed)
    }

    /// Adds the service and its declared stages to `pipeline`, the status of the service's log. If the
    /// service answers no requests, this marks the pipeline as unavailable. It also writes a new failure to
    /// the server's log.
    pub(crate) fn complete(&self, pipeline: &mut PipelineStatus, log: &Stream) {
        let status = self.backend.status();
        let service = self.describe(&status);
        // Don't log the failure that a handover causes by closing the service's log. The handover has its own
        // line in the server's log.
        if !self.is_in_handover(&status) {
            self.log_failure(&service);
        }
        if let Some(reason) = self.outage_in(&service) {
            pipeline.state = PipelineState::Unavailable;
            pipeline.problem.get_or_insert(reason);
        }
        pipeline.stages.extend(self.stages(&status, log));
        pipeline.service = Some(service);
    }

    /// Returns the declared stages and their order.
    pub(crate) fn topology(&self) -> Topology {
        let topology = self.backend.topology();
        let infos = self.backend.stages();
        // `infos` lacks `journal` and `replicate`, which have no handler. Their kind is their name.
        let stages = self.ordered_stages().into_iter().map(|(name, after)| TopologyStage {
            name: name.to_owned(),
            kind: infos.iter().find(|info| info.name == name).map_or(name, kind).to_owned(),
            after,
        });
        let drawing =
            Drawing::from(topology).order_only().of_pipeline(&self.name, topology.ring, topology.producers);
        Topology {
            name: self.name.clone(),
            flow: drawing.chains(),
            stages: stages.collect(),
            text: drawing.text(),
            mermaid: drawing.mermaid(),
            dot: drawing.dot(),
        }
    }

    /// Returns each declared stage with its direct upstream stages. Every stage comes after its upstream
    /// stages.
    fn ordered_stages(&self) -> Vec<(&'static str, Vec<String>)> {
        let stages = self.backend.topology().stages;
        // A topological sort. `placed` has the indices of the stages that are already in `ordered`.
        let mut placed = Vec::<usize>::new();
        let can_be_next = |placed: &[usize], index: usize| {
            !placed.contains(&index) && stages[index].after.iter().all(|upstream| placed.contains(upstream))
        };
        let mut ordered = Vec::new();
        while let Some(next) = (0..stages.len()).find(|index| can_be_next(&placed, *index)) {
            placed.push(next);
            let after = stages[next].after.iter().map(|upstream| stages[*upstream].name.to_owned());
            ordered.push((stages[next].name, after.collect::<Vec<_>>()));
        }
        ordered
    }

    /// Returns the status of the declared stages. Every stage comes after its upstream stages.
    fn stages(&self, status: &Status, log: &Stream) -> Vec<StageStatus> {
        let infos = self.backend.stages();
        let in_ring = self.backend.monitor().map(|monitor| monitor.snapshot().stages).unwrap_or_default();
        let figures = StageFigures::new(status, &in_ring, infos);
        let log_stages = self.log_stages.status(log);
        let mut stages = Vec::<StageStatus>::new();
        for (name, after) in self.ordered_stages() {
            if let Some(info) = infos.iter().find(|info| info.name == name) {
                let stage = figures.describe(info, after, &stages);
                stages.push(stage);
            } else if let Some(stage) = log_stages.iter().find(|it| it.name == name).cloned() {
                // `journal` and `replicate` have no handler, so their figures come from the log.
                stages.push(build!(StageStatus { handled: figures.handled(stage.position), after, ..stage }));
            }
        }
        stages
    }

    pub(crate) fn describe(&self, status: &Status) -> ServiceStatus {
        build!(ServiceStatus {
            phase: match status.phase {
                Phase::Recovering => ServicePhase::Recovering,
                Phase::Standby => ServicePhase::Standby,
                Phase::Live => ServicePhase::Live,
                Phase::Failed => ServicePhase::Failed,
                _ => ServicePhase::Detached,
            },
            processed: status.processed,
            committed: status.committed,
            outputs: outputs_name(&self.name),
            version: status.version,
            build_version: status.build_version,
            timers: status.timers as u64,
            connections: self.connections() as u64,
            sessions: status.sessions as u64,
            dropped_messages: status.dropped_messages,
            recovery: describe_recovery(status),
            missing_stages: status.missing_stages.iter().map(ToString::to_string).collect::<Vec<_>>(),
            snapshot: status.snapshot.map(|it| build!(ServiceSnapshot {
                sequence: it.next,
                bytes: it.bytes as u64,
                time: humantime::format_rfc3339_seconds(it.time).to_string(),
                pause: it.pause.as_secs_f64(),
            })),
            snapshot_problem: status.snapshot_problem.clone(),
            skips: status.skips.iter().map(|skip| skip.sequence).collect::<Vec<Sequence>>(),
            failure: status.failure.as_ref().map(|failure| self.describe_failure(failure)),
            queries: self.backend.query_names(),
            effects: status.effects.iter().map(describe_effect).collect::<Vec<_>>(),
            channels: status.channels.iter().map(describe_channel).collect::<Vec<_>>(),
            warnings: status.warnings.iter().map(describe_warning).collect::<Vec<_>>(),
        })
    }

    /// Describes a failure, with the commands that resolve it.
    pub(crate) fn describe_failure(&self, failure: &Failure) -> ServiceFailure {
        let name = &self.name;
        // `text` ends with `; HINT`. The API reports the reason and the help separately, so that ending is
        // stripped below.
        let text = failure.to_string();
        let hint = failure.hint();
        let skip = |sequence| format!("skip that sequence with `disruptor service skip {name} {sequence}`");
        let (kind, help) = match (failure.kind, failure.sequence) {
            (FailureKind::Input, _) if !failure.can_be_skipped() => ("input", hint.to_owned()),
            (FailureKind::Input, Some(at)) => ("input", format!("deploy a fix, or {}", skip(at))),
            (FailureKind::Timer(_), Some(at)) => ("timer", format!("deploy a fix, or {}", skip(at))),
            (FailureKind::Effect, at) => {
                let skip = at.map(|at| format!(", or {}", skip(at))).unwrap_or_default();
                ("effect", format!("fix the cause and run `disruptor service restart {name}`{skip}"))
            }
            (FailureKind::Diverged, Some(at)) if self.replica.is_clustered() => {
                let help = format!(
                    "run the leader's build here, make the stages deterministic, and restart this server; \
                     if all replicas have diverged, choose one with \
                     `disruptor service accept-divergence {name} {at}`"
                );
                ("diverged", help)
            }
            (FailureKind::Diverged, Some(at)) => {
                ("diverged", format!("{hint} with `disruptor service accept-divergence {name} {at}`"))
            }
            (FailureKind::Diverged, None) => ("diverged", hint.to_owned()),
            (FailureKind::Crash, _) => {
                ("crash", format!("fix the cause, and run `disruptor service restart {name}`"))
            }
            (FailureKind::Snapshot, _) => ("snapshot", hint.to_owned()),
            (FailureKind::OutputsBehind, _) => ("outputs_behind", hint.to_owned()),
            (FailureKind::LogBehind, _) => ("log_behind", hint.to_owned()),
            (FailureKind::Settings, _) => ("settings", hint.to_owned()),
            (FailureKind::Version, _) => ("version", hint.to_owned()),
            (FailureKind::Storage, _) => ("storage", format!("check the disk; {hint}")),
            _ => ("other", hint.to_owned()),
        };
        build!(ServiceFailure {
            kind: kind.to_owned(),
            stage: failure.stage.clone(),
            sequence: failure.sequence,
            reason: text.strip_suffix(&format!("; {hint}")).unwrap_or(&text).to_owned(),
            help,
        })
    }

    /// Writes each new failure to the server's log once.
    fn log_failure(&self, status: &ServiceStatus) {
        let mut logged = lock(&self.logged);
        match &status.failure {
            Some(failure) if *logged != failure.reason => {
                log(format_args!(
                    "service `{}`: {}; {}",
                    self.name,
                    failure.reason.escape_debug(),
                    failure.help
                ));
                logged.clone_from(&failure.reason);
            }
            // The service works again, so the same failure counts as new if it returns.
            None if status.phase == ServicePhase::Live => logged.clear(),
            _ => {}
        }
    }
}

/// The figures from which the status of a stage with a handler is computed.
struct StageFigures<'a> {
    status: &'a Status,
    in_ring: &'a [StageSnapshot],
    /// The ring's cursor of the slowest stage that isn't an effect. That stage is at `status.processed`.
    slowest_cursor: Sequence,
}

impl<'a> StageFigures<'a> {
    fn new(status: &'a Status, in_ring: &'a [StageSnapshot], infos: &[StageInfo]) -> Self {
        let is_effect = |name: &str| infos.iter().any(|it| it.name == name && it.kind == StageKind::Effect);
        // `slowest_cursor` must correspond to `status.processed`, which doesn't wait for effects.
        let cursors = in_ring.iter().filter(|it| !is_effect(&it.stage)).map(|it| it.cursor);
        Self { status, in_ring, slowest_cursor: cursors.min().unwrap_or(0) }
    }

    /// Returns the status of a stage. `after` names its upstream stages, whose statuses are among `earlier`.
    fn describe(&self, info: &StageInfo, after: Vec<String>, earlier: &[StageStatus]) -> StageStatus {
        let name = info.name;
        let position = self.position(name);
        let failure = self.status.failure.as_ref().filter(|it| it.stage.as_deref() == Some(name));
        let handler = self.status.handlers.iter().find(|it| it.stage == name);
        build!(StageStatus {
            name: name.to_owned(),
            kind: kind(info).to_owned(),
            position,
            lag: self.committed() - position,
            waiting: self.upstream_position(&after, earlier).saturating_sub(position),
            handled: self.handled(position),
            // The ring counts an event as skipped if the handler has failed on it.
            failed: self.snapshot_of(name).map_or(0, |it| it.counters.skipped),
            handler_time: handler.map(|it| it.time.as_secs_f64()),
            last_error: failure.map(|failure| failure.reason.clone()),
            after,
        })
    }

    /// Returns a stage's position in the log. It is approximate for a busy stage, because the ring also has
    /// slots without an entry of the log, such as a request for a snapshot.
    fn position(&self, name: &str) -> u64 {
        // A cursor counts slots of the ring, not sequences of the log. But `slowest_cursor` is known to be at
        // `status.processed` in the log, so add this stage's distance from that cursor.
        let slowest_position = self.status.processed;
        let slots_ahead = self.snapshot_of(name).map_or(0, |it| it.cursor - self.slowest_cursor);
        let position = (slowest_position + slots_ahead).max(0).unsigned_abs();
        position.min(self.committed())
    }

    /// Returns the lowest position of the stages named in `after`, whose statuses are among `earlier`.
    fn upstream_position(&self, after: &[String], earlier: &[StageStatus]) -> u64 {
        let positions = earlier.iter().filter(|it| after.contains(&it.name)).map(|it| it.position);
        // Stop at the committed end, so that uncommitted entries show as waiting only at `replicate`.
        positions.fold(self.committed(), u64::min)
    }

    /// Returns how many entries a stage at this position has handled since the latest recovery began.
    fn handled(&self, position: u64) -> u64 {
        position.saturating_sub(self.status.recovery_from.unsigned_abs())
    }

    fn committed(&self) -> u64 {
        self.status.committed.unsigned_abs()
    }

    /// Returns the cursor and the counters that the ring's monitor reports for a stage. This "snapshot" isn't
    /// a saved state.
    fn snapshot_of(&self, name: &str) -> Option<&StageSnapshot> {
        self.in_ring.iter().find(|it| it.stage == name)
    }
}

/// Returns how far the replay has got, or `None` if the service isn't recovering.
fn describe_recovery(status: &Status) -> Option<Recovery> {
    if status.phase != Phase::Recovering {
        return None;
    }
    let from = status.recovery_from;
    let to = status.recovery_to;
    let replayed = (status.processed - from) as f64 / (to - from).max(1) as f64;
    Some(build!(Recovery { from, to, progress: replayed.clamp(0.0, 1.0) }))
}

fn describe_effect(EffectStatus { stage, next, stalled, .. }: &EffectStatus) -> ServiceEffect {
    build!(ServiceEffect { stage: (*stage).to_owned(), next: *next, stalled: stalled.as_secs_f64() })
}

fn describe_channel(channel: &ChannelStatus) -> ServiceChannel {
    let state = match channel.state {
        ChannelState::Running => "running",
        ChannelState::Halted => "halted",
        _ => "waiting",
    };
    build!(ServiceChannel {
        target: channel.target.clone(),
        state: state.to_owned(),
        sent: channel.sent,
        backlog: channel.backlog,
        full: channel.is_full,
        problem: channel.problem.clone(),
        stalled: channel.stalled.as_secs_f64(),
    })
}

fn describe_warning(Warning { stage, reason, count, .. }: &Warning) -> ServiceWarning {
    build!(ServiceWarning { stage: stage.clone(), reason: reason.clone(), count: *count })
}

/// Returns why a service with this status answers no requests, or `None` if the status shows no such reason.
fn outage_shown_by(status: &ServiceStatus) -> Option<String> {
    if let Some(failure) = &status.failure {
        return Some(failure.reason.clone());
    }
    if !status.missing_stages.is_empty() {
        let stages = status.missing_stages.join("`, `");
        return Some(format!("the service is waiting for the processes that run `{stages}`"));
    }
    if let Some(recovery) = &status.recovery {
        let percent = (recovery.progress * 100.0).floor();
        return Some(format!("the service is recovering, and has completed {percent} % of its replay"));
    }
    if status.phase == ServicePhase::Detached {
        return Some(format!(
            "the service isn't running, because its log or its outputs are still being fetched, or `{}` \
             isn't open",
            status.outputs
        ));
    }
    None
}

fn kind(stage: &StageInfo) -> &'static str {
    match stage.kind {
        StageKind::State => "state",
        StageKind::Effect => "effect",
        _ => "plain",
    }
}
