//! The processes of a run, as the test sees them.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use disruptor_crash::{Kill, Session};

use super::error::Error;
use super::process::{FREE, Order, PART, RING, Report};
use super::trace::Event;
use crate::segment::is_stopped;

/// The name of the ring under test.
pub(super) const NAME: &str = "tested";

/// The program that plays all parts.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) program: OsString,
    pub(super) arguments: Vec<OsString>,
}

/// A process that the test has started and that hasn't ended.
pub(super) struct Process {
    /// How many processes have played this part, including this process.
    pub(super) life: u32,
    child: Child,
    hears: ChildStdin,
    session: Session,
    output: PathBuf,
    /// The last command that the process hasn't responded to.
    pub(super) owes: Option<Order>,
    /// True if a handler is waiting for permission to handle an event.
    pub(super) waits: bool,
    pub(super) is_attached: bool,
    pub(super) is_stopped: bool,
    /// True if the process was started with a kill point, at which it kills itself.
    pub(super) is_doomed: bool,
}

/// How a process has ended.
pub(super) enum End {
    Well,
    Killed,
    Badly { status: String, output: String },
}

impl Process {
    /// Starts a process in the directory of the ring. `reports` must be a new directory that only this
    /// process uses.
    pub(super) fn start(
        program: &Program,
        (part, life): (&str, u32),
        (folder, reports): (&Path, &Path),
        is_free: bool,
        dies_at: Option<&str>,
    ) -> Result<Self, Error> {
        let mut command = Command::new(&program.program);
        let kill = dies_at.map(|step| Kill { step: step.to_owned(), pass: 1 });
        let session = Session::prepare(&mut command, folder, reports, kill.as_ref())?;
        let output = reports.join("output");
        let file = File::create(&output).map_err(Error::system("create a file for a process"))?;
        let errors = file.try_clone().map_err(Error::system("create a file for a process"))?;
        command.args(&program.arguments).env(PART, part).env(RING, NAME).env_remove(FREE);
        if is_free {
            command.env(FREE, "1");
        }
        command.stdin(Stdio::piped()).stdout(file).stderr(errors);
        let mut child = command.spawn().map_err(Error::system("start a process"))?;
        let hears = child.stdin.take().expect("it is piped");
        Ok(Self {
            life,
            child,
            hears,
            session,
            output,
            owes: None,
            waits: false,
            is_attached: false,
            is_stopped: false,
            is_doomed: dies_at.is_some(),
        })
    }

    /// True once every thread of the process has stopped.
    pub(super) fn stands_still(&self) -> bool {
        let Ok(threads) = fs::read_dir(format!("/proc/{}/task", self.child.id())) else { return false };
        threads.flatten().filter_map(|thread| thread.file_name().to_str()?.parse().ok()).all(is_stopped)
    }

    /// Tells the process what to do.
    pub(super) fn order(&mut self, order: Order) {
        if !matches!(order, Order::Flow | Order::End | Order::HandleAll) {
            self.owes = Some(order);
        }
        self.waits = false;
        let line = serde_json::to_string(&order).expect("an order is data");
        // If the process has died, the next poll detects that.
        let _ = writeln!(self.hears, "{line}");
    }

    /// Returns the process's events since the last call, and its exit status if it has exited.
    pub(super) fn look(&mut self) -> Result<(Vec<Event>, Option<End>), Error> {
        let status = self.child.try_wait().map_err(Error::system("wait for a process"))?;
        // Read the reports after checking for exit, so that no report of a dead process is missed.
        let mut events = Vec::new();
        for line in self.session.told()? {
            match serde_json::from_str(&line) {
                Ok(Report::Waits) => self.waits = true,
                Ok(Report::Did(event)) => {
                    self.answered(&event);
                    events.push(event);
                }
                // Ignore other messages, because the program may also call `tell` for its own purposes.
                Err(_) => {}
            }
        }
        let end = status.map(|status| match status.signal() {
            _ if status.success() => End::Well,
            Some(9) => End::Killed,
            _ => End::Badly { status: status.to_string(), output: self.output() },
        });
        Ok((events, end))
    }

    fn answered(&mut self, event: &Event) {
        let is_answer = matches!(
            (self.owes, event),
            (Some(Order::Attach), Event::Attached { .. } | Event::Refused { .. })
                | (Some(Order::Publish(_) | Order::Show), Event::Published { .. } | Event::Full)
                | (Some(Order::Fill), Event::Full)
                | (Some(Order::Write(_)), Event::Written { .. } | Event::Full)
                | (Some(Order::Handle(_)), Event::Handled { .. })
                | (Some(Order::Look), Event::Sees { .. })
        );
        if is_answer {
            self.owes = None;
        }
        self.is_attached |= matches!(event, Event::Attached { .. });
    }

    /// Returns the tail of the process's output.
    pub(super) fn output(&self) -> String {
        let text = fs::read(&self.output).unwrap_or_default();
        String::from_utf8_lossy(&text[text.len().saturating_sub(2_000)..]).trim().to_owned()
    }

    /// Kills the process and waits for its end.
    pub(super) fn kill(&mut self) -> Result<(), Error> {
        self.child.kill().map_err(Error::system("kill a process"))?;
        self.child.wait().map_err(Error::system("wait for a process"))?;
        Ok(())
    }

    /// Stops or resumes the process.
    pub(super) fn stop(&mut self, stops: bool) -> Result<(), Error> {
        use rustix::process::{Pid, Signal, kill_process};
        let signal = if stops { Signal::STOP } else { Signal::CONT };
        let stopped = kill_process(Pid::from_child(&self.child), signal);
        stopped.map_err(|error| Error::system("stop a process")(error.into()))?;
        self.is_stopped = stops;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
