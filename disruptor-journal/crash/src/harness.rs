//! The code that runs in the test process: it starts the program, kills it, and checks the files that are
//! left.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::Error;
use crate::child::{STEPS, TOLD};
use crate::disk::{Forget, LOG, forget};
use crate::kill::Kill;
use crate::random::Random;
use crate::session::{Session, Steps};

/// What a killed program has left behind, as input for the check.
#[derive(Debug)]
pub struct Run {
    /// Where it was killed.
    pub kill: Kill,
    /// The directory in which it worked.
    pub directory: PathBuf,
    /// The messages that the program reported with [`tell`](crate::tell), in order.
    pub told: Vec<String>,
}

/// The result of a crash test.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// How many times the program was killed and checked.
    pub kills: u64,
    /// The number of planned kills that didn't happen, because thread timing kept the program from reaching
    /// the step.
    pub missed: u64,
}

/// Runs a program repeatedly, and kills it each time.
pub struct Harness {
    program: OsString,
    arguments: Vec<OsString>,
    base: PathBuf,
    passes: u64,
    patience: Duration,
    ignored: Option<String>,
}

impl Harness {
    /// A harness for a program with these arguments.
    pub fn new(
        program: impl Into<OsString>,
        arguments: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Self {
        Self {
            program: program.into(),
            arguments: arguments.into_iter().map(Into::into).collect(),
            base: std::env::temp_dir(),
            passes: 100,
            patience: Duration::from_secs(60),
            ignored: None,
        }
    }

    /// Returns a harness for a test function of the running test binary. That function should return
    /// immediately if [`directory`](crate::directory) is `None`, which is the case whenever the test runs on
    /// its own.
    ///
    /// # Panics
    /// If the path of the running executable can't be determined.
    #[must_use]
    pub fn of_test(name: &str) -> Self {
        let program = std::env::current_exe().expect("the running test has a path");
        Self::new(program, [name, "--exact", "--nocapture", "--test-threads=1"])
    }

    /// Sets the directory for scratch files. The default is the system's temporary directory.
    #[must_use]
    pub fn within(self, base: impl Into<PathBuf>) -> Self {
        Self { base: base.into(), ..self }
    }

    /// Limits how many times the program is killed at each step. If it reaches a step more often than that,
    /// the kills are spread evenly. The default is 100.
    #[must_use]
    pub fn passes(self, most: u64) -> Self {
        Self { passes: most.max(1), ..self }
    }

    /// Ignores syncs of files whose path contains this string. If the check still passes, either these syncs
    /// are unnecessary or the check isn't strict enough.
    #[must_use]
    pub fn without_syncs_of(self, path: impl Into<String>) -> Self {
        Self { ignored: Some(path.into()), ..self }
    }

    /// Sets how long the program may stall before it counts as hung. The default is one minute.
    #[must_use]
    pub fn patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Runs the program to its end, and returns the steps that it reaches.
    ///
    /// # Errors
    /// [`Error::Program`] if it fails, [`Error::NoSteps`] if it names none.
    pub fn steps(&self) -> Result<Steps, Error> {
        let scratch = Scratch::new(&self.base)?;
        let (status, session) = self.run(&scratch, None)?;
        if !status.success() {
            return Err(scratch.failed(status));
        }
        // A program that names no step may leave no file.
        let steps = session.steps().unwrap_or_default();
        if steps.is_empty() { Err(Error::NoSteps) } else { Ok(steps) }
    }

    /// Runs the program once for every occurrence of every step, and kills it at that point. After each kill,
    /// all unsynced changes are undone, and `check` is called on the remaining files.
    ///
    /// # Errors
    /// [`Error::Check`] with the first error from `check`; other errors if the program or the harness fails.
    pub fn every_kill(&self, mut check: impl FnMut(&Run) -> Result<(), String>) -> Result<Report, Error> {
        let mut report = Report::default();
        for (step, count) in self.steps()? {
            for pass in (1..=count).step_by(count.div_ceil(self.passes) as usize) {
                self.kill(Kill { step: step.clone(), pass }, Forget::All, &mut check, &mut report)?;
            }
        }
        Ok(report)
    }

    /// Kills the program `runs` times at random steps, and undoes a random part of what it hasn't synced. The
    /// same seed gives the same choices.
    ///
    /// # Errors
    /// The same as [`every_kill`](Self::every_kill).
    pub fn random_kills(
        &self,
        seed: u64,
        runs: u64,
        mut check: impl FnMut(&Run) -> Result<(), String>,
    ) -> Result<Report, Error> {
        let steps: Vec<(String, u64)> = self.steps()?.into_iter().collect();
        let mut report = Report::default();
        for run in 0..runs {
            let seed = seed.wrapping_mul(0x1_0000_0001).wrapping_add(run);
            let mut random = Random::new(seed);
            let (step, count) = &steps[random.below(steps.len())];
            let kill = Kill { step: step.clone(), pass: 1 + random.below(*count as usize) as u64 };
            self.kill(kill, Forget::Some(seed), &mut check, &mut report)?;
        }
        Ok(report)
    }

    fn kill(
        &self,
        kill: Kill,
        how: Forget,
        check: &mut impl FnMut(&Run) -> Result<(), String>,
        report: &mut Report,
    ) -> Result<(), Error> {
        let mut scratch = Scratch::new(&self.base)?;
        let (status, mut session) = self.run(&scratch, Some(&kill))?;
        if status.signal() != Some(rustix::process::Signal::KILL.as_raw()) {
            if !status.success() {
                return Err(scratch.failed(status));
            }
            report.missed += 1;
            return Ok(());
        }
        forget(&scratch.report, &scratch.work, how, self.ignored.as_deref())?;
        let run = Run { kill, directory: scratch.work.clone(), told: session.told()? };
        report.kills += 1;
        check(&run).map_err(|reason| {
            let files = if std::env::var_os(KEEP).is_some() {
                scratch.keeps = true;
                format!("its files are in {}", scratch.root.display())
            } else {
                format!("{KEEP}=1 keeps its files")
            };
            Error::Check { kill: run.kill, reason: format!("{reason} ({files})") }
        })
    }

    /// Runs the program until it ends, is killed, or makes no progress.
    fn run(&self, scratch: &Scratch, kill: Option<&Kill>) -> Result<(ExitStatus, Session), Error> {
        let mut command = Command::new(&self.program);
        let session = Session::prepare(&mut command, &scratch.work, &scratch.report, kill)?;
        let output = scratch.report.join(OUTPUT);
        let file = File::create(&output).map_err(Error::io("create", &output))?;
        let errors = file.try_clone().map_err(Error::io("create", &output))?;
        let mut child = command
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(errors)
            .spawn()
            .map_err(Error::io("start", Path::new(&self.program)))?;
        let waited = self.wait(&mut child, scratch);
        if waited.is_err() {
            // Both calls fail only if the child has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        Ok((waited?, session))
    }

    fn wait(&self, child: &mut Child, scratch: &Scratch) -> Result<ExitStatus, Error> {
        let mut progress = 0;
        let mut since = Instant::now();
        let mut pause = Duration::from_micros(100);
        loop {
            if let Some(status) = child.try_wait().map_err(Error::io("wait for", Path::new(&self.program)))? {
                return Ok(status);
            }
            thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(10));
            let now = scratch.progress();
            if now != progress {
                (progress, since) = (now, Instant::now());
            } else if since.elapsed() > self.patience {
                let status = format!("no progress for {:?}", self.patience);
                return Err(Error::Program { status, output: scratch.output() });
            }
        }
    }
}

const OUTPUT: &str = "output";

/// If this variable is set, the files of a run that fails its check are kept.
const KEEP: &str = "DISRUPTOR_CRASH_KEEP";

/// The directories of one run. Dropping this removes them.
struct Scratch {
    root: PathBuf,
    work: PathBuf,
    report: PathBuf,
    keeps: bool,
}

impl Scratch {
    fn new(base: &Path) -> Result<Self, Error> {
        use std::sync::atomic::{AtomicU64, Ordering};
        static NEXT: AtomicU64 = AtomicU64::new(0);
        // Relaxed: the number only has to be unique.
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let root = base.join(format!("disruptor-crash-{}-{number}", std::process::id()));
        let (work, report) = (root.join("work"), root.join("report"));
        fs::create_dir_all(&work).map_err(Error::io("create", &work))?;
        Ok(Self { root, work, report, keeps: false })
    }

    /// Returns the number of bytes that the program has reported, which grows while it makes progress.
    fn progress(&self) -> u64 {
        let length = |name| fs::metadata(self.report.join(name)).map_or(0, |metadata| metadata.len());
        [STEPS, TOLD, LOG, OUTPUT].into_iter().map(length).sum()
    }

    fn failed(&self, status: ExitStatus) -> Error {
        Error::Program { status: status.to_string(), output: self.output() }
    }

    /// Returns the tail of the program's output.
    fn output(&self) -> String {
        let text = fs::read(self.report.join(OUTPUT)).unwrap_or_default();
        String::from_utf8_lossy(&text[text.len().saturating_sub(2000)..]).trim().to_owned()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.keeps {
            // An error only leaves files in the temporary directory.
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}
