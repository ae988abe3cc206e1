//! Runs the CLI as users do, against a server on a free port.

#![allow(dead_code, reason = "each test uses a part")]

use std::fmt::Debug;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;
use tempfile::TempDir;
use testkit::Process;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_disruptor");

/// The arguments of a command: a list, or a line that is split at its spaces.
pub(crate) trait Words: Copy + Debug {
    fn words(&self) -> Vec<&str>;
}

impl Words for &str {
    fn words(&self) -> Vec<&str> {
        self.split(' ').collect()
    }
}

impl Words for &[&str] {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl<const N: usize> Words for &[&str; N] {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl Words for &Vec<&str> {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

/// A server that is killed when the test ends.
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) url: String,
    pub(crate) directory: TempDir,
}

impl Server {
    pub(crate) fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        // Some tests restart the server at its address.
        let address = format!("127.0.0.1:{}", testkit::free_port());
        let (process, url) = serve(directory.path(), &address, &[]);
        Self { process, url, directory }
    }

    /// Starts a server with this configuration file.
    pub(crate) fn configured(directory: TempDir, config: &Path) -> Self {
        let (process, url) =
            serve(directory.path(), "127.0.0.1:0", &["--config", config.to_str().expect("UTF-8")]);
        Self { process, url, directory }
    }

    /// Starts a server with a configuration file of this name and text.
    pub(crate) fn with_config(name: &str, text: impl AsRef<[u8]>) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join(name);
        std::fs::write(&file, text).expect("written");
        Self::configured(directory, &file)
    }

    /// Starts the ended server again, on another port.
    pub(crate) fn serve_again(&mut self, more: &[&str]) {
        (self.process, self.url) = serve(self.directory.path(), "127.0.0.1:0", more);
    }

    /// Returns a path in the server's directory.
    pub(crate) fn file(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().expect("UTF-8").to_owned()
    }

    pub(crate) fn output(&self, arguments: impl Words) -> Output {
        self.command(arguments).output().expect("the program")
    }

    #[track_caller]
    pub(crate) fn run_json(&self, arguments: impl Words) -> Value {
        serde_json::from_str(&self.run(&[arguments.words(), vec!["-o", "json"]].concat())).expect("JSON")
    }

    #[track_caller]
    pub(crate) fn define(&self, definition: &[u8]) {
        assert!(self.feed("pipeline create --file -", definition).status.success());
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.url.parse().expect("an address")
    }

    pub(crate) fn command(&self, arguments: impl Words) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(arguments.words()).env("DISRUPTOR_URL", &self.url).env_remove("DISRUPTOR_TOKEN");
        command.env("XDG_CONFIG_HOME", self.directory.path()).env_remove("DISRUPTOR_CONTEXT");
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, and returns what it prints.
    #[track_caller]
    pub(crate) fn run(&self, arguments: impl Words) -> String {
        let output = self.output(arguments);
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {}", errors(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// Runs a command that must fail, and returns its errors.
    #[track_caller]
    pub(crate) fn fail(&self, arguments: impl Words, code: i32) -> String {
        let output = self.output(arguments);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", errors(&output));
        errors(&output)
    }

    /// Runs a command with this standard input.
    pub(crate) fn feed(&self, arguments: impl Words, input: &[u8]) -> Output {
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

/// Starts a server, and waits until it prints its address.
pub(crate) fn serve(directory: &Path, address: &str, more: &[&str]) -> (Process, String) {
    serve_with(Command::new(PROGRAM), directory, address, more)
}

/// Like [`serve`], with a command that runs the program.
pub(crate) fn serve_with(
    mut command: Command,
    directory: &Path,
    address: &str,
    more: &[&str],
) -> (Process, String) {
    command.args(["serve", "orders", "--bind", address, "--data"]).arg(directory.join("data")).args(more);
    let (process, address) = Process::serve(&mut command);
    (process, address.to_string())
}

/// Starts the server of a model test, with the `server.json` in its directory. `DISRUPTOR_PROGRAM` selects
/// another build.
pub(crate) fn serve_model(directory: &Path) -> (Process, SocketAddr) {
    let mut command = Command::new(std::env::var_os("DISRUPTOR_PROGRAM").unwrap_or(PROGRAM.into()));
    command.args(["serve", "--bind", "127.0.0.1:0", "--data", "data", "--config", "server.json"]);
    Process::serve(command.current_dir(directory))
}

pub(crate) fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns the exit code, and all that the command has printed.
pub(crate) fn outcome(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned() + &errors(output))
}
