//! NATS servers on this machine, for the tests.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, DiscardPolicy, Info, Stream};
use disruptor_cluster::Settings;
use futures_util::StreamExt;
use rustix::process::{Pid, Signal, kill_process};
use testkit::Nats;

/// A nats-server with JetStream on loopback. It is killed when this value is dropped.
pub(crate) struct Server {
    nats: Nats,
    /// The nodes' `keep` setting.
    pub(crate) keep: u64,
    /// How long its standbys wait for a silent leader.
    pub(crate) lease: Duration,
    /// The maximum message size, from the next start on.
    pub(crate) max_payload: usize,
}

impl Server {
    pub(crate) fn start(directory: &Path) -> Self {
        let nats = Nats::start(&directory.join("nats"), Nats::JETSTREAM);
        Self { nats, keep: 64 << 10, lease: Settings::default().lease, max_payload: 1 << 20 }
    }

    pub(crate) fn url(&self) -> String {
        self.nats.url()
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

    /// Waits until `node` has responded to the pings of this many other nodes.
    pub(crate) fn wait_for_pings(&self, node: &str, others: usize) {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let client = async_nats::connect(self.url()).await.expect("connected");
            let subject = format!("disruptor.disruptor.{node}.node-ping");
            let mut pings = client.subscribe(subject.clone()).await.expect("subscribed");
            let mut inboxes = HashSet::new();
            while inboxes.len() < others {
                inboxes.insert(pings.next().await.expect("connected").reply.map(|to| to.to_string()));
            }
            pings.unsubscribe().await.expect("unsubscribed");
            // The node responds to pings in order. Once it has responded to this ping, it has responded to
            // the earlier ones too.
            client.request(subject, "".into()).await.expect("a response");
        });
    }

    /// Returns the settings and the size of the log of `orders`.
    pub(crate) fn log_info(&self) -> Info {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(self.open_log()).1.cached_info().clone()
    }

    /// Makes the log of `orders` reject the records that would take it beyond this size.
    pub(crate) fn limit_log(&self, max_bytes: i64) {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let (context, log) = self.open_log().await;
            let config =
                Config { max_bytes, discard: DiscardPolicy::New, ..log.cached_info().config.clone() };
            context.update_stream(config).await.expect("changed");
        });
    }

    async fn open_log(&self) -> (Context, Stream) {
        let client = async_nats::connect(self.url()).await.expect("connected");
        let context = async_nats::jetstream::new(client);
        let log = context.get_stream("disruptor-disruptor-orders-1").await.expect("there is a log");
        (context, log)
    }

    /// Suspends the server during this call, so that messages for it pile up.
    pub(crate) fn while_stopped(&self, call: impl FnOnce()) {
        let server = Pid::from_child(self.nats.process().expect("it runs"));
        kill_process(server, Signal::STOP).expect("it runs");
        call();
        kill_process(server, Signal::CONT).expect("it runs");
    }

    /// Kills the server. Its data stays.
    pub(crate) fn kill(&mut self) {
        self.nats.kill();
    }

    /// Starts the server again.
    pub(crate) fn resume(&mut self) {
        self.nats.configure(&format!("{}\nmax_payload: {}", Nats::JETSTREAM, self.max_payload));
        self.nats.resume();
    }
}
