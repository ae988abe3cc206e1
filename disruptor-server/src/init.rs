//! The duties of process 1 of a container (`pid_namespaces(7)`).
//!
//! Linux drops a signal to that process unless it has a handler, and makes it the parent of every orphan.

use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, process, thread};

use rustix::process::{Pid, WaitOptions, waitpid};
use signal_hook::consts::{SIGCHLD, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::util::log;

static ARE_SIGNALS_HANDLED: AtomicBool = AtomicBool::new(false);

/// In process 1, lets SIGINT and SIGTERM end the process, as they end any other, and collects the orphans
/// that have exited. Does nothing in any other process.
#[doc(hidden)]
pub fn act_as_init() {
    static STARTED: Once = Once::new();
    if process::id() == 1 {
        STARTED.call_once(|| {
            if let Err(error) = start() {
                log(format_args!("warning: process 1 cannot catch signals: {error}"));
            }
        });
    }
}

/// Records that other code has installed handlers for SIGINT and SIGTERM, and stops the process in order.
pub(crate) fn leave_signals_to_caller() {
    // Relaxed: the flag guards no other data.
    ARE_SIGNALS_HANDLED.store(true, Ordering::Relaxed);
}

fn start() -> io::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGCHLD])?;
    let listen = move || {
        for signal in &mut signals {
            // Relaxed: see `leave_signals_to_caller`.
            if signal == SIGCHLD {
                reap_orphans();
            } else if !ARE_SIGNALS_HANDLED.load(Ordering::Relaxed) {
                // Shells and container engines use this code for a process that a signal has ended.
                process::exit(128 + signal);
            }
        }
    };
    thread::Builder::new().name("init".to_owned()).spawn(listen).map(drop)
}

/// Waiting for any child would take the exit status from the code that has started it, in a stage or in the
/// embedding program. So this picks the orphans from `/proc`, if that belongs to this container.
fn reap_orphans() -> Option<()> {
    let own = Process::read("self").filter(|own| own.id == 1)?;
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        if let Some(process) = Process::read(&entry.file_name().to_string_lossy())
            && process.is_orphan_of(&own)
        {
            let _ = waitpid(Some(Pid::from_raw(process.id)?), WaitOptions::NOHANG);
        }
    }
    Some(())
}

struct Process {
    id: i32,
    parent: i32,
    group: i32,
    session: i32,
}

impl Process {
    /// Parses `ID (NAME) STATE PARENT GROUP SESSION …`, as in `proc_pid_stat(5)`. The name can be any bytes.
    fn read(name: &str) -> Option<Self> {
        let bytes = fs::read(format!("/proc/{name}/stat")).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let id = text.split_once(' ')?.0.parse().ok()?;
        let mut fields = text.rsplit_once(')')?.1.split_whitespace().skip(1);
        let mut next = || fields.next()?.parse().ok();
        Some(Self { id, parent: next()?, group: next()?, session: next()? })
    }

    /// A child that `Command` has started is in its parent's session, and either shares its parent's group
    /// or leads its own, as the program of an `exec` stage does.
    fn is_orphan_of(&self, init: &Self) -> bool {
        let may_be_own_child = self.session == init.session && [init.group, self.id].contains(&self.group);
        self.parent == init.id && !may_be_own_child
    }
}
