//! Commands for definitions, several servers, agents, monitors and support.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use crate::common::{PROGRAM, Server, errors, outcome};
use disruptor_engine::{AgentOptions, Engine};
use disruptor_server::{Role, Token};
use serde_json::{Value, json};

const DEFINITIONS: &str = r#"
[defaults]
retention = "7 days"

[[pipelines]]
name = "orders"
stages.check.filter = ".quantity > 5"

[[pipelines]]
name = "ticks"
"#;

/// Starts a server with one token, and returns what `config token` has printed about it.
pub(crate) fn start_with_token(role: &str) -> (Server, Value) {
    let token = Command::new(PROGRAM).args(["config", "token", "ops", "--role", role, "-o", "json"]).output();
    let token: Value = serde_json::from_slice(&token.expect("the program").stdout).expect("JSON");
    let config = json!({"server": {"tokens": [token["entry"]]}});
    (Server::with_config("disruptor.json", config.to_string()), token)
}

/// The events that the test files below contain.
const EVENTS: [&str; 2] =
    [r#"{"side":"sell","quantity":5,"price":1.5}"#, r#"{"side":"buy","quantity":7,"price":null}"#];

#[test]
fn definitions_are_compared_with_a_file_and_applied_without_losing_events() {
    let server = Server::start();
    server.run(&["event", "publish", "orders", r#"{"quantity":7}"#]);
    let file = &server.file("pipelines.toml");
    fs::write(file, DEFINITIONS).expect("written");
    let diff = server.output(&["pipeline", "diff", file]);
    assert_eq!(diff.status.code(), Some(1));
    let expected = "\
PIPELINE  SETTING              SERVER   FILE
orders    retention                     7 days
orders    stages.check.filter           .quantity > 5
ticks                          missing  new
";
    assert_eq!(String::from_utf8_lossy(&diff.stdout), expected);
    assert!(server.fail(&["pipeline", "apply", file], 2).contains("delete older events"));
    let applied = server.run(&["pipeline", "apply", file, "--yes"]);
    assert_eq!(applied, "PIPELINE  RESULT\norders    changed\nticks     created\n");
    assert_eq!(server.run(&["pipeline", "diff", file]), "");
    assert_eq!(server.data("orders"), [r#"{"quantity":7}"#]);

    // This definition drops the stage of `orders`, and omits the pipeline `ticks`.
    let small = br#"{"name": "orders"}"#;
    let asked = server.feed("pipeline apply -", small);
    assert!(
        asked.status.code() == Some(2) && errors(&asked).contains("removes `check` from `orders`"),
        "{asked:?}"
    );
    assert!(server.feed("pipeline apply - --prune --yes", small).status.success());
    assert_eq!(server.run("pipeline list"), "NAME    STATE    EVENTS\norders  running  1\n");

    fs::write(file, DEFINITIONS.replace("quantity > 5", "quantity >")).expect("written");
    let error = server.fail(&["pipeline", "apply", file], 2);
    assert!(error.contains("pipelines.toml:7:"), "{error}");
}

#[test]
fn tables_and_other_files_become_the_same_events_however_they_were_saved() {
    let server = Server::start();
    let table = "side;quantity;price\r\nsell;5;1.5\r\nbuy;7;\r\n";
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let forms: [(&str, Vec<u8>); 6] = [
        ("semicolons.csv", table.into()),
        ("commas.csv", table.replace(';', ",").into()),
        ("tabs-utf16.tsv", utf16(&format!("\u{feff}{}", table.replace(';', "\t")))),
        ("mark.CSV", format!("\u{feff}{table}").into()),
        ("lines", format!("{}\r\n{}", EVENTS[0], EVENTS[1]).into()),
        ("array-utf16", utf16(&format!("\u{feff}[{},\n{}]", EVENTS[0], EVENTS[1]))),
    ];
    for (file_name, bytes) in forms {
        let name = file_name.split('.').next().expect("a stem");
        server.run(&["pipeline", "create", name]);
        let file = server.file(file_name);
        fs::write(&file, bytes).expect("written");
        server.run(&["event", "batch", name, &file]);
        assert_eq!(server.data(name), EVENTS, "{name}");
    }
    let piped = ["event", "batch", "orders", "-", "--format", "csv"];
    let refused = server.feed(&piped, b"side;price\nsell;1,500\n");
    assert!(
        refused.status.code() == Some(2) && errors(&refused).contains("line 2: column `price`: `1,500`"),
        "{refused:?}"
    );
    let latin = server.feed(&piped, b"side;price\nZ\xfcrich;1\n");
    assert!(latin.status.code() == Some(2) && errors(&latin).contains("UTF-8"), "{latin:?}");
}

#[test]
fn a_token_is_checked_stored_and_used_for_its_server_only() {
    let (server, token) = start_with_token("admin");
    let run = |arguments: &[&str], input: &str| {
        let mut command = server.command(arguments);
        command
            .env_remove("DISRUPTOR_URL")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = command.spawn().expect("the program");
        // The CLI may exit before it reads its input.
        let _ = std::io::Write::write_all(&mut process.stdin.take().expect("its input"), input.as_bytes());
        let output = process.wait_with_output().expect("its output");
        outcome(&output)
    };
    let wrong = run(&["login", &server.url, "--name", "prod"], "hunter2\n");
    assert!(wrong.0 == Some(4) && wrong.1.contains("doesn't know this token"), "{wrong:?}");
    let secret = token["token"].as_str().expect("a text");
    let stored = run(&["login", &server.url, "--name", "prod"], &format!("{secret}\r\n"));
    assert!(stored.0 == Some(0) && stored.1.contains("takes this token"), "{stored:?}");
    let contexts = server.directory.path().join("disruptor/contexts.json");
    assert_eq!(fs::metadata(contexts).expect("it exists").permissions().mode() & 0o777, 0o600);

    assert!(run(&["pipeline", "list"], "").1.contains("orders"), "the token is used");
    let listed = run(&["context", "list"], "").1;
    assert!(listed.contains("*        prod") && !listed.contains(secret), "{listed}");
    let shown = run(&["config", "show", "--origin"], "").1;
    assert!(shown.contains("token    ***") && shown.contains("context prod"), "{shown}");
    let elsewhere = run(&["pipeline", "list", "--url", &server.url], "");
    assert_eq!(elsewhere.0, Some(4), "an address by itself gets no stored token");

    run(&["context", "add", "test", "--url", "http://127.0.0.1:1"], "");
    run(&["context", "use", "test"], "");
    assert_eq!(run(&["pipeline", "list"], "").0, Some(3));
    assert_eq!(run(&["pipeline", "list", "--context", "prod"], "").0, Some(0));
    run(&["context", "remove", "test"], "");
    let unknown = run(&["context", "use", "test"], "");
    assert!(unknown.0 == Some(2) && unknown.1.contains("choose from `prod`"), "{unknown:?}");
}

#[test]
fn monitors_print_a_line_for_each_look() {
    let server = Server::start();
    let definition = br#"{"name": "sums", "stages": {"check": {"filter": ".n > 0"}}}"#;
    server.define(definition);
    server.run(&["event", "publish", "sums", r#"{"n":1}"#, "--until", "check"]);
    let system = server.run("monitor system -n 2 --interval 0.1");
    assert!(
        system.starts_with("TIME ") && system.contains("EVENTS/S") && system.lines().count() == 3,
        "{system}"
    );
    let stages = server.run("monitor pipeline sums -n 1 --interval 0.1 -o json");
    let stages: Vec<Value> = stages.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!((stages.len(), &stages[1]["stage"], &stages[1]["backlog"]), (2, &"check".into(), &0.into()));
    server.run("pipeline stop sums");
    let changes = server.run("monitor watch -n 2 --interval 0.1");
    assert!(changes.lines().count() == 2 && changes.contains("stopped      sums"), "{changes}");
    assert!(server.fail("monitor pipeline sms", 5).contains("`sums`"));

    assert!(server.run("pipeline health orders").contains("true"));
    assert!(server.fail("pipeline health sums", 1).contains("doesn't work"));
    assert!(server.run("pipeline metrics sums").contains("disruptor_stage_lag"));
}

#[test]
fn a_support_bundle_has_states_and_settings_but_no_secrets() {
    let server = Server::start();
    // Digits alone may occur in a metric, such as the free bytes of the disk.
    server.run(&["event", "publish", "orders", r#"{"card":"4111-1111"}"#]);
    let path = |name: &str| server.file(name);
    fs::write(
        path("server.toml"),
        "[[server.tokens]]\nname = 'ci'\nrole = 'read'\nsha256 = '".to_owned() + &"ab".repeat(32) + "'\n",
    )
    .expect("written");
    fs::write(path("log"), "a line\n").expect("written");
    let bundle = path("bundle.tar.gz");
    let (config, log) = (path("server.toml"), path("log"));
    let said =
        server.run(&["support-bundle", &bundle, "--config", &config, "--log", &log, "--data", &path("data")]);
    let mut archive =
        tar::Archive::new(flate2::read::GzDecoder::new(fs::File::open(&bundle).expect("it exists")));
    let (mut all, mut names) = (String::new(), vec![]);
    for entry in archive.entries().expect("an archive") {
        let mut entry = entry.expect("a file");
        names.push(entry.path().expect("a path").file_name().expect("a name").to_string_lossy().into_owned());
        entry.read_to_string(&mut all).expect("a text");
    }
    assert_eq!(names.len(), 9, "{names:?}");
    assert!(names.iter().all(|name| said.contains(name.as_str())), "{said}");
    assert!(
        all.contains("disruptor_stage_lag") && all.contains("a line") && all.contains("server.tokens"),
        "{all}"
    );
    assert!(!all.contains("4111-1111") && !all.contains("abab"), "{all}");
    assert!(server.fail(&["support-bundle", &bundle], 1).contains("bundle.tar.gz"), "it isn't overwritten");
}

#[test]
fn agents_of_another_program_are_listed_and_restarted() {
    let directory = tempfile::tempdir().expect("a directory");
    let risk = AgentOptions::stateless("risk", |_: &u64, _| Ok(()));
    let engine = Arc::new(Engine::<u64>::builder().agent(risk).start().expect("started"));
    let server =
        disruptor_server::Server::builder().bind("127.0.0.1:0").data(directory.path()).agents(engine);
    let server = server.start().expect("started");
    let run = |arguments: &[&str]| {
        let url = server.address().to_string();
        let output =
            Command::new(PROGRAM).args(arguments).args(["--url", &url]).output().expect("the program");
        outcome(&output)
    };
    let listed = run(&["agent", "list"]).1;
    assert!(listed.lines().nth(1).is_some_and(|line| line.starts_with("risk  running")), "{listed}");
    assert_eq!(run(&["agent", "restart", "risk"]).0, Some(0));
    let unknown = run(&["agent", "restart", "rsk"]);
    assert!(unknown.0 == Some(5) && unknown.1.contains("choose from `risk`"), "{unknown:?}");
}

#[test]
fn settings_of_a_server_are_shown_with_their_lines() {
    let server = Server::start();
    let path = server.file("server.toml");
    fs::write(&path, "[server.limits]\nconnections = 5\n").expect("written");
    let shown = server.run_json(&["config", "show", &path, "--origin"]);
    let shown = shown.as_array().expect("a list");
    let of = |name: &str| shown.iter().find(|row| row["setting"] == name).expect(name).clone();
    assert_eq!(of("server.limits.connections")["value"], 5);
    assert!(
        of("server.limits.connections")["origin"]
            .as_str()
            .is_some_and(|origin| origin.ends_with("server.toml:2"))
    );
    assert_eq!(of("server.bind")["origin"], "default");
}

#[test]
fn a_scoped_token_sees_only_its_pipelines_and_creates_tickets() {
    let generate = |pattern| {
        let arguments = ["config", "token", "shop", "--pipeline", pattern, "-o", "json"];
        Command::new(PROGRAM).args(arguments).output().expect("the program")
    };
    assert!(errors(&generate("*-eu")).contains("neither a pipeline's name nor a prefix"));
    let token: Value = serde_json::from_slice(&generate("ord*").stdout).expect("JSON");
    let config = json!({"server": {"tokens": [token["entry"]]}, "pipelines": [{"name": "audit"}]});
    let server = Server::with_config("disruptor.json", config.to_string());
    let run = |arguments: &[&str]| {
        let output = server
            .command(arguments)
            .env("DISRUPTOR_TOKEN", token["token"].as_str().expect("a text"))
            .output();
        let output = output.expect("the program");
        outcome(&output)
    };
    for command in
        [&["pipeline", "list"][..], &["check"], &["alerts"], &["history"], &["monitor", "system", "-n", "1"]]
    {
        let (code, text) = run(command);
        assert!(code == Some(0) && !text.contains("audit"), "{command:?}: {text}");
    }
    let (code, ticket) = run(&["pipeline", "ticket", "orders", "--ttl", "1h"]);
    assert!(code == Some(0) && ticket.trim().split('.').count() == 3, "{ticket}");
    let (code, refusal) = run(&["pipeline", "ticket", "audit"]);
    assert!(code == Some(4) && refusal.contains("limited to `ord*`"), "{refusal}");
}

#[test]
fn apply_reports_a_new_secret_and_diff_says_that_it_cannot_see_one() {
    let server = Server::with_config("server.yaml", "allow: {targets: ['127.0.0.1:1']}");
    let run = |command: &str, secret: &str| {
        let stage = format!("{{http: {{url: 'http://127.0.0.1:1', headers: {{authorization: {secret}}}}}}}");
        server.feed(&["pipeline", command, "-"], format!("name: orders\nstages: {{a: {stage}}}").as_bytes())
    };
    for (secret, result) in [("one", " changed\n"), ("one", " unchanged\n"), ("two", " changed\n")] {
        let applied = run("apply", secret);
        assert!(applied.stdout.ends_with(result.as_bytes()), "{applied:?}");
    }
    assert!(errors(&run("diff", "three")).contains("the secrets of `orders` can't be compared"));
}

#[test]
fn only_the_owner_can_enter_a_new_or_an_old_pipeline() {
    let mut server = Server::start();
    server.run("event publish orders 1");
    let data = server.directory.path().join("data");
    let mode = |path: &str| fs::metadata(data.join(path)).expect("it exists").permissions().mode() & 0o777;
    assert_eq!(["", "orders", "orders/stream/journal"].map(mode), [0o700; 3]);

    server.process.kill();
    fs::set_permissions(data.join("orders"), PermissionsExt::from_mode(0o755)).expect("changed");
    server.serve_again(&[]);
    assert_eq!(server.data("orders"), ["1"]);
    assert_eq!(mode("orders"), 0o700);
}

#[test]
fn a_pipeline_without_its_stream_is_unavailable_until_that_is_back() {
    let mut server = Server::start();
    server.run("event publish orders 1");
    server.process.kill();
    let [stream, aside] = ["data/orders/stream", "aside"].map(|path| server.directory.path().join(path));
    fs::rename(&stream, &aside).expect("moved");
    server.serve_again(&[]);
    let error = server.fail("event publish orders 2", 3);
    assert!(error.contains("journal is missing"), "{error}");
    server.process.kill();
    fs::create_dir_all(stream.join("journal")).expect("created");
    server.serve_again(&[]);
    assert!(server.fail("event publish orders 2", 3).contains("missing or empty"));

    fs::remove_dir_all(&stream).expect("removed");
    fs::rename(&aside, &stream).expect("moved");
    server.process.signal("HUP");
    crate::peers::retry(&server, "event publish orders 2");
    assert_eq!(server.data("orders"), ["1", "2"]);
}

#[test]
fn neither_a_bundle_nor_a_reader_sees_the_key_in_a_url() {
    let directory = tempfile::tempdir().expect("a directory");
    let roles = [Role::Admin, Role::Read];
    let [(admin, admin_entry), (reader, reader_entry)] =
        roles.map(|role| Token::generate(format!("{role:?}"), role).expect("a token"));
    let target = format!("127.0.0.1:{}", testkit::free_port());
    let stages = json!({
        "chat": {"http": {"url": format!("http://{target}/hooks/PRIVATE?code=PRIVATE")}},
        "year": {"map": ".born | tonumber"},
    });
    let config = json!({
        "server": {"tokens": [admin_entry, reader_entry]},
        "allow": {"targets": [target]},
        "pipelines": [{"name": "orders", "flow": "< journal -> (chat, year) >", "stages": stages}],
    });
    let [file, bundle] = ["server.json", "bundle.tar.gz"].map(|name| directory.path().join(name));
    fs::write(&file, config.to_string()).expect("written");
    let server = Server::configured(directory, &file);
    let run = |token: &str, arguments: &[&str]| server.run(&[&["--token", token], arguments].concat());
    let get = ["pipeline", "get", "orders", "-o", "json"];
    assert!(run(&admin, &get).contains("/hooks/PRIVATE"));
    assert!(!run(&reader, &get).contains("PRIVATE"));

    run(&admin, &["event", "publish", "orders", r#"{"born": "PRIVATE"}"#, "--until", "year"]);
    let [file, path] = [&file, &bundle].map(|path| path.to_str().expect("UTF-8"));
    run(&admin, &["support-bundle", path, "--config", file]);
    let archive = flate2::read::GzDecoder::new(fs::File::open(&bundle).expect("written"));
    let text = std::io::read_to_string(archive).expect("a text");
    assert!(text.contains("tonumber") && !text.contains("PRIVATE"), "{text}");

    for config in [
        json!({"server": {"cluster": {"secrets": "PRIVATE"}}}),
        json!({"allow": {"programs": {"a": ["/bin/cat", "PRIVATE"]}}}),
    ] {
        fs::remove_file(&bundle).and_then(|()| fs::write(file, config.to_string())).expect("written");
        run(&admin, &["support-bundle", path, "--config", file]);
        let archive = flate2::read::GzDecoder::new(fs::File::open(&bundle).expect("written"));
        assert!(!std::io::read_to_string(archive).expect("a text").contains("PRIVATE"), "{config}");
    }
}

#[test]
fn a_pipeline_without_its_directory_starts_over_only_after_a_deletion() {
    let mut server = Server::start();
    server.run("event publish orders 1");
    server.process.kill();
    std::fs::remove_dir_all(server.directory.path().join("data/orders")).expect("removed");
    std::fs::create_dir(server.directory.path().join("data/orders")).expect("created");
    server.serve_again(&[]);
    let error = server.fail("event publish orders 2", 3);
    assert!(error.contains("orders is missing"), "{error}");

    server.run("pipeline delete orders --yes");
    server.process.kill();
    server.serve_again(&[]);
    server.run("event publish orders 2");
    assert_eq!(server.data("orders"), ["2"]);
}
