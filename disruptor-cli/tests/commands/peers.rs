//! Clusters on Raft, as the command line starts and repairs them. The explorer's scenarios have the faults.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};
use testkit::http::{Response, call, get};
use testkit::{free_port, until, within};

use crate::common::{PROGRAM, Server, Words, errors, serve, serve_with};

pub(crate) const JSON: &str = "Content-Type: application/json";

/// Starts servers that are named `n0`, `n1` and so on, and waits until all of them vote.
pub(crate) fn start_cluster<const N: usize>() -> [Server; N] {
    let names: [String; N] = std::array::from_fn(|index| format!("n{index}"));
    let peers = names.each_ref().map(|name| format!("{name}=127.0.0.1:{}", free_port())).join(",");
    let servers = names.each_ref().map(|name| {
        let directory = tempfile::tempdir().expect("a directory");
        let arguments = ["--node", name, "--peers", &peers];
        fs::write(directory.path().join("arguments"), arguments.join(" ")).expect("written");
        let (process, url) = serve(directory.path(), "127.0.0.1:0", &arguments);
        Server { process, url, directory }
    });
    for server in &servers {
        until("all servers to vote", || voters(server) == json!(names.as_slice()));
    }
    servers
}

pub(crate) fn stop(server: &mut Server) {
    server.process.signal("TERM");
    server.process.wait().expect("it was running");
}

pub(crate) fn start_again(server: &mut Server) {
    start_again_with(Command::new(PROGRAM), server);
}

/// Like [`start_again`], with a command that runs the program.
pub(crate) fn start_again_with(command: Command, server: &mut Server) {
    let arguments = fs::read_to_string(server.directory.path().join("arguments")).expect("the file exists");
    let arguments: Vec<_> = arguments.split(' ').collect();
    (server.process, server.url) = serve_with(command, server.directory.path(), "127.0.0.1:0", &arguments);
}

fn body(response: &Response) -> Value {
    serde_json::from_slice(&response.body).expect("JSON")
}

fn status(server: &Server) -> Value {
    body(&get(server.address(), "/api/v1/cluster"))
}

fn voters(server: &Server) -> Value {
    status(server)["pipelines"][0]["voters"].clone()
}

/// Runs a command again while the cluster has no leader.
pub(crate) fn retry(server: &Server, arguments: impl Words) {
    until("the command to succeed", || server.output(arguments).status.success());
}

#[test]
fn a_lost_server_keeps_its_vote_until_it_is_removed() {
    within("a server is removed", || {
        let [a, _b, c, _d, mut e] = start_cluster();
        let error = a.fail("cluster remove n2", 3);
        assert!(error.contains("cluster leave"), "{error}");
        assert!(a.fail("cluster remove n9", 5).contains("n9"));

        e.process.kill();
        retry(&a, "event publish orders 1 --id first");
        until("the event to be replicated", || c.data("orders") == ["1"]);
        assert_eq!(voters(&a), json!(["n0", "n1", "n2", "n3", "n4"]));
        retry(&a, "cluster remove n4");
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
        retry(&a, "event publish orders 1 --id first");
        until("the event to be replicated", || a.data("orders") == ["1"]);
        retry(&b, "cluster promote orders");
        let mistaken = a.fail("cluster recover --lost n1,n2 --yes", 3);
        // On a busy machine, either server may just be reconnecting, or opening its replica again.
        assert!(mistaken.contains("`n1` responds") || mistaken.contains("`n2` responds"), "{mistaken}");
        b.process.kill();
        c.process.kill();
        until("the leader to be gone", || get(a.address(), "/health").status == 503);

        let silent = a.output("cluster recover --lost n1 --yes");
        assert!(!silent.status.success() && errors(&silent).contains("n2"), "{silent:?}");
        let unconfirmed = a.fail("cluster recover --lost n1,n2", 2);
        assert!(unconfirmed.contains("`orders` ends at 1 on `n0`"), "{unconfirmed}");
        let itself = a.fail("cluster recover --lost n0,n1,n2 --yes", 3);
        assert!(itself.contains("`n0` responds"), "{itself}");
        assert_eq!(get(a.address(), "/health/live").status, 204);

        a.run("cluster recover --lost n1,n2 --yes");
        retry(&a, "event publish orders 2 --id second");
        assert_eq!(a.data("orders"), ["1", "2"]);
    });
}

