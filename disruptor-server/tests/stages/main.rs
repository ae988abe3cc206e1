//! Tests of how stages handle events, including after failures and restarts.

mod custom;
mod exec;
mod file;
mod filter;
mod input_files;
mod inputs;
mod nats;
mod route;
#[path = "../../../disruptor-journal/tests/common/scratch.rs"]
mod scratch;
mod target;
mod webhook;
mod webhook_window;

use std::fs;
use std::path::Path;
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::config::Document;
use disruptor_engine::{BoxError, Event, Outcome, Start};
use disruptor_server::api::{Definition, PipelineState, StageStatus};
use disruptor_server::pipeline::{Allowed, Pipeline, StageKinds, Verdict};
use scratch::{Scratch, new_directory};
use target::Target;
use testkit::{LONG, Locked, Patience, remove_file, until, within, write_file};

fn definition(text: &str) -> Definition {
    Document::parse("", text.as_bytes()).and_then(|document| document.get()).expect("valid")
}

/// Creates a pipeline with the default kinds of stages, in a new directory.
fn create_fresh(text: &str) -> (Scratch, Pipeline) {
    let scratch = new_directory();
    let pipeline = create(&scratch, text, &StageKinds::default());
    (scratch, pipeline)
}

/// Returns the status of the first stage.
fn first_stage(pipeline: &Pipeline) -> StageStatus {
    pipeline.report().stages.remove(0)
}

/// Publishes the events, and waits until every stage has handled them.
fn process(pipeline: &Pipeline, events: impl IntoIterator<Item: ToString>) {
    publish(pipeline, events);
    settle(pipeline);
}

fn reopen(directory: &Path, kinds: &StageKinds) -> Pipeline {
    Pipeline::open(directory, kinds).expect("opened")
}

/// Stops the stages, and checks that none is still busy.
#[track_caller]
fn stop(pipeline: &Pipeline) {
    assert_eq!(pipeline.stop(LONG), Vec::<String>::new());
}

fn create(directory: &Path, text: &str, kinds: &StageKinds) -> Pipeline {
    Pipeline::new(directory, definition(text), kinds).expect("created")
}

fn publish(pipeline: &Pipeline, events: impl IntoIterator<Item: ToString>) {
    let mut publisher = pipeline.stream().publisher();
    let receipts: Vec<_> = events
        .into_iter()
        .map(|event| publisher.publish(event.to_string().as_str()).expect("published"))
        .collect();
    receipts.last().expect("an event").wait().expect("committed");
}

fn permitting(allowed: Allowed) -> StageKinds {
    let mut kinds = StageKinds::default();
    kinds.allow(&allowed).expect("valid");
    kinds
}

fn calling(target: impl ToString) -> StageKinds {
    permitting(Allowed { targets: vec![target.to_string()], ..Allowed::default() })
}

fn allowing(targets: &[&Target]) -> StageKinds {
    let targets = targets.iter().map(|target| target.address.to_string()).collect();
    permitting(Allowed { targets, ..Allowed::default() })
}

/// Waits until every stage has handled all events.
fn settle(pipeline: &Pipeline) {
    until("the stages handle all events", || pipeline.report().stages.iter().all(|stage| stage.lag == 0));
}

