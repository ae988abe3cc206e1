//! A declared service behind the server's routes.

mod callers;
mod connect;
mod pipelined;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use disruptor_server::{Builder, Role, Served, Server, Token};
use disruptor_service::{BoxError, Context, State, disruptor, stored_as_json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use testkit::until;

use crate::client::{Json, Requests, Response, Starting, local, new_directory};

const TILL: &str = "/api/v1/disruptor/till";
const POISON: i64 = 13;
const SLOW: i64 = 777;

disruptor! {
    struct Till;
    event: Slot;
    input: sale: Sale;
    reply: total: i64;
    price(&sale, &mut amount) = |sale: &Sale, amount: &mut i64| *amount = sale.amount;
    sum(&amount, &mut total, context) { state: Sum } = Sum::add;
    < journal -> (replicate, price) -> sum >
}

#[derive(Default)]
struct Slot {
    sale: Sale,
    amount: i64,
    total: i64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sale {
    amount: i64,
    #[serde(default)]
    weight: f32,
}

stored_as_json!(Sale);

/// Lets a test change the behaviour of the stage, as a new build would.
#[derive(Default)]
struct Build {
    is_fixed: AtomicBool,
    blocks: AtomicBool,
    surcharge: AtomicI64,
}

#[derive(Clone)]
struct Sum(i64, Arc<Build>);

impl Sum {
    fn add(&mut self, amount: &i64, total: &mut i64, context: &mut Context) {
        self.0 += amount + self.1.surcharge.load(SeqCst);
        assert!(*amount != POISON || self.1.is_fixed.load(SeqCst), "unlucky amount");
        until("the test to unblock the stage", || *amount != SLOW || !self.1.blocks.load(SeqCst));
        context.emit(&json!({"amount": amount}).to_string());
        *total = self.0;
    }
}

impl State for Sum {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.0.to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0 = i64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }
}

fn plain(data: &Path) -> Builder {
    local(data)
}

fn builder(data: &Path, build: &Arc<Build>, version: u32) -> Builder {
    let till = Served::new(Till { sum: Sum(0, Arc::clone(build)) }.service().version(version));
    let till = till.named_query("double", |sum: &Sum, (): ()| 2 * sum.0);
    let till = till.query(|sum: &Sum, [factor]: [i64; 1]| sum.0 * factor).query(|_: &Sum, _: i64| "hidden");
    plain(data).service("till", till.query(|sum: &Sum, divisor: Option<i64>| sum.0 / divisor.unwrap_or(1)))
}

fn start(data: &Path, build: &Arc<Build>) -> Server {
    let server = builder(data, build, 1).started();
    wait_for(server.address(), "live");
    server
}

fn status(server: SocketAddr) -> Value {
    server.get(&format!("{TILL}/service")).ok_json()
}

fn wait_for(server: SocketAddr, phase: &str) -> Value {
    until(phase, || status(server)["phase"] == phase);
    status(server)
}

fn post(server: SocketAddr, route: &str, body: impl ToString) -> Response {
    server.curl(&format!("{TILL}/{route}"), body.to_string())
}

fn sell(server: SocketAddr, amount: i64) -> Value {
    post(server, "call", json!({"amount": amount})).ok_json()
}

fn sell_once(server: SocketAddr, key: &str, amount: i64, query: &str) -> Response {
    let (key, body) = (format!("Idempotency-Key: {key}"), json!({"amount": amount}).to_string());
    server.call(&format!("POST {TILL}/call{query}"), &[&key], body.as_bytes())
}

fn total(server: SocketAddr) -> Value {
    post(server, "query", "").ok_json()["reply"].take()
}

fn code(response: Response) -> (u16, String) {
    (response.status, response.json()["code"].as_str().unwrap_or_default().to_owned())
}

fn alert(server: SocketAddr) -> Value {
    let alerts = server.get("/api/v1/alerts").ok_json();
    alerts.as_array().into_iter().flatten().find(|it| it["pipeline"] == "till").cloned().unwrap_or_default()
}

fn metric(server: SocketAddr, series: &str) -> Option<f64> {
    let metrics = server.get("/metrics").expect(200);
    metrics.text().lines().find_map(|line| line.strip_prefix(&format!("disruptor_{series} "))?.parse().ok())
}

fn amounts(server: SocketAddr, pipeline: &str, query: &str) -> Vec<Value> {
    let events = server.get(&format!("/api/v1/disruptor/{pipeline}/events?bare=true{query}")).expect(200);
    events.lines().into_iter().map(|mut data| data["amount"].take()).collect()
}

#[test]
fn calls_queries_and_retries_work_on_both_paths_and_after_a_restart() {
    let (scratch, build) = (new_directory(), Arc::default());
    let server = start(&scratch, &build);
    let address = server.address();
    assert_eq!(post(address, "query", "").text(), "{\"sequence\":-1,\"reply\":0}\n");
    let first = sell_once(address, "a", 5, "").expect(200);
    assert_eq!(first.text(), "{\"sequence\":0,\"reply\":5}\n");
    // A parameter keeps a request off the fast path.
    assert_eq!(sell_once(address, "a", 5, "?timeout=60").text(), first.text());
    assert_eq!(code(sell_once(address, "a", 6, "")), (422, "idempotency_key_reused".into()));
    let second = sell(address, 3);
    let seen = post(address, &format!("query?after={}", second["sequence"]), 2).ok_json();
    assert!(seen["reply"] == 4 && seen["sequence"].as_i64() >= second["sequence"].as_i64(), "{seen}");
    assert_eq!(post(address, "query?after=999&timeout=0", "").status, 503);
    server.stop(Duration::from_secs(60)).expect("stopped");

    let server = start(&scratch, &build);
    assert!(status(server.address())["snapshot"].is_object(), "a graceful stop writes a snapshot");
    assert_eq!(sell_once(server.address(), "a", 5, "").text(), first.text());
    assert_eq!(total(server.address()), 8);
}

#[test]
fn a_retry_gets_its_reply_from_a_build_that_parses_its_body_differently() {
    let scratch = new_directory();
    let send = |server: &Server, key: &str, body: &str| {
        let key = format!("Idempotency-Key: {key}");
        server.call(&format!("POST {TILL}/call"), &[&key], body.as_bytes())
    };
    let server = start(&scratch, &Arc::default());
    let first = send(&server, "a", r#"{"amount": 5, "weight": 1}"#).expect(200);
    assert_eq!(send(&server, "a", r#"{"amount": 5, "weight": 1.0}"#).text(), first.text());
    server.stop(Duration::from_secs(60)).expect("stopped");

    type Parse = fn(&[u8]) -> Result<Sale, BoxError>;
    let in_cents: Parse = |body| {
        let sale: Sale = serde_json::from_slice(body)?;
        Ok(Sale { amount: 100 * sale.amount, ..sale })
    };
    for (parse, other) in [(in_cents, 422), (|_| Err("a field is missing".into()), 400)] {
        let till = Served::with_formats(Till { sum: Sum(0, Arc::default()) }.service(), parse, |total| total);
        let server = plain(&scratch).service("till", till).started();
        wait_for(server.address(), "live");
        assert_eq!(send(&server, "a", "{\"weight\":1,\n\"amount\":5}").text(), first.text());
        assert_eq!(send(&server, "a", r#"{"amount": 6, "weight": 1}"#).status, other);
        assert_eq!(code(send(&server, "b", "{")), (400, "invalid_input".into()));
        assert_eq!(amounts(server.address(), "till", "&from=0"), [5]);
        server.stop(Duration::from_secs(60)).expect("stopped");
    }
}

#[test]
fn a_reply_that_json_would_change_fails_its_call() {
    let scratch = new_directory();
    let parse = |body: &[u8]| Ok::<Sale, BoxError>(serde_json::from_slice(body)?);
    let till = Till { sum: Sum(0, Arc::default()) }.service();
    let till = Served::with_formats(till, parse, |total| (total as f64 - 9.0).sqrt());
    let server = plain(&scratch).service("till", till).started();
    wait_for(server.address(), "live");
    let sale = || post(server.address(), "call", json!({ "amount": 5 }));
    assert!(sale().expect(500).text().contains("is NaN"));
    assert_eq!(sale().ok_json()["reply"], 1.0);
}

#[test]
fn a_query_is_chosen_by_its_name_or_else_by_its_type() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let address = server.address();
    sell(address, 6);
    let queries = [("query/double", ""), ("query/double?after=0", ""), ("query", "3"), ("query", "[3]")];
    let replies = queries.map(|(route, body)| post(address, route, body).ok_json()["reply"].take());
    assert_eq!(replies, [12, 12, 2, 18]);
    assert_eq!(code(post(address, "query/double", 1)), (400, "invalid_input".into()));
    for route in ["query/triple", "query/%C3%A9"] {
        assert_eq!(post(address, route, "").expect(404).json()["known"], json!(["double"]));
    }
    assert_eq!(status(address)["queries"], json!(["double"]));
    drop(server);

    for (name, words) in [("a", "two queries with the name `a`"), ("a/b", "invalid name `a/b`")] {
        let till = Served::new(Till { sum: Sum(0, Arc::default()) }.service());
        let till =
            ["a", name].into_iter().fold(till, |till, it| till.named_query(it, |it: &Sum, (): ()| it.0));
        let error = plain(&scratch).service("till", till).start().expect_err("refused").to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn a_body_that_is_not_an_input_is_refused_and_never_reaches_the_log() {
    let (scratch, build) = (new_directory(), Arc::default());
    let server = start(&scratch, &build);
    let (address, route) = (server.address(), format!("POST {TILL}/call"));
    let deep = "[".repeat(10_000);
    let bodies: [&[u8]; 11] = [
        b"",
        b" \n",
        b"{",
        b"null",
        b"amount=5",
        b"{\"amount\": 1.5}",
        b"{\"amount\": 1, \"currency\": 2}",
        b"{\"amount\": 1}\n{\"amount\": 2}",
        // This number is infinite as an `f32`, and JSON would store it as `null`.
        b"{\"amount\": 1, \"weight\": 1e300}",
        b"\x1f\x8b\x08\0\xff\xfe",
        deep.as_bytes(),
    ];
    for body in bodies {
        for media in ["Content-Type: application/json", "Content-Type: application/octet-stream"] {
            assert_eq!(code(address.call(&route, &[media], body)), (400, "invalid_input".into()), "{body:?}");
        }
    }
    assert_eq!(address.call(&route, &["Content-Encoding: br"], b"x").status, 415);
    assert_eq!(code(address.send(&route, vec![b' '; 2 << 20])), (413, "too_large".into()));
    assert_eq!(code(post(address, "call?timeout=-1", "{}")), (400, "invalid_parameter".into()));
    assert_eq!(code(post(address, "query", "\"x\"")), (400, "invalid_input".into()));
    assert_eq!(code(post(address, "query", 0)), (500, "internal".into()), "the query divides by zero");
    assert_eq!(status(address)["committed"], 0);

    let utf16: Vec<u8> = "\u{feff}{\"amount\": 2}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for body in [&utf16, "\u{feff}{\n  \"amount\": 1\n}\n".as_bytes()] {
        address.call(&route, &["Content-Type: application/json; charset=x"], body).expect(200);
    }
    assert_eq!(total(address), 3);
}

#[test]
fn each_route_needs_its_role() {
    let scratch = new_directory();
    let tokens =
        [Role::Read, Role::Write, Role::Admin].map(|role| Token::generate("test", role).expect("random"));
    let with_tokens = tokens.iter().map(|(_, token)| token.clone());
    let server = with_tokens.fold(builder(&scratch, &Arc::default(), 1), Builder::token).start();
    let server = server.expect("started");
    let routes = [("query", "1"), ("call", "{\"amount\": 1}"), ("service/snapshot", "")];
    for (needed, (route, body)) in routes.into_iter().enumerate() {
        assert_eq!(post(server.address(), route, body).status, 401);
        for (role, (secret, _)) in tokens.iter().enumerate() {
            let bearer = format!("Authorization: Bearer {secret}");
            let send = || server.call(&format!("POST {TILL}/{route}"), &[&bearer], body.as_bytes());
            until("the recovery", || send().status != 503);
            assert_eq!(send().status, if role < needed { 403 } else { 200 }, "{route} with role {role}");
        }
    }
}

#[test]
fn only_the_service_writes_to_its_pipelines_even_on_a_server_without_it() {
    let (scratch, build) = (new_directory(), Arc::default());
    let check_writes = |address: SocketAddr| {
        for name in ["till", "till-outputs"] {
            let url = format!("/api/v1/disruptor/{name}");
            let several = json!({name: [1]}).to_string();
            for (path, body) in [
                (&*format!("{url}/events"), "1"),
                (&format!("{url}/events/batch"), "[1]"),
                ("/api/v1/events/batch", &several),
            ] {
                assert_eq!(code(address.curl(path, body)), (409, "owned_by_service".into()), "{path}");
            }
            let definition =
                json!({"name": name, "inputs": {"lines": {"tcp": {"bind": "127.0.0.1:0"}}}}).to_string();
            let changed = address.send(&format!("PUT {url}"), definition);
            assert!(
                changed.status == 422 && changed.text().contains("only the service"),
                "{}",
                changed.text()
            );
        }
        let staged = json!({"name": "till", "stages": {"check": {"filter": "true"}}}).to_string();
        let changed = address.send(&format!("PUT {TILL}"), staged).expect(422);
        assert!(changed.text().contains("till-outputs"), "{}", changed.text());
        address.curl("/api/v1/disruptor", r#"{"name": "other", "service": "other"}"#).expect(422);
    };
    let feeder = json!({"name": "feeder", "stages": {"copy": {"route": {"to": "till"}}}}).to_string();
    let server = start(&scratch, &build);
    sell(server.address(), 5);
    check_writes(server.address());
    server.curl("/api/v1/disruptor", &feeder).expect(422);
    for request in [format!("DELETE {TILL}"), format!("DELETE {TILL}-outputs"), format!("POST {TILL}/stop")] {
        assert_eq!(code(server.send(&request, b"")), (409, "owned_by_service".into()));
    }
    server.stop(Duration::from_secs(60)).expect("stopped");

    let server = plain(&scratch).started();
    let address = server.address();
    address.send(&format!("PUT {TILL}"), br#"{"name": "till", "size": 64}"#).expect(200);
    check_writes(address);
    assert_eq!(code(post(address, "call", "{}")), (404, "not_service".into()));
    address.curl("/api/v1/disruptor", &feeder).expect(201);
    address.curl("/api/v1/disruptor/feeder/events", "1").expect(200);
    let stage = || address.get("/api/v1/disruptor/feeder").json()["status"]["stages"][0].to_string();
    until("the route stage to report the refusal", || stage().contains("only the service `till`"));
    assert_eq!(amounts(address, "till", ""), [5]);
    for name in ["feeder", "till", "till-outputs"] {
        address.send(&format!("DELETE /api/v1/disruptor/{name}"), b"").expect(204);
    }
    address.curl("/api/v1/disruptor", r#"{"name": "till"}"#).expect(201);
    server.stop(Duration::from_secs(60)).expect("stopped");

    let error = builder(&scratch, &build, 1).start().expect_err("the name is taken").to_string();
    assert!(error.contains("isn't part of the service"), "{error}");
}

#[test]
fn stages_and_readers_consume_the_outputs_and_the_log_shows_only_calls() {
    let (scratch, build) = (new_directory(), Arc::default());
    let server = start(&scratch, &build);
    let address = server.address();
    sell(address, 1);
    post(address, "service/snapshot", "").expect(200);
    sell(address, 20);
    // Each change restarts the service, which must not emit its outputs again.
    let outputs = json!({"name": "till-outputs", "stages": {"large": {"filter": ".amount > 9"}}});
    let changed = address.send(&format!("PUT {TILL}-outputs"), outputs.to_string()).expect(200);
    assert_eq!(
        (&changed.json()["definition"], &changed.json()["status"]["outputs_of"]),
        (&outputs, &json!("till"))
    );
    address.send(&format!("PUT {TILL}?force=true"), br#"{"name": "till", "retention": "1 MiB"}"#).expect(200);
    wait_for(address, "live");
    assert_eq!(sell(address, 30)["reply"], 51);
    assert_eq!(amounts(address, "till-outputs", "&after=large&follow=true&limit=2"), [20, 30]);
    assert_eq!(amounts(address, "till-outputs", ""), [1, 20, 30]);
    assert_eq!(amounts(address, "till", ""), [1, 20, 30]);
    post(address, "service/snapshot", "").expect(200);
    assert_eq!(amounts(address, "till", "&from=-2"), [20, 30]);
    assert!(status(address)["committed"].as_i64() > Some(3), "the log also has the service's own entries");
}

#[test]
fn a_poison_input_raises_an_alert_until_it_is_skipped_or_fixed() {
    let (scratch, build) = (new_directory(), Arc::<Build>::default());
    let server = start(&scratch, &build);
    let address = server.address();
    sell(address, 5);
    assert_eq!(code(sell_once(address, "bad", POISON, "")), (504, "outcome_unknown".into()));
    let sequence = wait_for(address, "failed")["failure"]["sequence"].take();
    assert_eq!(amounts(address, "till", &format!("&from={sequence}&limit=1")), [POISON]);
    assert_eq!(code(sell_once(address, "next", 1, "")), (503, "service_failed".into()));
    assert_eq!(code(post(address, "query", "")), (503, "service_failed".into()));
    let raised = alert(address);
    let expected = json!(["critical", "service_failed", "sum", sequence]);
    assert_eq!(json!(["level", "kind", "stage", "event"].map(|field| &raised[field])), expected, "{raised}");
    assert!(raised.to_string().contains(&format!("disruptor service skip till {sequence}")), "{raised}");
    assert!(address.get("/health").expect(503).text().contains("unlucky amount"));
    assert_eq!(metric(address, "service_failed{pipeline=\"till\"}"), Some(1.0));

    post(address, "service/restart", "").expect(200);
    wait_for(address, "failed");
    post(address, "service/skip", json!({"sequence": 999})).expect(409);
    post(address, "service/skip", "7").expect(400);
    post(address, "service/skip", json!([sequence])).expect(400);
    post(address, "service/skip", json!({"sequence": sequence})).expect(200);
    assert_eq!(wait_for(address, "live")["skips"], json!([sequence]));
    assert_eq!((total(address), alert(address)), (json!(5), Value::Null));
    assert_eq!(code(sell_once(address, "bad", POISON, "")), (422, "call_skipped".into()));

    // A fixed build applies the second poison input, and still skips the first.
    sell_once(address, "worse", POISON, "").expect(504);
    drop(server);
    build.is_fixed.store(true, SeqCst);
    let server = start(&scratch, &build);
    assert_eq!(sell_once(server.address(), "worse", POISON, "").ok_json()["reply"], 5 + POISON);
}

#[test]
fn the_server_reports_a_recovery_while_it_runs() {
    let (scratch, build) = (new_directory(), Arc::<Build>::default());
    let server = start(&scratch, &build);
    sell(server.address(), 1);
    build.blocks.store(true, SeqCst);
    assert_eq!(
        code(sell_once(server.address(), "slow", SLOW, "?timeout=0.05")),
        (504, "outcome_unknown".into())
    );
    build.blocks.store(false, SeqCst);
    assert_eq!(sell_once(server.address(), "slow", SLOW, "").ok_json()["reply"], 1 + SLOW);
    drop(server);

    build.blocks.store(true, SeqCst);
    let server = builder(&scratch, &build, 1).started();
    let address = server.address();
    until("the replay's range", || status(address)["recovery"]["to"].as_i64() >= Some(2));
    assert_eq!(
        code(post(address, "call?timeout=0", json!({"amount": 1}))),
        (503, "service_recovering".into())
    );
    assert_eq!(code(post(address, "query?timeout=0", "")), (503, "service_recovering".into()));
    assert_eq!(
        (&alert(address)["level"], &alert(address)["kind"]),
        (&json!("warning"), &json!("recovering"))
    );
    assert!(metric(address, "service_recovery_ratio{pipeline=\"till\"}").is_some_and(|ratio| ratio < 1.0));
    address.get("/health").expect(503);
    build.blocks.store(false, SeqCst);
    wait_for(address, "live");
    address.get("/health").expect(200);
    assert_eq!(total(address), 1 + SLOW);
}

#[test]
fn a_divergence_is_critical_until_it_is_accepted_and_an_upgrade_is_logged() {
    let (scratch, build) = (new_directory(), Arc::<Build>::default());
    let server = start(&scratch, &build);
    let sequence = sell(server.address(), 5)["sequence"].take();
    until("the hashes to be logged", || status(server.address())["committed"].as_i64() > Some(1));
    post(server.address(), "service/upgrade", json!({"version": 2})).expect(409);
    drop(server);

    build.surcharge.store(1, SeqCst);
    let server = builder(&scratch, &build, 2).started();
    let address = server.address();
    wait_for(address, "failed");
    let raised = alert(address);
    assert_eq!(
        json!(["level", "kind", "event"].map(|field| &raised[field])),
        json!(["critical", "diverged", sequence])
    );
    post(address, "service/accept-divergence", json!({"sequence": sequence})).expect(200);
    assert_eq!((wait_for(address, "live")["version"].take(), total(address)), (json!(1), json!(6)));
    assert_eq!(post(address, "service/upgrade", json!({"version": 2})).ok_json()["version"], 2);
}

#[test]
fn monitoring_shows_the_declared_stages_and_the_snapshot() {
    let (scratch, build) = (new_directory(), Arc::<Build>::default());
    let server = start(&scratch, &build);
    let address = server.address();
    let topology = address.get(&format!("{TILL}/topology")).ok_json();
    let kinds = topology["stages"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|it| (it["name"].as_str(), it["kind"].as_str()));
    let mut kinds: Vec<_> =
        kinds.map(|(name, kind)| format!("{}: {}", name.unwrap_or("?"), kind.unwrap_or("?"))).collect();
    kinds[1..3].sort();
    assert_eq!(kinds, ["journal: journal", "price: plain", "replicate: replicate", "sum: state"]);

    assert_eq!(metric(address, "service_snapshot_sequence{pipeline=\"till\"}"), None);
    build.blocks.store(true, SeqCst);
    sell_once(address, "slow", SLOW, "?timeout=0").expect(504);
    let lag = |stage: &str| metric(address, &format!("stage_lag{{pipeline=\"till\",stage=\"{stage}\"}}"));
    until("the blocked stage to lag", || lag("sum") >= Some(1.0) && lag("price") == Some(0.0));
    build.blocks.store(false, SeqCst);
    let snapshot = post(address, "service/snapshot", "").ok_json()["snapshot"].take();
    assert_eq!(
        metric(address, "service_snapshot_sequence{pipeline=\"till\"}"),
        snapshot["sequence"].as_f64()
    );
    assert_eq!(metric(address, "service_phase{pipeline=\"till\",phase=\"live\"}"), Some(1.0));
    until("the stage to catch up", || lag("sum") == Some(0.0));
}

#[test]
fn journal_and_replicate_are_stages_with_their_own_lag_and_latency() {
    let scratch = new_directory();
    let server = start(&scratch, &Arc::default());
    let address = server.address();
    let sequence = sell(address, 5)["sequence"].as_u64();
    let stage = |name: &str| {
        let stages = address.get(TILL).ok_json()["status"]["stages"].take();
        stages.as_array().into_iter().flatten().find(|it| it["name"] == name).expect("it is listed").clone()
    };
    let of =
        |name: &str, stage: &str| metric(address, &format!("{name}{{pipeline=\"till\",stage=\"{stage}\"}}"));
    until("the sync to be measured", || stage("journal")["latency"].as_f64() > Some(0.0));
    assert!(stage("journal")["latency"].is_f64(), "the latency stays until the next batch");
    assert!(of("stage_latency_seconds_count", "journal") >= Some(1.0));
    for name in ["journal", "replicate"] {
        assert!(stage(name)["position"].as_u64() > sequence, "{}", stage(name));
        until("the service's own entries to pass", || of("stage_lag", name) == Some(0.0));
    }
    assert_eq!(stage("replicate")["after"], json!(["journal"]));
    assert_eq!(stage("replicate")["latency"], Value::Null, "a single server replicates nothing");
    assert_eq!(of("stage_latency_seconds_count", "replicate"), Some(0.0));
}

#[test]
fn a_token_for_a_service_covers_its_outputs_but_not_the_other_way_round() {
    let scratch = new_directory();
    let [service, outputs] = [(); 2].map(|()| Token::generate("test", Role::Write).expect("random"));
    let server = builder(&scratch, &Arc::default(), 1).scoped_token(service.1, ["till"]);
    let server = server.scoped_token(outputs.1, ["till-*"]).started();
    for (secret, expected) in [(service.0, [200, 200, 200]), (outputs.0, [403, 403, 200])] {
        let header = format!("Authorization: Bearer {secret}");
        let requests =
            [format!("POST {TILL}/call"), format!("GET {TILL}/events"), format!("GET {TILL}-outputs/events")];
        for (request, status) in requests.iter().zip(expected) {
            let body = if request.starts_with("POST") { "{\"amount\": 1}" } else { "" };
            until(request, || server.call(request, &[&header], body.as_bytes()).status == status);
        }
    }
}

#[derive(Serialize, Deserialize, schemars::JsonSchema)]
struct Cents(u64);

disruptor_service::stored_as_binary!(Cents);

disruptor! {
    struct Binary;
    input: cents: u64;
    reply: sum: u64;
    book(&cents, context) -> sum { state: Sum } = |_, cents, context| {
        context.emit(&Cents(*cents));
        *cents
    };
    < journal -> book >
}

#[test]
fn binary_outputs_are_read_as_their_contract_says() {
    let scratch = new_directory();
    let binary = Binary { book: Sum(0, Arc::default()) }.service().output_schema::<Cents>();
    let server = plain(&scratch).service("till", Served::new(binary)).started();
    wait_for(server.address(), "live");
    // As bytes, these are the JSON `5`, the text `A`, and no text.
    let amounts = [53, 65, 200];
    amounts.iter().for_each(|cents| drop(post(server.address(), "call", cents).expect(200)));
    let read = || server.get(&format!("{TILL}-outputs/events?bare=true")).ok_lines();
    until("the outputs are readable", || read().len() == 3);
    assert_eq!(read(), amounts);
}