#[test]
fn a_recovery_waits_for_a_peer_that_only_the_flags_name() {
    within("a recovery with an unknown peer", || {
        let [mut a, mut b, mut c] = start_cluster();
        for server in [&mut a, &mut b, &mut c] {
            server.process.kill();
        }
        let path = c.directory.path().join("arguments");
        let arguments = fs::read_to_string(&path).expect("the file exists");
        fs::write(&path, format!("{arguments},n3=127.0.0.1:{}", free_port())).expect("written");
        start_again(&mut c);
        let error = c.fail("cluster recover --lost n0,n1 --yes", 3);
        assert!(error.contains("`n3` doesn't respond"), "{error}");
        retry(&c, "cluster recover --lost n0,n1,n3 --yes");
    });
}

#[test]
fn two_running_servers_with_one_name_raise_a_warning_and_prevent_a_recovery() {
    within("a recovery with namesakes", || {
        let [a, mut b, _c] = start_cluster();
        let arguments = fs::read_to_string(a.directory.path().join("arguments")).expect("the file exists");
        let first_peer = arguments.split([' ', ',']).find(|it| it.starts_with("n0=")).expect("it is listed");
        let peers = format!("{first_peer},n2=127.0.0.1:{}", free_port());
        let directory = tempfile::tempdir().expect("a directory");
        let _namesake = serve(directory.path(), "127.0.0.1:0", &["--node", "n2", "--peers", &peers]);
        let problem = "two running servers are named `n2`";
        until("the warning", || status(&a)["warnings"].to_string().contains(problem));
        b.process.kill();
        let error = a.fail("cluster recover --lost n1 --yes", 3);
        assert!(error.contains(problem), "{error}");
    });
}

#[test]
fn a_recovery_leaves_out_what_a_survivor_still_has_of_a_deleted_pipeline() {
    within("a recovery past a deletion", || {
        let [mut a, mut b, mut c, d, mut e] = start_cluster();
        crate::names::create_replicated(&d, "gone");
        let has_event = || body(&get(e.address(), "/api/v1/disruptor/gone"))["next"] == 1;
        until("the event to be replicated", has_event);
        stop(&mut e);
        retry(&d, "pipeline delete gone --yes");
        for lost in [&mut a, &mut b, &mut c] {
            lost.process.kill();
        }
        start_again(&mut e);

        let recover = || e.output("cluster recover --lost n0,n1,n2");
        until("a plan without the deleted pipeline", || {
            let plan = errors(&recover());
            // If `n3` still led the list, `n4` has caught up, and either may be chosen.
            plan.contains("list continues from") && plan.contains("`orders`") && !plan.contains("`gone`")
        });
        let recovered = e.run("cluster recover --lost n0,n1,n2 --yes");
        assert!(recovered.contains("orders") && !recovered.contains("gone"), "{recovered}");
    });
}

#[test]
fn a_recovery_replaces_a_leader_whose_group_has_no_current_copy() {
    within("a recovery of a damaged leader", || {
        let [mut a, mut b, mut c] = start_cluster();
        let request = |line: &str, text: &str| {
            let line = line.replace(' ', " /api/v1/disruptor/orders/groups/billing");
            call(a.address(), &line, &[JSON], text.as_bytes())
        };
        retry(&a, "cluster promote orders");
        until("the group to exist", || request("PUT ", "{}").status < 300);
        retry(&a, "event publish orders 1 --id first");
        let lease = body(&request("POST /pull?wait=10", ""))["lease"].take();
        request("POST /reject", &json!({"sequences": [0], "lease": lease}).to_string()).expect(200);
        let group =
            |server: &Server| server.directory.path().join("data/orders/stream/consumers/_group-billing");
        until("the standbys to have the group", || {
            [&b, &c].iter().all(|it| group(it).join("snapshot.0").exists())
        });
        stop(&mut c);
        retry(&a, "event publish orders 2 --id second");
        until("the event to be replicated", || b.data("orders") == ["1", "2"]);
        stop(&mut b);
        a.process.kill();
        for name in ["snapshot.0", "snapshot.1"] {
            if let Ok(bytes) = fs::read(group(&b).join(name)) {
                fs::write(group(&b).join(name), vec![0; bytes.len()]).expect("written");
            }
        }
        start_again(&mut b);
        start_again(&mut c);

        until("the damaged replica to be elected", || status(&c)["pipelines"][0]["leader"] == "n1");
        retry(&c, "cluster recover --lost n0 --yes");
        retry(&c, "event publish orders 3 --id third");
        until("the events to be readable", || c.data("orders") == ["1", "2", "3"]);
    });
}