/// Waits until the first stage shows an error with this text, and returns it.
fn await_error(pipeline: &Pipeline, part: &str) -> String {
    let mut patience = Patience::default();
    loop {
        match first_stage(pipeline).last_error {
            Some(error) if error.contains(part) => return error,
            _ => patience.check(part),
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns the lines of all files in a directory, in the order of their names.
fn lines(directory: &Path) -> Vec<String> {
    let mut files: Vec<_> =
        fs::read_dir(directory).expect("there").map(|it| it.expect("there").path()).collect();
    files.sort();
    let texts = files.iter().map(|file| fs::read_to_string(file).expect("readable"));
    texts.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>()).collect()
}

fn data(line: &str) -> serde_json::Value {
    serde_json::from_str::<serde_json::Value>(line).expect("JSON")["data"].take()
}

fn read_all(pipeline: &Pipeline, after: Option<&str>) -> Vec<(i64, String)> {
    let mut reader = pipeline.reader(after, Start::First).expect("a stage");
    let mut events = Vec::new();
    while let Some(event) = reader.try_next().expect("readable") {
        events.push((event.sequence, String::from_utf8(event.payload().to_vec()).expect("UTF-8")));
    }
    events
}

/// Returns the data of the events that have passed a stage, or of all events.
fn payloads(pipeline: &Pipeline, after: Option<&str>) -> Vec<String> {
    read_all(pipeline, after).into_iter().map(|it| it.1).collect()
}

#[test]
fn filters_and_maps_change_what_later_stages_and_readers_get() {
    within("filters and maps change what later stages and readers get", || {
        let text = "name: orders\nflow: < journal -> check -> hide -> save >\nstages:\n  check: {filter: .n \
        % 2 == 1}\n  \
                    hide: {map: 'del(.card) | .seen = $sequence'}\n  save: {file: {}}\n";
        let (scratch, pipeline) = create_fresh(text);
        process(&pipeline, (0..10).map(|n| format!("{{\"n\": {n}, \"card\": 5}}")));
        let written: Vec<_> = lines(&scratch.join("files/save")).iter().map(|line| data(line)).collect();
        let expected: Vec<_> =
            (0..10).filter(|n| n % 2 == 1).map(|n| serde_json::json!({"n": n, "seen": n})).collect();
        assert_eq!(written, expected);
        let seen = read_all(&pipeline, Some("hide"));
        assert_eq!((seen.len(), &seen[0]), (5, &(1, "{\"n\":1,\"seen\":1}".to_owned())));
        let checked = read_all(&pipeline, Some("check"));
        assert_eq!(checked[0], (1, "{\"n\": 1, \"card\": 5}".to_owned()), "a filter changes nothing");
        assert_eq!(read_all(&pipeline, None).len(), 10);
        let status = pipeline.report();
        let counts =
            |at: usize| (status.stages[at].handled, status.stages[at].withheld, status.stages[at].failed);
        assert_eq!([counts(0), counts(1), counts(2)], [(5, 5, 0), (5, 0, 0), (5, 0, 0)]);
        assert_eq!(status.state, PipelineState::Running);
    });
}

#[test]
fn deeply_nested_events_do_not_overflow_the_stack() {
    within("deeply nested events don't overflow the stack", || {
        let text = "name: orders\nflow: < a -> b -> save >\nstages:\n  a: {map: 'walk(.)'}\n  \
                    b: {filter: '. == . and ([..] | length > 0)'}\n  save: {file: {}}\n";
        let (_scratch, pipeline) = create_fresh(text);
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        process(&pipeline, [nested(500), nested(100_000), nested(1)]);
        let status = pipeline.report();
        assert_eq!([0, 1, 2].map(|stage| status.stages[stage].handled), [2, 2, 2]);
        assert_eq!(status.stages[0].failed, 1);
        assert_eq!(read_all(&pipeline, Some("b")).len(), 2);
    });
}

#[test]
fn an_event_that_a_filter_cannot_handle_becomes_a_dead_letter() {
    within("an event that a filter cannot handle becomes a dead letter", || {
        let text =
            "name: orders\nflow: < check -> save >\nstages: {check: {map: '.n + 1'}, save: {file: {}}}";
        let (scratch, pipeline) = create_fresh(text);
        process(&pipeline, ["{\"n\": 1}", "no JSON", "{\"n\": \"a\"}", "{\"n\": 2}"]);
        assert_eq!(lines(&scratch.join("files/save")).len(), 2);
        let mut reasons = Vec::new();
        let letters = pipeline.stream().dead_letters().expect("opened");
        letters
            .read(0, |letter| reasons.push((letter.event.sequence, letter.reason.to_owned())))
            .expect("readable");
        assert_eq!(reasons.iter().map(|(sequence, _)| *sequence).collect::<Vec<_>>(), [1, 2]);
        assert!(reasons[0].1.contains("not JSON") && reasons[1].1.contains("cannot be added"), "{reasons:?}");
        assert_eq!(first_stage(&pipeline).failed, 2);
    });
}

#[test]
fn stages_continue_after_a_restart_and_files_have_each_event_once() {
    within("stages continue after a restart, and files have each event once", || {
        let scratch = new_directory();
        let target = Target::start(|_| "200 OK".to_owned());
        let kinds = allowing(&[&target]);
        let text = format!(
            "name: orders\nflow: < journal -> (save, notify) >\nstages:\n  save: {{file: {{rotate: 1 \
            KiB}}}}\n  notify: \
             {{http: {{url: '{}', batch: 7}}}}",
            target.url()
        );
        let directory = scratch.join("orders");
        for round in 0..4 {
            let pipeline =
                if round == 0 { create(&directory, &text, &kinds) } else { reopen(&directory, &kinds) };
            publish(&pipeline, round * 50..(round + 1) * 50);
            if round == 3 {
                settle(&pipeline);
            }
            stop(&pipeline);
        }
        let files = directory.join("files/save");
        // A crash may have left a partial line, and the stored position may lag behind the file.
        let newest =
            fs::read_dir(&files).expect("there").map(|it| it.expect("there").path()).max().expect("a file");
        let text = fs::read_to_string(&newest).expect("readable");
        write_file(&newest, &text[..text.len() - 5]);
        fs::remove_dir_all(directory.join("stream/consumers/save")).expect("removed");
        let pipeline = reopen(&directory, &kinds);
        settle(&pipeline);
        let numbers: Vec<_> =
            lines(&files).iter().map(|line| data(line).as_i64().expect("a number")).collect();
        assert_eq!(numbers, (0..200).collect::<Vec<_>>());
        assert!(fs::read_dir(&files).expect("there").count() > 5, "files are rotated");

        let mut sent: Vec<_> = target
            .rest()
            .iter()
            .flat_map(|request| {
                request.body.lines().map(|line| data(line).as_i64().expect("a number")).collect::<Vec<_>>()
            })
            .collect();
        sent.dedup();
        assert_eq!(sent, (0..200).collect::<Vec<_>>(), "in order, and at most the last ones twice");
    });
}

#[test]
fn webhook_repeats_what_can_succeed_and_gives_up_on_the_rest() {
    within("a webhook repeats what can succeed, and gives up on the rest", || {
        let scratch = new_directory();
        let mut busy = 2;
        let target = Target::start(move |request| match request.body.as_str() {
            "\"slow\"" if busy > 0 => {
                busy -= 1;
                "503 Service Unavailable".to_owned()
            }
            "\"bad\"" => "422 Unprocessable Content".to_owned(),
            "\"broken\"" => "500 Internal Server Error".to_owned(),
            _ => "204 No Content".to_owned(),
        });
        let text = format!(
            "name: orders\nstages:\n  notify:\n    http:\n      url: {}\n      attempts: 2\n      \
            max_backoff: 1 ms\n      \
             headers: {{authorization: Bearer secret}}",
            target.url()
        );
        let pipeline = create(&scratch, &text, &allowing(&[&target]));
        process(&pipeline, ["slow", "bad", "broken", "good"].map(|text| format!("\"{text}\"")));
        let requests = target.rest();
        let bodies: Vec<_> = requests.iter().map(|request| request.body.trim_matches('"')).collect();
        assert_eq!(bodies, ["slow", "slow", "slow", "bad", "broken", "broken", "good"]);
        assert_eq!(requests[0].header("authorization"), Some("Bearer secret"));
        assert_eq!(requests[6].header("disruptor-sequence"), Some("3"));
        let status = first_stage(&pipeline);
        assert_eq!((status.handled, status.failed), (2, 2));
        assert!(status.last_error.as_ref().expect("one").contains("500 Internal Server Error: words"));
        let shown = serde_json::to_string(pipeline.spec()).expect("JSON") + &format!("{:?}", pipeline.spec());
        assert!(!shown.replace("secret: None", "").contains("secret"), "{shown}");
        drop(pipeline);
        let stored = reopen(&scratch, &allowing(&[&target]));
        assert_eq!(stored.spec(), &definition(&text));
    });
}

#[test]
fn webhook_follows_no_redirect_and_calls_only_allowed_targets() {
    within("a webhook follows no redirect, and calls only allowed targets", || {
        let scratch = new_directory();
        let other = Target::start(|_| "200 OK".to_owned());
        let elsewhere = other.url();
        let target = Target::start(move |_| format!("307 Temporary Redirect\r\nlocation: {elsewhere}"));
        let text = |target: &Target| {
            format!("name: orders\nstages: {{notify: {{http: {{url: '{}'}}}}}}", target.url())
        };
        let refused =
            Pipeline::validate(&definition(&text(&other)), &allowing(&[&target])).expect_err("not allowed");
        assert_eq!(refused[0].pointer.as_deref(), Some("/stages/notify/http/url"));
        assert!(refused[0].help.as_ref().expect("a remedy").contains("allow.targets"));

        let pipeline = create(&scratch, &text(&target), &allowing(&[&target, &other]));
        publish(&pipeline, ["1"]);
        target.next();
        target.next();
        let error = first_stage(&pipeline).last_error.expect("one");
        assert!(error.contains("redirects to") && error.contains("change its `url`"), "{error}");
        assert_eq!(other.rest(), []);
        // The stage is still waiting, but it can be stopped anyway.
        stop(&pipeline);
    });
}

#[test]
fn webhook_trusts_the_authorities_that_the_operator_names() {
    within("a webhook trusts the authorities that the operator names", || {
        let scratch = new_directory();
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        let key = rustls::pki_types::PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("a key");
        #[expect(deprecated, reason = "as in the server")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("there are some")
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key)
            .expect("they belong together");
        let target = Target::start_with(Some(Arc::new(tls)), |_| "200 OK".to_owned());
        let port = target.address.port();
        let text =
            format!("name: orders\nstages: {{notify: {{http: {{url: 'https://localhost:{port}/'}}}}}}");
        let mut kinds = StageKinds::default();
        let mut allowed = Allowed { targets: vec![format!("localhost:{port}")], ..Allowed::default() };
        kinds.allow(&allowed).expect("valid");
        let pipeline = create(&scratch.join("orders"), &text, &kinds);
        publish(&pipeline, ["1"]);
        let error = await_error(&pipeline, "");
        assert!(error.contains("cannot reach the target") && error.contains("certificate"), "{error}");
        drop(pipeline);

        let file = scratch.join("own.pem");
        write_file(&file, own.cert.pem());
        allowed.ca_files = vec![file];
        kinds.allow(&allowed).expect("valid");
        let pipeline = reopen(&scratch.join("orders"), &kinds);
        assert_eq!(target.next().body, "1");
        settle(&pipeline);
    });
}

#[test]
fn a_stuck_stage_blocks_neither_deletion_nor_other_pipelines() {
    within("a stuck stage blocks neither deletion nor other pipelines", || {
        let scratch = new_directory();
        let (begun, is_stuck) = channel();
        let (release, released) = sync_channel::<()>(0);
        let (begun, released) = (Mutex::new(begun), Arc::new(Mutex::new(released)));
        let mut kinds = StageKinds::default();
        kinds.add("risk", move || {
            let (begun, released) = (begun.locked().clone(), Arc::clone(&released));
            move |event: &Event<'_>| -> Result<Verdict, BoxError> {
                if event.payload() == b"stuck" {
                    begun.send(())?;
                    released.locked().recv()?;
                }
                Ok(Verdict::Pass)
            }
        });
        let [stuck, fine] = ["stuck", "fine"]
            .map(|name| create(&scratch.join(name), &format!("name: {name}\nflow: < risk >"), &kinds));
        publish(&stuck, ["stuck"]);
        is_stuck.recv_timeout(LONG).expect("it begins");
        assert_eq!(stuck.stop(Duration::from_millis(5)), ["risk"]);
        assert!(first_stage(&stuck).busy_for.is_some());
        stuck.remove().expect("deleted");
        assert!(!scratch.join("stuck").exists());
        drop(stuck);
        process(&fine, ["a"]);

        let again = create(&scratch.join("stuck"), "name: stuck\nflow: < risk >", &kinds);
        release.send(()).expect("it waits");
        process(&again, ["a"]);
        assert_eq!(again.report().events, 1);
    });
}

