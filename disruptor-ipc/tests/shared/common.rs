//! Child processes for tests. Each child is a copy of the test binary that runs only the test `part`.

use std::env;
use std::fs;
use std::io::Write as _;
use std::panic::Location;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;

use disruptor_ipc::Options;
use testkit::{Process, until};

const PART: &str = "DISRUPTOR_TEST_PART";
const FOLDER: &str = "DISRUPTOR_TEST_FOLDER";
/// A timeout that is long enough for any machine. Passing tests never reach it.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// Returns the part that this process plays, if a test has started it.
pub(crate) fn played() -> Option<String> {
    env::var(PART).ok()
}

/// Returns the options for the named ring in the parent test's directory.
pub(crate) fn options(name: &str) -> Options {
    Options::new(name).folder(env::var_os(FOLDER).expect("the test has set it")).resume()
}

/// Another process, which is killed when the test ends.
pub(crate) struct Other {
    pub(crate) child: Process,
    pub(crate) hears: Option<ChildStdin>,
}

impl Other {
    /// Starts the test `part` of the caller's module.
    #[track_caller]
    pub(crate) fn start(part: &str, folder: &Path) -> Self {
        let module = Path::new(Location::caller().file()).file_stem().expect("a file").display();
        let mut command = Command::new(env::current_exe().expect("this program"));
        command.args(["--exact", &format!("{module}::part"), "--nocapture", "--test-threads=1", "-q"]);
        command.env(PART, part).env(FOLDER, folder);
        let mut child = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        Self { hears: child.stdin.take(), child }
    }

    /// Like [`Self::start`], and waits until the part is ready.
    #[track_caller]
    pub(crate) fn ready(part: &str, folder: &Path) -> Self {
        let mut other = Self::start(part, folder);
        assert_eq!(other.line(), "ready");
        other
    }

    /// Returns the next line that the part prints.
    pub(crate) fn line(&mut self) -> String {
        loop {
            let line = self.child.line();
            let line = line.trim();
            // The test harness prints lines of its own.
            if !line.is_empty() && !line.starts_with("running ") {
                return line.to_owned();
            }
        }
    }

    /// Sends the part a line.
    pub(crate) fn say(&mut self, line: &str) {
        writeln!(self.hears.as_mut().expect("open"), "{line}").expect("it listens");
    }

    /// Kills the process and waits for its end.
    pub(crate) fn kill(&mut self) {
        self.child.kill();
    }

    /// Stops the process, and waits until all of its threads have stopped.
    pub(crate) fn stop(&self) {
        self.child.signal("STOP");
        until("all threads are stopped", || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.child.id())).expect("it lives");
            let mut states = threads.flatten().map(|thread| fs::read_to_string(thread.path().join("stat")));
            states.all(|state| state.is_ok_and(|state| state.contains(") T ")))
        });
    }
}

/// Returns a directory for the rings of a test.
pub(crate) fn folder() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").expect("a folder in memory")
}

/// Returns a new directory, and the options for the named ring in it.
pub(crate) fn place(name: &str) -> (tempfile::TempDir, Options) {
    let folder = folder();
    let options = Options::new(name).folder(folder.path());
    (folder, options)
}

/// A handler that does nothing.
pub(crate) fn work(_: &u64, _: i64, _: bool) {}
