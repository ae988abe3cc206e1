//! Kills three Raft nodes at once at any step, on simulated disks that lose all unsynced writes.

use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_cluster::replication::{Consistency, Host, Replication};
use disruptor_cluster::{Cluster, RaftSettings};
use disruptor_crash::{Harness, Run, directory, tell};
use disruptor_engine::{Options, Retention, Start, Stream};

const NAMES: [&str; 3] = ["a", "b", "c"];
const PATIENCE: Duration = Duration::from_secs(60);

/// Holds the stream while its node leads.
#[derive(Default)]
struct Application(Option<Stream>, Arc<Mutex<Option<Stream>>>);

impl Host for Application {
    fn follow(&mut self, stream: Stream) {
        self.0 = Some(stream);
    }

    fn lead(&mut self) {
        *self.1.lock().expect("not poisoned") = self.0.take();
    }

    fn release(&mut self) {
        self.0 = None;
        self.1.lock().expect("not poisoned").take();
    }
}

struct Nodes(Vec<(Replication, Arc<Mutex<Option<Stream>>>)>);

impl Nodes {
    fn start(directory: &Path) -> Self {
        // An address of its own keeps other tests from taking the ports.
        let [_, x, y, z] = std::process::id().to_be_bytes();
        let free = NAMES
            .map(|name| (name, TcpListener::bind((format!("127.{}.{y}.{z}", x + 1), 0)).expect("bound")));
        let peers = free.map(|(name, listener)| (name, listener.local_addr().expect("bound").to_string()));
        let start = |name| {
            let cluster = Cluster::start(RaftSettings::new(
                name,
                peers.clone(),
                directory.join(format!("node-{name}")),
            ));
            let options =
                Options::new().segment_size(16 << 10).max_event(4 << 10).ring(32).keep(Retention::All);
            let (host, stream) = (Application::default(), directory.join(name));
            let leader = Arc::clone(&host.1);
            let replication = Replication::start(
                &cluster.expect("started"),
                ("orders", 1),
                &stream,
                options,
                Consistency::Quorum,
                host,
            );
            (replication.expect("started"), leader)
        };
        Self(NAMES.map(start).into())
    }

    /// Publishes until the event is acknowledged, and returns its sequence and the leader's stream.
    fn publish(&self, payload: &str) -> Result<(i64, Stream), String> {
        let started = Instant::now();
        while started.elapsed() < PATIENCE {
            for stream in self.0.iter().filter_map(|(_, it)| it.lock().expect("not poisoned").clone()) {
                if let Ok(Ok(sequence)) = stream.publisher().publish(payload).map(|receipt| receipt.wait()) {
                    return Ok((sequence, stream));
                }
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Err(format!("no node leads: {:?}", self.0.iter().map(|it| it.0.status()).collect::<Vec<_>>()))
    }
}

#[test]
fn child() {
    let Some(directory) = directory() else { return };
    let nodes = Nodes::start(&directory);
    for number in 0..60 {
        let payload = format!("{number:01000}");
        tell(format!("{} {number}", nodes.publish(&payload).expect("published").0));
        if number % 20 == 10 {
            // A new leader reopens its files, and the old one stores a checkpoint.
            nodes.0[number / 20].0.promote(PATIENCE).expect("promoted");
        }
    }
}

fn check(run: &Run) -> Result<(), String> {
    let nodes = Nodes::start(&run.directory);
    let (_, stream) = nodes.publish("after the crash")?;
    for (sequence, number) in run.told.iter().filter_map(|line| line.split_once(' ')) {
        let mut events = stream.consumer(Start::At(sequence.parse().expect("a number")));
        let found = events.try_next().map_err(|error| error.to_string())?.map(|it| it.payload().to_vec());
        if found != Some(format!("{number:0>1000}").into_bytes()) {
            return Err(format!("the acknowledged event {sequence} is lost"));
        }
    }
    Ok(())
}

#[test]
fn acknowledged_events_survive_a_power_failure_of_all_nodes() {
    let report = Harness::of_test("child").passes(3).every_kill(check).expect("passed");
    assert!(report.kills > 0);
}
