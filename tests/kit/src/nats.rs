//! A nats-server on loopback, which a test can kill and restart.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::{free_port, until};

/// A nats-server. It is killed when this value is dropped, or when the thread that started it exits.
#[derive(Debug)]
pub struct Nats {
    child: Option<Child>,
    directory: PathBuf,
    port: u16,
}

impl Nats {
    /// Enables JetStream, with its data in `store` below the server's directory.
    pub const JETSTREAM: &str = "jetstream { store_dir: store }";

    /// Starts a server with this configuration on a free port. It runs in `directory`, which is created.
    #[must_use]
    pub fn start(directory: &Path, config: &str) -> Self {
        let mut nats = Self { child: None, directory: directory.to_owned(), port: free_port() };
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
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(binary).args(["--config", "nats.conf"]);
        command.current_dir(&self.directory).stdout(Stdio::null()).stderr(Stdio::null());
        self.child = Some(command.spawn().expect("nats-server starts"));
        until("nats-server to listen", || TcpStream::connect(("127.0.0.1", self.port)).is_ok());
    }

    /// Kills the server. Its data stays.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// The process, unless it was killed.
    #[must_use]
    pub fn process(&self) -> Option<&Child> {
        self.child.as_ref()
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

impl Drop for Nats {
    fn drop(&mut self) {
        self.kill();
    }
}
