//! A replicated stream as a stage of a declared pipeline.

use std::sync::mpsc;
use std::time::Duration;

use disruptor_cluster::replication::{Consistency, Replicate};
use disruptor_pipeline::disruptor;
use testkit::within;

use crate::nodes::Node;
use crate::servers::Server;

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
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn later_stages_see_only_events_that_survive_the_leader() {
    within("later stages see only events that survive the leader", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut server = Server::start(scratch.path());
        let mut first = Node::start(&server, &scratch, "a", Consistency::Quorum);
        first.wait_to_lead();
        // The batch is larger than the stream's ring.
        let texts: Vec<_> = (0..1_000).map(|number| number.to_string()).collect();
        assert_eq!(run(Replicate::new(&first.stream()), &texts), (texts.clone(), None));

        server.kill();
        let (seen, failure) = run(Replicate::new(&first.stream()).within(Duration::from_millis(50)), &texts);
        assert_eq!(seen.len(), 0);
        assert!(failure.as_ref().is_some_and(|it| it.contains("weren't committed in 50ms")), "{failure:?}");

        first.kill();
        server.resume();
        let second = Node::start(&server, &scratch, "b", Consistency::Quorum);
        second.wait_to_lead();
        assert_eq!(second.events()[..1_000], texts);
    });
}

#[derive(Default)]
struct Request {
    raw: String,
    length: usize,
}

#[test]
#[ignore = "needs nats-server: ci/nats cargo test … -- --include-ignored"]
fn one_field_is_replicated_while_another_is_written() {
    within("one field is replicated while another is written", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let server = Server::start(scratch.path());
        let node = Node::start(&server, &scratch, "a", Consistency::Quorum);
        node.wait_to_lead();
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
