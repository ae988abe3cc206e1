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
    edit(&server, &changed, secret, json!("hunter3")).expect(200);
    edit(&server, &changed, secret, json!("hunter4")).expect(412);
    assert_eq!(stored(), "hunter3");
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

#[test]
fn a_change_that_drops_a_backlog_or_repeats_events_needs_force() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (server, _target) = start(scratch.path());
    let request =
        |line: String, body: &Value| call(server.address(), &line, &[], body.to_string().as_bytes());
    let put = |query: &str, stages: Value| {
        let names: Vec<_> = stages.as_object().expect("stages").keys().cloned().collect();
        let flow = format!("< journal -> {} >", names.join(" -> "));
        request(format!("PUT {ORDERS}{query}"), &json!({"name": "orders", "flow": flow, "stages": stages}))
    };
    let (file, filter) = (json!({"file": {}}), |rule: &str| json!({"filter": rule}));
    put("", json!({"check": filter(". > 0"), "keep": file})).expect(200);
    request(format!("POST {ORDERS}/stop"), &json!({})).expect(200);
    request(format!("POST {ORDERS}/events"), &json!([1, 2])).expect(200);
    for (stages, loss) in [
        (json!({"check": filter(". > 1"), "keep": file}), "the 2 events that wait for `keep`"),
        (json!({"check": filter(". > 0"), "keep": filter("true")}), "drop its backlog of 2 events"),
        (json!({"check": filter(". > 0")}), "drop its backlog of 2 events"),
    ] {
        let refused = put("", stages).expect(409);
        assert!(
            refused.json()["code"] == "force_needed" && refused.text().contains(loss),
            "{}",
            refused.text()
        );
    }
    put("", json!({"checked": filter(". > 0"), "keep": file})).expect(200);

    request(format!("POST {ORDERS}/start"), &json!({})).expect(200);
    request(format!("POST {ORDERS}/events?until=keep"), &json!(3)).expect(200);
    put("", json!({"checked": filter(". > 1"), "keep": file})).expect(200);
    let renamed = json!({"checked": filter(". > 1"), "store": file});
    assert!(put("", renamed.clone()).expect(409).text().contains("all 3 events again"));
    assert!(put("?dry_run=true", renamed.clone()).expect(409).text().contains("`keep` would lose"));
    put("?force=true", renamed).expect(200);
}

#[test]
fn an_edited_configuration_takes_effect_unless_it_would_undo_a_change_or_drop_events() {
    let scratch = tempfile::tempdir().expect("a directory");
    let orders = |rule: &str| {
        let stages = json!({"check": {"filter": rule}, "keep": {"file": {}}});
        json!({"name": "orders", "flow": "< journal -> check -> keep >", "stages": stages})
    };
    let start = |rule: &str| {
        let file = scratch.path().join("config.json");
        std::fs::write(&file, json!({"pipelines": [orders(rule)]}).to_string()).expect("written");
        Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data")).config(file).start()
    };
    let run = |configured: &str, running: &str, requests: &[(&str, &str, Value)]| {
        let server = start(configured).expect("started");
        assert_eq!(get(server.address(), ORDERS).json()["definition"]["stages"]["check"]["filter"], running);
        for (method, path, body) in requests {
            call(server.address(), &format!("{method} {ORDERS}{path}"), &[], body.to_string().as_bytes())
                .expect(200);
        }
        server.stop(testkit::LONG).expect("stopped");
    };
    let refusal = |rule| start(rule).map(drop).expect_err("refused").to_string();
    run(". > 1", ". > 1", &[]);
    run(". > 2", ". > 2", &[("PUT", "", orders(". > 3"))]);
    run(". > 2", ". > 3", &[]);
    assert!(refusal(". > 4").contains("has changed both"));
    run(". > 3", ". > 3", &[("POST", "/stop", json!({})), ("POST", "/events", json!(4))]);
    assert!(refusal(". > 4").contains("wait for `keep`"));
    run(". > 3", ". > 3", &[]);

    let file = scratch.path().join("config.json");
    let only_name = json!({"defaults": {"retention": "7 days"}, "pipelines": [{"name": "orders"}]});
    std::fs::write(&file, only_name.to_string()).expect("written");
    let server = Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data")).config(file).start();
    assert!(get(server.as_ref().expect("started").address(), ORDERS).text().contains(". > 3"));
}

#[test]
fn a_reload_reports_an_entry_that_would_undo_the_api_and_a_target_that_is_still_used() {
    let scratch = tempfile::tempdir().expect("a directory");
    let file = scratch.path().join("config.json");
    let configure = |config: Value| std::fs::write(&file, config.to_string()).expect("written");
    let allow = json!({"targets": ["127.0.0.1"]});
    configure(json!({"allow": allow}));
    let server =
        Server::builder().bind("127.0.0.1:0").data(scratch.path().join("data")).config(&file).start();
    let server = server.expect("started");
    let orders = json!({"name": "orders", "stages": {"mail": {"http": {"url": "http://127.0.0.1:9"}}}});
    call(server.address(), "POST /api/v1/disruptor", &[], orders.to_string().as_bytes()).expect(201);

    let other = json!({"name": "orders", "stages": {"check": {"filter": "true"}}});
    configure(json!({"allow": allow, "pipelines": [other]}));
    assert!(server.reload().expect_err("refused").to_string().contains("has changed both"));
    configure(json!({}));
    assert!(server.reload().expect_err("reported").to_string().contains("`orders` still runs"));
    configure(json!({"allow": allow, "pipelines": [orders]}));
    server.reload().expect("the configuration agrees");
}
