//! LMAX's Disruptor in Java (`benches/lmax/`), if it is installed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::process::{Ended, run};

/// The path in Debian's package `libdisruptor-java`. The environment variable `DISRUPTOR_JAR` overrides it.
const JAR: &str = "/usr/share/java/disruptor.jar";
/// The sources in `benches/lmax/`.
const FILES: [&str; 6] =
    ["Growth.java", "Histogram.java", "Latency.java", "Rounds.java", "Stages.java", "Throughput.java"];
const LIMIT: Duration = Duration::from_secs(120);

/// The compiled programs.
#[derive(Clone, Debug)]
pub(crate) struct Java {
    class_path: String,
    /// Versions of the library and of Java.
    pub(crate) version: String,
}

impl Java {
    /// Compiles `benches/lmax/*.java` into a directory below `target`.
    ///
    /// # Errors
    /// Returns a message for the page that says what is missing.
    pub(crate) fn build(root: &Path, target: &Path) -> Result<Self, String> {
        let jar = std::env::var_os("DISRUPTOR_JAR").map_or_else(|| PathBuf::from(JAR), PathBuf::from);
        if !jar.is_file() {
            return Err(format!(
                "there is no {}: install Debian's package `libdisruptor-java`, or set DISRUPTOR_JAR",
                jar.display()
            ));
        }
        let classes = target.join("lmax");
        std::fs::create_dir_all(&classes).map_err(|error| format!("{}: {error}", classes.display()))?;
        let mut javac = Command::new("javac");
        javac.arg("-nowarn").arg("-cp").arg(&jar).arg("-d").arg(&classes);
        for file in FILES {
            javac.arg(root.join("benches/lmax").join(file));
        }
        match run(&mut javac, LIMIT) {
            Ended::Printed(_) => {}
            Ended::OutOfTime => return Err("javac did not end".to_owned()),
            Ended::Failed(said) => return Err(format!("javac is missing or fails: {said}")),
        }
        let class_path = format!("{}:{}", classes.display(), jar.display());
        let mut java = Self { class_path, version: String::new() };
        java.version = match run(java.command("Throughput").arg("--version"), LIMIT) {
            Ended::Printed(version) => version.trim().to_owned(),
            Ended::OutOfTime => return Err("java did not end".to_owned()),
            Ended::Failed(said) => return Err(format!("java is missing or fails: {said}")),
        };
        Ok(java)
    }

    /// A command that runs one of the programs.
    pub(crate) fn command(&self, program: &str) -> Command {
        self.with_options(&[], program)
    }

    /// A command that runs one of the programs for a single round. The result is used even though the JVM is
    /// cold.
    pub(crate) fn single_round(&self, program: &str) -> Command {
        self.with_options(&["-Dwarm-up=0", "-Dcounted=1"], program)
    }

    fn with_options(&self, options: &[&str], program: &str) -> Command {
        let mut command = Command::new("java");
        command.args(options).arg("-cp").arg(&self.class_path).arg(program);
        command
    }
}
