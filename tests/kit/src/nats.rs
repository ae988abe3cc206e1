//! A nats-server on loopback, which a test can kill and restart.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use crate::{Process, free_port};

/// A nats-server. It is killed when this value is dropped, or when the thread that started it exits.
#[derive(Debug)]
pub struct Nats {
    process: Option<Process>,
    directory: PathBuf,
    port: u16,
}

impl Nats {
    /// Enables JetStream, with its data in `store` below the server's directory.
    pub const JETSTREAM: &str = "jetstream { store_dir: store }";

    /// Starts a server with this configuration on a free port. It runs in `directory`, which is created.
    #[must_use]
    pub fn start(directory: &Path, config: &str) -> Self {
        let mut nats = Self { process: None, directory: directory.to_owned(), port: free_port() };
        nats.configure(config);
        nats.resume();
        nats
    }

    /// Replaces the configuration for the next start.
    ///
    /// # Panics
    /// If the file can't be written.
    pub fn configure(&self, config: &str) {
        fs::create_dir_all(&self.directory).expect("a directory");
        let config = format!("listen: 127.0.0.1:{}\n{config}\n", self.port);
        fs::write(self.directory.join("nats.conf"), config).expect("written");
    }

    /// Starts the server again, and waits until it listens.
    ///
    /// # Panics
    /// If it doesn't start.
    pub fn resume(&mut self) {
        let binary = std::env::var_os("NATS_SERVER").expect("run the test through `ci/nats`");
        let mut command = Process::tied_to_thread(binary);
        command.args(["--config", "nats.conf"]).current_dir(&self.directory);
        let process =
            self.process.insert(Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null())));
        process.wait_for_port(self.port).expect("nats-server starts");
    }

    /// Kills the server. Its data stays.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// The process, unless it was killed.
    #[must_use]
    pub fn process(&self) -> Option<&Child> {
        self.process.as_deref()
    }

    /// The port for clients.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }
}
