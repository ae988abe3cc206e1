//! The processes of the servers.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::Outcome;

/// How long a cluster may take to start or to fail over.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A server. It is killed when this value is dropped, or when the benchmark exits.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn start(server: &Command, log: &Path) -> Outcome<Self> {
        let (mut command, log) = (Command::new("setpriv"), File::create(log)?);
        command.args(["--pdeathsig", "KILL"]).arg(server.get_program()).args(server.get_args());
        Ok(Self(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?))
    }

    /// `setpriv` replaces itself with the server, so this is the server's id.
    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub(crate) fn kill(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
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
