//! Tokens that are limited to some pipelines.

use std::path::Path;

use disruptor_server::{Role, Server, Token};
use serde_json::{Value, json};
use testkit::{until, write_file};

use crate::client::{Json, Requests, Response, configured_in, new_directory};

/// A server with the pipelines `orders` and `team-a`, which the scoped token covers, and `secret-plans`.
struct Shared {
    server: Server,
    operator: String,
    scoped: String,
}

impl Shared {
    fn start(scratch: &Path, role: Role) -> Self {
        let (operator, all) = Token::generate("operator", Role::Admin).expect("random");
        let (scoped, token) = Token::generate("team", role).expect("random");
        let mut entry = json!(token);
        entry["pipelines"] = json!(["orders", "team-*"]);
        let staged = |name| json!({"name": name, "stages": {"check": {"filter": "true"}}});
        let config = json!({
            "server": {"tokens": [all, entry]},
            "allow": {"targets": ["127.0.0.1"], "directories": [scratch], "programs": {"cat": ["/bin/cat"]}},
            "pipelines": [staged("orders"), {"name": "team-a"}, staged("secret-plans")],
        });
        let server = configured_in(scratch, "config.json", config.to_string()).start();
        let [operator, scoped] = [operator, scoped].map(|secret| format!("Authorization: Bearer {secret}"));
        Self { server: server.expect("started"), operator, scoped }
    }

    fn operator(&self, request: &str, body: &str) -> Response {
        self.server.call(request, &[&self.operator], body.as_bytes())
    }

    fn scoped(&self, request: &str, body: &str) -> Response {
        self.server.call(request, &[&self.scoped], body.as_bytes())
    }
}

/// Returns every route of the API as `METHOD PATH`, with `DELETE` last.
fn routes() -> Vec<String> {
    let api: Value = serde_json::from_str(&disruptor_server::openapi()).expect("JSON");
    let mut all = Vec::new();
    for (path, operations) in api["paths"].as_object().expect("paths") {
        all.extend(
            operations.as_object().expect("methods").keys().map(|it| format!("{} {path}", it.to_uppercase())),
        );
    }
    all.sort_by_key(|route| route.starts_with("DELETE"));
    all
}

fn fill(route: &str, pipeline: &str) -> String {
    let part = |part| match part {
        "{pipeline}" => pipeline,
        _ if part.starts_with('{') => "0",
        _ => part,
    };
    route.split('/').map(part).collect::<Vec<_>>().join("/")
}

fn is_server_wide(route: &str) -> bool {
    [
        "/api/v1/agents",
        "/api/v1/backup",
        "/cluster/join",
        "/cluster/leave",
        "/cluster/members/",
        "/cluster/recover",
        "/cluster/rebalance",
    ]
    .iter()
    .any(|it| route.contains(it))
}

#[test]
fn no_route_reveals_or_changes_a_pipeline_outside_the_scope() {
    let scratch = new_directory();
    let shared = Shared::start(&scratch, Role::Admin);
    for name in ["orders", "secret-plans"] {
        shared.operator(&format!("POST /api/v1/disruptor/{name}/stop"), "").expect(200);
        shared.operator(&format!("POST /api/v1/disruptor/{name}/events"), "1").expect(200);
    }
    for path in ["/api/v1/alerts", "/metrics", "/api/v1/overview", "/api/v1/history", "/api/v1/disruptor"] {
        until(path, || shared.operator(&format!("GET {path}"), "").text().contains("secret-plans"));
        assert!(shared.scoped(&format!("GET {path}"), "").text().contains("orders"), "{path}");
    }
    for route in routes() {
        if route.contains("{pipeline}") {
            for name in [
                "secret-plans",
                "%73ecret-plans",
                "missing",
                "orders-outputs",
                "Orders",
                "orders%2F..",
                "%FF",
            ] {
                let refused = shared.scoped(&fill(&route, name), "");
                assert_eq!(
                    (refused.status, &refused.json()["code"]),
                    (403, &json!("forbidden")),
                    "{route} {name}"
                );
            }
        }
        for name in ["%6Frders", "team-missing"] {
            let answer = shared.scoped(&fill(&route, name), "");
            assert_eq!(answer.status == 403, is_server_wide(&route), "{route}: {}", answer.text());
            assert!(!answer.text().contains("secret-plans"), "{route}: {}", answer.text());
        }
    }
    assert_eq!(shared.operator("GET /api/v1/disruptor/secret-plans", "").ok_json()["next"], 1);
    assert_eq!(
        shared.scoped("GET /api/v1/disruptor/team-b", "").expect(404).json()["known"],
        json!(["team-a"])
    );
    assert!(shared.operator("GET /api/v1/disruptor/team-b", "").text().contains("secret-plans"));
    let overview = shared.scoped("GET /api/v1/overview", "").json();
    assert!(overview["memory"].is_null() && overview["disk"].is_null(), "{overview}");
    assert!(!shared.scoped("GET /metrics", "").text().contains("disruptor_memory"));
    assert_eq!(shared.scoped("GET /api/v1/nothing", "").expect(404).json()["code"], "route_not_found");
    assert_eq!(shared.scoped("PUT /metrics", "").expect(405).header("allow"), Some("GET,HEAD"));
}

