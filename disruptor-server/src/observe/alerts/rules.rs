//! The rules by which something is wrong.

use std::path::Path;
use std::time::{Duration, SystemTime};

use disruptor_api::{AlertKind, AlertLevel, InputState, InputStatus, StageStatus};

use super::{OpenLetters, Space};
use crate::observe::history::Trend;
use crate::observe::outages::{Cause, Outage};

/// A stage that handles one event for this long is reported.
const BUSY: Duration = Duration::from_secs(10);
/// After this time, a stage that doesn't get on doesn't work.
const STUCK: Duration = Duration::from_secs(60);
/// A backlog that a stage needs longer for than this, in seconds, is reported.
const LATE: f64 = 10.0;
/// A backlog for a shorter time isn't reported: many events may have come at once.
const LASTING: Duration = Duration::from_secs(30);

/// What a rule has found.
pub(super) struct Finding {
    pub(super) level: AlertLevel,
    pub(super) text: String,
    pub(super) help: String,
    pub(super) event: Option<u64>,
    pub(super) events: Option<u64>,
    /// Since when, if the rule knows better than by having seen it first.
    pub(super) since: Option<SystemTime>,
    /// Tells findings about the same subject apart.
    pub(super) key: Option<String>,
}

impl Finding {
    pub(super) fn new(level: AlertLevel, text: String, help: impl Into<String>) -> Self {
        Self { level, text, help: help.into(), event: None, events: None, since: None, key: None }
    }
}

/// The disk is nearly full if less than a twentieth is free, but 10 GiB are always enough.
pub(super) fn disk(space: Space) -> Option<Finding> {
    let enough = (space.size / 20).min(10 << 30);
    let level = if space.free < enough / 10 { AlertLevel::Critical } else { AlertLevel::Warning };
    let free = space.free as f64 / f64::from(1 << 30);
    let text = format!("Only {free:.1} GiB are free on the disk of the server's data");
    let help = "Make room, or set retention for large pipelines. Without room, the server takes no events \
                until there is some again.";
    (space.free < enough).then(|| Finding::new(level, text, help))
}

pub(super) fn outage(Outage { cause, reason }: &Outage) -> (AlertKind, Finding) {
    let (kind, text, help) = match cause {
        Cause::Unopened => (
            AlertKind::Unavailable,
            "It can't be opened",
            "Remove the cause, and reload the configuration (SIGHUP): that opens it.",
        ),
        Cause::Journal => (
            AlertKind::Unavailable,
            "It takes no events",
            "See whether the disk is full or broken. The pipeline goes on by itself when it works.",
        ),
        Cause::Replication => (
            AlertKind::Replication,
            "Replication doesn't work on this server",
            "See whether NATS and the other servers run. It resumes by itself when the cause is gone.",
        ),
    };
    (kind, Finding::new(AlertLevel::Critical, format!("{text}: {reason}"), help))
}

pub(super) fn stopped(pipeline: &str) -> Finding {
    let help = format!("Start them when you are ready: disruptor pipeline start {pipeline}");
    let text = "Its stages were stopped. It still takes events, and they wait".to_owned();
    Finding::new(AlertLevel::Warning, text, help)
}

pub(super) fn warning(text: &str) -> Finding {
    let help = "Events are still taken. Remove the cause before another failure comes on top of it.";
    Finding { key: Some(text.to_owned()), ..Finding::new(AlertLevel::Warning, text.to_owned(), help) }
}

pub(super) fn moved_aside(path: &Path) -> Finding {
    let text =
        format!("A replica doesn't belong to the pipeline's history, and was moved to {}", path.display());
    let help = "It may have events that the pipeline lacks: `disruptor journal` reads them. Remove the \
                directory when you no longer need it.";
    Finding { key: Some(text.clone()), ..Finding::new(AlertLevel::Warning, text, help) }
}

pub(super) fn servers(down: &[(String, SystemTime)]) -> Option<Finding> {
    let since = down.iter().map(|(_, since)| *since).min()?;
    let names: Vec<_> = down.iter().map(|(name, _)| name.as_str()).collect();
    let text = format!("These servers of the cluster are down: {}", names.join(", "));
    let help =
        "Start them again. Other servers have taken over what they led, and they catch up by themselves.";
    Some(Finding { since: Some(since), ..Finding::new(AlertLevel::Warning, text, help) })
}

pub(super) fn input(input: &InputStatus) -> Option<Finding> {
    let (state, help) = match input.state() {
        InputState::Waiting => ("waits", "Remove the cause. The input then goes on where it was."),
        InputState::Failed => ("has stopped", "Correct the cause, and restart the server."),
        _ => return None,
    };
    let reason = input.last_error.as_deref().unwrap_or("its source can't be read");
    Some(Finding::new(AlertLevel::Critical, format!("The input {} {state}: {reason}", input.name), help))
}

