//! The processes of the servers.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use testkit::Process;

use crate::Outcome;

/// How long a cluster may take to start or to fail over.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a server. It is killed when the result is dropped, or when the benchmark exits.
pub(crate) fn spawn(server: &Command, log: &Path) -> Outcome<Process> {
    let mut command = Process::tied_to_thread(server.get_program());
    let log = File::create(log)?;
    command.envs(server.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.args(server.get_args()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command.spawn()?.into())
}

/// Repeats `attempt` until it succeeds.
pub(crate) fn retry<T>(what: &str, mut attempt: impl FnMut() -> Outcome<T>) -> Outcome<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > TIMEOUT => return Err(format!("no {what}: {error}").into()),
            Err(_) => thread::sleep(Duration::from_millis(10)),
        }
    }
}
