//! Servers and nats-servers on loopback that a test can kill and restart.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::Patience;
pub(crate) use testkit::free_port;

use crate::common::{Server, errors, serve};

/// Retries a function until it succeeds. On timeout, its last error is reported.
pub(crate) fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let mut patience = Patience::default();
    loop {
        match attempt() {
            Ok(found) => return found,
            Err(missing) => patience.check(&missing),
        }
        thread::sleep(Duration::from_millis(100));
    }
}

/// A nats-server with a directory of its own.
pub(crate) struct Nats {
    server: testkit::Nats,
    directory: TempDir,
    pub(crate) port: u16,
}

impl Nats {
    pub(crate) fn start() -> Self {
        Self::with(testkit::Nats::JETSTREAM)
    }

    pub(crate) fn with(config: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let server = testkit::Nats::start(directory.path(), config);
        Self { port: server.port(), server, directory }
    }

    pub(crate) fn url(&self) -> String {
        self.server.url()
    }

    pub(crate) fn resume(&mut self) {
        self.server.resume();
    }

    pub(crate) fn kill(&mut self) {
        self.server.kill();
    }

    /// Restarts the nats-server with the data that [`back_up`](Self::back_up) saved, or with no data if there
    /// is no backup.
    pub(crate) fn roll_back(&mut self) {
        self.kill();
        let [store, backup] = ["store", "backup"].map(|name| self.directory.path().join(name));
        fs::remove_dir_all(&store).expect("removed");
        if backup.exists() {
            fs::rename(backup, store).expect("restored");
        }
        self.resume();
    }

    pub(crate) fn back_up(&mut self) {
        self.kill();
        let copy =
            Command::new("cp").args(["-a", "store", "backup"]).current_dir(self.directory.path()).status();
        assert!(copy.expect("cp runs").success());
        self.resume();
    }

    /// Sends a message with these lines as its headers, and returns JetStream's response, or null.
    pub(crate) fn request(&self, subject: &str, headers: &str, body: &str) -> Value {
        let mut link = TcpStream::connect(("127.0.0.1", self.port)).expect("connected");
        link.set_read_timeout(Some(Duration::from_secs(2))).expect("set");
        let head = format!("NATS/1.0\r\n{headers}\r\n");
        let (head_bytes, bytes) = (head.len(), head.len() + body.len());
        let hello = json!({"verbose": false, "headers": true});
        write!(
            link,
            "CONNECT {hello}\r\nSUB back 1\r\nHPUB {subject} back {head_bytes} {bytes}\r\n{head}{body}\r\n"
        )
        .expect("sent");
        let response = BufReader::new(link).lines().map_while(Result::ok).find(|line| line.starts_with('{'));
        response.and_then(|line| serde_json::from_str(&line).ok()).unwrap_or_default()
    }

    /// Returns the names of the logs, which end with the ids of their pipelines.
    pub(crate) fn logs(&self) -> Vec<String> {
        let names = self.request("$JS.API.STREAM.NAMES", "", "");
        let names = names["streams"].as_array().into_iter().flatten().filter_map(Value::as_str);
        names.filter(|name| !name.starts_with("KV_")).map(str::to_owned).collect()
    }

    pub(crate) fn wait_for_logs(&self, check: impl Fn(&[String]) -> bool) {
        eventually(|| {
            let logs = self.logs();
            check(&logs).then_some(()).ok_or(format!("the logs are {logs:?}"))
        });
    }
}

/// A server in a cluster. It also has the local pipeline `orders`.
pub(crate) struct Node(Server);

impl Deref for Node {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.0
    }
}

impl Node {
    pub(crate) fn start(name: &str, nats: &Nats) -> Self {
        Self::with(name, json!({"nats": [nats.url()]}), json!([]))
    }

