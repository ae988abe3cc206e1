//! Starts this test program in a role.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

use testkit::Process;

use super::bank::bank;

/// Runs the test with this name, which finds its directory and its stages in the environment.
pub(crate) fn start_test(test: &str, directory: &Path, stages: &str) -> Process {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args([test, "--exact", "--nocapture"])
        .env("BANK_DIRECTORY", directory)
        .env("BANK_STAGES", stages);
    Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::null()))
}

/// Starts a stage process.
pub(crate) fn start_stages(directory: &Path, stages: &str) -> Process {
    start_test("process::stage_process", directory, stages)
}

/// Returns the directory and the stages of a process that a test has started. Such a process exits when the
/// test's process does.
pub(crate) fn role() -> Option<(std::path::PathBuf, Vec<String>)> {
    let (directory, stages) = (env::var_os("BANK_DIRECTORY")?, env::var("BANK_STAGES").ok()?);
    std::thread::spawn(|| {
        drop(std::io::stdin().read_line(&mut String::new()));
        std::process::exit(1);
    });
    Some((directory.into(), stages.split_whitespace().map(str::to_owned).collect()))
}

#[test]
fn stage_process() {
    let Some((directory, stages)) = role() else { return };
    bank(&directory).stages(stages).run_stages(directory.join("bank")).unwrap();
}
