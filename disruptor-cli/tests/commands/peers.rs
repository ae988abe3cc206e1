//! Clusters on Raft, as the command line starts and repairs them. The explorer's scenarios have the faults.

use std::fs;

use serde_json::{Value, json};
use testkit::{free_port, until, within};

use crate::common::{Server, errors, serve};

/// Starts servers that are named `n0`, `n1` and so on, and waits until all of them vote.
fn start_cluster<const N: usize>() -> [Server; N] {
    let names: [String; N] = std::array::from_fn(|index| format!("n{index}"));
    let peers = names.each_ref().map(|name| format!("{name}=127.0.0.1:{}", free_port())).join(",");
    let servers = names.each_ref().map(|name| {
        let directory = tempfile::tempdir().expect("a directory");
        let (process, url) = serve(directory.path(), "127.0.0.1:0", &["--node", name, "--peers", &peers]);
        Server { process, url, directory }
    });
    for server in &servers {
        until("all servers to vote", || voters(server) == json!(names.as_slice()));
    }
    servers
}

fn status(server: &Server) -> Value {
    serde_json::from_slice(&testkit::http::get(server.address(), "/api/v1/cluster").body).expect("JSON")
}

fn voters(server: &Server) -> Value {
    status(server)["pipelines"][0]["voters"].clone()
}

/// Runs a command again while the cluster has no leader.
fn retry(server: &Server, arguments: &[&str]) {
    until("the command to succeed", || server.command(arguments).output().expect("it runs").status.success());
}

#[test]
fn a_lost_server_keeps_its_vote_until_it_is_removed() {
    within("a server is removed", || {
        let [a, _b, c, _d, mut e] = start_cluster();
        let error = a.fail(&["cluster", "remove", "n2"], 3);
        assert!(error.contains("cluster leave"), "{error}");
        assert!(a.fail(&["cluster", "remove", "n9"], 5).contains("n9"));

        e.process.kill();
        retry(&a, &["event", "publish", "orders", "1", "--id", "first"]);
        until("the event to be replicated", || c.data("orders") == ["1"]);
        assert_eq!(voters(&a), json!(["n0", "n1", "n2", "n3", "n4"]));
        retry(&a, &["cluster", "remove", "n4"]);
        until("the pipeline to follow", || voters(&c) == json!(["n0", "n1", "n2", "n3"]));
        until("the others to list it as left", || {
            let status = status(&c);
            let members = status["members"].as_array().expect("a list");
            members.iter().any(|member| member["name"] == "n4" && member["state"] == "left")
        });
    });
}

#[test]
fn a_recovery_shows_its_plan_and_needs_every_survivor() {
    within("a recovery", || {
        let [a, mut b, mut c] = start_cluster();
        retry(&a, &["event", "publish", "orders", "1", "--id", "first"]);
        until("the event to be replicated", || a.data("orders") == ["1"]);
        retry(&b, &["cluster", "promote", "orders"]);
        let mistaken = a.fail(&["cluster", "recover", "--lost", "n1,n2", "--yes"], 3);
        assert!(mistaken.contains("`n1` responds"), "{mistaken}");
        b.process.kill();
        c.process.kill();
        until("the leader to be gone", || testkit::http::get(a.address(), "/health").status == 503);

        let silent = a.command(&["cluster", "recover", "--lost", "n1", "--yes"]).output().expect("it runs");
        assert!(!silent.status.success() && errors(&silent).contains("n2"), "{silent:?}");
        let unconfirmed = a.fail(&["cluster", "recover", "--lost", "n1,n2"], 2);
        assert!(unconfirmed.contains("`orders` ends at 1 on `n0`"), "{unconfirmed}");
        assert_eq!(testkit::http::get(a.address(), "/health/live").status, 204);

        a.run(&["cluster", "recover", "--lost", "n1,n2", "--yes"]);
        retry(&a, &["event", "publish", "orders", "2", "--id", "second"]);
        assert_eq!(a.data("orders"), ["1", "2"]);
    });
}

#[test]
fn validate_refuses_settings_that_cannot_work() {
    let server = Server::start();
    let path = server.directory.path().join("server.json");
    let peers = json!({"a": "127.0.0.1:1", "b": "127.0.0.1:2"});
    for (settings, cause) in [
        (json!({"bind": "no port"}), "no port"),
        (json!({"tls": {"certificate": "missing.pem", "key": "missing.pem"}}), "missing.pem"),
        (json!({"cluster": {"node": "c", "peers": peers}}), "`c`"),
        (json!({"cluster": {"node": "a", "peers": peers, "bootstrap_expect": 3}}), "choose 1 to 2"),
        (json!({"cluster": {"node": "a", "peers": peers, "url": "ftp://a"}}), "isn't a URL"),
        (json!({"cluster": {"node": "a", "peers": peers, "secrets": ["short"]}}), "16"),
    ] {
        fs::write(&path, json!({"server": settings}).to_string()).expect("written");
        let error = server.fail(&["config", "validate", path.to_str().expect("UTF-8")], 2);
        assert!(error.contains(cause), "{settings}: {error}");
    }
}
