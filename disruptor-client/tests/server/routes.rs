//! Every route has a typed call, and the calls work with newer servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::sync::{Arc, Mutex};

use disruptor_client::api::{self, AlertKind, HttpStage, Span, StageDefinition, TcpInput, build};
use disruptor_client::{Client, Code, Definition, Error, PipelineState, Stage};
use serde_json::{Value, json};

use super::{listen, order, orders, read_request};

/// An alias of `POST …/events`, which `publish_all` covers.
const ALIAS: &str = "POST /api/v1/disruptor/{pipeline}/events/batch";

#[test]
fn the_client_calls_exactly_the_routes_of_the_api() {
    let api: Value = serde_json::from_str(&disruptor_server::openapi()).expect("JSON");
    let mut served = BTreeSet::new();
    for (path, operations) in api["paths"].as_object().expect("paths") {
        let methods = operations.as_object().expect("operations").keys();
        served.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let mut called = BTreeSet::from([ALIAS.to_owned()]);
    let mut paths = vec![std::path::PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))];
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.map(|entry| entry.expect("an entry").path()));
            continue;
        }
        let source = fs::read_to_string(path).expect("a source");
        let code = source.lines().take_while(|line| *line != "#[cfg(test)]");
        let literals = code.filter(|line| !line.trim().starts_with("//")).flat_map(|line| line.split('"'));
        let is_route = |text: &&str| text.split_once(" /").is_some_and(|(method, _)| is_method(method));
        called.extend(literals.filter(is_route).map(str::to_owned));
    }
    let differences: Vec<_> = served.symmetric_difference(&called).collect();
    assert!(differences.is_empty(), "only the server or only the client has {differences:?}");
}

fn is_method(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase())
}

#[test]
fn alerts_history_and_cluster_are_typed() {
    let (_scratch, _server, client) = orders();
    let orders = client.pipeline("orders");
    orders.stop().expect("stopped");
    let alerts = client.alerts().expect("alerts");
    let stopped = alerts.iter().find(|alert| alert.kind == AlertKind::Stopped).expect("an alert");
    assert_eq!(stopped.pipeline.as_deref(), Some("orders"));
    let day = orders.history(Span::Day, Some(24)).expect("a history");
    assert_eq!((day.step, day.published.len()), (3600, 24));
    assert_eq!(client.history(Span::Hour, None).expect("a history").step, 10);
    let seed = "127.0.0.1:1";
    for result in [
        client.cluster(),
        client.join_cluster(seed),
        client.leave_cluster(),
        orders.promote(),
        orders.resolve(),
    ] {
        assert_eq!(result.expect_err("no cluster").code(), Some(Code::NoCluster));
    }
}

#[test]
fn one_request_publishes_to_several_pipelines_once() {
    let (_scratch, _server, client) = orders();
    client.create(&Definition::new("audit")).expect("created");
    let events = BTreeMap::from([("orders", vec![order(1), order(2)]), ("audit", vec![order(3)])]);
    for is_repeated in [false, true] {
        let published = client.publish_to_several(&events, Some("day-1")).expect("published");
        let (orders, audit) = (&published["orders"], &published["audit"]);
        assert_eq!((orders.sequence, audit.sequence, audit.duplicate), (1, 0, is_repeated));
    }
}

#[test]
fn a_typed_definition_reaches_the_server_with_its_secrets_and_inputs() {
    let headers = [("authorization".to_owned(), "hunter2".into())].into();
    let stage = StageDefinition::Http(build!(HttpStage { headers, ..HttpStage::new("http://127.0.0.1:1") }));
    let input = api::InputDefinition::Tcp(TcpInput::new("127.0.0.1:0"));
    let built = Definition::new("a").stage("notify", stage.clone()).input("lines", input.clone());
    let (stages, inputs) =
        ([("notify".into(), stage.clone())].into(), [("lines".into(), input.clone())].into());
    assert_eq!(built, build!(api::Definition { name: "a".into(), stages, inputs }).into());
    assert_eq!(json!(built)["stages"]["notify"]["http"]["headers"]["authorization"], "hunter2");
    assert!(!format!("{built:?} {:?}", Stage::from(stage)).contains("hunter2"));

    let (_scratch, _server, client) = orders();
    let orders = client.pipeline("orders");
    let definition = orders.definition().expect("a definition").input("lines", input);
    let status = orders.change(&definition).expect("changed").status;
    assert_eq!((status.inputs[0].kind.as_str(), status.stages[0].name.as_str()), ("tcp", "check"));
}

/// Starts a mock server that sends these responses in order. Returns a client for the mock, and the request
/// lines that the mock receives.
fn mock(responses: Vec<(String, Value)>) -> (Client, Arc<Mutex<Vec<String>>>) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let address = listen(move |mut stream, number| {
        let request = String::from_utf8(read_request(&stream)).expect("UTF-8");
        seen.lock().expect("no panic").extend(request.lines().next().map(str::to_owned));
        let (head, body) = &responses[number.min(responses.len() - 1)];
        let (body, length) = (body.to_string(), body.to_string().len());
        write!(stream, "HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
            .expect("sent");
    });
    (Client::new(address.to_string()).expect("a URL"), requests)
}

