//! NATS servers on this machine, for the tests.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::Stream;
use rustix::process::{Pid, Signal, kill_process};

/// A nats-server with JetStream on loopback. It is killed when this value is dropped.
pub(crate) struct Server {
    child: Option<Child>,
    directory: std::path::PathBuf,
    port: u16,
    /// The nodes' `keep` setting.
    pub(crate) keep: u64,
    /// How long its standbys wait for a silent leader.
    pub(crate) lease: Duration,
    /// The maximum message size, from the next start on.
    pub(crate) max_payload: usize,
}

impl Server {
    pub(crate) fn start(directory: &Path) -> Self {
        let port = TcpListener::bind("127.0.0.1:0")
            .and_then(|listener| listener.local_addr())
            .expect("a free port")
            .port();
        let (keep, lease) = (64 << 10, Duration::from_millis(500));
        let directory = directory.join("nats");
        let mut server = Self { child: None, directory, port, keep, lease, max_payload: 1 << 20 };
        server.resume();
        server
    }

    pub(crate) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Writes a record of an earlier epoch to the end of the log of `orders`.
    pub(crate) fn write_late(&self, epoch: u64, record: &'static [u8]) {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let (context, log) = self.open_log().await;
            let message = PublishMessage::build()
                .payload(record.into())
                .header("Disruptor-Epoch", epoch.to_string().as_str())
                .expected_last_sequence(log.cached_info().state.last_sequence);
            let sent = context.send_publish("disruptor.disruptor.orders.log.1", message).await.expect("sent");
            sent.await.expect("it fits");
        });
    }

    /// Returns the bytes that the log of `orders` may have.
    pub(crate) fn log_limit(&self) -> i64 {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(self.open_log()).1.cached_info().config.max_bytes
    }

    async fn open_log(&self) -> (Context, Stream) {
        let client = async_nats::connect(self.url()).await.expect("connected");
        let context = async_nats::jetstream::new(client);
        let log = context.get_stream("disruptor-disruptor-orders-1").await.expect("there is a log");
        (context, log)
    }

    /// Suspends the server during this call, so that messages for it pile up.
    pub(crate) fn while_stopped(&self, call: impl FnOnce()) {
        let server = Pid::from_child(self.child.as_ref().expect("it runs"));
        kill_process(server, Signal::STOP).expect("it runs");
        call();
        kill_process(server, Signal::CONT).expect("it runs");
    }

    /// Kills the server. Its data stays.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("it runs");
            child.wait().expect("it has ended");
        }
    }

    /// Starts the server again.
    pub(crate) fn resume(&mut self) {
        let program = std::env::var_os("NATS_SERVER")
            .expect("NATS_SERVER names the nats-server binary: run `ci/nats cargo test …`");
        let config = self.directory.with_extension("conf");
        std::fs::write(&config, format!("max_payload: {}", self.max_payload)).expect("it is written");
        // The server also exits if the test is killed.
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(program)
            .args(["--addr", "127.0.0.1", "--port", &self.port.to_string(), "--jetstream", "--store_dir"])
            .arg(&self.directory)
            .arg("--config")
            .arg(config)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("nats-server starts");
        self.child = Some(child);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