    /// Starts a server with these keys in `server.cluster`, and these pipelines in its configuration.
    pub(crate) fn with(name: &str, mut cluster: Value, pipelines: Value) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        (cluster["node"], cluster["bind"]) = (name.into(), "127.0.0.1:0".into());
        if cluster["keep"].is_null() {
            cluster["keep"] = "1 MiB".into();
        }
        let config = json!({"server": {"cluster": cluster}, "pipelines": pipelines});
        let file = directory.path().join("config.json");
        fs::write(&file, config.to_string()).expect("written");
        Self(Server::configured(directory, &file))
    }

    pub(crate) fn kill(&mut self) {
        self.0.process.kill();
    }

    pub(crate) fn resume(&mut self) {
        let config = self.directory.path().join("config.json");
        let arguments = ["--config", config.to_str().expect("UTF-8")];
        (self.0.process, self.0.url) = serve(self.directory.path(), "127.0.0.1:0", &arguments);
    }

    pub(crate) fn path(&self, inside: &str) -> PathBuf {
        self.directory.path().join("data").join(inside)
    }

    /// Returns the server's gossip address. This only works while the server knows no other server.
    pub(crate) fn gossip(&self) -> String {
        self.json(&["cluster", "members"])[0]["address"].as_str().expect("an address").to_owned()
    }

    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.retry(&[arguments, &["-o", "json"]].concat())).expect("JSON")
    }

    /// Repeats a command until it succeeds, and returns what it prints.
    pub(crate) fn retry(&self, arguments: &[&str]) -> String {
        eventually(|| {
            let output = self.command(arguments).output().expect("the program");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() {
                Ok(text)
            } else {
                Err(format!("{arguments:?}: {}", errors(&output)))
            }
        })
    }

    /// Repeats a command until its result satisfies `check`.
    pub(crate) fn wait(&self, arguments: &[&str], check: impl Fn(&Value) -> bool) {
        eventually(|| {
            let found = self.json(arguments);
            check(&found).then_some(()).ok_or(format!("{arguments:?}: {found}"))
        });
    }

    /// Waits until the server reports a problem with this text for its first replica.
    pub(crate) fn wait_for_problem(&self, text: &str) {
        self.wait_for_text("/api/v1/cluster", "/pipelines/0/problem", text);
    }

    pub(crate) fn wait_for_alert(&self, text: &str) {
        self.wait_for_text("/api/v1/alerts", "", text);
    }

    fn wait_for_text(&self, path: &str, pointer: &str, text: &str) {
        let client = disruptor_client::Client::new(&self.url).expect("an address");
        eventually(|| {
            let found: Value = client.get(path).map_err(|error| error.to_string())?;
            let has_text = found.pointer(pointer).is_some_and(|part| part.to_string().contains(text));
            has_text.then_some(()).ok_or(found.to_string())
        });
    }

    /// Creates a replicated pipeline with one event.
    pub(crate) fn create(&self, pipeline: &str, event: &str) {
        self.retry(&["pipeline", "create", pipeline, "--consistency", "quorum"]);
        self.retry(&["cluster", "promote", pipeline]);
        self.run(&["event", "publish", pipeline, event]);
    }

    pub(crate) fn wait_for_events(&self, pipeline: &str, events: &[&str]) {
        eventually(|| {
            let read = self.retry(&["event", "read", pipeline, "--data"]);
            read.lines().eq(events.iter().copied()).then_some(()).ok_or(format!("`{pipeline}` has {read:?}"))
        });
    }

    /// Waits until the server has recorded on disk that the pipeline has events, and returns the pipeline's
    /// id.
    pub(crate) fn saved_id(&self, pipeline: &str) -> u64 {
        eventually(|| {
            let text = fs::read(self.path(pipeline).join("declaration.json")).map_err(|it| it.to_string())?;
            let listing = serde_json::from_slice::<Value>(&text).expect("JSON")["listing"].take();
            listing["id"].as_u64().filter(|_| listing["has_events"] == true).ok_or(listing.to_string())
        })
    }

    pub(crate) fn moved_aside(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.path("")).expect("listed").map(|entry| entry.expect("an entry").path());
        paths.filter(|path| path.to_string_lossy().contains(".aside-")).collect()
    }
}
