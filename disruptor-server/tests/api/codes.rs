//! Every error has a code, and every code is documented.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::client::{Json, Requests, start_fresh};

#[track_caller]
fn code(server: SocketAddr, request: &str, headers: &[&str], body: &[u8]) -> (u16, Value) {
    let response = server.call(request, headers, body);
    assert_eq!(response.header("content-type"), Some("application/problem+json"), "{request}");
    (response.status, response.json()["code"].clone())
}

#[test]
fn each_kind_of_bad_request_has_its_code() {
    let (_scratch, server) = start_fresh();
    let large = " ".repeat(3 << 20);
    let cases = [
        ("GET /nothing", "", 404, "route_not_found"),
        ("PATCH /api/v1/disruptor", "", 405, "method_not_allowed"),
        ("GET /api/v1/disruptor/oders", "", 404, "pipeline_not_found"),
        ("POST /api/v1/disruptor/oders/events", "1", 404, "pipeline_not_found"),
        ("POST /api/v1/disruptor/orders/events", "{", 400, "not_json"),
        ("POST /api/v1/disruptor/orders/events?until=chek", "1", 404, "stage_not_found"),
        ("GET /api/v1/disruptor/orders/events?after=chek", "", 404, "stage_not_found"),
        ("GET /api/v1/disruptor/orders/events?form=1", "", 400, "invalid_parameter"),
        ("GET /api/v1/history?points=0", "", 400, "invalid_parameter"),
        ("DELETE /api/v1/disruptor/orders/dead/x", "", 400, "invalid_parameter"),
        ("DELETE /api/v1/disruptor/orders/dead/7", "", 404, "dead_letter_not_found"),
        ("POST /api/v1/agents/risk/restart", "", 404, "agent_not_found"),
        ("GET /api/v1/cluster", "", 404, "no_cluster"),
        ("POST /api/v1/disruptor", r#"{"name": "orders", "size": 4}"#, 409, "pipeline_exists"),
        ("POST /api/v1/disruptor", r#"{"name": ""}"#, 422, "invalid_definition"),
        ("POST /api/v1/disruptor", &large, 413, "too_large"),
        ("POST /api/v1/disruptor/orders/dead/0", &large, 413, "too_large"),
    ];
    for (request, body, status, expected) in cases {
        // The second header forces the request off the fast path.
        for connection in ["Connection: keep-alive", "Connection: close"] {
            let found = code(
                server.address(),
                request,
                &["Content-Type: application/json", connection],
                body.as_bytes(),
            );
            assert_eq!(found, (status, json!(expected)), "{request}, {connection}");
        }
    }
    let foreign = code(server.address(), "GET /health", &["Origin: https://example.com"], b"");
    assert_eq!(foreign, (403, json!("forbidden")));
    let unknown = server.send("GET /api/v1/disruptor/oders", b"");
    assert_eq!(unknown.json()["known"], json!(["orders"]));
}

#[test]
fn each_problem_of_a_definition_has_its_code() {
    let (_scratch, server) = start_fresh();
    let cases: [(&str, &[&str]); 8] = [
        (r#"{"name": "#, &["syntax"]),
        ("size: 8", &["missing_key"]),
        ("name: a\nsise: 8\nretention: soon", &["unknown_key", "invalid_value"]),
        ("name: a\nsize: 7\nflow: < journal -> chek >", &["invalid_value", "invalid_flow"]),
        ("name: a\nstages: {b: {filter: '.a >'}}", &["invalid_filter"]),
        ("name: a\nstages: {b: {exec: {program: score}}}", &["not_allowed"]),
        ("name: a\ninputs: {b: {file: {path: /srv/orders.ndjson}}}", &["not_allowed"]),
        (
            "name: a\nstages: {b: {nats: {url: 'nats://127.0.0.1:1', subject: a, token: '***'}}}",
            &["missing_secret", "not_allowed"],
        ),
    ];
    for (definition, expected) in cases {
        let validity = server.curl("/api/v1/validate", definition).ok_json();
        let codes: Vec<_> =
            validity["problems"].as_array().expect("a list").iter().map(|it| &it["code"]).collect();
        assert_eq!(json!(codes), json!(expected), "{validity}");
    }
}

#[test]
fn the_manual_lists_every_code() {
    let source = include_str!("../../api/src/error.rs");
    let manual = include_str!("../../../docs/reference/http.md").replace('_', "");
    let variants =
        source.lines().skip_while(|line| *line != "pub enum Code {").take_while(|line| *line != "}");
    let codes: Vec<_> =
        variants.filter_map(|line| line.trim().strip_suffix(',')?.split(" = ").next()).collect();
    let is_missing =
        |code: &&str| !code.contains(' ') && !manual.contains(&format!("`{}`", code.to_lowercase()));
    let missing: Vec<_> =
        codes.iter().copied().filter(|code| *code != "Unknown").filter(is_missing).collect();
    assert!(codes.len() > 30 && missing.is_empty(), "add {missing:?} to docs/reference/http.md");
}
