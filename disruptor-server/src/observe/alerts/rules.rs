//! The alerts about the server, its cluster, and whole pipelines.

use std::path::Path;
use std::time::SystemTime;

use disruptor_api::AlertLevel::{Critical, Warning};
use disruptor_api::{
    AlertKind, InputState, InputStatus, PipelineState, PipelineStatus, Problem, ServicePhase,
};
use disruptor_engine::Options;
use disruptor_engine::memory::Use;
use disruptor_engine::system::LimitUse;

use super::finding::{Finding, capitalize};
use crate::letters::OpenLetters;
use crate::observe::disk::Space;
use crate::observe::outages::{CLUSTER, Cause, Outage};
use crate::observe::scrub::ScrubState;

/// An alert quotes only the beginning of a dead letter's reason.
const MAX_REASON_CHARACTERS: usize = 500;

/// Reports a disk that is nearly full, as a warning or as critical.
pub(super) fn disk(space: Space) -> Option<Finding> {
    const GIB: u64 = 1 << 30;
    // With less room than this, a replica takes no events.
    let full_below = (2 * Options::LEAVE_FREE_BYTES).min(space.size / 32 * 9);
    // 5 % of the disk, but 10 GiB are always enough.
    let warning_below = (space.size / 20).clamp(full_below, 10 * GIB);
    let critical_below = (warning_below / 10).max(full_below);
    if space.free >= warning_below {
        return None;
    }
    let level = if space.free < critical_below { Critical } else { Warning };
    let text = format!("Only {} MiB are free on the data directory's disk", space.free >> 20);
    let help = "Free some space, or set retention for large pipelines. While the disk is full, the server \
                rejects events.";
    Some(Finding::new(level, AlertKind::Disk, text, help))
}

/// Reports a limit of the OS that is 90 % used as a warning, and one that is reached as critical.
pub(super) fn system_limit(&LimitUse { limit, used, max, .. }: &LimitUse) -> Option<Finding> {
    if used < max - max / 10 {
        return None;
    }
    let level = if used >= max { Critical } else { Warning };
    let text = format!("The server uses {used} of the {max} {} that the OS allows", limit.name());
    let help = format!("At the limit, connections and pipelines fail: {}.", limit.advice());
    Some(Finding::new(level, AlertKind::SystemLimit, text, help).with_key(limit.name()))
}

/// Reports what a shortage of the memory budget has cost.
pub(super) fn memory(purpose: Use) -> Finding {
    let effect = match purpose {
        Use::Replies => "services drop replies that a retry would get, or close sessions",
        Use::Leases => "consumer groups lease fewer events than `max_pending` allows",
        Use::Outcomes => "stages wait before their next rejection or dead letter",
        _ => "the server refuses requests or connections",
    };
    let text = format!("The memory budget is short, so {effect}");
    let help = "This ends when the load drops. If it persists, raise `server.memory`.";
    Finding::new(Warning, AlertKind::Memory, text, help).with_key(purpose.name())
}

/// Reports a pipeline that this server has no replica of, and can't forward requests for.
pub(super) fn lost() -> Finding {
    let text = "The pipeline accepts no events: none of its servers responds".to_owned();
    let help = "Start its servers. If they are lost for good, run `disruptor cluster recover`.";
    Finding::new(Critical, AlertKind::Replication, text, help)
}

/// Reports why the pipeline `name` takes no events. Returns `None` for the outage of a service.
pub(super) fn outage(name: &str, Outage { cause, reason }: &Outage) -> Option<Finding> {
    let critical =
        |kind, text: &str, help: &str| Finding::new(Critical, kind, format!("{text}: {reason}"), help);
    let finding = match cause {
        // The rule `service` reports this outage in more detail.
        Cause::Service => return None,
        Cause::Unopened => critical(
            AlertKind::Unavailable,
            "The pipeline can't be opened",
            "Fix the cause, then reload the configuration (SIGHUP) to open the pipeline.",
        ),
        Cause::Journal => critical(
            AlertKind::Unavailable,
            "The pipeline accepts no events",
            "Check whether the disk is full or broken. The pipeline resumes once the disk works.",
        ),
        Cause::Replication => critical(
            if name == CLUSTER { AlertKind::Cluster } else { AlertKind::Replication },
            "Replication doesn't work on this server",
            "Check that the other servers are running. Replication then resumes by itself.",
        ),
    };
    Some(if name == CLUSTER { finding } else { finding.of(name) })
}

