//! Editing a definition that was read from the server.

use std::net::TcpListener;

use disruptor_server::Server;
use serde_json::{Value, json};
use testkit::{until, write_file};

use crate::client::{Json, Requests, Response, Scratch, Starting, configured_in, local, new_directory};
use crate::target::Target;

const ORDERS: &str = "/api/v1/disruptor/orders";

/// Starts a server whose pipeline has a webhook with a secret, and returns the webhook's target.
fn start(directory: &std::path::Path) -> (Server, TcpListener) {
    let target = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let allowed = [target.local_addr().expect("bound").to_string()];
    let notify = json!({"url": format!("http://{}/a", allowed[0]), "headers": {"authorization": "hunter2"}});
    let orders = json!({"name": "orders", "stages": {"notify": {"http": notify}}});
    let config = json!({"allow": {"targets": allowed}, "pipelines": [orders]});
    let builder = configured_in(directory, "config.json", config.to_string());
    (builder.started(), target)
}

/// Sends the definition of `details` with its revision, after setting the value at `pointer`.
fn edit(server: &Server, details: &Value, pointer: &str, value: Value) -> Response {
    let mut definition = details["definition"].clone();
    *definition.pointer_mut(pointer).expect("the key exists") = value;
    let request = format!("PUT {ORDERS}?revision={}", details["revision"].as_str().expect("a revision"));
    server.send(&request, definition.to_string())
}

#[test]
fn a_masked_secret_keeps_its_value_unless_it_would_go_to_another_url() {
    let scratch = new_directory();
    let (server, target) = start(&scratch);
    let (url, secret) = ("/stages/notify/http/url", "/stages/notify/http/headers/authorization");
    let stored = || {
        let text = std::fs::read_to_string(scratch.join("data/orders/pipeline.json")).expect("stored");
        serde_json::from_str::<Value>(&text).expect("JSON").pointer(secret).cloned().expect("a secret")
    };
    let read = server.get(ORDERS).ok_json();
    assert_eq!(read["definition"].pointer(secret), Some(&json!("***")));

    let other = format!("http://{}/b", target.local_addr().expect("bound"));
    let moved = edit(&server, &read, url, json!(other)).expect(422).json();
    let problem = &moved["problems"][0];
    assert_eq!((&problem["code"], &problem["pointer"]), (&json!("missing_secret"), &json!(secret)));
    server.send(&format!("PUT {ORDERS}"), read["definition"].to_string()).expect(422);

    let changed = edit(&server, &read, "/stages/notify/http/attempts", json!(3)).ok_json();
    assert_eq!(stored(), "hunter2");
    edit(&server, &changed, secret, json!("hunter3")).expect(200);
    edit(&server, &changed, secret, json!("hunter4")).expect(412);
    assert_eq!(stored(), "hunter3");
}

#[test]
fn only_one_of_several_edits_of_the_same_revision_is_applied() {
    let scratch = new_directory();
    let (server, _target) = &start(&scratch);
    let read = &server.get(ORDERS).ok_json();
    let attempts = "/stages/notify/http/attempts";
    let statuses = std::thread::scope(|scope| {
        let editors = [1, 2, 3].map(|it| scope.spawn(move || edit(server, read, attempts, json!(it)).status));
        editors.map(|editor| editor.join().expect("a response"))
    });
    let winner = server.get(ORDERS).ok_json()["definition"].pointer(attempts).cloned();
    assert_eq!(statuses, [1, 2, 3].map(|it| if winner == Some(json!(it)) { 200 } else { 412 }));
}

#[test]
fn a_revision_survives_a_restart_but_not_the_deletion_of_its_pipeline() {
    let scratch = new_directory();
    let server = crate::client::start(&scratch);
    let read = server.get(ORDERS).ok_json();
    server.stop(std::time::Duration::from_secs(30)).expect("stopped");
    let server = crate::client::start(&scratch);
    edit(&server, &read, "/name", json!("orders")).expect(200);

    server.send(&format!("DELETE {ORDERS}"), b"").expect(204);
    server.send("POST /api/v1/disruptor", read["definition"].to_string()).expect(201);
    let refused = edit(&server, &read, "/name", json!("orders")).expect(412).json();
    assert_eq!(refused["code"], "precondition_failed");
}

