//! Programs that another harness starts, for example several at a time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::child::{DIRECTORY, KILL, REPORT, STEPS, TOLD};
use crate::disk::KEPT;
use crate::{Error, Kill};

/// The steps of a program, with the number of times that it reaches each step.
pub type Steps = BTreeMap<String, u64>;

/// A running program under your own harness. The program names its steps with [`point`](crate::point), and
/// sends reports with [`tell`](crate::tell).
#[derive(Debug)]
pub struct Session {
    told: PathBuf,
    steps: PathBuf,
    /// How many bytes of the reports were read.
    read: u64,
}

impl Session {
    /// Configures a command before it starts. The program will work in `directory`, and is killed at the
    /// given step, if any. It writes its reports to the directory `report`, which no other program may use.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory for the reports can't be created.
    pub fn prepare(
        command: &mut Command,
        directory: &Path,
        report: &Path,
        kill: Option<&Kill>,
    ) -> Result<Self, Error> {
        let kept = report.join(KEPT);
        fs::create_dir_all(&kept).map_err(Error::io("create", &kept))?;
        let plan = kill.map_or_else(|| "record".to_owned(), |Kill { step, pass }| format!("{step}:{pass}"));
        command.env(DIRECTORY, directory).env(REPORT, report).env(KILL, plan);
        Ok(Self { told: report.join(TOLD), steps: report.join(STEPS), read: 0 })
    }

    /// Returns the steps that the program has reached. This requires that it was started without a kill step.
    ///
    /// # Errors
    /// [`Error::Io`] if it has recorded none.
    pub fn steps(&self) -> Result<Steps, Error> {
        let text = fs::read_to_string(&self.steps).map_err(Error::io("read", &self.steps))?;
        let mut steps = Steps::new();
        text.lines().for_each(|step| *steps.entry(step.to_owned()).or_default() += 1);
        Ok(steps)
    }

    /// Returns what the program has reported since the last call. This also works after it has died.
    ///
    /// # Errors
    /// [`Error::Io`] if the reports can't be read.
    pub fn told(&mut self) -> Result<Vec<String>, Error> {
        let mut text = Vec::new();
        let read = File::open(&self.told).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.read))?;
            file.read_to_end(&mut text)
        });
        match read {
            // It has reported nothing yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            read => read.map_err(Error::io("read", &self.told))?,
        };
        // The last line may still be being written.
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1));
        self.read += text.len() as u64;
        Ok(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
    }
}
