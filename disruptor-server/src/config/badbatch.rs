//! Accepts the configuration keys of BadBatch, another server from which users may migrate. Its keys are
//! renamed in the parsed document, before the document is read as this server's configuration.
//!
//! Keys are given as JSON pointers: `/server/bind` is the key `bind` in the table `server`.

use disruptor_api::Problem;
use disruptor_engine::config::{ConfigError, Document};
use serde_json::{Value, json};

/// Returns a value in this server's notation, or `None` to leave it as it is.
type Convert = fn(&Value) -> Option<Value>;

const SAME: Convert = |_| None;
/// Converts the name of an option, for example `Busy-Spin` to `busy_spin`.
const CHOICE: Convert = |it| Some(it.as_str()?.to_lowercase().replace('-', "_").into());

const CLUSTER: &str = "/server/cluster";

/// The keys that turn clustering on.
const SWITCHES: [&str; 2] = ["/server/cluster_mode", "/cluster/enabled"];

/// Each key of BadBatch, with the key that means the same here. If two keys have the same equivalent, the first one counts.
const ALIASES: [(&str, &str, Convert); 14] = [
    ("/server/bind_addr", "/server/bind", SAME),
    ("/server/host", "/server/bind", SAME),
    ("/server/cluster_bind_addr", "/server/cluster/bind", SAME),
    ("/server/seed_nodes", "/server/cluster/seeds", SAME),
    ("/cluster/node_id", "/server/cluster/node", SAME),
    ("/cluster/bind_addr", "/server/cluster/bind", SAME),
    ("/cluster/advertise_addr", "/server/cluster/advertise", SAME),
    ("/cluster/seed_nodes", "/server/cluster/seeds", SAME),
    ("/cluster/gossip_interval_ms", "/server/cluster/gossip_interval", |it| {
        Some(format!("{} ms", it.as_u64()?).into())
    }),
    ("/cluster/probe_interval_secs", "/server/cluster/probe_interval", |it| {
        Some(format!("{} s", it.as_u64()?).into())
    }),
    ("/cluster/encryption_key", "/server/cluster/secrets", |it| Some(json!([it.as_str()?]))),
    ("/defaults/buffer_size", "/defaults/size", SAME),
    ("/defaults/producer_type", "/defaults/producers", CHOICE),
    ("/defaults/wait_strategy", "/defaults/wait_strategy", CHOICE),
];

/// Each key that has no equivalent, with the reason.
const WITHOUT_EQUIVALENT: [(&str, &str); 7] = [
    ("/server/enable_cors", "`server.origins` lists the pages that may call the server"),
    ("/server/metadata", "servers have no metadata"),
    ("/cluster/metadata", "servers have no metadata"),
    ("/cluster/enable_compression", "gossip isn't compressed"),
    ("/cluster/enable_encryption", "gossip is encrypted whenever it has a secret"),
    ("/defaults/batch_size", "batches grow with the load"),
    ("/client", "commands take `--url` and `--output`, and `disruptor login` stores a server"),
];

/// Turns a JSON pointer such as `/server/bind` into the quoted name of its key, for messages.
fn name(pointer: &str) -> String {
    format!("`{}`", pointer[1..].replace('/', "."))
}

/// Whether the table `defaults` has a key that only BadBatch uses.
pub(super) fn has_defaults(document: &Document) -> bool {
    let defaults = &document.value()["defaults"];
    ["buffer_size", "producer_type", "batch_size"].iter().any(|key| defaults.get(key).is_some())
}

/// Replaces BadBatch's keys in a server's configuration. Returns a warning for each key that has no effect.
///
/// # Errors
/// Returns the keys that can't be translated.
pub fn translate_badbatch(document: &mut Document) -> Result<Vec<Problem>, ConfigError> {
    let (mut warnings, mut errors) = (Vec::new(), Vec::new());
    let mut ignore = |key: &str, reason: &str| {
        warnings.push(Problem::new(format!("{} has no effect: {reason}", name(key))).at(key));
    };
    for (key, reason) in WITHOUT_EQUIVALENT {
        document.take(key).inspect(|_| ignore(key, reason));
    }
    let server = &document.value()["server"];
    if let Some(address) = join_address(&server["host"], &server["port"]) {
        let (host, port) = (document.take("/server/host"), document.take("/server/port"));
        if host.or(port.clone()).is_some() {
            document.put(
                "/server/host",
                address.into(),
                if port.is_some() { "/server/port" } else { "/server/host" },
            );
        }
    }
    // This server has no such switch: clustering is on if the table `server.cluster` exists.
    let has_cluster = document.value().pointer(CLUSTER).is_some();
    for key in SWITCHES {
        match document.take(key) {
            Some(Value::Bool(true)) => document.put(CLUSTER, json!({}), key),
            Some(Value::Bool(false)) if has_cluster => ignore(key, "`server.cluster` is set"),
            Some(Value::Bool(false)) | None => {}
            Some(_) => errors.push(Problem::new(format!("{} must be true or false", name(key))).at(key)),
        }
    }
    let is_clustered = document.value().pointer(CLUSTER).is_some_and(Value::is_object);
    for (key, equivalent, convert) in ALIASES {
        // BadBatch writes unset keys as `null` or as an empty list.
        let Some(value) = document.take(key).filter(|it| !it.is_null() && *it != json!([])) else { continue };
        let value = convert(&value).unwrap_or(value);
        if equivalent.starts_with(CLUSTER) && !is_clustered {
            ignore(key, "`server.cluster_mode` isn't true");
        } else if document.value().pointer(equivalent).is_some_and(|set| *set != value) {
            ignore(key, &format!("{} is set by another key", name(equivalent)));
        } else {
            document.put(equivalent, value, key);
        }
    }
    match document.take("/cluster") {
        Some(Value::Object(rest)) => errors.extend(rest.keys().map(|key| {
            let problem = Problem::new(format!("there is no key `cluster.{}`", key.escape_debug()));
            problem.at(format!("/cluster/{key}")).help("the settings of a cluster are in `server.cluster`")
        })),
        Some(Value::Null) | None => {}
        Some(other) => document.put("/cluster", other, "/cluster"),
    }
    if errors.is_empty() {
        Ok(document.locate_all(warnings).problems)
    } else {
        Err(document.locate_all(errors))
    }
}

/// Returns `HOST:PORT`, with a default for each value that is null, or `None` if one has the wrong type.
fn join_address(host: &Value, port: &Value) -> Option<String> {
    let host = if host.is_null() { "127.0.0.1" } else { host.as_str()? };
    let port = if port.is_null() { 8080 } else { port.as_u64()? };
    let is_ipv6 = host.parse::<std::net::Ipv6Addr>().is_ok();
    Some(if is_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}
