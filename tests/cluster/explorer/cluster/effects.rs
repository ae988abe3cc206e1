//! Checks that a leader which was replaced during a pause doesn't run its effect's backlog when it wakes.
//!
//! An effect leaves no trace in the cluster, so this reads the lines that it prints among the server's log.

use std::rc::Rc;
use std::time::Duration;

use super::Cluster;
use super::finding::{Checked, ensure};
use super::server::Server;
use crate::tracer::Process;
use crate::tracer::tasks::now;

/// Any leader's lease has expired after a pause of this length.
const MIN_PAUSE_TIME: Duration = Duration::from_secs(1);

/// What a server logs, after the pipeline's name, when it begins to lead and when it knows another leader.
const LEADS: &str = "this server is the leader";
const FOLLOWS: &str = "this server is a standby";

/// How things stood when a server was paused.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    began: Duration,
    /// How often the other servers had begun to lead the service.
    takeovers: usize,
}

/// A process that has woken after another server began to lead the service.
pub(super) struct LateWaking {
    server: String,
    process: Rc<Process>,
    /// The length of its output when it woke.
    output_bytes: usize,
}

impl Cluster {
    pub(super) fn pause_server(&self, server: &Server) {
        if server.process().is_some_and(|process| !process.is_paused()) {
            server.pause.set(Some(Pause { began: now(), takeovers: self.takeovers_beside(server) }));
        }
        server.set_paused(true);
    }

    pub(super) fn resume_server(&self, server: &Server) {
        if let Some(pause) = server.pause.take()
            && let Some(process) = server.process().filter(|process| process.is_paused())
            && now() >= pause.began + MIN_PAUSE_TIME
            && self.takeovers_beside(server) > pause.takeovers
        {
            let output_bytes = process.output().len();
            self.late_wakings.borrow_mut().push(LateWaking {
                server: server.to_string(),
                process,
                output_bytes,
            });
        }
        server.set_paused(false);
    }

    /// Returns how often the other servers have begun to lead the service in a later epoch than this server, or
    /// 0 if the service's effect isn't checked.
    fn takeovers_beside(&self, server: &Server) -> usize {
        let Some(service) = self.service.as_ref().filter(|it| !it.effect_lines.is_empty()) else { return 0 };
        let epochs_of = |server: &Server| epochs_led(&server.output(0), &service.name);
        let own_epoch = epochs_of(server).pop().unwrap_or(0);
        let servers = self.servers.borrow();
        let others = servers.iter().filter(|other| **other != server);
        others.flat_map(|other| epochs_of(other)).filter(|epoch| *epoch > own_epoch).count()
    }

    /// Call this at the end of the run.
    pub(super) fn check_late_effects(&self) -> Checked {
        let Some(service) = &self.service else { return Ok(()) };
        for waking in self.late_wakings.borrow().iter() {
            let output = waking.process.output();
            let since_waking = output.get(waking.output_bytes..).unwrap_or_default();
            let calls = count_late_calls(since_waking, &service.name, &service.effect_lines);
            // The effect may finish the call that it had begun.
            ensure!(calls <= 1, LateEffect, "{} was replaced, and then ran {calls} effects", waking.server);
        }
        Ok(())
    }
}

/// Returns the epochs in which a server with this output has begun to lead the pipeline.
pub(super) fn epochs_led(output: &str, pipeline: &str) -> Vec<u64> {
    let announcement = format!("`{pipeline}`: {LEADS}, in epoch ");
    let epoch_of = |line: &str| {
        let (_, rest) = line.split_once(&announcement)?;
        rest.split(',').next()?.parse().ok()
    };
    output.lines().filter_map(epoch_of).collect()
}

/// Counts the lines with one of the `endings` that precede the server's return as a standby of the service.
pub(super) fn count_late_calls(output: &str, service: &str, endings: &[String]) -> usize {
    let leads = format!("`{service}`: {LEADS}");
    let follows = format!("`{service}`: {FOLLOWS}");
    let mut calls = 0;
    for line in output.lines() {
        if line.contains(&follows) {
            break;
        }
        if line.contains(&leads) {
            // The server leads again, and the effects of its new term may precede this line.
            return 0;
        }
        if endings.iter().any(|ending| line.ends_with(ending)) {
            calls += 1;
        }
    }
    calls
}
