//! The code that runs in the program under test.

use std::env;
use std::fmt::Display;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// The directory in which the program works.
pub(crate) const DIRECTORY: &str = "DISRUPTOR_CRASH_DIRECTORY";
/// `record`, or `STEP:PASS`: the program is killed when it reaches the step for the `PASS`th time, counting
/// from 1.
pub(crate) const KILL: &str = "DISRUPTOR_CRASH_KILL";
/// The directory for the program's reports: steps, promises, and the undo log of its disk.
pub(crate) const REPORT: &str = "DISRUPTOR_CRASH_REPORT";

pub(crate) const STEPS: &str = "steps";
pub(crate) const TOLD: &str = "told";

/// Returns the directory to work in, if the program runs under a [`Harness`](crate::Harness).
#[must_use]
pub fn directory() -> Option<PathBuf> {
    env::var_os(DIRECTORY).map(PathBuf::from)
}

/// Names a step. Under a [`Harness`](crate::Harness) the program may be killed here; otherwise this does
/// nothing.
///
/// A good name combines the operation and its progress, as in `snapshot.renamed`.
pub fn point(step: &str) {
    let Some(session) = session() else { return };
    match &session.mode {
        Mode::Record(steps) => write_line(&mut lock(steps), step),
        Mode::Kill { step: armed, pass, reached } => {
            if armed == step {
                let mut reached = lock(reached);
                *reached += 1;
                if *reached == *pass {
                    kill();
                }
            }
        }
    }
}

/// Whether the harness will kill the program at some pass of this step. The program can then leave its work
/// half done before it calls [`point`].
#[must_use]
pub fn is_armed(step: &str) -> bool {
    session().is_some_and(|session| matches!(&session.mode, Mode::Kill { step: armed, .. } if armed == step))
}

/// Reports a guarantee that the program has made, such as "this write is durable", so that the check can
/// verify it later. The report survives if the program is killed.
pub fn tell(promise: impl Display) {
    if let Some(session) = session() {
        write_line(&mut lock(&session.told), &promise.to_string());
    }
}

struct Session {
    mode: Mode,
    told: Mutex<File>,
}

enum Mode {
    Record(Mutex<File>),
    Kill { step: String, pass: u64, reached: Mutex<u64> },
}

/// Returns the directory for reports, if there is a harness.
pub(crate) fn report() -> Option<PathBuf> {
    env::var_os(REPORT).map(PathBuf::from)
}

fn session() -> Option<&'static Session> {
    static SESSION: OnceLock<Option<Session>> = OnceLock::new();
    let session = SESSION.get_or_init(|| {
        let report = report()?;
        let append = |name: &str| {
            let file = OpenOptions::new().create(true).append(true).open(report.join(name));
            Mutex::new(file.expect("the harness made the directory"))
        };
        let mode = env::var(KILL).expect("the harness sets it");
        let mode = match mode.rsplit_once(':') {
            None => Mode::Record(append(STEPS)),
            Some((step, pass)) => Mode::Kill {
                step: step.to_owned(),
                pass: pass.parse().expect("the harness writes a number"),
                reached: Mutex::new(0),
            },
        };
        Some(Session { mode, told: append(TOLD) })
    });
    session.as_ref()
}

/// Writes a line with a single call. A kill may still truncate it at a page boundary.
pub(crate) fn write_line(file: &mut File, line: &str) {
    file.write_all(format!("{line}\n").as_bytes()).expect("the harness's directory takes a line");
}

fn kill() -> ! {
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)
        .expect("a process may kill itself");
    loop {
        std::thread::park();
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