/// Empties each segment of the journal in this directory of the server's data.
fn destroy_journal(server: &Server, stream: &str) {
    let journal = server.directory.path().join("data").join(stream).join("journal");
    for entry in fs::read_dir(journal).expect("it exists") {
        let path = entry.expect("listed").path();
        if path.extension().is_some_and(|extension| extension == "segment") {
            fs::write(path, b"").expect("written");
        }
    }
}

#[test]
fn a_lost_server_joins_a_recovery_from_a_survivor_whose_journals_are_destroyed() {
    within("a recovery without journals", || {
        let [mut a, mut b, mut c] = start_cluster();
        let group = "PUT /api/v1/disruptor/orders/groups/billing";
        until("the group to exist", || call(a.address(), group, &[JSON], b"{}").status < 300);
        retry(&a, "event publish orders 1 --id first");
        until("the event to be replicated", || c.data("orders") == ["1"]);
        // A stop stores checkpoints. Without those, an empty segment would pass for a torn write.
        stop(&mut c);
        a.process.kill();
        b.process.kill();
        destroy_journal(&c, "orders/stream");
        destroy_journal(&c, "cluster.raft/list");
        start_again(&mut c);
        retry(&c, "cluster recover --lost n0,n1 --yes");
        retry(&c, "event publish orders 2 --id second");
        assert_eq!(c.data("orders"), ["1", "2"], "Raft's log still had the first event");

        start_again(&mut a);
        until("the lost server to vote again", || voters(&c) == json!(["n0", "n2"]));
        assert_eq!(c.data("orders"), ["1", "2"]);
    });
}

#[test]
fn a_server_that_has_left_says_so_at_once_and_joins_only_by_a_restart() {
    within("a server leaves", || {
        let [a, _b, _c] = start_cluster();
        retry(&a, "cluster leave");
        let health = get(a.address(), "/health");
        assert!(health.status == 503 && health.text().contains("has left"), "{}", health.text());
        let seed = json!({"seed": format!("127.0.0.1:{}", free_port())}).to_string();
        let joined = call(a.address(), "POST /api/v1/cluster/join", &[JSON], seed.as_bytes());
        assert!(joined.status == 503 && joined.text().contains("restart"), "{}", joined.text());
        let recovered = call(a.address(), "POST /api/v1/cluster/recover", &[JSON], b"{}");
        assert!(recovered.status == 503 && recovered.text().contains("has left"), "{}", recovered.text());
    });
}

#[test]
fn a_named_pipeline_is_replicated_even_if_the_configuration_defines_it() {
    within("a named pipeline", || {
        let cluster = json!({"node": "n0", "peers": {"n0": format!("127.0.0.1:{}", free_port())}});
        let settings = json!({"server": {"cluster": cluster}, "pipelines": [{"name": "orders", "size": 64}]});
        let server = Server::with_config("server.json", settings.to_string());
        until("the pipeline to be replicated", || voters(&server) == json!(["n0"]));
    });
}

#[test]
fn a_pipeline_is_replicated_unless_it_says_local_and_then_stays_what_it_is() {
    within("the default consistency", || {
        let [a, b, _c] = start_cluster();
        let consistency = |server: &Server, name: &str| {
            let response = get(server.address(), &format!("/api/v1/disruptor/{name}"));
            body(&response)["definition"]["consistency"].take()
        };
        retry(&a, "pipeline create trades");
        until("the other server to have it", || consistency(&b, "trades") == "quorum");
        a.run("pipeline create cache --consistency local");

        for name in ["trades", "cache"] {
            let file = a.directory.path().join("pipeline.json");
            fs::write(&file, json!({"name": name, "size": 64}).to_string()).expect("written");
            let file = file.to_str().expect("UTF-8");
            retry(&a, &["pipeline", "apply", file]);
            retry(&a, &["pipeline", "diff", file]);
        }
        assert_eq!(consistency(&a, "trades"), "quorum");
        assert_eq!(get(b.address(), "/api/v1/disruptor/cache").status, 404);
    });
}