#[test]
fn own_stages_can_reject_fail_and_panic() {
    within("own stages can reject, fail and panic", || {
        let scratch = new_directory();
        let mut kinds = StageKinds::default();
        let attempts = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&attempts);
        kinds.add("risk", move || {
            let seen = Arc::clone(&seen);
            move |event: &Event<'_>| {
                let text = String::from_utf8_lossy(event.payload()).into_owned();
                let mut seen = seen.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                seen.push(text.clone());
                let count = seen.iter().filter(|known| **known == text).count();
                match text.as_str() {
                    "large" => Ok(Verdict::Reject("too large".to_owned())),
                    "panic" if count == 1 => panic!("at first"),
                    "error" => Err("never".into()),
                    _ => Ok(Verdict::Pass),
                }
            }
        });
        let text = "name: orders\nflow: < check -> save >\nstages: {check: {custom: risk}, save: {file: {}}}";
        let pipeline = create(&scratch, text, &kinds);
        let mut publisher = pipeline.stream().publisher();
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let mut outcome = |event: &str, stage: &str| {
            let receipt = publisher.publish(event).expect("published");
            runtime.block_on(pipeline.outcome(&receipt, stage)).expect("committed")
        };
        assert_eq!(outcome("large", "check"), Outcome::Rejected("too large".to_owned()));
        assert_eq!(outcome("large", "save"), Outcome::Withheld { by: "check".to_owned() });
        assert_eq!(outcome("panic", "save"), Outcome::Handled);
        assert_eq!(outcome("error", "check"), Outcome::Dead("never".to_owned()));
        assert_eq!(outcome("fine", "journal"), Outcome::Handled);
        settle(&pipeline);
        let attempts = attempts.lock().unwrap_or_else(std::sync::PoisonError::into_inner).join(" ");
        assert_eq!(attempts, "large large panic panic error error error error error fine");
    });
}

