//! A service's status, stages and topology, as the API shows them.

use disruptor_api::{
    PipelineStatus, Recovery, ServiceBuild, ServiceChannel, ServiceEffect, ServiceFailure, ServicePhase,
    ServiceSnapshot, ServiceStatus, ServiceWarning, StageStatus, Topology, TopologyStage, build,
};
use disruptor_engine::Stream;
use disruptor_runtime::{Sequence, StageSnapshot};
use disruptor_service::{
    BuildStatus, ChannelState, ChannelStatus, Failure, FailureKind, Phase, StageInfo, StageKind, Status,
};
use disruptor_topology::Drawing;

use super::{ServiceHost, outputs_name};
use crate::util::{lock, log};

impl ServiceHost {
    pub(crate) fn status(&self) -> ServiceStatus {
        self.describe(&self.backend.status())
    }

    /// Returns why the service answers no requests on this server, or `None` if it works.
    pub(crate) fn outage_reason(&self) -> Option<String> {
        self.outage_in(&self.status())
    }

    /// Returns why the service, which has this `status`, answers no requests here, or `None` if it works.
    fn outage_in(&self, status: &ServiceStatus) -> Option<String> {
        // The status doesn't show this reason.
        let reason = "the service accepts no calls until its local log is replicated; see the alerts";
        outage_shown_by(status)
            .or_else(|| self.replica.is_log_awaiting_replication().then(|| reason.to_owned()))
    }

    /// Whether the service has stopped only because a handover has closed its log, which soon opens again.
    pub(crate) fn is_in_handover(&self, status: &Status) -> bool {
        self.replica.is_clustered() && status.failure.as_ref().is_some_and(Failure::is_log_closed)
    }

    /// Adds the service and its declared stages to `pipeline`, the status of the service's log. If the
    /// service answers no requests, this marks the pipeline as unavailable. It also writes a new failure to
    /// the server's log.
    pub(crate) fn add_to_status(&self, pipeline: &mut PipelineStatus, log: &Stream) {
        let status = self.backend.status();
        let api_status = self.describe(&status);
        // A handover of the leadership closes the service's log, which makes the service fail. Don't report
        // that failure, because the server reports the handover itself.
        if !self.is_in_handover(&status) {
            self.log_failure_if_new(&api_status);
        }
        if let Some(reason) = self.outage_in(&api_status) {
            let reason = pipeline.problem.take().unwrap_or(reason);
            crate::status::mark_unavailable(pipeline, reason);
        }
        pipeline.stages.extend(self.describe_stages(&status, log));
        pipeline.service = Some(api_status);
    }