#[test]
fn a_change_that_drops_a_backlog_or_repeats_events_needs_force() {
    let scratch = new_directory();
    let (server, _target) = start(&scratch);
    let request = |line: String, body: &Value| server.send(&line, body.to_string());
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
    let scratch = new_directory();
    let orders = |rule: &str| {
        let stages = json!({"check": {"filter": rule}, "keep": {"file": {}}});
        json!({"name": "orders", "flow": "< journal -> check -> keep >", "stages": stages})
    };
    let start = |rule: &str| {
        configured_in(&scratch, "config.json", json!({"pipelines": [orders(rule)]}).to_string()).start()
    };
    let run = |configured: &str, running: &str, requests: &[(&str, &str, Value)]| {
        let server = start(configured).expect("started");
        assert_eq!(server.get(ORDERS).json()["definition"]["stages"]["check"]["filter"], running);
        for (method, path, body) in requests {
            server.send(&format!("{method} {ORDERS}{path}"), body.to_string()).expect(200);
        }
        server.stop(testkit::LONG).expect("stopped");
    };
    let refusal = |rule| start(rule).map(drop).expect_err("refused").to_string();
    run(". > 1", ". > 1", &[]);
    run(". > 2", ". > 2", &[("PUT", "", orders(". > 3"))]);
    run(". > 2", ". > 3", &[]);
    assert!(refusal(". > 4").contains("differs in `stages`, and it was changed in another way too"));
    run(". > 3", ". > 3", &[("POST", "/stop", json!({})), ("POST", "/events", json!(4))]);
    assert!(refusal(". > 4").contains("wait for `keep`"));
    run(". > 3", ". > 3", &[]);
}

/// A server whose configuration changes.
struct Site {
    server: Server,
    scratch: Scratch,
}

impl Site {
    fn start(scratch: Scratch, config: &Value) -> Self {
        let builder = configured_in(&scratch, "config.json", config.to_string());
        Self { server: builder.stream("named").started(), scratch }
    }

    fn new(config: &Value) -> Self {
        Self::start(new_directory(), config)
    }

