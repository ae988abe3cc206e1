//! Faults for tests. Every step that touches the disk has a name, and can fail or kill the process.
//!
//! A child process reads its faults from the environment, so that they also apply to its very first step:
//! - `JOURNAL_FAULTS=record:FILE` writes the name of each step to a file, one per line;
//! - `JOURNAL_FAULTS=kill:STEP:n` kills the process with SIGKILL the nth time that it reaches the step.
//!
//! In the test's own process, [`fail`] makes a step fail, and [`disk`] simulates a disk that loses data when
//! a sync fails.

mod disk;

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

pub use disk::{disk, restart};
pub(crate) use disk::{drops, reads, syncs, writes};

use crate::sync::lock;

enum Environment {
    Nothing,
    Record(Mutex<File>),
    Kill { step: String, pass: u64, counts: Mutex<u64> },
}

struct Rule {
    directory: PathBuf,
    step: String,
    /// The number of times that the step will still succeed before it fails.
    passes: u64,
    errno: i32,
}

static RULES: Mutex<Vec<Rule>> = Mutex::new(Vec::new());
static REACHED: Mutex<Option<HashMap<String, u64>>> = Mutex::new(None);

/// Makes a step in this directory fail with this error number, after it has succeeded `passes` times.
///
/// A step's name says what is done and when, as in `frame.write.before`.
pub fn fail(directory: &Path, step: &str, passes: u64, errno: i32) {
    let rule = Rule { directory: directory.to_owned(), step: step.to_owned(), passes, errno };
    lock(&RULES).push(rule);
}

/// Removes all faults of this directory.
pub fn mend(directory: &Path) {
    lock(&RULES).retain(|rule| rule.directory != directory);
}

/// Counts the steps from now on.
pub fn count() {
    *lock(&REACHED) = Some(HashMap::new());
}

/// The number of times each step was reached since [`count`].
#[must_use]
pub fn counted() -> HashMap<String, u64> {
    lock(&REACHED).clone().unwrap_or_default()
}

/// True if a fault is set for this step. If so, the caller does half of the work before the fault, so that
/// tests see an interrupted step.
pub(crate) fn is_armed(path: &Path, what: &'static str, when: &'static str) -> bool {
    let step = format!("{what}.{when}");
    matches!(environment(), Environment::Kill { step: armed, .. } if *armed == step)
        || lock(&RULES).iter().any(|rule| path.starts_with(&rule.directory) && rule.step == step)
}

/// Applies the fault that is set for this step, if any.
pub(crate) fn reached(path: &Path, what: &'static str, when: &'static str) -> io::Result<()> {
    let step = format!("{what}.{when}");
    // End-to-end tests inject their faults through `disruptor_crash`.
    disruptor_crash::point(&step);
    match environment() {
        Environment::Nothing => {}
        Environment::Record(file) => writeln!(lock(file), "{step}")?,
        Environment::Kill { step: armed, pass, counts } => {
            if *armed == step {
                let mut count = lock(counts);
                *count += 1;
                if *count == *pass {
                    kill();
                }
            }
        }
    }
    if let Some(counts) = &mut *lock(&REACHED) {
        *counts.entry(step.clone()).or_default() += 1;
    }
    for rule in lock(&RULES).iter_mut().filter(|rule| path.starts_with(&rule.directory) && rule.step == step)
    {
        match rule.passes.checked_sub(1) {
            Some(left) => rule.passes = left,
            None => return Err(io::Error::from_raw_os_error(rule.errno)),
        }
    }
    Ok(())
}

fn environment() -> &'static Environment {
    static ENVIRONMENT: OnceLock<Environment> = OnceLock::new();
    ENVIRONMENT.get_or_init(|| {
        let Ok(text) = std::env::var("JOURNAL_FAULTS") else { return Environment::Nothing };
        match text.split(':').collect::<Vec<_>>()[..] {
            ["record", file] => {
                let file = OpenOptions::new().create(true).append(true).open(file);
                Environment::Record(Mutex::new(file.expect("a file to record to")))
            }
            ["kill", step, pass] => Environment::Kill {
                step: step.to_owned(),
                pass: pass.parse().expect("a number"),
                counts: Mutex::new(0),
            },
            _ => panic!("JOURNAL_FAULTS={text}"),
        }
    })
}

fn kill() -> ! {
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)
        .expect("a process may kill itself");
    // The signal arrives immediately; this loop only keeps the thread from continuing.
    loop {
        std::thread::park();
    }
}
