//! A replicated stream as a stage of a declared pipeline.

use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use disruptor_cluster::replication::{Consistency, Host, Replicate, Replication, Role};
use disruptor_cluster::{Cluster, RaftSettings};
use disruptor_engine::{Options, Start, Stream, lock};
use disruptor_pipeline::disruptor;
use testkit::{free_port, until, within};

#[derive(Clone, Default)]
struct Application(Arc<Mutex<Option<Stream>>>);

impl Host for Application {
    fn follow(&mut self, stream: Stream) {
        *lock(&self.0) = Some(stream);
    }

    fn lead(&mut self) {}

    fn release(&mut self) {
        *lock(&self.0) = None;
    }
}

struct Node {
    replication: Replication,
    application: Application,
}

impl Node {
    fn start(name: &str, peers: &[(&str, String)], directory: &Path) -> Self {
        let mut settings = RaftSettings::new(name, peers.to_vec(), directory.join(format!("{name}.raft")));
        // A busy machine must not depose the leader. The nodes notice a closed connection at once anyway.
        settings.lease = Duration::from_secs(60);
        let cluster = Cluster::start(settings).expect("started");
        let (application, stream, options) =
            (Application::default(), directory.join(name), Options::new().ring(64));
        let replication = Replication::start(
            &cluster,
            ("orders", 1),
            &stream,
            options,
            Consistency::Quorum,
            application.clone(),
        );
        Self { replication: replication.expect("started"), application }
    }

    fn leads(&self) -> bool {
        self.replication.status().role == Role::Leader && self.replication.is_available()
    }

    fn stream(&self) -> Stream {
        lock(&self.application.0).clone().expect("it is open")
    }

    fn events(&self) -> Vec<String> {
        let mut consumer = self.stream().consumer(Start::First);
        let next =
            || Some(String::from_utf8_lossy(consumer.try_next().expect("read")?.payload()).into_owned());
        std::iter::from_fn(next).collect()
    }
}

fn peers(names: &[&'static str]) -> Vec<(&'static str, String)> {
    names.iter().map(|name| (*name, format!("127.0.0.1:{}", free_port()))).collect()
}

/// Waits for a leader, and takes it out of `nodes`.
fn take_leader(nodes: &mut Vec<Node>) -> Node {
    until("a node leads", || nodes.iter().any(Node::leads));
    nodes.remove(nodes.iter().position(Node::leads).expect("it still leads"))
}

/// Passes the strings through a pipeline. Returns those that reached the stage after `replicate`, and the
/// failure.
fn run(stage: Replicate, texts: &[String]) -> (Vec<String>, Option<String>) {
    let (sender, seen) = mpsc::channel();
    let (mut producer, running) = disruptor! {
        event: String;
        ring: 4096;
        replicate { on_error: skip } = stage;
        business(&*) = move |text: &String| sender.send(text.clone());
        < replicate -> business >
    }
    .spawn()
    .expect("it starts");
    producer
        .publish_batch(texts.len(), |slots| slots.zip(texts).for_each(|(slot, text)| slot.clone_from(text)))
        .expect("it is open");
    drop(producer);
    let failure = running.join().err().map(|failure| failure.to_string());
    (seen.try_iter().collect(), failure)
}

#[test]
fn later_stages_see_only_events_that_survive_the_leader() {
    within("later stages see only events that survive the leader", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let peers = peers(&["a", "b", "c"]);
        let mut nodes: Vec<_> =
            peers.iter().map(|(name, _)| Node::start(name, &peers, scratch.path())).collect();
        until("all nodes vote", || nodes.iter().all(|node| node.replication.details().voters.len() == 3));
        let first = take_leader(&mut nodes);
        // The batch is larger than the stream's ring.
        let texts: Vec<_> = (0..1_000).map(|number| number.to_string()).collect();
        assert_eq!(run(Replicate::new(&first.stream()), &texts), (texts.clone(), None));

        drop(first);
        let second = take_leader(&mut nodes);
        assert_eq!(second.events(), texts);

        let stage = Replicate::new(&second.stream()).within(Duration::from_millis(50));
        drop(nodes);
        let (seen, failure) = run(stage, &texts);
        assert_eq!(seen.len(), 0, "no majority has the events");
        assert!(failure.is_some());
    });
}

#[derive(Default)]
struct Request {
    raw: String,
    length: usize,
}

#[test]
fn one_field_is_replicated_while_another_is_written() {
    within("one field is replicated while another is written", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let node = take_leader(&mut vec![Node::start("a", &peers(&["a"]), scratch.path())]);
        let mut total = 0;
        let pipeline = disruptor! {
            event: Request;
            replicate(&raw, end_of_batch) = Replicate::new(&node.stream()).into_stage();
            unmarshal(&raw, &mut length) = |raw: &String, length: &mut usize| *length = raw.len();
            business(&length) = |length: &usize| total += *length;
            < (replicate, unmarshal) -> business >
        };
        let texts = ["buy", "sell"];
        let run =
            pipeline.run(|producer| producer.publish_each(2, |slot, at| slot.raw = texts[at].to_owned()));
        run.expect("no failure").0.expect("it is open");
        assert_eq!((total, node.events()), (7, texts.map(str::to_owned).to_vec()));
    });
}
