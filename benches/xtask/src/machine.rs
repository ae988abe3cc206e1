//! Describes the machine and its software, as the OS reports them.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::figures::Machine;
use crate::page::{CHARTS, PAGE};

/// Describes this machine, and the commit of the tree at `root`.
pub(crate) fn describe(root: &Path, lmax: Option<String>) -> Machine {
    // When checking for uncommitted changes, ignore the generated page and its charts, which don't affect the
    // measurements.
    let but_the_page = [format!(":!{PAGE}"), format!(":!{CHARTS}")];
    let status = ["status", "--porcelain", "--", "."];
    let dirty = said(Command::new("git").arg("-C").arg(root).args(status).args(but_the_page));
    let commit = said(Command::new("git").arg("-C").arg(root).args(["rev-parse", "--short=10", "HEAD"]));
    Machine {
        cpu: cpu(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default()),
        cores: std::thread::available_parallelism().map_or(1, usize::from),
        kernel: said(Command::new("uname").args(["-sr"])).unwrap_or_else(unknown),
        rustc: compiler(
            said(Command::new("rustc").arg("--version")).unwrap_or_else(unknown),
            &std::env::var("RUSTFLAGS").unwrap_or_default(),
        ),
        lmax,
        // Without git the state of the tree is unknown.
        commit: match (commit, dirty) {
            (Some(commit), Some(changes)) if changes.is_empty() => commit,
            (Some(commit), _) => format!("{commit} with uncommitted changes"),
            (None, _) => unknown(),
        },
    }
}

/// The compiler, with the flags for all contenders.
fn compiler(version: String, flags: &str) -> String {
    if flags.is_empty() { version } else { format!("{version} with `RUSTFLAGS=\"{flags}\"`") }
}

/// The date, such as `2026-11-21`.
pub(crate) fn today() -> String {
    said(Command::new("date").args(["-u", "+%Y-%m-%d"])).unwrap_or_else(unknown)
}

/// The load averages over 1, 5 and 15 minutes, if the OS has them.
pub(crate) fn load() -> Option<[f64; 3]> {
    load_averages(&fs::read_to_string("/proc/loadavg").ok()?)
}

fn load_averages(text: &str) -> Option<[f64; 3]> {
    let numbers: Vec<f64> = text.split(' ').map_while(|number| number.parse().ok()).collect();
    numbers.get(..3)?.try_into().ok()
}

fn cpu(cpuinfo: &str) -> String {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"));
    line.and_then(|line| line.split_once(": ")).map_or_else(unknown, |(_, name)| name.trim().to_owned())
}

fn unknown() -> String {
    "unknown".to_owned()
}

/// The output of a command, if it succeeds.
fn said(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_has_the_name_that_the_kernel_gives_it() {
        assert_eq!(cpu("processor\t: 0\nmodel name\t: AMD EPYC\nmodel name\t: other\n"), "AMD EPYC");
        assert_eq!(cpu(""), "unknown");
    }

    #[test]
    fn compiler_flags_are_added_if_there_are_any() {
        assert_eq!(compiler("rustc 1.95.0".to_owned(), ""), "rustc 1.95.0");
        assert_eq!(compiler("rustc 1.95.0".to_owned(), "-C a"), "rustc 1.95.0 with `RUSTFLAGS=\"-C a\"`");
    }

    #[test]
    fn load_has_three_averages() {
        assert_eq!(load_averages("1.50 0.75 0.25 2/144 999\n"), Some([1.5, 0.75, 0.25]));
        assert_eq!(load_averages(""), None);
    }

    #[test]
    fn machine_has_cores_and_a_compiler() {
        let machine = describe(Path::new(env!("CARGO_MANIFEST_DIR")), None);
        assert!(machine.cores > 0 && machine.rustc.starts_with("rustc "), "{machine:?}");
    }
}
