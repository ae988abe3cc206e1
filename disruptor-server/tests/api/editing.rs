//! Editing a definition that was read from the server.

use std::net::TcpListener;

use disruptor_server::Server;
use serde_json::{Value, json};

use crate::client::{Json, Response, call, get};

const ORDERS: &str = "/api/v1/disruptor/orders";

/// Starts a server whose pipeline has a webhook with a secret, and returns the webhook's target.
fn start(directory: &std::path::Path) -> (Server, TcpListener) {
    let target = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let allowed = [target.local_addr().expect("bound").to_string()];
    let notify = json!({"url": format!("http://{}/a", allowed[0]), "headers": {"authorization": "hunter2"}});
    let orders = json!({"name": "orders", "stages": {"notify": {"http": notify}}});
    let config = json!({"allow": {"targets": allowed}, "pipelines": [orders]});
    let file = directory.join("config.json");
    std::fs::write(&file, config.to_string()).expect("written");
    let builder = Server::builder().bind("127.0.0.1:0").data(directory.join("data")).config(file);
    (builder.start().expect("started"), target)
}

/// Sends the definition of `details` with its revision, after setting the value at `pointer`.
fn edit(server: &Server, details: &Value, pointer: &str, value: Value) -> Response {
    let mut definition = details["definition"].clone();
    *definition.pointer_mut(pointer).expect("the key exists") = value;
    let request = format!("PUT {ORDERS}?revision={}", details["revision"].as_str().expect("a revision"));
    call(server.address(), &request, &[], definition.to_string().as_bytes())
}

#[test]
fn a_masked_secret_keeps_its_value_unless_it_would_go_to_another_url() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (server, target) = start(scratch.path());
    let (url, secret) = ("/stages/notify/http/url", "/stages/notify/http/headers/authorization");
    let stored = || {
        let text = std::fs::read_to_string(scratch.path().join("data/orders/pipeline.json")).expect("stored");
        serde_json::from_str::<Value>(&text).expect("JSON").pointer(secret).cloned().expect("a secret")
    };
    let read = get(server.address(), ORDERS).expect(200).json();
    assert_eq!(read["definition"].pointer(secret), Some(&json!("***")));

    let other = format!("http://{}/b", target.local_addr().expect("bound"));
    let moved = edit(&server, &read, url, json!(other)).expect(422).json();
    let problem = &moved["problems"][0];
    assert_eq!((&problem["code"], &problem["pointer"]), (&json!("missing_secret"), &json!(secret)));
    call(server.address(), &format!("PUT {ORDERS}"), &[], read["definition"].to_string().as_bytes())
        .expect(422);

    let changed = edit(&server, &read, "/stages/notify/http/attempts", json!(3)).expect(200).json();
    assert_eq!(stored(), "hunter2");
    let rotated = edit(&server, &changed, secret, json!("hunter3")).expect(200).json();
    assert_eq!((stored(), &rotated["revision"]), (json!("hunter3"), &changed["revision"]));
}

#[test]
fn only_one_of_several_edits_of_the_same_revision_is_applied() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (server, _target) = &start(scratch.path());
    let read = &get(server.address(), ORDERS).expect(200).json();
    let attempts = "/stages/notify/http/attempts";
    let statuses = std::thread::scope(|scope| {
        let editors = [1, 2, 3].map(|it| scope.spawn(move || edit(server, read, attempts, json!(it)).status));
        editors.map(|editor| editor.join().expect("a response"))
    });
    let winner = get(server.address(), ORDERS).expect(200).json()["definition"].pointer(attempts).cloned();
    assert_eq!(statuses, [1, 2, 3].map(|it| if winner == Some(json!(it)) { 200 } else { 412 }));
}

#[test]
fn a_revision_survives_a_restart_but_not_the_deletion_of_its_pipeline() {
    let scratch = tempfile::tempdir().expect("a directory");
    let server = crate::client::start(scratch.path());
    let read = get(server.address(), ORDERS).expect(200).json();
    server.stop(std::time::Duration::from_secs(30)).expect("stopped");
    let server = crate::client::start(scratch.path());
    edit(&server, &read, "/name", json!("orders")).expect(200);

    call(server.address(), &format!("DELETE {ORDERS}"), &[], b"").expect(204);
    call(server.address(), "POST /api/v1/disruptor", &[], read["definition"].to_string().as_bytes())
        .expect(201);
    let refused = edit(&server, &read, "/name", json!("orders")).expect(412).json();
    assert_eq!(refused["code"], "precondition_failed");
}
