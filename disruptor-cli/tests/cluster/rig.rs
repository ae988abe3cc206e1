//! Servers on loopback that a test can kill and restart.

use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use serde_json::{Value, json};
use testkit::{Patience, free_port};

use crate::common::{Server, Words, errors};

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

/// A server in a cluster. It also has the local pipeline `orders`.
pub(crate) struct Node(pub(crate) Server);

impl Deref for Node {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.0
    }
}

impl Node {
    /// Starts servers that have the first one as their seed, and waits until they know each other.
    pub(crate) fn cluster<const N: usize>(names: [&str; N]) -> [Self; N] {
        let mut seeds = Vec::new();
        let nodes = names.map(|name| {
            let node = Self::with(name, json!({"seeds": seeds, "bootstrap_expect": N}));
            seeds.resize(1, node.address());
            node
        });
        for node in &nodes {
            node.wait("cluster members", |members| members.as_array().is_some_and(|all| all.len() == N));
        }
        nodes
    }

    /// Starts a server with these keys in `server.cluster`.
    pub(crate) fn with(name: &str, mut cluster: Value) -> Self {
        (cluster["node"], cluster["bind"]) = (name.into(), format!("127.0.0.1:{}", free_port()).into());
        let config = json!({"server": {"cluster": cluster}, "pipelines": [{"name": "orders", "consistency": "local"}]});
        Self(Server::with_config("config.json", config.to_string()))
    }

    pub(crate) fn kill(&mut self) {
        self.0.process.kill();
    }

    pub(crate) fn resume(&mut self) {
        self.0.serve_again(&["--config", &self.file("config.json")]);
    }

    pub(crate) fn path(&self, inside: &str) -> PathBuf {
        self.directory.path().join("data").join(inside)
    }

    /// Returns the address at which the other servers reach this one.
    pub(crate) fn address(&self) -> String {
        let config = fs::read(self.directory.path().join("config.json")).expect("read");
        let config: Value = serde_json::from_slice(&config).expect("JSON");
        config["server"]["cluster"]["bind"].as_str().expect("an address").to_owned()
    }

    /// Waits until the servers `a`, `b` and `c` vote in this server's first pipeline.
    pub(crate) fn wait_for_three_voters(&self) {
        self.wait_for_text("/api/v1/cluster", "/pipelines/0/voters", r#"["a","b","c"]"#);
    }

    pub(crate) fn json(&self, arguments: impl Words) -> Value {
        serde_json::from_str(&self.retry(&[arguments.words(), vec!["-o", "json"]].concat())).expect("JSON")
    }

    /// Repeats a command until it succeeds, and returns what it prints.
    pub(crate) fn retry(&self, arguments: impl Words) -> String {
        eventually(|| {
            let output = self.output(arguments);
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() {
                Ok(text)
            } else {
                Err(format!("{arguments:?}: {}", errors(&output)))
            }
        })
    }

    /// Repeats a command until its result satisfies `check`.
    pub(crate) fn wait(&self, arguments: impl Words, check: impl Fn(&Value) -> bool) {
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

    pub(crate) fn wait_for_text(&self, path: &str, pointer: &str, text: &str) {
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

    pub(crate) fn moved_aside(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.path("")).expect("listed").map(|entry| entry.expect("an entry").path());
        paths.filter(|path| path.to_string_lossy().contains(".aside-")).collect()
    }
}