    fn reload(&self, config: &Value) -> Result<(), String> {
        write_file(self.scratch.path().join("config.json"), config.to_string());
        self.server.reload().map_err(|error| error.to_string())
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> Response {
        let request = format!("{method} /api/v1/disruptor{path}");
        self.server.send(&request, body.to_string())
    }

    fn definition(&self, name: &str) -> Value {
        self.server.get(&format!("/api/v1/disruptor/{name}")).json()["definition"].take()
    }

    fn has_alert(&self, text: &str) -> bool {
        self.server.get("/api/v1/alerts").text().contains(text)
    }
}

#[test]
fn a_new_entry_changes_no_pipeline_and_holds_up_no_other_edit() {
    let checked = |name: &str| json!({"name": name, "stages": {"check": {"filter": "true"}}});
    let site = Site::new(&json!({"pipelines": [checked("edited"), checked("named")]}));
    site.send("POST", "", &json!({"name": "bare"})).expect(201);
    site.send("POST", "", &checked("staged")).expect(201);

    let entries = json!([{"name": "bare"}, {"name": "staged"}, {"name": "edited"}]);
    let refusal = site.reload(&json!({"defaults": {"retention": "1 s"}, "pipelines": entries}));
    assert!(refusal.expect_err("refused").contains("differs in `retention`, `stages`"));
    until("the alerts", || site.has_alert("configuration of `bare`") && site.has_alert("of `staged`"));
    assert_eq!(site.definition("bare"), json!({"name": "bare"}));
    assert_eq!(site.definition("edited"), json!({"name": "edited", "retention": "1 s"}));

    site.reload(&json!({"pipelines": entries})).expect("only names");
    until("the alerts to end", || !site.has_alert("configuration"));
    assert_eq!(site.definition("edited"), json!({"name": "edited"}));
    assert_eq!([site.definition("staged"), site.definition("named")], ["staged", "named"].map(checked));
}

#[test]
fn a_shorter_retention_of_stored_events_needs_force() {
    let orders = |retention: &str| json!({"name": "orders", "retention": retention});
    let config = |retention| json!({"pipelines": [orders(retention)]});
    let site = Site::new(&config("all"));
    site.reload(&config("9 days")).expect("there are no events");
    site.send("POST", "/orders/events", &json!(1)).expect(200);
    for shorter in ["8 days", "1 GiB"] {
        assert_eq!(site.send("PUT", "/orders", &orders(shorter)).expect(409).json()["code"], "force_needed");
    }
    assert!(site.reload(&config("8 days")).expect_err("refused").contains("delete older events"));
    until("the alert", || site.has_alert("delete older events"));

    site.send("PUT", "/orders?force=true", &orders("8 days")).expect(200);
    until("the alert to end", || !site.has_alert("delete older events"));
    site.reload(&config("10 days")).expect("the pipeline agrees with its last entry");
    assert_eq!(site.definition("orders"), orders("10 days"));
}

#[test]
fn removing_the_stage_that_a_group_follows_needs_force() {
    let orders = |stage: &str| json!({"name": "orders", "stages": {stage: {"filter": "true"}}});
    let site = Site::new(&json!({"pipelines": [orders("old")]}));
    site.send("PUT", "/orders/groups/work", &json!({"after": "old"})).expect(201);
    assert!(site.send("PUT", "/orders", &orders("new")).expect(409).text().contains("`work` would halt"));
    site.send("PUT", "/orders?force=true", &orders("new")).expect(200);
    site.send("PUT", "/orders", &orders("newer")).expect(200);
}

#[test]
fn a_stage_holds_its_events_back_while_its_target_is_not_allowed() {
    for concurrency in [1, 4] {
        let target = Target::start(|_| "200 OK".to_owned());
        let allowed = json!({"allow": {"targets": [target.address]}});
        let site = Site::new(&allowed);
        let mail = json!({"http": {"url": target.url(), "concurrency": concurrency}});
        site.send("POST", "", &json!({"name": "orders", "stages": {"mail": mail}})).expect(201);
        site.send("POST", "/orders/events?until=mail", &json!(0)).expect(200);
        assert_eq!(target.next().body, "0");
        let publish_in_vain = |site: &Site, event: u8| {
            until("the alert", || site.has_alert("`mail` holds its events back: this server may not call"));
            site.send("POST", "/orders/events?key=a", &json!(event)).expect(200);
            until("the stage to halt", || site.has_alert("mail has halted"));
            site.server.get("/health").expect(200);
            assert_eq!(target.rest(), []);
        };
        site.reload(&json!({})).expect("reloaded");
        publish_in_vain(&site, 1);
        site.server.stop(testkit::LONG).expect("stopped");
        let site = Site::start(site.scratch, &json!({}));
        publish_in_vain(&site, 2);

        site.reload(&allowed).expect("reloaded");
        assert_eq!([target.next().body, target.next().body], ["1", "2"]);
        until("the alerts to end", || !site.has_alert("may not call"));
    }
}

#[test]
fn an_input_waits_while_its_directory_is_not_allowed() {
    let logs = new_directory();
    let allowed = json!({"allow": {"read": [logs.path()]}});
    let write = |name: &str| write_file(logs.path().join(name), format!("{name:?}\n"));
    let events = |site: &Site| site.send("GET", "/logs/events", &Value::Null).text().lines().count();
    let site = Site::new(&allowed);
    let inputs = json!({"all": {"file": {"path": logs.path().join("*.log")}}});
    site.send("POST", "", &json!({"name": "logs", "inputs": inputs})).expect(201);
    write("a.log");
    until("the first file is read", || events(&site) == 1);

    site.reload(&json!({})).expect("reloaded");
    write("b.log");
    until("the alert", || site.has_alert("The input all is blocked"));
    site.server.stop(testkit::LONG).expect("stopped");
    let site = Site::start(site.scratch, &json!({}));
    until("the alert after a restart", || site.has_alert("The input all is blocked"));
    assert_eq!(events(&site), 1);
    site.reload(&allowed).expect("reloaded");
    until("the second file is read", || events(&site) == 2);
}

#[test]
fn an_edit_of_only_the_consistency_stops_the_start() {
    let Site { server, scratch } = Site::new(&json!({"pipelines": [{"name": "orders"}]}));
    server.stop(testkit::LONG).expect("stopped");
    let file = scratch.join("config.json");
    let config = json!({"pipelines": [{"name": "orders", "consistency": "quorum"}]});
    write_file(&file, config.to_string());
    let started = local(scratch.join("data")).config(file).start();
    let refusal = started.map(drop).expect_err("refused").to_string();
    assert!(refusal.contains("the pipeline is local"), "{refusal}");
}

#[test]
fn a_failed_reload_raises_an_alert_until_one_succeeds() {
    let site = Site::new(&json!({}));
    site.reload(&json!({"server": {"tokens": 1}})).expect_err("invalid");
    until("the alert", || site.has_alert("old configuration is still in effect"));
    site.reload(&json!({})).expect("reloaded");
    until("the alert to end", || !site.has_alert("old configuration"));
}

#[test]
fn the_tag_of_a_read_after_a_stage_covers_only_what_the_stage_has_handled() {
    let site = Site::new(&json!({"pipelines": [{"name": "orders", "stages": {"hide": {"map": "."}}}]}));
    let append_after_read = || {
        let read = site.server.get(&format!("{ORDERS}/events?after=hide"));
        let condition = format!("If-Match: {}", read.header("etag").expect("a tag"));
        site.server.call(&format!("POST {ORDERS}/events"), &[&condition], b"1").status
    };
    site.send("POST", "/orders/events?until=hide", &json!(0)).expect(200);
    site.send("POST", "/orders/stop", &json!({})).expect(200);
    assert_eq!([append_after_read(), append_after_read()], [200, 412]);
}