#[test]
fn outcome_of_a_filtered_event_names_the_filter() {
    within("the outcome of a filtered event names the filter", || {
        let text =
            "name: orders\nflow: < check -> save >\nstages: {check: {filter: . > 1}, save: {file: {}}}";
        let (_scratch, pipeline) = create_fresh(text);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let receipt = pipeline.stream().publisher().publish("1").expect("published");
        let outcome = |stage| runtime.block_on(pipeline.outcome(&receipt, stage)).expect("committed");
        assert!(matches!(outcome("check"), Outcome::Rejected(_)));
        assert_eq!(outcome("save"), Outcome::Withheld { by: "check".to_owned() });
    });
}

#[test]
fn stopped_stages_continue_when_they_start_again() {
    within("stopped stages continue when they start again", || {
        let (scratch, pipeline) = create_fresh("name: orders\nstages: {save: {file: {}}}");
        for round in 0..200 {
            // With a zero timeout, some stages are restarted while they are still stopping.
            pipeline.stop(if round % 2 == 0 { Duration::ZERO } else { LONG });
            pipeline.start();
        }
        assert_eq!(first_stage(&pipeline).last_error, None);
        pipeline.stop(LONG);
        assert_eq!(pipeline.report().state, PipelineState::Stopped);
        publish(&pipeline, ["1"]);
        pipeline.start();
        settle(&pipeline);
        assert_eq!(lines(&scratch.join("files/save")).len(), 1);
    });
}

