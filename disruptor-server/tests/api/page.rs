//! The dashboard through a real socket.

use crate::client::{Json, Requests, Starting, local, new_directory, start_fresh};
use disruptor_server::{Role, Server, Token};

#[test]
fn the_address_of_the_server_answers_with_the_dashboard_and_strict_headers() {
    let (_scratch, server) = start_fresh();
    let page = server.get("/").expect(200);
    assert_eq!(page.header("content-type"), Some("text/html; charset=utf-8"));
    let policy = page.header("content-security-policy").expect("a policy");
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    assert!(!policy.contains("unsafe"), "{policy}");
    assert_eq!(page.header("x-content-type-options"), Some("nosniff"));

    // Every file that the page or a script references is served, with the content type that browsers require.
    let style = server.get("/page/style.css").expect(200);
    assert_eq!(style.header("content-type"), Some("text/css; charset=utf-8"));
    let mut scripts = vec!["main.js".to_owned()];
    assert!(page.text().contains("\"./page/main.js\"") && page.text().contains("\"./page/style.css\""));
    for next in 0.. {
        let Some(name) = scripts.get(next) else { break };
        let script = server.get(&format!("/page/{name}")).expect(200);
        assert_eq!(script.header("content-type"), Some("text/javascript; charset=utf-8"));
        for import in script.text().lines().filter_map(|line| line.split_once(" from \"./")) {
            let import = import.1.trim_end_matches("\";").to_owned();
            if !import.contains('"') && !scripts.contains(&import) {
                scripts.push(import);
            }
        }
    }
    assert!(scripts.len() > 5, "{scripts:?}");
}

#[test]
fn a_token_protects_the_data_but_not_the_dashboard() {
    let scratch = new_directory();
    let (secret, token) = Token::generate("test", Role::Read).expect("random");
    let server = local(&scratch).token(token).started();
    for file in ["/", "/page/style.css", "/page/main.js"] {
        server.get(file).expect(200);
    }
    server.get("/api/v1/disruptor").expect(401);
    let bearer = format!("Authorization: Bearer {secret}");
    server.call("GET /api/v1/disruptor", &[&bearer], b"").expect(200);
}

/// Starts a server with a pipeline whose stage fails for everything that isn't a number.
fn start_strict(directory: &std::path::Path) -> Server {
    let server = local(directory).started();
    let strict = br#"{"name": "strict", "stages": {"double": {"map": ". * 2"}}}"#;
    let created = server.send("POST /api/v1/disruptor", strict);
    assert!(matches!(created.status, 200 | 201), "{created:?}");
    server
}

#[test]
fn failed_events_are_an_alert_until_they_are_sent_again_or_dismissed_also_after_a_restart() {
    let scratch = new_directory();
    let server = start_strict(&scratch);
    let dead = "/api/v1/disruptor/strict/dead";
    assert_eq!(server.get(dead).expect(200).text(), "");
    let page = || server.call(&format!("GET {dead}"), &["Accept: application/json"], b"").json();
    assert_eq!(page(), serde_json::json!({"letters": []}));
    server.send(&format!("DELETE {dead}/0"), b"").expect(404);
    let event = "POST /api/v1/disruptor/strict/events?until=double";
    for _ in 0..3 {
        server.call(event, &["Content-Type: application/json"], b"{\n}").expect(200);
    }
    assert_eq!(page(), serde_json::json!({"letters": server.get(dead).lines()}));
    // The disk of the machine that runs the tests may be nearly full.
    let alerts = |server: &Server| {
        let alerts = server.get("/api/v1/alerts").ok_json();
        let alerts = alerts.as_array().expect("a list").iter().filter(|alert| alert["kind"] != "disk");
        alerts.map(|alert| (alert["kind"].clone(), alert["events"].clone())).collect::<Vec<_>>()
    };
    assert_eq!(alerts(&server), [("dead_letters".into(), 3.into())]);

    let sent = server.send(&format!("POST {dead}/1"), b"21").ok_json();
    assert_eq!(sent["sequence"], 3);
    server.send(&format!("DELETE {dead}/0"), b"").expect(204);
    server.stop(std::time::Duration::from_secs(30)).expect("stopped");

    let server = start_strict(&scratch);
    let numbers = |query: &str| {
        let letters = server.get(&format!("{dead}?{query}")).ok_lines();
        letters.iter().map(|letter| letter["number"].as_i64().expect("a number")).collect::<Vec<_>>()
    };
    assert_eq!(numbers(""), [2]);
    assert_eq!(
        (numbers("done=true&newest=true&limit=2"), numbers("done=true&newest=true&from=1")),
        (vec![2, 1], vec![1, 0])
    );
    let again = server.send(&format!("POST {dead}/1"), b"").ok_json();
    assert_eq!((&again["sequence"], &again["duplicate"]), (&3.into(), &true.into()));
    server.send(&format!("DELETE {dead}/2"), b"").expect(204);
    assert_eq!(alerts(&server), []);
}

#[test]
fn the_history_has_a_value_for_each_step_and_wrong_questions_are_refused() {
    let scratch = new_directory();
    let server = start_strict(&scratch);
    let all = server.get("/api/v1/history?points=60").ok_json();
    assert_eq!(all["step"], 60);
    let path = "/api/v1/disruptor/strict/history";
    let day = server.get(&format!("{path}?span=day")).ok_json();
    assert_eq!((&day["step"], day["published"].as_array().map(Vec::len)), (&120.into(), Some(720)));
    server.get("/api/v1/disruptor/stricter/history").expect(404);
    let refused = server.get(&format!("{path}?span=week")).expect(400);
    assert!(refused.text().contains("unknown variant `week`"), "{refused:?}");
}
