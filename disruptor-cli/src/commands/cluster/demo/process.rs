//! The demo's processes, which restart when they exit and end with the demo.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::failure::{CommandError, Result};

/// The delay before a process that has exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// A process group whose processes are killed when this program exits. A signal handler wouldn't work,
/// because it can't catch SIGKILL. Instead, a shell leads the group, and kills the group as soon as its pipe
/// from this program closes.
pub(super) struct Group(Child);

impl Group {
    pub(super) fn new() -> io::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", "trap '' HUP; read -r line; kill -s KILL 0"]).process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Self)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // `wait` first closes the pipe to the shell.
        let _ = self.0.wait();
    }
}

/// A server.
pub(super) struct Process {
    pub(super) name: String,
    pub(super) url: String,
    command: Command,
    pub(super) log: PathBuf,
    child: Option<Child>,
    ended: Option<Instant>,
}

impl Process {
    pub(super) fn new(
        directory: &Path,
        name: &str,
        url: String,
        mut command: Command,
        config: &serde_json::Value,
    ) -> io::Result<Self> {
        let (file, log) = (format!("{name}.json"), directory.join(format!("{name}.log")));
        fs::write(directory.join(&file), format!("{config:#}\n"))?;
        let output = File::options().create(true).append(true).open(&log)?;
        command.args(["--config", &file]).current_dir(directory);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Self { name: name.to_owned(), url, command, log, child: None, ended: None })
    }

    pub(super) fn start(&mut self, group: &Group) -> Result {
        let child = self.command.process_group(group.0.id() as i32).spawn().map_err(|error| {
            let text = format!("cannot start {}: {error}", self.command.get_program().display());
            let failure = CommandError::failed(text);
            match error.kind() {
                ErrorKind::NotFound => failure.help("build the service, and pass its path to `--program`"),
                _ => failure,
            }
        })?;
        (self.child, self.ended) = (Some(child), None);
        Ok(())
    }

    pub(super) fn id(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None)))
    }

    pub(super) fn restart_if_due(&mut self, group: &Group) -> Result {
        if self.ended.is_some_and(|time| time.elapsed() >= RESTART_DELAY) {
            self.start(group)?;
            anstream::eprintln!("`{}` has restarted as process {}", self.name, self.id());
        } else if self.ended.is_none() && self.has_ended() {
            self.ended = Some(Instant::now());
            anstream::eprintln!("`{}` has exited, and restarts in {RESTART_DELAY:?}", self.name);
        }
        Ok(())
    }
}