#[test]
fn a_removed_stage_whose_consumer_has_stayed_loses_it_when_the_pipeline_is_next_opened() {
    within("a removed stage whose consumer has stayed loses it when the pipeline is next opened", || {
        let scratch = new_directory();
        let kinds = StageKinds::default();
        let pipeline = create(&scratch, "name: orders\nstages: {check: {filter: . > 1}}", &kinds);
        process(&pipeline, ["1"]);
        stop(&pipeline);
        drop(pipeline);

        // A consumer's directory is renamed to this name before it is removed.
        let obstacle = scratch.join("stream/consumers/.removed");
        write_file(&obstacle, "");
        drop(Pipeline::new(&scratch, definition("name: orders"), &kinds));
        assert!(scratch.join("stream/consumers/check").exists());
        remove_file(&obstacle);

        let pipeline = reopen(&scratch, &kinds);
        assert!(pipeline.stream().consumers().is_empty());
        assert!(!scratch.join("previous.json").exists());
    });
}

#[test]
fn mistakes_in_a_definition_have_file_line_and_remedy() {
    let text = "\
name: orders
flow: |
  < journal -> chek -> (low, high)
  -> notify >
stages:
  check:
    filter: .amount > 0 | selct(.b)
  low: {map: .a}
  high: {map: .b}
  notify: {http: {url: 'http://127.0.0.1:9/'}}
  save: {file: {directory: /etc}}
";
    let document = Document::parse("orders.yaml", text.as_bytes()).expect("YAML");
    let problems =
        Pipeline::validate(&document.get().expect("readable"), &StageKinds::default()).expect_err("mistakes");
    let expected = "\
orders.yaml:7:27: there is no filter `selct`
help: write `select`
orders.yaml:10:24: this server may not call `127.0.0.1:9`
help: the operator can allow it: add `127.0.0.1:9` to `allow.targets` in the server's configuration
orders.yaml:11:28: this server may not write to `/etc`
help: leave `directory` out, or let the operator add it to `allow.directories` in the server's configuration
orders.yaml:3:16: there is no stage `chek`
help: write `check`
orders.yaml:11:3: the stage `save` isn't in the flow
help: add it to the flow, as in `… -> save >`
orders.yaml:3:25: `low` and `high` may run at the same time and both write the whole event
help: order them with `low -> high`";
    assert_eq!(document.locate_all(problems).to_string(), expected);
}

