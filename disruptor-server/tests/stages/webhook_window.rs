//! The `http` stage with several requests in flight, and the headers of its requests.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use disruptor_engine::Message;
use disruptor_server::api::Definition;
use disruptor_server::pipeline::{Pipeline, StageKinds};
use testkit::{LONG, until, within};

use crate::target::{Answer, Request, Target, serve};
use crate::{allowing, calling, first_stage, new_directory, read_all, settle};

fn definition(url: &str, more: &str) -> Definition {
    crate::definition(&format!(
        "name: orders\nstages: {{notify: {{http: {{url: '{url}', max_backoff: 1 ms, {more}}}}}}}"
    ))
}

fn create(directory: &Path, url: &str, more: &str, kinds: &StageKinds) -> Pipeline {
    Pipeline::new(directory, definition(url, more), kinds).expect("created")
}

/// Publishes one event for each key. The data is the event's sequence, and the key `-` stands for no key.
fn publish<'a>(pipeline: &Pipeline, keys: impl IntoIterator<Item = &'a str>) {
    let (mut publisher, mut last) = (pipeline.stream().publisher(), None);
    for (key, sequence) in keys.into_iter().zip(pipeline.stream().committed()..) {
        let data = sequence.to_string();
        let message = Message::new(data.as_bytes());
        last =
            Some(publisher.publish(if key == "-" { message } else { message.key(key) }).expect("published"));
    }
    last.expect("an event").wait().expect("committed");
}

/// A target that holds each request until the test responds to it.
struct Holding {
    url: String,
    kinds: StageKinds,
    requests: Receiver<(Request, Sender<&'static str>)>,
    held: BTreeMap<i64, (Request, Sender<&'static str>)>,
}

impl Holding {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let (address, (sender, requests)) = (listener.local_addr().expect("an address"), channel());
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let sender = sender.clone();
                let hold: Box<Answer> = Box::new(move |request| {
                    let (respond, response) = channel::<&str>();
                    let _ = sender.send((request.clone(), respond));
                    response.recv().unwrap_or("200 OK").to_owned()
                });
                thread::spawn(move || serve(stream, 0, &channel().0, &Mutex::new(hold)));
            }
        });
        let kinds = calling(address);
        Self { url: format!("http://{address}/"), kinds, requests, held: BTreeMap::new() }
    }

    /// Waits until exactly these events are in flight.
    #[track_caller]
    fn expect(&mut self, sequences: &[i64]) {
        while self.held.len() < sequences.len() {
            let held = self.requests.recv_timeout(LONG).expect("a request");
            assert!(self.held.insert(held.0.body.parse().expect("a sequence"), held).is_none());
        }
        assert_eq!(self.held.keys().copied().collect::<Vec<_>>(), sequences);
    }

    fn respond(&mut self, sequence: i64, status: &'static str) -> Request {
        let (request, respond) = self.held.remove(&sequence).expect("it is in flight");
        respond.send(status).expect("the connection waits");
        request
    }
}

fn position(pipeline: &Pipeline) -> u64 {
    first_stage(pipeline).position
}

#[test]
fn a_failing_event_holds_up_only_its_key_and_the_position() {
    within("a failing event holds up only its key and the position", || {
        let (scratch, mut target) = (new_directory(), Holding::start());
        let pipeline =
            create(&scratch, &target.url, "concurrency: 3, attempts: 2, timeout: 1 h", &target.kinds);
        publish(&pipeline, ["a", "a", "b", "b", "-", "-"]);
        target.expect(&[0, 2, 4]);
        target.respond(4, "200 OK");
        target.expect(&[0, 2, 5]);
        target.respond(5, "400 Bad");
        let first = target.respond(0, "500 Oops");
        target.respond(2, "200 OK");
        target.expect(&[0, 3]);
        target.respond(3, "200 OK");
        until("event 5 is a dead letter", || first_stage(&pipeline).failed == 1);
        assert_eq!(position(&pipeline), 0);
        assert_eq!(target.respond(0, "500 Oops").header("webhook-id"), first.header("webhook-id"));
        target.expect(&[1]);
        until("the position passes the dead letter", || position(&pipeline) == 1);
        target.respond(1, "200 OK");
        settle(&pipeline);
        let counts = first_stage(&pipeline).counts;
        assert_eq!((counts.passed, counts.dead), (4, 2));
        let passed = read_all(&pipeline, Some("notify"));
        assert_eq!(passed.iter().map(|(sequence, _)| *sequence).collect::<Vec<_>>(), [1, 2, 3, 4]);
    });
}