#[test]
fn every_route_needs_a_token_with_the_role_for_what_it_does() {
    for role in [Role::Read, Role::Write] {
        let scratch = new_directory();
        let shared = Shared::start(&scratch, role);
        for route in routes() {
            let needed = match (route.split(' ').next(), route.rsplit('/').next()) {
                (Some("GET"), _) | (_, Some("query" | "tickets")) => Role::Read,
                _ if route.ends_with("/query/{name}") => Role::Read,
                (_, Some("events" | "batch" | "call" | "pull" | "ack" | "extend" | "nack" | "reject"))
                | (Some("PUT"), Some("{group}")) => Role::Write,
                _ => Role::Admin,
            };
            let request = fill(&route, "orders");
            let is_denied = needed > role || is_server_wide(&route);
            assert_eq!(shared.scoped(&request, "").status == 403, is_denied, "{role}: {route}");
            assert_eq!(
                shared.server.send(&request, b"").status == 401,
                !["GET /health", "GET /health/live", "GET /health/ready"].contains(&&*route)
            );
        }
        if role == Role::Write {
            shared.scoped("PUT /api/v1/disruptor/orders/groups/0", r#"{"attempts": 77}"#).expect(403);
        }
    }
}

#[test]
fn a_batch_with_a_pipeline_outside_the_scope_publishes_nothing() {
    let scratch = new_directory();
    let shared = Shared::start(&scratch, Role::Write);
    shared.scoped("POST /api/v1/events/batch", r#"{"orders": [1], "\u0073ecret-plans": [1]}"#).expect(403);
    let missing = shared.scoped("POST /api/v1/events/batch", r#"{"team-b": [1]}"#).expect(404);
    assert_eq!(missing.json()["known"], json!(["orders", "team-a"]));
    let published = shared.scoped("POST /api/v1/events/batch", r#"{"orders": [1], "team-a": [1]}"#);
    assert_eq!(published.ok_json()["orders"]["sequence"], 0);
}

#[test]
fn a_definition_reaches_neither_other_pipelines_nor_the_host() {
    let scratch = new_directory();
    let shared = Shared::start(&scratch, Role::Admin);
    let stage = |stage: Value| json!({"name": "team-a", "stages": {"s": stage}});
    for definition in [
        json!({"name": "other"}),
        stage(json!({"route": {"to": "secret-plans"}})),
        stage(json!({"route": {"to": "orders", "by": ".a", "cases": {"b": "missing"}}})),
        stage(json!({"exec": {"program": "cat"}})),
        stage(json!({"file": {"directory": scratch.join("out")}})),
        stage(json!({"nats": {"url": "nats://127.0.0.1:1", "subject": "a"}})),
        json!({"name": "team-a", "inputs": {"i": {"tcp": {"bind": "127.0.0.1:0"}}}}),
    ] {
        let text = definition.to_string();
        shared.scoped("POST /api/v1/disruptor", &text).expect(403);
        let refused = shared.scoped("PUT /api/v1/disruptor/team-a", &text).expect(403).json();
        assert_eq!((&refused["code"], &refused["problems"][0]["line"]), (&json!("forbidden"), &json!(1)));
        assert_eq!(shared.scoped("POST /api/v1/validate", &text).json()["valid"], false);
        assert_eq!(shared.operator("POST /api/v1/validate", &text).json()["valid"], true, "{text}");
    }
    for allowed in [json!({"file": {}}), json!({"route": {"to": "orders"}}), json!({"map": "."})] {
        shared.scoped("PUT /api/v1/disruptor/team-a", &stage(allowed).to_string()).expect(200);
    }

    // A stage that the operator has added doesn't prevent other changes.
    let mut definition = stage(json!({"route": {"to": "secret-plans"}}));
    shared.operator("PUT /api/v1/disruptor/team-a", &definition.to_string()).expect(200);
    definition["retention"] = "7 days".into();
    shared.scoped("PUT /api/v1/disruptor/team-a", &definition.to_string()).expect(200);
}

#[test]
fn errors_of_stages_name_no_pipeline_outside_the_scope() {
    let scratch = new_directory();
    let shared = Shared::start(&scratch, Role::Admin);
    let route = |from, to| json!({"name": from, "stages": {"s": {"route": {"to": to}}}}).to_string();
    shared.operator("POST /api/v1/disruptor", &route("teams-b", "orders")).expect(201);
    shared.operator("POST /api/v1/disruptor", &route("team-c", "teams-b")).expect(201);
    let cycle = shared.scoped("PUT /api/v1/disruptor/orders", &route("orders", "team-c")).expect(422);
    assert!(cycle.text().contains("`orders` -> `team-c` -> … -> `orders`"), "{}", cycle.text());
    shared.operator("POST /api/v1/disruptor", r#"{"name": "teams-long-name"}"#).expect(201);
    shared.scoped("PUT /api/v1/disruptor/team-a", &route("team-a", "team-long-name")).expect(200);
    shared.scoped("POST /api/v1/disruptor/team-a/events", "1").expect(200);
    let status = || shared.scoped("GET /api/v1/disruptor/team-a", "");
    until("the route fails", || status().text().contains("held back"));
    assert!(!status().text().contains("teams-"), "{}", status().text());
}

#[test]
fn the_public_health_route_names_only_pipelines_that_the_caller_may_see() {
    let scratch = new_directory();
    for name in ["team-broken", "secret-broken"] {
        let shared = Shared::start(&scratch, Role::Read);
        shared.operator("POST /api/v1/disruptor", &json!({"name": name}).to_string()).expect(201);
    }
    for name in ["team-broken", "secret-broken"] {
        let stream = scratch.join("data").join(name).join("stream");
        std::fs::remove_dir_all(&stream).expect("removed");
        write_file(&stream, "not a directory");
    }
    let shared = Shared::start(&scratch, Role::Read);
    let names = |answer: Response| {
        answer.json()["problems"].as_object().expect("a map").keys().cloned().collect::<Vec<_>>()
    };
    until("both fail", || names(shared.operator("GET /health", "")) == ["secret-broken", "team-broken"]);
    assert_eq!(names(shared.scoped("GET /health", "")), ["(hidden)", "team-broken"]);
    assert_eq!(names(shared.server.send("GET /health", b"").expect(503)), ["(hidden)"]);
}

#[test]
fn a_mistake_in_a_scope_is_an_error_and_never_widens_the_token() {
    let scratch = new_directory();
    let file = scratch.join("config.yaml");
    let entry = format!("  - name: a\n    role: read\n    sha256: {}\n", "a".repeat(64));
    for (more, expected) in [
        ("    pipelines:\n".to_owned(), "empty list"),
        ("    pipelines: []\n".to_owned(), "empty list"),
        ("    pipelines: ['*-eu']\n".to_owned(), "6:17: `*-eu` is neither"),
        ("    pipeline: [a]\n".to_owned(), "`pipelines`"),
        (format!("{entry}    pipelines: [a]\n"), "more than once"),
    ] {
        write_file(&file, format!("server:\n  tokens:\n{entry}{more}"));
        let error = Server::builder().config(&file).check().expect_err(&more).to_string();
        assert!(error.contains(expected), "{error}");
    }
}