/// Reports the damage, and any difference between replicas, that the scrub has recorded for a pipeline. The
/// name `CLUSTER` stands for the cluster's list of pipelines.
pub(super) fn scrub_problems(name: &str, record: &ScrubState) -> impl Iterator<Item = Finding> {
    let damaged = record.damage.clone().map(|text| {
        let help = "A replica repairs itself once another server has an intact copy, so start those that are \
                    down. If they are lost, and the pipeline has stopped, run `disruptor cluster recover`. On a \
                    single server, restore the file from a backup. Check the disk.";
        Finding::new(Critical, AlertKind::Damaged, text, help)
    });
    let differs = record.difference.clone().map(|text| {
        let help = "Compare the events with `disruptor journal dump`. Then stop the server whose events are wrong, \
                    move the pipeline's directory away, and start the server again.";
        Finding::new(Critical, AlertKind::ReplicasDiffer, text, help)
    });
    let findings = damaged.into_iter().chain(differs);
    // The cluster's list isn't a pipeline, so its findings name none.
    findings.map(move |finding| if name == CLUSTER { finding } else { finding.of(name) })
}

/// Reports the most severe problem of a service.
pub(super) fn service(status: &PipelineStatus) -> Option<Finding> {
    let service = status.service.as_ref()?;
    if let Some(failure) = &service.failure {
        let kind = if failure.kind == "diverged" { AlertKind::Diverged } else { AlertKind::ServiceFailed };
        let help = format!("{}.", capitalize(&failure.help));
        let mut finding = Finding::new(Critical, kind, capitalize(&failure.reason), help);
        finding.alert.stage.clone_from(&failure.stage);
        finding.alert.event = failure.sequence.and_then(|sequence| sequence.try_into().ok());
        return Some(finding);
    }
    // While the service is recovering or detached, `status.problem` says why it answers no requests.
    let finding = match (service.phase, &service.snapshot_problem) {
        (ServicePhase::Recovering, _) => Finding::new(
            Warning,
            AlertKind::Recovering,
            capitalize(status.problem.as_deref()?),
            "The service answers calls when the replay ends. More frequent snapshots shorten a recovery.",
        ),
        // The service isn't running, because one of its two pipelines, the log or the outputs, isn't open.
        (ServicePhase::Detached, _) => Finding::new(
            Critical,
            AlertKind::Unavailable,
            capitalize(status.problem.as_deref()?),
            "Check the alerts of both pipelines.",
        ),
        (_, Some(problem)) => Finding::new(
            Warning,
            AlertKind::Snapshot,
            format!("The service has a problem with a snapshot: {problem}"),
            "Fix the cause, and take a snapshot with `disruptor service snapshot`. Until then, a recovery \
             takes longer, and retention keeps more of the log.",
        ),
        _ => return None,
    };
    Some(finding)
}

/// Reports a pipeline that is stopped or accepts no events.
pub(super) fn state(status: &PipelineStatus) -> Option<Finding> {
    let finding = match (status.state, status.source.is_served()) {
        (PipelineState::Stopped, true) => Finding::new(
            Warning,
            AlertKind::Stopped,
            "The pipeline's stages were stopped. New events are still accepted, and queue up".to_owned(),
            format!("Start them when you are ready: disruptor pipeline start {}", status.name),
        ),
        (PipelineState::Stopped, false) => Finding::new(
            Warning,
            AlertKind::Stopped,
            "The pipeline has exited, and accepts no events".to_owned(),
            "Only the program that embeds the server can start it again.".to_owned(),
        ),
        (PipelineState::Unavailable, false) => Finding::new(
            Critical,
            AlertKind::Unavailable,
            format!("The pipeline accepts no events: {}", status.problem.as_deref()?),
            "Fix the cause. Agents resume by themselves; a failed pipeline must be started again.".to_owned(),
        ),
        // `(Unavailable, true)` ends up here too, because the function `outage` reports it.
        _ => return None,
    };
    Some(finding)
}

/// Reports that this server can't reach a part of the cluster.
pub(super) fn cluster_unreachable(reason: &str) -> Finding {
    let text = format!("A part of the cluster can't be reached: {reason}");
    Finding::new(Warning, AlertKind::Cluster, text, "Check the network between the servers.")
}

/// Reports a problem of replication that doesn't prevent publishing yet. Without a `pipeline`, the problem
/// concerns the whole cluster.
pub(super) fn replication_warning(pipeline: Option<&str>, text: &str) -> Finding {
    let kind = if pipeline.is_some() { AlertKind::Replication } else { AlertKind::Cluster };
    let help = "Fix the cause before a second failure occurs.";
    let mut finding = Finding::new(Warning, kind, text.to_owned(), help).with_key(text);
    finding.alert.pipeline = pipeline.map(str::to_owned);
    finding
}

pub(super) fn configuration(problem: &Problem) -> Finding {
    let help = capitalize(problem.help.as_deref().unwrap_or("fix the cause, and reload the configuration"));
    Finding::new(Warning, AlertKind::Configuration, capitalize(&problem.text), help + ".")
        .with_key(&problem.text)
}

