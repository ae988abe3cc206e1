//! Runs the CLI as users do, against a server on a free port.

#![allow(dead_code, reason = "each test uses a part")]

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use tempfile::TempDir;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_disruptor");

/// A server that is killed when the test ends.
pub(crate) struct Server {
    pub(crate) process: Child,
    pub(crate) url: String,
    pub(crate) directory: TempDir,
}

impl Server {
    pub(crate) fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let (process, url) = serve(directory.path(), "127.0.0.1:0", &[]);
        Self { process, url, directory }
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(arguments).env("DISRUPTOR_URL", &self.url).env_remove("DISRUPTOR_TOKEN");
        command.env("XDG_CONFIG_HOME", self.directory.path()).env_remove("DISRUPTOR_CONTEXT");
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, and returns what it prints.
    #[track_caller]
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().expect("the program");
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {}", errors(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// Runs a command that must fail, and returns its errors.
    #[track_caller]
    pub(crate) fn fail(&self, arguments: &[&str], code: i32) -> String {
        let output = self.command(arguments).output().expect("the program");
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", errors(&output));
        errors(&output)
    }

    /// Runs a command with this standard input.
    pub(crate) fn feed(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().expect("the program");
        process.stdin.take().expect("its input").write_all(input).expect("taken");
        process.wait_with_output().expect("its output")
    }

    pub(crate) fn data(&self, pipeline: &str) -> Vec<String> {
        self.run(&["event", "read", pipeline, "--data"]).lines().map(str::to_owned).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a server, and waits until it prints its address.
pub(crate) fn serve(directory: &Path, address: &str, more: &[&str]) -> (Child, String) {
    serve_with(Command::new(PROGRAM), directory, address, more)
}

/// Like [`serve`], with a command that runs the program.
pub(crate) fn serve_with(
    mut command: Command,
    directory: &Path,
    address: &str,
    more: &[&str],
) -> (Child, String) {
    command.args(["serve", "orders", "--bind", address, "--data"]).arg(directory.join("data")).args(more);
    let mut process = command.stderr(Stdio::piped()).spawn().expect("the program");
    let mut line = String::new();
    let mut reader = BufReader::new(process.stderr.take().expect("its errors"));
    // A server in a cluster may log something first.
    while !line.contains("listening on ") && reader.read_line(&mut line).expect("a line") > 0 {}
    let address = line.split_once("listening on ").and_then(|(_, rest)| rest.split(',').next());
    let address = address.unwrap_or_else(|| panic!("no address in: {line}")).to_owned();
    std::thread::spawn(move || reader.read_to_end(&mut vec![]));
    (process, address)
}

pub(crate) fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