/// What the server knows about a stage.
pub(super) struct Situation<'a> {
    pub(super) stage: &'a StageStatus,
    /// Where it sends events.
    pub(super) target: &'a str,
    /// How long it hasn't moved although events wait for it.
    pub(super) still: Duration,
    pub(super) trend: Option<Trend>,
    pub(super) now: SystemTime,
}

impl Situation<'_> {
    /// Returns the worst problem of the stage.
    pub(super) fn judge(&self) -> Option<(AlertKind, Finding)> {
        let stuck = self.stuck().map(|finding| (AlertKind::Stuck, finding));
        let standing = || self.no_progress().map(|finding| (AlertKind::NoProgress, finding));
        let backlog = || self.backlog().map(|finding| (AlertKind::Backlog, finding));
        stuck.or_else(standing).or_else(backlog)
    }

    /// Returns a finding about the event at which the stage is, for this time.
    fn at_event(&self, time: Duration, text: String, help: impl Into<String>) -> Finding {
        let level = if time >= STUCK { AlertLevel::Critical } else { AlertLevel::Warning };
        let event = Some(self.stage.position);
        Finding { event, since: self.now.checked_sub(time), ..Finding::new(level, text, help) }
    }

    fn stuck(&self) -> Option<Finding> {
        let busy = Duration::try_from_secs_f64(self.stage.busy_for?).ok().filter(|busy| *busy >= BUSY)?;
        let help = match self.stage.kind.as_str() {
            "http" => {
                format!("See whether {} is slow. A shorter timeout ends such a request earlier.", self.target)
            }
            "file" => "See whether its disk is full, slow or gone.".to_owned(),
            "filter" | "map" => "Its filter takes very long for this event: use a simpler one.".to_owned(),
            _ => "See what the stage waits for. If it never ends, restart the server: no event is lost."
                .to_owned(),
        };
        let StageStatus { name, position, .. } = self.stage;
        Some(self.at_event(busy, format!("{name} is still busy with event {position}"), help))
    }

    fn no_progress(&self) -> Option<Finding> {
        let StageStatus { name, position, waiting, kind, last_error, .. } = self.stage;
        let (text, help) = match last_error {
            Some(error) if kind == "http" => (
                format!("{name} can't go on at event {position}: {error}"),
                format!("See whether {} works. The stage tries again, and no event is lost.", self.target),
            ),
            Some(error) => (
                format!("{name} can't go on at event {position}: {error}"),
                "Remove the cause. The stage tries again, and no event is lost.".to_owned(),
            ),
            None => (
                format!("{name} doesn't go on at event {position}, although {waiting} events wait"),
                "Stop and start the stages. If that doesn't help, restart the server.".to_owned(),
            ),
        };
        (self.still >= BUSY).then(|| self.at_event(self.still, text, help))
    }

    fn backlog(&self) -> Option<Finding> {
        let StageStatus { name, waiting, kind, .. } = self.stage;
        let trend = self.trend.filter(|trend| trend.speed > 0.0)?;
        let late = *waiting as f64 / trend.speed;
        let growth = (*waiting as f64 - trend.before) / 30.0;
        let is_lasting = self.now.duration_since(trend.since).is_ok_and(|time| time >= LASTING);
        if late < LATE || !is_lasting {
            return None;
        }
        let (course, help) = if growth <= 0.0 {
            (format!("which takes about {}", time(late)), "It catches up. There is nothing to do.".to_owned())
        } else {
            let help = if kind == "http" {
                format!(
                    "{} is too slow: give the stage a larger batch, or the target more power.",
                    self.target
                )
            } else {
                "The stage is too slow for what comes: make it faster, or publish less.".to_owned()
            };
            (format!("and {growth:.0} more each second"), help)
        };
        let text = format!("{waiting} events wait for {name}, {course}");
        let finding = Finding::new(AlertLevel::Warning, text, help);
        Some(Finding { events: Some(*waiting), since: Some(trend.since), ..finding })
    }
}

pub(super) fn dead(letters: &OpenLetters) -> Finding {
    let OpenLetters { count, since, last: (stage, reason) } = letters;
    let text = match count {
        1 => format!("An event failed in {stage}: {reason}"),
        _ => format!("{count} events failed, the last in {stage}: {reason}"),
    };
    let help = "Remove the cause or correct their data, and send them again.";
    Finding { events: Some(*count), since: Some(*since), ..Finding::new(AlertLevel::Warning, text, help) }
}

/// Writes a time in whole seconds or minutes.
fn time(seconds: f64) -> String {
    if seconds < 120.0 { format!("{seconds:.0} s") } else { format!("{:.0} min", seconds / 60.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_below_a_twentieth_and_ten_gibibytes() {
        let level = |free, size| disk(Space { free, size }).map(|finding| finding.level);
        assert_eq!(level(6 << 30, 100 << 30), None);
        assert_eq!(level(4 << 30, 100 << 30), Some(AlertLevel::Warning));
        assert_eq!(level(11 << 30, 4_000 << 30), None);
        assert_eq!(level(0, 100 << 30), Some(AlertLevel::Critical));
    }
}