#[test]
fn a_standby_blames_a_broken_body_on_the_client() {
    within("a broken body is forwarded", || {
        let [a, b, _c] = start_cluster();
        retry(&a, "cluster promote orders");
        retry(&b, "event publish orders 1 --id first");
        let mut connection = TcpStream::connect(b.address()).expect("connected");
        let request = "POST /api/v1/disruptor/orders/events HTTP/1.1\r\nHost: localhost\r\n\
                       Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\nno size\r\n";
        connection.write_all(request.as_bytes()).expect("sent");
        let mut status_line = String::new();
        BufReader::new(connection).read_line(&mut status_line).expect("read");
        assert!(status_line.starts_with("HTTP/1.1 400"), "{status_line}");
    });
}

#[test]
fn a_resolve_outranks_the_recovery_of_a_server_that_is_down() {
    within("a resolve past a silent rival", || {
        let [mut a, mut b, mut c] = start_cluster();
        retry(&a, "event publish orders 1 --id first");
        until("the event to be replicated", || c.data("orders") == ["1"]);
        a.process.kill();
        b.process.kill();
        retry(&c, "cluster recover --lost n0,n1 --yes");
        c.process.kill();
        start_again(&mut a);
        start_again(&mut b);
        retry(&a, "event publish orders 2 --id second");
        let epoch = || status(&a)["pipelines"][0]["epoch"].as_u64();
        retry(&a, "cluster promote orders");
        let before = epoch();
        retry(&a, "cluster resolve orders --yes");
        assert!(epoch() > before, "a promotion of the leader would have changed nothing");
    });
}

#[test]
fn a_resolve_is_refused_while_a_server_is_silent_and_the_others_can_commit() {
    within("a resolve beside a server that has left", || {
        let [a, _b, _c, d] = start_cluster();
        retry(&d, "cluster leave");
        retry(&a, "cluster promote orders");
        until("the server to lose its vote", || voters(&a) == json!(["n0", "n1", "n2"]));
        let error = a.fail("cluster resolve orders --yes", 3);
        assert!(error.contains("`n3` is down or has no open replica"), "{error}");
    });
}

#[test]
fn validate_refuses_settings_that_cannot_work() {
    let server = Server::start();
    let path = server.file("server.json");
    let peers = json!({"a": "127.0.0.1:1", "b": "127.0.0.1:2"});
    let tokens = json!([{"name": "ci", "role": "read", "sha256": "ab".repeat(32)}]);
    for (settings, cause) in [
        (json!({"bind": "no port"}), "no port"),
        (json!({"tls": {"certificate": "missing.pem", "key": "missing.pem"}}), "missing.pem"),
        (json!({"cluster": {"node": "c", "peers": peers}}), "`c`"),
        (json!({"cluster": {"node": "a", "peers": peers, "bootstrap_expect": 3}}), "choose 1 to 2"),
        (json!({"cluster": {"node": "a", "peers": peers, "url": "ftp://a"}}), "isn't a URL"),
        (json!({"cluster": {"node": "a", "peers": peers, "secrets": ["short"]}}), "16"),
        (
            json!({"bind": "127.0.0.1:1", "cluster": {"node": "a", "peers": peers}}),
            "both listen on 127.0.0.1:1",
        ),
        (
            json!({"cluster": {"node": "a", "peers": {"a": "127.0.0.1:1", "b": "[::1]:2"}}}),
            "mixes IPv4 and IPv6",
        ),
        (json!({"limits": {"max_request": "0 B"}}), "a limit of 0"),
        (json!({"bind": "0.0.0.0:8080", "tokens": tokens}), "`server.tls_proxy = true`"),
        (json!({"tokens": tokens, "cluster": {"node": "a", "peers": peers}}), "`server.cluster.secrets`"),
        (json!({"limits": {"connections": 0}}), "a limit of 0"),
        (json!({"cluster": {"node": "a", "peers": peers, "ca_file": "missing.pem"}}), "missing.pem"),
    ] {
        fs::write(&path, json!({"server": settings}).to_string()).expect("written");
        let error = server.fail(&["config", "validate", &path], 2);
        assert!(error.contains(cause), "{settings}: {error}");
    }
}