#[test]
fn unknown_fields_names_and_codes_of_a_newer_server_are_tolerated() {
    let input = json!({
        "name": "queue", "kind": "kafka", "state": "rebalancing", "events": 0, "skipped": 0, "offsets": [],
    });
    let status = json!({"name": "a", "state": "draining", "events": 1, "stages": [], "inputs": [input]});
    let details = json!({
        "definition": {"name": "a", "groups": 2}, "revision": "r", "status": status, "first": 0, "next": 1,
    });
    let (client, _) = mock(vec![("200 OK".into(), details)]);
    let status = client.pipeline("a").get().expect("details").status;
    assert_eq!((status.state, status.inputs[0].state), (PipelineState::Unknown, api::InputState::Unknown));
    assert_eq!(json!(client.pipeline("a").definition().expect("a definition"))["groups"], 2);

    let alert =
        json!({"level": "info", "kind": "weather", "text": "low", "help": "", "since": "", "used": 1});
    let (client, _) = mock(vec![("200 OK".into(), json!([alert]))]);
    assert_eq!(client.alerts().expect("alerts")[0].kind, AlertKind::Unknown);

    let newer = json!({"status": 404, "detail": "no group", "code": "planet_not_found", "planet": "p"});
    for refusal in [newer, json!({"status": 404, "detail": "no group"})] {
        let error = mock(vec![("404 Not Found".into(), refusal)]).0.version().expect_err("refused");
        assert_eq!((error.code(), error.text().as_str()), (Some(Code::NotFound), "no group"));
    }
}

#[test]
fn a_conflict_is_retried_only_if_it_has_retry_after() {
    let (busy, done) = (json!({"status": 409, "detail": "busy"}), json!({"sequence": 7, "events": 1}));
    let responses = |head: &str| vec![(head.to_owned(), busy.clone()), ("200 OK".to_owned(), done.clone())];
    let (client, _) = mock(responses("409 Conflict\r\nRetry-After: 0"));
    assert_eq!(client.pipeline("a").publish(&1).expect("retried").sequence, 7);
    let error = mock(responses("409 Conflict")).0.pipeline("a").publish(&1).expect_err("refused");
    assert!(matches!(error, Error::Refused(_)) && !error.is_temporary(), "{error:?}");
}

#[test]
fn a_retried_edit_takes_the_new_revision_only_if_its_own_definition_is_stored() {
    let details = |consistency: &str, revision: &str| {
        let definition = json!({"name": "a", "consistency": consistency});
        let status = json!({"name": "a", "state": "running", "events": 0, "stages": []});
        let details =
            json!({"definition": definition, "revision": revision, "status": status, "first": 0, "next": 0});
        ("200 OK".to_owned(), details)
    };
    let unconfirmed = ("503 Service Unavailable".to_owned(), json!({"status": 503, "detail": "retry"}));
    for (stored, expected_revision) in [("quorum", "new"), ("async", "old")] {
        let (client, requests) =
            mock(vec![details("local", "old"), unconfirmed.clone(), details(stored, "new")]);
        client.pipeline("a").edit(|it| it.consistency("quorum")).expect("the mock accepts it");
        let retry = requests.lock().expect("no panic").pop().expect("a request");
        assert_eq!(retry, format!("PUT /api/v1/disruptor/a?revision={expected_revision} HTTP/1.1"));
    }
}

#[test]
fn cluster_commands_go_to_the_given_server_and_not_to_a_remembered_leader() {
    let (leader, at_leader) = mock(vec![("200 OK".into(), json!({"sequence": 0, "events": 1}))]);
    let redirect = format!("307 Temporary Redirect\r\nLocation: {}/api/v1/disruptor/a/events", leader.url());
    let cluster = json!({"node": "standby", "members": [], "pipelines": []});
    let (standby, _) = mock(vec![(redirect, Value::Null), ("200 OK".into(), cluster)]);
    standby.pipeline("a").publish(&1).expect("published");
    assert_eq!(standby.pipeline("a").promote().expect("promoted").node, "standby");
    assert_eq!(at_leader.lock().expect("no panic").len(), 1);
}

#[test]
fn an_error_after_a_partly_stored_request_names_the_line_of_the_whole_text() {
    let (_scratch, _server, real) = orders();
    let busy = json!({"status": 503, "detail": "busy", "stored": 2});
    let redirect =
        format!("307 Temporary Redirect\r\nLocation: {}/api/v1/disruptor/orders/events", real.url());
    let (mock, _) = mock(vec![("503 Service Unavailable".into(), busy), (redirect, Value::Null)]);
    let orders = Client::builder(mock.url()).keys(false).build().expect("a URL").pipeline("orders");
    let error = orders.message().publish_lines(b"1\n\n2\n3\n{\n").expect_err("not JSON");
    assert!(error.stored() == 3 && error.text().starts_with("line 5,"), "{error:?}");
    assert_eq!(real.pipeline("orders").get().expect("details").next, 1);
}

#[test]
fn an_array_without_a_key_is_not_sent_again_once_a_part_of_it_is_stored() {
    let busy = json!({"status": 503, "detail": "busy", "stored": 2});
    let done = json!({"sequence": 4, "events": 3});
    let (mock, requests) = mock(vec![("503 Service Unavailable".into(), busy), ("200 OK".into(), done)]);
    let orders = Client::builder(mock.url()).keys(false).build().expect("a URL").pipeline("orders");
    let error = orders.message().publish_bytes("application/json", b"[1, 2, 3]").expect_err("not repeated");
    assert_eq!(error.stored(), 2);
    assert_eq!(requests.lock().expect("no panic").len(), 1);
}