#[test]
fn mistakes_in_a_flow_are_explained() {
    let mistakes = |flow: &str| {
        let definition = disruptor_server::api::build!(Definition {
            flow: Some(flow.to_owned()),
            ..definition("name: a\nstages: {b: {file: {}}}")
        });
        let problems = Pipeline::validate(&definition, &StageKinds::default()).expect_err(flow);
        problems
            .into_iter()
            .map(|it| format!("{} / {}", it.text, it.help.unwrap_or_default()))
            .collect::<Vec<_>>()
    };
    assert!(mistakes("< b -> journal >")[0].contains("put `journal` first"));
    assert!(mistakes("< journal => b >")[0].contains("->"));
    assert!(mistakes("< [b; 4] >")[0].contains("has one thread"));
    assert!(mistakes("< b -> b >")[0].contains("itself"));
    let several = definition("name: a\nstages: {b: {file: {}}, c: {file: {}}}");
    let problems = Pipeline::validate(&several, &StageKinds::default()).expect_err("no order");
    assert!(problems[0].help.as_ref().expect("a remedy").contains("< journal -> b -> c >"));
}

#[test]
fn single_producer_gives_one_turn_at_a_time() {
    let scratch = new_directory();
    let kinds = StageKinds::default();
    let single = create(&scratch.join("a"), "{\"name\": \"a\", \"producers\": \"single\"}", &kinds);
    let turn = single.turn().expect("nobody publishes");
    assert!(single.turn().is_none());
    drop(turn);
    assert!(single.turn().is_some());
    let multi = create(&scratch.join("b"), "{\"name\": \"b\"}", &kinds);
    let turns = (multi.turn(), multi.turn());
    assert!(turns.0.is_some() && turns.1.is_some());
}

#[test]
fn topology_is_drawn() {
    let scratch = new_directory();
    let text = "name: orders\nflow: < (save, check -> notify) >\nstages:\n  save: {file: {}}\n  notify: \
    {file: {}}\n  check: \
                {filter: .a}\n";
    let topology = create(&scratch, text, &StageKinds::default()).topology();
    assert_eq!(topology.flow, "< journal -> (save, check -> notify) >");
    let kinds: Vec<_> = topology.stages.iter().map(|stage| stage.kind.as_str()).collect();
    assert_eq!(kinds, ["journal", "file", "filter", "file"]);
    assert!(!topology.text.contains("holds back"), "{}", topology.text);
}
