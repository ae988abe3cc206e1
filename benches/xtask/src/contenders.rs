//! The contenders: programs of `benches/compare`, and LMAX's Disruptor in Java.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::java::Java;
use crate::process::{Ended, run};

/// This project. All names are those of `contender --list`.
pub(crate) const OWN: &str = "disruptor!";
/// This project with a spinning wait strategy.
const OWN_SPIN: &str = "disruptor!-spin";
/// This project with one ring per producer.
pub(crate) const OWN_APART: &str = "disruptor!-apart";
/// The hand-written loops.
pub(crate) const LIMIT: &str = "limit";
/// Hand-written loops whose producer checks for room before each event.
const LIMIT_BY_CALLS: &str = "limit-by-calls";
/// LMAX's Disruptor in Java.
pub(crate) const LMAX: &str = "lmax";
/// disruptor-rs with a yielding wait, and with its own spinning one.
pub(crate) const DISRUPTOR_RS: &str = "disruptor-rs";
pub(crate) const DISRUPTOR_RS_SPIN: &str = "disruptor-rs-spin";

/// rtrb, whose queues support only one producer.
pub(crate) const RTRB: &str = "rtrb";

/// Whether a contender is a variant of this project.
pub(crate) fn is_own(contender: &str) -> bool {
    [OWN, OWN_SPIN, OWN_APART].contains(&contender)
}

/// The order of contenders in tables and legends. Unlisted contenders come last.
const ORDER: [&str; 11] = [
    OWN,
    OWN_SPIN,
    OWN_APART,
    LIMIT,
    LIMIT_BY_CALLS,
    DISRUPTOR_RS,
    DISRUPTOR_RS_SPIN,
    LMAX,
    "crossbeam",
    "sync_channel",
    RTRB,
];

/// The position of a contender in tables.
pub(crate) fn place(contender: &str) -> usize {
    ORDER.iter().position(|known| *known == contender).unwrap_or(ORDER.len())
}

/// The compiled programs.
pub(crate) struct Contenders {
    programs: Vec<(String, PathBuf)>,
    pub(crate) java: Result<Java, String>,
}

impl Contenders {
    /// Builds `benches/compare` and, if Java and the library are installed, `benches/lmax`.
    ///
    /// # Errors
    /// Returns an error if cargo fails. Missing Java isn't an error; it is recorded in the result.
    pub(crate) fn build(root: &Path) -> Result<Self, String> {
        let manifest = root.join("benches/compare/Cargo.toml");
        let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .args(["build", "--release", "--bins", "--locked", "--message-format=json-render-diagnostics"])
            .arg("--manifest-path")
            .arg(&manifest)
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| format!("cargo does not start: {error}"))?;
        if !output.status.success() {
            return Err(format!("{} failed to build: see cargo's output above", manifest.display()));
        }
        let programs = executables(&String::from_utf8_lossy(&output.stdout));
        for needed in ["contender", "growth", "latency"] {
            if !programs.iter().any(|(name, _)| name == needed) {
                return Err(format!("{} has no program `{needed}`", manifest.display()));
            }
        }
        let folder = programs[0].1.parent().unwrap_or(root);
        let java = Java::build(root, folder);
        Ok(Self { programs, java })
    }

    /// A command that runs one of the programs of `benches/compare`.
    pub(crate) fn command(&self, program: &str) -> Command {
        let path = self.programs.iter().find(|(name, _)| name == program).map(|(_, path)| path);
        Command::new(path.expect("it was looked for when it was built"))
    }

    /// The pairs of contender and shape that `PROGRAM --list` prints.
    ///
    /// # Errors
    /// Returns an error if the program fails.
    pub(crate) fn list(
        &self,
        program: &str,
        limit: std::time::Duration,
    ) -> Result<Vec<(String, String)>, String> {
        let mut list = listed(run(self.command(program).arg("--list"), limit), program)?;
        if let Ok(java) = &self.java {
            let name = match program {
                "contender" => "Throughput",
                "growth" => "Growth",
                _ => "Latency",
            };
            list.extend(listed(run(java.command(name).arg("--list"), limit), name)?);
        }
        list.sort_by_key(|(contender, _)| place(contender));
        Ok(list)
    }
}

fn listed(ended: Ended, program: &str) -> Result<Vec<(String, String)>, String> {
    let text = match ended {
        Ended::Printed(text) => text,
        Ended::OutOfTime => return Err(format!("`{program} --list` does not end")),
        Ended::Failed(said) => return Err(format!("`{program} --list` fails: {said}")),
    };
    let pairs = text.lines().filter_map(|line| line.trim().split_once(' '));
    Ok(pairs.map(|(contender, shape)| (contender.to_owned(), shape.trim().to_owned())).collect())
}

/// Names and paths of the programs that cargo has built, from its messages.
fn executables(messages: &str) -> Vec<(String, PathBuf)> {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    messages
        .filter_map(|message| {
            let path = message.get("executable")?.as_str()?;
            let name = message.get("target")?.get("name")?.as_str()?;
            Some((name.to_owned(), PathBuf::from(path)))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_in_messages_of_cargo() {
        let messages = r#"{"reason":"compiler-artifact","target":{"name":"compare"},"executable":null}
not a message
{"reason":"compiler-artifact","target":{"name":"contender"},"executable":"/t/release/contender"}"#;
        assert_eq!(executables(messages), [("contender".to_owned(), PathBuf::from("/t/release/contender"))]);
    }

    #[test]
    fn list_has_pairs_of_contender_and_shape() {
        let printed = Ended::Printed("limit unicast\nrtrb pipeline\n".to_owned());
        let pairs = listed(printed, "contender").expect("it was printed");
        assert_eq!(pairs[1], ("rtrb".to_owned(), "pipeline".to_owned()));
        assert!(listed(Ended::OutOfTime, "contender").is_err());
    }

    #[test]
    fn own_contender_comes_first_and_unknown_ones_last() {
        assert!(place(OWN) < place(LIMIT) && place(RTRB) < place("newcomer"));
        assert!(is_own(OWN_APART) && !is_own(LIMIT));
    }
}