    /// Returns the declared stages and their order.
    pub(crate) fn topology(&self) -> Topology {
        let topology = self.backend.topology();
        let infos = self.backend.stage_infos();
        let stages = self.ordered_stages().into_iter().map(|(name, after)| {
            // `journal` and `replicate` have no handler, and so no info. Their kind is their name.
            let stage_kind = infos.iter().find(|info| info.name == name).map_or(name, kind_name);
            TopologyStage { name: name.to_owned(), kind: stage_kind.to_owned(), after }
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
            let stage = &stages[next];
            let upstream_names = stage.after.iter().map(|upstream| stages[*upstream].name.to_owned());
            ordered.push((stage.name, upstream_names.collect::<Vec<_>>()));
        }
        ordered
    }

    /// Returns the status of the declared stages. Every stage comes after its upstream stages.
    fn describe_stages(&self, status: &Status, log: &Stream) -> Vec<StageStatus> {
        let infos = self.backend.stage_infos();
        let ring_stages = self.backend.monitor().map(|monitor| monitor.snapshot().stages).unwrap_or_default();
        let figures = StageFigures::new(status, &ring_stages, infos);
        let log_stages = self.log_stages.status(log);
        let mut stages = Vec::<StageStatus>::new();
        for (name, after) in self.ordered_stages() {
            if let Some(info) = infos.iter().find(|info| info.name == name) {
                let stage = figures.describe_stage(info, after, &stages);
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
            partition: self.partition.map(|it| {
                build!(disruptor_api::ServicePartition {
                    service: self.service.clone(),
                    index: it.index,
                    count: it.count
                })
            }),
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
            build: name_of(status.build),
            builds: status.voters.iter().map(describe_voter).collect::<Vec<_>>(),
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
            effects: status
                .effects
                .iter()
                .map(|it| build!(ServiceEffect {
                    stage: it.stage.to_owned(),
                    next: it.next,
                    stalled: it.stalled.as_secs_f64()
                }))
                .collect::<Vec<_>>(),
            channels: status.channels.iter().map(describe_channel).collect::<Vec<_>>(),
            warnings: status
                .warnings
                .iter()
                .map(|it| build!(ServiceWarning {
                    stage: it.stage.clone(),
                    reason: it.reason.clone(),
                    count: it.count
                }))
                .collect::<Vec<_>>(),
        })
    }

    /// Describes a failure, with the commands that resolve it.
    pub(crate) fn describe_failure(&self, failure: &Failure) -> ServiceFailure {
        let text = failure.to_string();
        // The API reports the reason and the help separately, so cut the hint off the end of `text`.
        let reason = text.strip_suffix(&format!("; {}", failure.hint())).unwrap_or(&text);
        let (kind, help) = self.kind_and_help(failure);
        build!(ServiceFailure {
            kind: kind.to_owned(),
            stage: failure.stage.clone(),
            sequence: failure.sequence,
            reason: reason.to_owned(),
            help,
        })
    }

    /// Returns the API's name for a failure's kind, and the advice that tells an operator how to resolve it.
    fn kind_and_help(&self, failure: &Failure) -> (&'static str, String) {
        let name = &self.name;
        let hint = failure.hint();
        let skip = |sequence| format!("skip that sequence with `disruptor service skip {name} {sequence}`");
        match (failure.kind, failure.sequence) {
            (FailureKind::Input, _) if !failure.can_be_skipped() => ("input", hint.to_owned()),
            (FailureKind::Input, Some(at)) => ("input", format!("deploy a fix, or {}", skip(at))),
            (FailureKind::Timer(_), Some(at)) => ("timer", format!("deploy a fix, or {}", skip(at))),
            (FailureKind::Effect, Some(at)) => {
                let help =
                    format!("fix the cause and run `disruptor service restart {name}`, or {}", skip(at));
                ("effect", help)
            }
            (FailureKind::Effect, None) => {
                ("effect", format!("fix the cause and run `disruptor service restart {name}`"))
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
            (FailureKind::Unverified, Some(at)) => {
                ("unverified", format!("{hint} with `disruptor service accept-divergence {name} {at}`"))
            }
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
        }
    }

    /// Writes each new failure to the server's log once.
    fn log_failure_if_new(&self, status: &ServiceStatus) {
        let mut logged = lock(&self.last_logged_failure);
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
    ring_stages: &'a [StageSnapshot],
    /// The ring's cursor of the slowest stage that isn't an effect. That stage is at `status.processed`.
    slowest_cursor: Sequence,
}

impl<'a> StageFigures<'a> {
    /// `ring_stages` has each stage's cursor in the service's ring buffer, and `infos` has each stage's kind.
    fn new(status: &'a Status, ring_stages: &'a [StageSnapshot], infos: &[StageInfo]) -> Self {
        let is_effect =
            |name: &str| infos.iter().any(|info| info.name == name && info.kind == StageKind::Effect);
        // `status.processed` is the log position of the slowest stage that isn't an effect. `slowest_cursor`
        // must be the cursor of that same stage, so leave out the effects.
        let non_effects = ring_stages.iter().filter(|snapshot| !is_effect(&snapshot.stage));
        let slowest_cursor = non_effects.map(|snapshot| snapshot.cursor).min().unwrap_or(0);
        Self { status, ring_stages, slowest_cursor }
    }

    /// Returns the status of a stage. `after` names its upstream stages, whose statuses are among `earlier`.
    fn describe_stage(&self, info: &StageInfo, after: Vec<String>, earlier: &[StageStatus]) -> StageStatus {
        let name = info.name;
        // Only the slowest stage's position in the log is known, so measure from there. The result is
        // approximate for a busy stage, because not every slot of the ring holds an entry of the log. A
        // request for a snapshot takes a slot too, for example.
        let slots_ahead = self.ring_stage(name).map_or(0, |stage| stage.cursor - self.slowest_cursor);
        let position = u64::try_from(self.status.processed + slots_ahead).unwrap_or(0).min(self.committed());
        // Cap this at the end of the committed log. Otherwise uncommitted entries would show as waiting for a
        // downstream stage, although they still wait to be replicated.
        let upstream = earlier.iter().filter(|stage| after.contains(&stage.name));
        let upstream_position = upstream.map(|stage| stage.position).fold(self.committed(), u64::min);
        let failure = self.status.failure.as_ref().filter(|it| it.stage.as_deref() == Some(name));
        let handler = self.status.handlers.iter().find(|it| it.stage == name);
        build!(StageStatus {
            name: name.to_owned(),
            kind: kind_name(info).to_owned(),
            position,
            lag: self.committed() - position,
            waiting: upstream_position.saturating_sub(position),
            handled: self.handled(position),
            // The ring counts an event as skipped if the handler has failed on it.
            failed: self.ring_stage(name).map_or(0, |it| it.counters.skipped),
            handler_time: handler.map(|it| it.time.as_secs_f64()),
            last_error: failure.map(|failure| failure.reason.clone()),
            after,
        })
    }

    /// Returns how many entries a stage at this position has handled since the latest recovery began.
    fn handled(&self, position: u64) -> u64 {
        position.saturating_sub(self.status.recovery_from.unsigned_abs())
    }

    fn committed(&self) -> u64 {
        self.status.committed.unsigned_abs()
    }

    /// Returns the cursor and the counters that the ring's monitor reports for a stage.
    fn ring_stage(&self, name: &str) -> Option<&StageSnapshot> {
        self.ring_stages.iter().find(|it| it.stage == name)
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

fn name_of(build: BuildStatus) -> String {
    format!("{:08x}", build.program)
}

fn describe_voter((server, build): (&String, &Option<BuildStatus>)) -> ServiceBuild {
    build!(ServiceBuild {
        server: server.clone(),
        build: build.map(name_of),
        build_version: build.map(|it| it.version),
    })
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

fn kind_name(stage: &StageInfo) -> &'static str {
    match stage.kind {
        StageKind::State => "state",
        StageKind::Effect => "effect",
        _ => "plain",
    }
}
