//! Served pipelines, agents and `disruptor!` pipelines in metrics, alerts, health and history.

use std::net::SocketAddr;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use disruptor_engine::{AgentOptions, AlertLimits, BoxError, Context, Control, Engine};
use disruptor_pipeline::disruptor;
use disruptor_server::Builder;
use disruptor_server::pipeline::{Event, Stage, Verdict};
use serde_json::{Value, json};
use testkit::until;

use crate::client::{EVENTS, Json, Requests, Scratch, Starting, local, new_directory};

fn builder(scratch: &Scratch) -> Builder {
    local(scratch)
}

fn agent(name: &str) -> AgentOptions<u64> {
    AgentOptions::stateless(name, |_: &u64, _: &mut Context<'_, u64>| Ok(()))
}

/// Returns the alerts as `LEVEL KIND PIPELINE/STAGE`. Disk alerts are omitted, because the test machine's
/// disk may be nearly full.
fn alerts(server: SocketAddr, query: &str) -> Vec<String> {
    let overview = server.get(&format!("/api/v1/overview?{query}")).ok_json();
    let all = overview["alerts"].as_array().expect("a list").iter().filter(|alert| alert["kind"] != "disk");
    let line = |alert: &Value| {
        let text = |field: &str| alert[field].as_str().unwrap_or_default().to_owned();
        format!("{} {} {}/{}", text("level"), text("kind"), text("pipeline"), text("stage"))
    };
    all.map(line).collect()
}

fn metric(server: SocketAddr, series: &str) -> Option<f64> {
    let metrics = server.get("/metrics").expect(200);
    metrics.text().lines().find_map(|line| line.strip_prefix(&format!("disruptor_{series} "))?.parse().ok())
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array().expect("a list").iter().map(|it| it["name"].as_str().expect("a name")).collect()
}

#[test]
fn three_kinds_of_source_appear_alike_and_a_stall_is_blamed_on_its_own_stage() {
    let (scratch, gate) = (new_directory(), Arc::new(Barrier::new(4)));
    let [for_stage, for_agent, for_ring] = [(); 3].map(|()| Arc::clone(&gate));
    let first = AgentOptions::stateless("first", move |_: &u64, _: &mut Context<'_, u64>| {
        for_agent.wait();
        Ok(())
    });
    let engine = Engine::builder().agent(first).agent(agent("second").after("first"));
    let engine = Arc::new(engine.start().expect("started"));
    let pipeline = disruptor! {
        event: u64;
        first(sequence) = move |_| { for_ring.wait(); };
        second(sequence) = |_| {};
        < first -> second >
    };
    let (mut producer, running) = pipeline.spawn().expect("started");
    let stage = move || {
        let gate = Arc::clone(&for_stage);
        move |_: &Event<'_>| {
            gate.wait();
            Ok(Verdict::Pass)
        }
    };
    let builder = builder(&scratch).stage("first", stage).agents(Arc::clone(&engine));
    let server = builder.monitor("ticks", running.monitor()).started();
    let address = server.address();
    let orders = r#"{"name": "orders", "flow": "< journal -> first -> second >",
        "stages": {"second": {"filter": "true"}}}"#;
    address.curl("/api/v1/disruptor", orders).expect(201);
    address.curl(EVENTS, "1").expect(200);
    let _ = engine.publisher().publish(1).expect("published");
    producer.publish(|_| {}).expect("published");

    let stalled =
        ["critical stuck agents/first", "critical stuck orders/first", "critical no_progress ticks/first"];
    until("each first stage is critical", || alerts(address, "stuck=0.01") == stalled);
    assert_eq!(alerts(address, "backlog=0&stuck=1000").len(), 6);
    address.get("/api/v1/overview?stuk=1").expect(400);
    address.get("/api/v1/overview?backlog=-1").expect(400);
    gate.wait();

    for (name, source) in [("orders", "served"), ("agents", "agents"), ("ticks", "monitor")] {
        let stage = format!(r#"{{pipeline="{name}",stage="second"}}"#);
        until("it is handled", || metric(address, &format!("stage_handled_total{stage}")) == Some(1.0));
        until("nothing is left", || metric(address, &format!("stage_lag{stage}")) == Some(0.0));
        assert_eq!(metric(address, &format!(r#"pipeline_events_total{{pipeline="{name}"}}"#)), Some(1.0));
        let info = format!(r#"pipeline_info{{pipeline="{name}",source="{source}"}}"#);
        assert_eq!(metric(address, &info), Some(1.0));
        let path = format!("/api/v1/disruptor/{name}");
        address.get(&format!("{path}/health")).expect(200);
        address.get(&format!("{path}/history")).expect(200);
        let own = address.get(&format!("{path}/metrics")).expect(200);
        let mut samples = own.text().lines().filter(|line| !line.starts_with('#'));
        assert!(samples.all(|line| line.contains(&format!(r#"pipeline="{name}""#))), "{}", own.text());
    }
    assert_eq!(alerts(address, "stuck=0.01"), [""; 0]);
    let history = || address.get("/api/v1/disruptor/ticks/history").json();
    until("it has a history", || names(&history()["stages"]) == ["first", "second"]);
    assert_eq!(names(&address.get("/api/v1/disruptor").json()), ["orders"]);
}

#[test]
fn health_and_metrics_report_a_critical_alert_and_the_server_stays_in_the_load_balancer() {
    let (scratch, gate) = (new_directory(), Arc::new(Barrier::new(2)));
    let for_agent = Arc::clone(&gate);
    let risk = AgentOptions::stateless("risk", move |_: &u64, _: &mut Context<'_, u64>| {
        for_agent.wait();
        Ok(())
    });
    // The server uses the alert limits that are set for the engine's own hook.
    let limits = AlertLimits::default().critical_after(Duration::from_millis(1));
    let engine = Arc::new(Engine::builder().agent(risk).on_alert(limits, |_| {}).start().expect("started"));
    let server = builder(&scratch).agents_as("trades", Arc::clone(&engine)).started();
    let address = server.address();
    let _ = engine.publisher().publish(1).expect("published");
    // Poll only `/health`. It must turn critical even if no client ever requests the alerts.
    let health = || address.get("/health").ok_json();
    until("it is critical", || health() == json!({"healthy": true, "problems": {}, "status": "critical"}));
    let alert = r#"alert{pipeline="trades",stage="risk",kind="stuck",level="critical"}"#;
    until("the alert is exported", || metric(address, alert) == Some(1.0));
    assert!(metric(address, r#"alerts{level="critical"}"#) >= Some(1.0));

    gate.wait();
    let _ = engine.control("risk", Control::Pause).expect("sent");
    until("it is paused", || alerts(address, "stuck=1000") == ["warning stopped trades/risk"]);
    assert_eq!(metric(address, alert), None);
}

#[test]
fn a_failed_pipeline_is_critical_until_its_next_run_replaces_it() {
    let scratch = new_directory();
    let spawn = || {
        let pipeline =
            disruptor! { event: u64; check(sequence) = |at| assert!(at < 0, "no limit"); < check > };
        pipeline.spawn().expect("started")
    };
    let (mut producer, running) = spawn();
    let server = builder(&scratch).monitor("ticks", running.monitor()).started();
    producer.publish(|_| {}).expect("published");
    until("it has failed", || alerts(server.address(), "") == ["critical unavailable ticks/"]);
    assert!(server.get("/api/v1/disruptor/ticks/health").expect(503).text().contains("no limit"));
    assert_eq!(server.get("/health").ok_json()["status"], "critical");
    assert!(running.join().is_err());

    let (_producer, running) = spawn();
    server.monitor("ticks", running.monitor()).expect("replaced");
    assert_eq!(alerts(server.address(), ""), [""; 0]);
}

#[test]
fn a_stage_that_cannot_load_its_snapshot_is_critical_at_once() {
    struct Forgetful;

    impl Stage for Forgetful {
        fn handle(&mut self, _: &Event<'_>) -> Result<Verdict, BoxError> {
            Ok(Verdict::Pass)
        }

        fn save(&self) -> Option<Vec<u8>> {
            Some(vec![1])
        }

        fn load(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Err("unknown format".into())
        }
    }

    let scratch = new_directory();
    let start = || builder(&scratch).stage("sum", || Forgetful).started();
    let server = start();
    server.curl("/api/v1/disruptor", r#"{"name": "orders", "flow": "< journal -> sum >"}"#).expect(201);
    server.curl(&format!("{EVENTS}?until=sum"), "1").expect(200);
    server.stop(Duration::from_secs(60)).expect("stopped");

    let server = start();
    until("it has halted", || alerts(server.address(), "") == ["critical halted orders/sum"]);
    until("that is exported", || {
        metric(server.address(), r#"stage_halted{pipeline="orders",stage="sum"}"#) == Some(1.0)
    });
    until("the cause is named", || server.get("/api/v1/alerts").text().contains("unknown format"));
}

#[test]
fn a_drained_agent_is_reported_and_cannot_be_restarted() {
    let scratch = new_directory();
    let engine = Engine::builder().agent(agent("sum")).agent(agent("next").after("sum"));
    let engine = Arc::new(engine.durable(scratch.join("engine.data")).start().expect("started"));
    let server = builder(&scratch).agents(Arc::clone(&engine)).started();
    let _ = engine.control("sum", Control::Drain).expect("sent");
    let _ = engine.publisher().publish(1).expect("published");
    until("it is reported", || alerts(server.address(), "") == ["warning stopped agents/sum"]);
    assert!(server.curl("/api/v1/agents/sum/restart", "").expect(409).text().contains("drained"));
    server.curl("/api/v1/agents/next/restart", "").expect(202);
}

#[test]
fn names_never_clash() {
    let scratch = new_directory();
    let engine = Arc::new(Engine::builder().agent(agent("risk")).start().expect("started"));
    let two = builder(&scratch).agents(Arc::clone(&engine)).agents(Arc::clone(&engine));
    let error =
        |name: &str| two.clone().agents_as(name, Arc::clone(&engine)).start().expect_err(name).to_string();
    assert!(error("agents-2").contains("two monitors or engines are called `agents-2`"));
    assert!(error("a\"b").contains("can't be the name"));

    let server = two.started();
    server.curl("/api/v1/disruptor", r#"{"name": "agents"}"#).expect(201);
    let overview = server.get("/api/v1/overview").json();
    assert_eq!(names(&overview["pipelines"]), ["agents", "agents.embedded", "agents-2"]);
    server.get("/api/v1/disruptor/agents.embedded/history").expect(200);
}

#[test]
#[ignore = "takes several seconds"]
fn metrics_keep_the_classic_format_and_have_latency_outcomes_and_disk_use() {
    let scratch = new_directory();
    let server = builder(&scratch).started();
    let address = server.address();
    address
        .curl("/api/v1/disruptor", r#"{"name": "orders", "stages": {"check": {"filter": ". > 1"}}}"#)
        .expect(201);
    address.curl(EVENTS, "[1, 2, 3]").expect(200);
    let stage = r#"pipeline="orders",stage="check""#;
    let outcome =
        |outcome| metric(address, &format!(r#"stage_outcomes_total{{{stage},outcome="{outcome}"}}"#));
    until("all are counted", || (outcome("passed"), outcome("filtered")) == (Some(2.0), Some(1.0)));
    let count = || metric(address, &format!("stage_latency_seconds_count{{{stage}}}"));
    until("a latency is measured", || count() >= Some(1.0));

    let response = address.get("/metrics").expect(200);
    assert_eq!(response.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    let (mut family, mut buckets) = (("", ""), Vec::new());
    for line in response.text().lines().filter(|line| !line.starts_with("# HELP ")) {
        if let Some(declared) = line.strip_prefix("# TYPE ") {
            family = declared.split_once(' ').expect(line);
            assert_eq!(family.0.ends_with("_total"), family.1 == "counter", "{line}");
            continue;
        }
        let (series, value) = line.rsplit_once(' ').expect(line);
        let suffix = series.split('{').next().and_then(|name| name.strip_prefix(family.0)).expect(line);
        assert_eq!(suffix.is_empty(), family.1 != "histogram", "{line}");
        let value: f64 = value.parse().expect(line);
        if let Some((_, bound)) = series.split_once("le=\"").filter(|_| suffix == "_bucket") {
            buckets.push((bound.split('"').next().and_then(|it| it.parse::<f64>().ok()).expect(line), value));
        }
    }
    assert!(buckets.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1), "{buckets:?}");
    assert_eq!(buckets.last().copied(), count().map(|count| (f64::INFINITY, count)));
    assert!(metric(address, &format!("stage_latency_seconds_sum{{{stage}}}")) > Some(0.0));
    assert!(metric(address, "disk_size_bytes") > metric(address, "disk_free_bytes"));

    let history = || address.get("/api/v1/disruptor/orders/history").json();
    let has_latency =
        || history()["stages"][0]["latency_p99"].as_array().is_some_and(|it| it.iter().any(Value::is_number));
    until("the history has the latency", has_latency);

    // The server measures disk usage immediately at startup.
    server.stop(Duration::from_secs(60)).expect("stopped");
    let server = builder(&scratch).started();
    assert!(metric(server.address(), r#"pipeline_disk_bytes{pipeline="orders"}"#) > Some(0.0));
}