/// The error itself may quote a secret, so only the log has it.
pub(super) fn failed_reload() -> Finding {
    let problem = Problem::new("the last reload has failed, so the old configuration is still in effect");
    configuration(&problem.help("fix the error in the server's log, and reload the configuration"))
}

/// Reports a replica that was moved to `path` instead of being erased.
pub(super) fn moved_aside(path: &Path) -> Finding {
    let text = format!(
        "A replica is damaged, has another history, or has missed events that retention has removed. It was moved \
         to {}",
        path.display()
    );
    let help = "The replica may have events that the pipeline lacks. Read them with `disruptor journal`. \
                Remove the directory when you no longer need it.";
    Finding::new(Warning, AlertKind::Replication, text.clone(), help).with_key(&text)
}

/// Reports the servers that are down, in one alert that starts when the first of them went down. Returns
/// `None` if `down` is empty.
pub(super) fn servers_down(down: &[(String, SystemTime)]) -> Option<Finding> {
    let since = down.iter().map(|(_, since)| *since).min()?;
    let names: Vec<_> = down.iter().map(|(name, _)| name.as_str()).collect();
    let text = format!("These servers of the cluster are down: {}", names.join(", "));
    let help = "Restart these servers; they catch up by themselves. Pipelines need a majority.";
    Some(Finding::new(Warning, AlertKind::ServerDown, text, help).with_since(Some(since)))
}

/// Reports the most severe problem of an input. `skipped` counts what the input has skipped recently.
pub(super) fn input(input: &InputStatus, skipped: u64) -> Option<Finding> {
    let reason = input.last_error.as_deref().unwrap_or("its source can't be read");
    let found = |level, what: String, help: &str| {
        Finding::new(level, AlertKind::Input, format!("The input {} {what}", input.name), help)
    };
    let mut finding = match input.state {
        InputState::Waiting => found(
            Critical,
            format!("is blocked: {reason}"),
            "Fix the cause. The input then resumes where it stopped.",
        ),
        InputState::Failed => {
            found(Critical, format!("has stopped: {reason}"), "Correct the cause, and restart the server.")
        }
        _ if !input.problems.is_empty() => found(
            Warning,
            format!("can't read {} of its files: {}", input.problems.len(), input.problems[0]),
            "The other files are still read. The pipeline's status lists each file's error.",
        ),
        _ if skipped > 0 => found(
            Warning,
            format!("has skipped {skipped} of its lines, rows or files: {reason}"),
            "The skipped data wasn't published. Fix the source, and publish that data by hand.",
        ),
        _ => return None,
    };
    finding.alert.events = (skipped > 0).then_some(skipped);
    // The input's name goes into the alert's field `stage`, which tells it from the other inputs' alerts.
    Some(finding.in_stage(&input.name))
}

/// Reports that retention has recently removed this many events before a stage or group had handled them.
pub(super) fn expired(stage: &str, events: u64) -> Option<Finding> {
    if events == 0 {
        return None;
    }
    let text = format!("Retention removed {events} of {stage}'s pending events");
    let help = "This stage will never get these events. Increase retention, or speed up the stage.";
    Some(Finding::new(Warning, AlertKind::Expired, text, help).in_stage(stage).with_events(events))
}

/// Reports a pipeline's dead letters that nobody has settled yet, and quotes the reason of the last one.
pub(super) fn dead_letters(letters: &OpenLetters) -> Finding {
    let OpenLetters { count, since, last: (stage, reason) } = letters;
    let reason: String = reason.chars().take(MAX_REASON_CHARACTERS).collect();
    let text = match count {
        1 => format!("An event failed in {stage}: {reason}"),
        _ => format!("{count} dead letters are open, the newest from {stage}: {reason}"),
    };
    let help = "Fix the cause or correct the events' data, then resend the events.";
    Finding::new(Warning, AlertKind::DeadLetters, text, help).with_events(*count).with_since(Some(*since))
}

/// Warns that a pipeline's dead letters can't be read, so the server can't tell whether any are open.
pub(super) fn unreadable_letters(reason: &str) -> Finding {
    let text = format!("The dead letters can't be read: {reason}");
    let help = "Some of them may be open. Check the disk, and the files of the pipeline.";
    Finding::new(Warning, AlertKind::DeadLetters, text, help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_below_a_twentieth_and_ten_gibibytes() {
        let level = |free, size| disk(Space { free, size }).map(|finding| finding.alert.level);
        assert_eq!(level(6 << 30, 100 << 30), None);
        assert_eq!(level(4 << 30, 100 << 30), Some(Warning));
        assert_eq!(level(11 << 30, 4_000 << 30), None);
        assert_eq!(level(0, 100 << 30), Some(Critical));
        assert_eq!([30, 40].map(|mib| level(mib << 20, 256 << 20)), [Some(Critical), None]);
    }
}