#[test]
fn a_stop_abandons_a_hanging_request_and_the_stage_resumes_at_that_event() {
    within("a stop abandons a hanging request", || {
        let (scratch, mut target) = (new_directory(), Holding::start());
        let pipeline = create(&scratch, &target.url, "concurrency: 3, timeout: 1 h", &target.kinds);
        publish(&pipeline, ["a", "b", "c", "b"]);
        target.expect(&[0, 1, 2]);
        target.respond(0, "200 OK");
        target.respond(2, "400 Bad");
        until("event 2 is a dead letter", || first_stage(&pipeline).failed == 1);
        until("event 0 is handled", || position(&pipeline) == 1);
        assert_eq!((pipeline.stop(LONG), position(&pipeline)), (vec![], 1));
        let abandoned = target.respond(1, "200 OK");
        pipeline.start();
        target.expect(&[1]);
        assert_eq!(target.respond(1, "200 OK").header("webhook-id"), abandoned.header("webhook-id"));
        target.expect(&[3]);
        target.respond(3, "200 OK");
        settle(&pipeline);
        let counts = first_stage(&pipeline).counts;
        assert_eq!((counts.passed, counts.dead), (3, 1));
    });
}

#[test]
fn each_key_keeps_its_order_through_random_failures() {
    within("each key keeps its order through random failures", || {
        let scratch = new_directory();
        let mut random = fastrand::Rng::with_seed(testkit::seed(47));
        let keys: Vec<_> = (0..400).map(|_| random.u8(..12).to_string()).collect();
        let (sender, accepted) = channel();
        let target = Target::start(move |request| {
            let status = ["500 Oops", "503 Busy", "429 Later"].get(random.usize(..20)).copied();
            if status.is_none() {
                let _ = sender.send(request.body.parse::<usize>().expect("a sequence"));
            }
            status.unwrap_or("200 OK").to_owned()
        });
        let more = "concurrency: 8, attempts: 100, timeout: 1 h";
        let pipeline = create(&scratch, &target.url(), more, &allowing(&[&target]));
        publish(&pipeline, keys.iter().map(String::as_str));
        settle(&pipeline);
        let (mut received, mut expected): (Vec<_>, Vec<_>) =
            (accepted.try_iter().collect(), (0..400).collect());
        received.sort_by_key(|sequence| &keys[*sequence]);
        expected.sort_by_key(|sequence| &keys[*sequence]);
        assert_eq!(received, expected);
    });
}

#[test]
fn texts_are_encoded_in_headers_and_ids_differ_between_recreated_pipelines() {
    within("texts are encoded in headers", || {
        let (target, mut ids) = (Target::start(|_| "200 OK".to_owned()), Vec::new());
        for more in ["", "concurrency: 2"] {
            let scratch = new_directory();
            let pipeline = create(&scratch, &target.url(), more, &allowing(&[&target]));
            let message = Message::new(b"1").key(" Zoë\r\nx-admin: 100%").kind("order.paid").id("a/1");
            pipeline.stream().publisher().publish(message).expect("published").wait().expect("committed");
            let request = target.next();
            assert_eq!(request.header("disruptor-key"), Some("%20Zo%C3%AB%0D%0Ax-admin:%20100%25"));
            assert_eq!(request.header("disruptor-kind"), Some("order.paid"));
            assert_eq!(request.header("disruptor-id"), Some("a/1"));
            assert_eq!(request.header("webhook-signature"), None);
            assert_eq!(request.header("idempotency-key"), request.header("webhook-id"));
            ids.push(request.header("webhook-id").expect("an id").to_owned());

            publish(&pipeline, ["ü".repeat(1_500).as_str()]);
            let request = target.next();
            assert_eq!(request.header("disruptor-key"), None);
            assert_eq!(request.header("disruptor-omitted"), Some("disruptor-key"));
        }
        assert_ne!(ids[0], ids[1]);
    });
}

#[test]
fn wrong_options_are_rejected_without_showing_a_secret() {
    let target = Target::start(|_| String::new());
    let valid = format!("whsec_{}", "hunter22".repeat(4));
    for (more, expected) in [
        ("concurrency: 0".to_owned(), "out of range"),
        ("concurrency: 257".to_owned(), "out of range"),
        ("concurrency: 2, batch: 2".to_owned(), "can't both"),
        ("secret: whsec_hunter22".to_owned(), "24 to 64 bytes"),
        (format!("secret: {}", &valid[6..]), "`whsec_`"),
        ("secret: '***'".to_owned(), "missing"),
        (format!("previous_secret: {valid}"), "needs `secret`"),
        (format!("secret: {valid}, headers: {{Webhook-Id: a}}"), "sets the header"),
    ] {
        let definition = definition(&target.url(), &more);
        let problems = Pipeline::validate(&definition, &allowing(&[&target])).expect_err(&more);
        let shown = format!("{problems:?} {definition:?} {}", serde_json::json!(definition));
        assert!(problems.len() == 1 && shown.contains(expected) && !shown.contains("hunter22"), "{shown}");
    }
}
