//! Nodes in this process, for the tests.

use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, Weak};

use disruptor_cluster::replication::{Consistency, Host, Readiness, Replication, Role};
use disruptor_cluster::{Cluster, Settings};
use disruptor_engine::{Message, Options, Retention, Start, Stream};
use testkit::{LONG, until};

use crate::servers::Server;

/// Holds the stream while the node runs.
#[derive(Clone, Default)]
struct Program {
    stream: Arc<(Mutex<Option<Stream>>, Condvar)>,
    readiness: Arc<Mutex<Option<Readiness>>>,
}

impl Host for Program {
    fn follow(&mut self, stream: Stream) {
        *self.stream.0.lock().expect("no panic") = Some(stream);
        self.stream.1.notify_all();
    }

    fn lead(&mut self) {}

    fn readiness(&self) -> Readiness {
        self.readiness.lock().expect("no panic").clone().unwrap_or(Readiness::Ready)
    }

    fn release(&mut self) {
        *self.stream.0.lock().expect("no panic") = None;
    }
}

/// A node of the cluster.
pub(crate) struct Node {
    pub(crate) replication: Option<Replication>,
    cluster: Weak<Cluster>,
    program: Program,
    directory: PathBuf,
    pub(crate) name: &'static str,
    consistency: Consistency,
}

pub(crate) fn options() -> Options {
    Options::new().segment_size(1 << 20).max_event(64 << 10).ring(256).keep(Retention::Size(4 << 20))
}

pub(crate) fn random(length: usize) -> String {
    std::iter::repeat_with(fastrand::alphanumeric).take(length).collect()
}

impl Node {
    pub(crate) fn start(
        server: &Server,
        scratch: &tempfile::TempDir,
        name: &'static str,
        consistency: Consistency,
    ) -> Self {
        let directory = scratch.path().join(name);
        let (cluster, program) = (Weak::new(), Program::default());
        let mut node = Self { replication: None, cluster, program, directory, name, consistency };
        node.resume(server);
        node
    }

    pub(crate) fn resume(&mut self, server: &Server) {
        let settings = Settings {
            node: self.name.to_owned(),
            url: format!("http://{}", self.name),
            servers: vec![server.url()],
            lease: server.lease,
            keep: server.keep,
            ..Settings::default()
        };
        let cluster = Cluster::connect(settings).expect("connected");
        self.open_replica(&cluster);
    }

    /// Closes the replica as for a change of its options. Returns the connection, for `open_replica`.
    pub(crate) fn stop_for_restart(&mut self) -> Arc<Cluster> {
        let cluster = self.cluster.upgrade().expect("it runs");
        assert!(self.replication.take().expect("it runs").stop_for_restart(LONG));
        until("its thread has ended", || Arc::strong_count(&cluster) == 1);
        cluster
    }

    pub(crate) fn open_replica(&mut self, cluster: &Arc<Cluster>) {
        self.cluster = Arc::downgrade(cluster);
        let replication = Replication::start(
            cluster,
            ("orders", 1),
            &self.directory,
            options(),
            self.consistency,
            self.program.clone(),
        );
        self.replication = Some(replication.expect("started"));
    }

    /// Stops the node without a handover, as a crash would.
    pub(crate) fn kill(&mut self) {
        let cluster = self.cluster.upgrade().expect("it runs");
        self.replication = None;
        // Once the thread exits, the node's files are closed. Its connection must close too, or the client
        // would still deliver buffered records.
        until("its thread has ended", || Arc::strong_count(&cluster) == 1);
        until("the program has no stream", || self.program.stream.0.lock().expect("no panic").is_none());
    }

    pub(crate) fn set_readiness(&self, readiness: Readiness) {
        *self.program.readiness.lock().expect("no panic") = Some(readiness);
    }

    /// Blocks the node's thread during this call, as a hung disk would.
    pub(crate) fn while_blocked(&self, call: impl FnOnce()) {
        let _guard = self.program.readiness.lock().expect("no panic");
        call();
    }

    pub(crate) fn replication(&self) -> &Replication {
        self.replication.as_ref().expect("it runs")
    }

    pub(crate) fn may_act_as_leader(&self) -> bool {
        self.cluster.upgrade().expect("it runs").confirm_lead("orders", 1).is_ok()
    }

    pub(crate) fn stream(&self) -> Stream {
        let (stream, changed) = &*self.program.stream;
        let stream = stream.lock().expect("no panic");
        let stream = changed.wait_while(stream, |stream| stream.is_none()).expect("no panic");
        stream.clone().expect("it is there")
    }

    pub(crate) fn wait_to_lead(&self) {
        let status = self.replication().wait(LONG, |status| status.role == Role::Leader);
        assert_eq!(status.role, Role::Leader, "{status:?}");
    }

    pub(crate) fn lead(&self) {
        self.replication().promote(LONG).expect("it leads");
    }

    pub(crate) fn resolve(&self) {
        self.replication().ask_to_resolve();
        until("it is resolved", || !self.replication().is_resolving());
        self.wait_to_lead();
    }

    pub(crate) fn wait_to_have(&self, next: i64) {
        let status = self.replication().wait(LONG, |status| status.next >= next);
        assert!(status.next >= next, "{status:?}");
    }

    pub(crate) fn publish(&self, texts: &[&str]) {
        let stream = self.stream();
        let receipt = stream.publisher().publish_batch(texts.iter().map(Message::new)).expect("published");
        receipt.wait().expect("committed");
    }

    /// Publishes `count` events of 8 KiB. They are random, so compression doesn't shrink them.
    pub(crate) fn publish_random(&self, count: usize) {
        for _ in 0..count {
            self.publish(&[&random(8 << 10)]);
        }
    }

    /// Returns all events that are committed.
    pub(crate) fn events(&self) -> Vec<String> {
        events(&self.stream())
    }
}

pub(crate) fn events(stream: &Stream) -> Vec<String> {
    let mut consumer = stream.consumer(Start::First);
    let mut events = Vec::new();
    while let Some(event) = consumer.try_next().expect("readable") {
        events.push(String::from_utf8(event.payload().to_vec()).expect("text"));
    }
    events
}
